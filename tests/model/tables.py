"""Makes the calls on a table, and gives their results to its model.

The table's keyspace is not in the layout, so no other step uses it.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest import mock

import kvclient
from kvclient._calls import call_hook
from tests.model.calls import NoQuorum, is_transient
from tests.model.reference.failure import Failure
from tests.model.reference.layout import Layout
from tests.model.reference.tables import Page, Query, Record, TableModel, Write, check_page_size
from tests.model.reference.versions import Interval

if TYPE_CHECKING:
    from tests.model.world import World

KEYSPACE = "tables"
IDS = ("r0", "r1", "r2", "r3", "r4")
TAGS = "xyz"
OWNERS = ("ann", "ben")
UPGRADED_CLIENT = "b"
"""The only client that declares the index "owner"."""
WHOLE_PAGE = 1_000
"""A page size that exceeds the number of entries."""
_HOPELESS_TIMEOUT_S = 0.4


class Change(NamedTuple):
    """A call of a table's `method` for the records with these ids.

    `modify` adds each of the record's tags or else removes it, and sets the other fields. A batch
    adds each record's position to its `at`.
    """

    method: str
    ids: Sequence[str]
    record: Record = Record()
    ttl: float | None = None


class Answer(NamedTuple):
    """The pages of a query, and when they were read. A loop counts as one page."""

    query: Query
    pages: list[Page]
    during: Interval
    is_one_scan: bool


class _Crash(BaseException):
    """Ends a call as the death of its process would."""


def is_served(layout: Layout) -> bool:
    """Return whether conditional calls in the table's keyspace must succeed."""
    return len(layout.impaired) <= (0 if layout.is_moving else 1)


def _document(record: Record) -> dict[str, Any]:
    return {**record._asdict(), "tags": list(record.tags)}


def _record(document: dict[str, Any]) -> Record:
    return Record("".join(document["tags"]), document["at"], document["owner"])


def _since(began: float) -> Interval:
    return Interval(began, time.time())


@contextmanager
def _crashing(requests: int, errors: list[kvclient.KVError]) -> Iterator[None]:
    """Let this thread send some requests, and none after them. Collect the requests' errors.

    Each operation of a batch counts as a request, so a crash can leave a batch half sent.
    """
    thread, left = threading.get_ident(), requests

    def hook(call, send):
        nonlocal left
        if left <= 0:
            raise _Crash
        if not isinstance(call, call_hook.OperationsCall):
            left -= 1
            return send(call)
        sent = call.operations[:left]
        left -= len(call.operations)
        result = send(replace(call, operations=sent))
        errors.extend(each.error for each in sent if each.error is not None)
        if left < 0:
            raise _Crash
        return result

    def applies():
        return threading.get_ident() == thread

    with mock.patch.multiple(call_hook, installed=hook, applies=applies), suppress(_Crash):
        yield


