"""The rules for a table with indexes, and for the pages of any listing.

A table makes three promises:
- Once a write has returned, every query finds the record under each of its values.
- No query returns a record that does not match.
- No query returns a record twice in a page.

Each record has a set of possible versions. A query must return the record if all of them match, and
may return it only as one of them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence, Sized
from typing import Literal, NamedTuple

from tests.model.reference.failure import Failure
from tests.model.reference.versions import NEVER, Interval, expiry_after


class Record(NamedTuple):
    """The fields of a record. Each character of `tags` is one tag."""

    tags: str = ""
    at: int | None = None
    owner: str | None = None


Page = Sequence[tuple[str, Record]]


class Query(NamedTuple):
    """A value of the index "tag", which is ordered by `at`, or of the unordered index "owner"."""

    index: str
    value: str
    start: int | None = None
    end: int | None = None
    reverse: bool = False

    def matches(self, record: Record | None) -> bool:
        if record is None:
            return False
        if self.index == "owner":
            return record.owner == self.value
        if record.at is None:
            return self.value in record.tags and self.start is None and self.end is None
        return (
            self.value in record.tags
            and (self.start is None or record.at >= self.start)
            and (self.end is None or record.at < self.end)
        )

    def place(self, record_id: str, record: Record) -> tuple[bool, int, str]:
        """Return the sort key of a result. Records without an order come first."""
        at = record.at if self.index == "tag" else None
        return at is not None, at or 0, record_id


class Write(NamedTuple):
    """One attempt to write a record. A `record` of None deletes it.

    Attributes:
        outcome: a "crashed" write has been applied or never will be. An "uncertain" one can also be
            applied later. A "superseded" one is an attempt of a `modify` that was made again.
    """

    record_id: str
    record: Record | None
    during: Interval
    outcome: Literal["returned", "crashed", "uncertain", "superseded"] = "returned"
    ttl: float | None = None
    keeps_expiry: bool = False


class _Version(NamedTuple):
    record: Record | None
    expiry: Interval = NEVER

    def states(self, during: Interval) -> set[Record | None]:
        """Return what a read can find, where None means that the record is absent."""
        present = {self.record} if during.start <= self.expiry.end else set()
        return present | ({None} if during.end >= self.expiry.start else set())


class TableModel:
    """The possible versions of all records of one table."""

    def __init__(self) -> None:
        self._versions: dict[str, set[_Version]] = defaultdict(lambda: {_Version(None)})
        self._uncertain: dict[str, set[_Version]] = defaultdict(set)
        """The writes that may yet be applied."""
        self._unconfirmed: dict[str, set[Record | None]] = defaultdict(set)
        """The values of writes whose condition may have failed. A plain read can see them."""

    @property
    def ids(self) -> list[str]:
        """The ids of all records that were ever written."""
        return sorted(self._versions)

    def write(self, *writers: Sequence[Write]) -> None:
        """Apply the writes of concurrent clients. Each client made its own writes in order."""
        for record_id in {write.record_id for writes in writers for write in writes}:
            own = [[x for x in writes if x.record_id == record_id] for writes in writers]
            self._write_record(record_id, [writes for writes in own if writes])

    def _write_record(self, record_id: str, writers: list[list[Write]]) -> None:
        latest: set[_Version] = set()
        writes = [write for each in writers for write in each]
        for own in writers:
            candidates: set[_Version] = set()
            for write in own:
                version = self._version_of(write, writes)
                if write.outcome == "returned":
                    candidates = {version}
                elif write.outcome != "superseded":
                    candidates.add(version)
                if write.outcome == "uncertain":
                    self._uncertain[record_id].add(version)
                if len(writers) > 1 or write.outcome in ("uncertain", "superseded"):
                    self._unconfirmed[record_id].add(write.record)
            latest |= candidates
        if any(write.outcome == "returned" for write in writes):
            self._versions[record_id] = latest
        else:
            self._versions[record_id] |= latest

    def _version_of(self, write: Write, concurrent: Sequence[Write]) -> _Version:
        if not write.keeps_expiry:
            return _Version(write.record, expiry_after(write.during, write.ttl))
        earlier = self._versions[write.record_id] | self._uncertain[write.record_id]
        expiries = [each.expiry for each in earlier]
        expiries += [expiry_after(x.during, x.ttl) for x in concurrent if x is not write]
        start, end = min(x.start for x in expiries), max(x.end for x in expiries)
        return _Version(write.record, Interval(start, end))

    def _possible(self, record_id: str, during: Interval) -> set[_Version]:
        versions = self._versions.get(record_id, {_Version(None)})
        # A late write is conditional. Once it is overtaken, it can only create an absent record.
        if any(None in each.states(during) for each in versions):
            return versions | self._uncertain[record_id]
        return versions

    def _states(self, record_id: str, during: Interval) -> set[Record | None]:
        return {x for each in self._possible(record_id, during) for x in each.states(during)}

    def check_record(self, record_id: str, found: Record | None, during: Interval) -> None:
        """Check the result of a linearizable read, and rule out the versions that it refutes."""
        possible = self._possible(record_id, during)
        agreeing = {each for each in possible if found in each.states(during)}
        if not agreeing:
            expected = self._states(record_id, during)
            raise Failure("wrong value", f"record {record_id!r} is {found}; expected {expected}")
        if found is None:
            # A reader whose clock is behind can still find a record that has just expired.
            agreeing = {x if x.expiry.end >= during.start else _Version(None) for x in agreeing}
        self._versions[record_id] = agreeing | (possible & self._uncertain[record_id])

    def converge(self, at: float) -> None:
        """Record that no write is in flight. `check_record` then finds each record's version."""
        for record_id in self.ids:
            self._versions[record_id] = self._possible(record_id, Interval(at, at))
        self._uncertain.clear()
        self._unconfirmed.clear()

    def check_query(
        self,
        query: Query,
        pages: Sequence[Page],
        during: Interval,
        is_one_scan: bool = False,
        concurrent: Iterable[Write] = (),
    ) -> None:
        """Check all pages of a query.

        A record whose order changes between two scans of the index can be in two pages, or in none.

        Args:
            query: the query.
            pages: its results.
            during: when they were read.
            is_one_scan: the only page had room for all entries of the index.
            concurrent: the writes that ran meanwhile, and that `write` has not applied yet.
        """
        states = {each: self._states(each, during) for each in self.ids}
        changing = {each for each in self.ids if self._uncertain[each]}
        for write in concurrent:
            states.setdefault(write.record_id, {None}).add(write.record)
            changing.add(write.record_id)
        for page in pages:
            _check_once(query, page, "in a page")
        rows = [row for page in pages for row in page]
        moving = {x for x in changing if not is_one_scan and _can_move(query, states[x])}
        unsteady = {x for x in states if _can_move(query, states[x] | self._unconfirmed[x])}
        _check_once(query, [row for row in rows if row[0] not in unsteady], "in all pages")
        for record_id, record in rows:
            expected = states.get(record_id, {None})
            if not query.matches(record) or record not in expected | self._unconfirmed[record_id]:
                details = f"{query} returns {record_id!r} as {record}; the record is {expected}"
                raise Failure("wrong match", details)
        places = [query.place(*row) for row in rows]
        if places != sorted(places, reverse=query.reverse):
            raise Failure("wrong order", f"{query} returns {rows}")
        for record_id in sorted(states.keys() - {row[0] for row in rows} - moving):
            if all(map(query.matches, states[record_id])):
                details = f"{query} does not find {record_id!r}, which is {states[record_id]}"
                raise Failure("missing record", details)


def _can_move(query: Query, states: set[Record | None]) -> bool:
    return len({query.place("", each) for each in states if query.matches(each)}) > 1


def _check_once(query: Query, rows: Page, where: str) -> None:
    for record_id, times in Counter(row[0] for row in rows).items():
        if times > 1:
            details = f"{query} returns {record_id!r} {times} times {where}"
            raise Failure("repeated record", details)


def check_page_size(items: Sized, size: int, *, is_last: bool) -> None:
    """Check that a page is full, or else is the last."""
    if len(items) > size or (len(items) < size and not is_last):
        which = "the last page" if is_last else "a page before the last"
        raise Failure("wrong page", f"{which} has {len(items)} rows; its size is {size}")