class Tables:
    """One table and its model.

    Attributes:
        has_owner_index: the index "owner" has been declared and built.
    """

    def __init__(self, world: World, name: str = "posts") -> None:
        self._world, self._name = world, name
        self.model = TableModel()
        self.has_owner_index = False

    def handle(self, client: str) -> Any:
        indexes = {"tag": kvclient.Index("tags", order="at")}
        if self.has_owner_index and client == UPGRADED_CLIENT:
            indexes["owner"] = kvclient.Index("owner")
        return self._space(client).table(self._name, indexes=indexes)

    def _space(self, client: str) -> Any:
        return self._world.clients.get(client).keyspace(KEYSPACE)

    def _call(self, what: str, call: Callable[[float | None], Any]) -> Any:
        """Repeat a call, or make it once if it may fail. Raises: NoQuorum, Failure."""
        if is_served(self._world.layout):
            return self._world.caller.insist(what, lambda: call(None))
        try:
            return call(_HOPELESS_TIMEOUT_S)
        except kvclient.KVError as error:
            if not is_transient(error):
                raise
            self._world.notes[f"{type(error).__name__} without a quorum"] += 1
            raise NoQuorum from error

    # ---- writes ----------------------------------------------------------------------------------

    def write(self, client: str, change: Change) -> None:
        """Make a change, and apply it to the model."""
        writes: list[Write] = []
        try:
            self.send(client, change, writes)
        finally:
            self.model.write(writes)

    def send(self, client: str, change: Change, writes: list[Write]) -> None:
        """Make a change, and append its attempts to `writes`."""
        self._call("a table's write", lambda s: self._attempt(client, change, s, writes))

    def crash(self, client: str, change: Change, requests: int) -> None:
        """Begin a change, and send only some of its requests."""
        writes: list[Write] = []
        errors: list[kvclient.KVError] = []
        self._call("connecting", lambda _: self.handle(client))
        try:
            with _crashing(requests, errors):
                self._attempt(client, change, None, writes)
        except kvclient.KVError as error:
            if not is_transient(error):
                raise
        self._world.notes["table writes crashed"] += any(x.outcome == "crashed" for x in writes)
        if errors:
            writes = [x._replace(outcome="uncertain") for x in writes]
        self.model.write(writes)
        self.compare_records(change.ids)

    def _attempt(
        self, client: str, change: Change, timeout: float | None, writes: list[Write]
    ) -> None:
        table, began = self.handle(client), time.time()
        method, ids, given, ttl = change
        tried: list[tuple[str, Record | None, bool]] = []

        def toggle(old):
            tags = "".join(sorted({*given.tags} ^ {*(old["tags"] if old else ())}))
            # An unchanged record would not get the TTL.
            is_unchanged = old == _document(given._replace(tags=tags))
            keeps_expiry = old is not None and (ttl is None or is_unchanged)
            tried.append((ids[0], given._replace(tags=tags), keeps_expiry))
            return _document(given._replace(tags=tags))

        if method != "modify":
            for number, each in enumerate(ids):
                record = given._replace(at=None if given.at is None else given.at + number)
                tried.append((each, None if "delete" in method else record, False))
        items = {each: record and _document(record) for each, record, _ in tried}
        calls = {
            "put": lambda: table.put(ids[0], items[ids[0]], ttl=ttl, timeout=timeout),
            "modify": lambda: table.modify(ids[0], toggle, ttl=ttl, timeout=timeout),
            "delete": lambda: table.delete(ids[0], timeout=timeout),
            "put_many": lambda: table.put_many(items, ttl=ttl, timeout=timeout),
            "delete_many": lambda: table.delete_many(ids, timeout=timeout),
        }
        outcome = "uncertain"
        try:
            calls[method]()
            outcome = "returned"
        except _Crash:
            outcome = "crashed"
            raise
        finally:
            for number, (each, record, keeps_expiry) in enumerate(tried, 1):
                own = "superseded" if method == "modify" and number < len(tried) else outcome
                writes.append(Write(each, record, _since(began), own, ttl, keeps_expiry))

    def bypass(self, client: str, record_id: str, record: Record) -> None:
        """Write a record's key directly, as a program that knows no table does."""
        key, value = f"{self._name}:{record_id}", json.dumps(_document(record)).encode()
        began = time.time()
        if record_id in self.model.ids or record_id in IDS:
            # A plain put may lose against the record's earlier conditional writes.
            def store(_):
                self._space(client).modify(key, lambda _: kvclient.DELETE)
                self._space(client).modify(key, lambda _: value)
        else:

            def store(_):
                self._space(client).put(key, value)

        self._call("bypassing a table", store)
        self.model.write([Write(record_id, record, _since(began))])

    def import_file(self, ids: Sequence[str], record: Record) -> None:
        """Store the same record under some ids with `kvnode import`."""
        rows = (json.dumps({"key": x, "value": json.dumps(_document(record))}) for x in ids)
        (self._world.files / "records.jsonl").write_text("\n".join(rows))
        words = ["import", "records.jsonl", "--prefix", f"{self._name}:", "--keyspace", KEYSPACE]
        began = time.time()
        ended = self._world.start_command(words).wait(self._world.health.check)
        if ended.status:
            raise Failure("command failed", ended.output)
        self.model.write([Write(each, record, _since(began)) for each in ids])

    def build(self, client: str, watch: Callable[[Any], None] | None = None) -> None:
        self._call("building indexes", lambda _: self.handle(client).build_indexes(watch=watch))
        self._world.notes["table builds"] += 1

    # ---- reads -----------------------------------------------------------------------------------

    def find(self, client: str, query: Query, size: int | None) -> Answer:
        """Read a query in pages of a size, or with a loop if that is None."""
        index, value, start, end, reverse = query
        options = {index: value, "start": start, "end": end, "reverse": reverse}

        def read(timeout):
            found = self.handle(client).find(**options, timeout=timeout)
            if size is None:
                return [list(found.__aiter__() if client == "async" else found)]
            pages, after = [], ""
            while after is not None:
                page = found.page(size, after=after)
                check_page_size(page.items, size, is_last=page.next is None)
                pages.append(page.items)
                after = page.next
            return pages

        began = time.time()
        pages = [[(x, _record(y)) for x, y in page] for page in self._call("a query", read)]
        self._world.notes["table queries compared"] += 1
        self._world.notes["table rows compared"] += sum(map(len, pages))
        return Answer(query, pages, _since(began), size == WHOLE_PAGE)

    def compare_records(self, ids: Sequence[str]) -> None:
        """Compare records with the model, which then knows how their writes have ended."""
        for each in ids:
            key, began = f"{self._name}:{each}", time.time()
            latest = self._call(
                "reading a record",
                lambda timeout, key=key: self._space("admin").get_latest(key, timeout=timeout),
            )
            found = latest and _record(json.loads(latest.value))
            self.model.check_record(each, found, _since(began))

    def compare_indexes(self) -> None:
        """Query every value of every index."""
        queries = [Query("tag", each) for each in TAGS]
        queries += [Query("owner", each) for each in OWNERS if self.has_owner_index]
        for query in queries:
            client = UPGRADED_CLIENT if query.index == "owner" else "admin"
            self.model.check_query(*self.find(client, query, WHOLE_PAGE))

    def compare(self) -> None:
        """Compare all records and all indexes of a converged cluster."""
        self.model.converge(time.time())
        self.compare_records(self.model.ids)
        self.compare_indexes()
