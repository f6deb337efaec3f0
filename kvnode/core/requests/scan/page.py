"""The state of one scan page: which parts of its range to request next, and its results so far.

A page moves through its key range in parts, each within one partition. Each step requests several
parts concurrently: as many as fit its size limits, judging by the size of the previous parts. An
empty keyspace therefore takes only a few round trips, and little is read that the page does not
return.

The client's limit counts the keys that are returned, but replicas count every record that they
read, including tombstones, expired values and keys that do not match the scan. Each step therefore
multiplies the number of keys still wanted by the previous step's ratio of records read to keys
found.

A page returns exactly the keys before the position at which the next page resumes. A page's size is
bounded whatever is stored, and every step advances that position.

Advancing is not enough if a writer adds keys ahead of the scan and deletes them before their quorum
reads: each page would find new keys, and return none. The scan ends only once a step covers the
rest of the range and decides all its keys. A step therefore keeps reading for half of the time
that it has until the deadline. After a step whose reads have dropped most of its keys, the page
goes on with wider steps, for up to half of the request's timeout.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence, Set
from itertools import accumulate, islice
from typing import NamedTuple

from kvnode.core.constants import (
    PAGE_BYTES,
    PAGE_KEYS,
    PAGE_KEYS_BUSY,
    PAGE_KEYS_SMALL,
    PAGE_SLOW_US,
    PAGE_US,
    SLICE_BYTES,
    SLICE_KEYS,
    SLICES_AT_ONCE,
)
from kvnode.core.keys import Partition, StorageKey, partition_bounds, partition_of_key
from kvnode.core.messages.events import Failure, GetResult, Instant, NodeNumber
from kvnode.core.messages.scans import (
    ClientList,
    KeyRange,
    ListedKey,
    ListResult,
    ScanDetail,
    SliceRequest,
    SliceResponse,
)
from kvnode.core.requests.scan.hinted_range import HintedRange
from kvnode.core.requests.scan.merging import digest_of, record_row
from kvnode.core.requests.scan.survey import Survey
from kvnode.core.ring.quorums import Quorum
from kvnode.core.typed_keys import type_in

_MARGIN_DIVISOR = 10
"""A scan page is returned with the keys found so far when only 1/`_MARGIN_DIVISOR` of the request's
timeout is left.
"""
_ROUND_TRIPS = 16
"""A page gets extra time for this many round trips to another region. Every page begins with narrow
steps, so short pages would never reach the wide ones.
"""
_STEP_TIMES = 8
"""A step may take this many times as long as the previous one before the page ends without it.
Otherwise a slow node would abandon every wide step, and return one partition in each page.
"""
_REPEAT_TIMES = 3
"""A step that is repeated needs about this many round trips: for its slices, for a quorum read, and
for that read's repair.
"""
_GROWTH = 16
"""If a step of a scan finds no matching key, the next step reads this many times as many
records.
"""
_READS_GROWTH = 8
"""Each slow quorum read of a step lets this many more run concurrently."""


class SizeEstimate(NamedTuple):
    """The estimated number of records and bytes in a partition, from the partitions scanned so
    far.
    """

    keys: int
    size: int
    """The total size of the partition's records in bytes, or 0 if the scan does not fetch
    records.
    """


class PagePart:
    """The part of a page's range that lies within one partition."""

    __slots__ = (
        "changing", "counted", "counts_weak", "dropped", "examined", "failed", "failure",
        "first_read", "hinted", "id", "owners", "partition", "place", "quorums", "records",
        "requests", "responses", "rows", "span", "unread",
    )  # fmt: skip

    def __init__(self, partition: Partition, span: KeyRange, quorums: Sequence[Quorum]) -> None:
        self.id = 0
        self.partition = partition
        self.span = span
        self.quorums = quorums
        self.owners = quorums[0].nodes
        self.requests: dict[NodeNumber, SliceRequest] = {}
        """The latest request to each owner."""
        self.responses: dict[NodeNumber, SliceResponse] = {}
        """Each owner's response. An owner that only confirmed the first owner's response by its
        digest is listed with that first response.
        """
        self.examined = 0
        """The largest number of records that a replica has read for this part."""
        self.failed: dict[NodeNumber, str] = {}
        """The owners whose responses do not count, with the reason."""
        self.counts_weak = False
        """Whether the part has stopped waiting for hints and for further replicas."""
        self.hinted: HintedRange | None = None
        """Set once the part has to count replicas that are behind."""
        self.rows: dict[StorageKey, ListedKey | None] | None = None
        """The keys found in this partition, in scan order, or None until r owners have responded. A
        key maps to None while its quorum read is outstanding.
        """
        self.unread: deque[StorageKey] = deque()
        """The keys in `rows` whose quorum read has not started, in scan order."""
        self.first_read: StorageKey | None = None
        """The first key that needs a quorum read."""
        self.dropped = 0
        """The number of keys that quorum reads have found absent."""
        self.records: dict[StorageKey, bytes] = {}
        """The merged records, if the scan returns whole records."""
        self.changing: set[int] = set()
        """The tokens that a command may be replacing, according to any response."""
        self.counted = 0
        """The number of keys that a count has found without listing them in `rows`."""
        self.place = b""
        """The key position up to which `rows` is complete; empty if it covers this part's whole
        range.
        """
        self.failure: Failure | None = None
        """The error that stopped the scan of this partition's range, if any."""

    @property
    def is_done(self) -> bool:
        """Whether this partition's part of the scan has finished or failed, with no reads
        outstanding.
        """
        if self.failure is not None and self.rows is None:
            return True
        return self.rows is not None and None not in self.rows.values()

    @property
    def ends_early(self) -> bool:
        """Whether this part lacks the end of its range, so no later part can count."""
        return bool(self.place) or self.failure is not None

    @property
    def held(self) -> SizeEstimate:
        """The number of records and bytes that the replicas have read for this partition's key
        range.
        """
        sizes = (sum(map(len, response.records)) for response in self.responses.values())
        return SizeEstimate(self.examined, max(sizes, default=0))

    def is_awaiting(self, node: NodeNumber) -> bool:
        """Return whether an owner's response is outstanding."""
        return node in self.requests and node not in self.responses and node not in self.failed

    @property
    def span_to_request(self) -> KeyRange:
        """The key range to request from further owners: the range that the first owner's response
        covers, and whose hints have been passed on.
        """
        place = self.hinted.place if self.hinted else b""
        if self.responses:
            place = next(iter(self.responses.values())).place or place
        return self.span.up_to(place)

    def restart_with_hints(self, request_id: int, fallbacks: Sequence[NodeNumber]) -> None:
        """Discard the responses, and wait until these nodes have passed their hints on."""
        self.id, self.hinted = request_id, HintedRange(self.span, fallbacks)
        self.requests, self.responses, self.failed = {}, {}, {}

    def accept(self, node: NodeNumber, response: SliceResponse) -> bool:
        """Record an owner's response to a scan request.

        Returns False if the owner sent a digest that does not match the first owner's keys. The
        caller must then request its keys in full.
        """
        self.examined = max(self.examined, response.examined)
        self.changing.update(response.changing)
        slice_request = self.requests[node]
        end = slice_request.span.start if slice_request.span.is_reverse else slice_request.span.end
        if slice_request.is_digest_only:
            first = next(iter(self.responses.values()))
            digest = response.digest
            is_equal = digest != 0 and (digest == first.xor or digest == digest_of(first.states))
            if response.place not in (b"", end) or not is_equal:
                return False
            self.responses[node] = first
        # This request asked for the full keys, so a digest can only be a duplicate response to the
        # earlier digest request. Ignore it.
        elif not response.digest:
            is_all = response.place or slice_request.span == self.span
            self.responses[node] = response if is_all else response._replace(place=end)
        return True

    def end_before(self, key: StorageKey, why: Failure) -> None:
        """Truncate this partition's results before a key whose quorum read has failed."""
        assert self.rows is not None
        self._keep(list(self.rows).index(key))
        self.failure = why

    def queue_reads(self) -> None:
        """Queue a quorum read for each key that the replicas' responses have not decided."""
        assert self.rows is not None
        if None in self.rows.values():
            self.unread.extend(key for key, row in self.rows.items() if row is None)
            self.first_read = self.unread[0]

    def end_before_unread(self) -> None:
        """End this part after the keys whose reads have started."""
        assert self.rows is not None
        if self.unread:
            self._keep(list(self.rows).index(self.unread[0]))

    def end_before_undecided(self) -> None:
        """End this part before its first outstanding read, if that lies beyond a decided key."""
        if self.rows and None in (rows := list(self.rows.values())):
            count = rows.index(None)
            if count or self.first_read not in self.rows:
                self._keep(count)

    def replace_from(self, key: StorageKey, page: ListResult) -> None:
        """Replace the end of this part with a page that begins at a key."""
        assert self.rows is not None
        self._keep(list(self.rows).index(key))
        self.rows.update((row.key, row) for row in page.listed)
        self.place = page.place

    def trim(self, wanted: int) -> None:
        """Drop the keys after the first `wanted`, once those first keys are all known to exist.

        The dropped keys then need no quorum read, and a failure among them no longer affects the
        page.
        """
        assert self.rows is not None
        if len(self.rows) > wanted and None not in islice(self.rows.values(), wanted):
            self._keep(wanted)
            self.failure = None

    def _keep(self, count: int) -> None:
        """Keep only the first `count` keys, and set the scan position so that it resumes at the
        next key.
        """
        assert self.rows is not None
        key = next(islice(self.rows, count, None))
        self.rows = dict(islice(self.rows.items(), count))
        self.unread = deque(filter(self.rows.__contains__, self.unread))
        self.place = StorageKey(key + b"\x00") if self.span.is_reverse else key

    def take_read(
        self, key: StorageKey, result: GetResult, request: ClientList, now_ms: int
    ) -> None:
        """Store the result of a key's quorum read in `rows`, or remove the key if it does not
        exist.
        """
        assert self.rows is not None
        what = request.what
        if what is ScanDetail.RECORDS:
            self.rows[key] = record_row(key, self.records[key], result.timestamp, now_ms)
        elif result.value is None:
            del self.rows[key]
            self.dropped += 1
        elif result.detail and result.detail.header and (key_type := type_in(result.value)):
            if what is ScanDetail.ITEMS and not request.with_typed_keys:
                del self.rows[key]
            else:
                self.rows[key] = ListedKey(key, expires_ms=result.expires_ms, key_type=key_type)
        elif what is ScanDetail.ITEMS:
            self.rows[key] = ListedKey(
                key,
                result.value or b"",
                result.context,
                result.timestamp,
                result.expires_ms,
                result.confidence,
            )
        else:
            self.rows[key] = ListedKey(key)


class ScanPage:
    """One scan page in progress."""

    __slots__ = (
        "_bytes",
        "_first",
        "_half_time",
        "_hard_end",
        "_held",
        "_is_outrun",
        "_last",
        "_records_per_key",
        "_soft_end",
        "count",
        "ends_at",
        "failure",
        "is_remote",
        "is_small",
        "is_sparse",
        "latched_reads",
        "left_out",
        "listed",
        "parts",
        "place",
        "reads",
        "request",
        "session",
        "slow_reads",
        "step_began",
        "step_keys",
        "survey",
        "weak_until",
        "width",
    )  # fmt: skip

    def __init__(
        self, session: int, request: ClientList, now: Instant, round_trip_us: int = 0
    ) -> None:
        self.session = session
        self.is_remote = round_trip_us > 0
        """Whether each step waits for another region."""
        self.request = request
        start, end = request.span.start, request.stop or request.span.end
        self._first, self._last = (end, start) if request.span.is_reverse else (start, end)
        self.place = self._first
        """The storage key position up to which the range has been scanned. The client's next page
        resumes there.
        """
        # A scan of a whole keyspace has no end key.
        self.is_small = bool(request.span.end) and request.limit <= PAGE_KEYS_SMALL
        """Whether this page reads only a few entries of one collection, and so costs as little as a
        few gets.
        """
        self.weak_until: Instant | None = None
        """When this step stops waiting, and counts the replicas that are behind."""
        time_us = request.deadline_us - now
        self.ends_at = self._hard_end = Instant(request.deadline_us - time_us // _MARGIN_DIVISOR)
        """The time at which the page is returned even if requests to replicas are still
        outstanding.

        This time is moved earlier once the page has made some progress, because a partial page can
        then be returned.
        """
        self._half_time = Instant(now + time_us // 2)
        self._soft_end = min(Instant(now + PAGE_US + _ROUND_TRIPS * round_trip_us), self._half_time)
        self._is_outrun = False
        """Whether the last step has found more keys absent by its quorum reads than it has kept."""
        self.reads = 0
        """The number of quorum reads and probes in flight."""
        self.slow_reads = 0
        """The number of this step's quorum reads of entries that have taken `PAGE_SLOW_US`."""
        self.latched_reads = 0
        """The number of keys that are being read again under their latches."""
        self.left_out: list[NodeNumber] = []
        """The owners that the page has tried to do without. It still avoids the last of them."""
        self.is_sparse = False
        self.survey: Survey | None = None
        self.step_began = now
        self.step_keys = SLICE_KEYS
        """The maximum number of records that one step (round of requests) of the scan examines."""
        self.parts: list[PagePart] = []
        self.listed: list[ListedKey] = []
        self.count = 0
        self._bytes = 0
        self._held = SizeEstimate(0, 0)
        self._records_per_key = 1.0
        """How many records the next step expects to read for each key that it finds."""
        self.width = 1
        """The number of partitions that the next step of the scan reads concurrently."""
        self.failure: Failure | None = None

    @property
    def is_full(self) -> bool:
        """Whether the page has reached its limit in keys or bytes."""
        return self._capacity <= 0 or self._bytes >= PAGE_BYTES

    @property
    def is_enough(self) -> bool:
        """Whether the page has reached the lower key limit that applies while the node serves other
        clients.
        """
        return len(self.listed) >= PAGE_KEYS_BUSY and not self.is_small

    @property
    def has_moved(self) -> bool:
        """Whether the page has advanced from its starting position."""
        return self.place != self._first

    def is_over(self, now: Instant) -> bool:
        """Return whether the page should be answered after the step that has just finished."""
        return self._is_complete or now >= self._steps_until

    def is_late(self, now: Instant) -> bool:
        """Return whether this step has used half of its time, and should start no more reads."""
        return now - self.step_began >= self.request.deadline_us - now

    def has_time_to_repeat_step(self, now: Instant) -> bool:
        """Return whether this step could start again, and still read some keys before it ends."""
        return now + _REPEAT_TIMES * (now - self.step_began) < self.ends_at

    @property
    def reads_earned(self) -> int:
        """How many concurrent reads this page may have because of its slow links."""
        return _READS_GROWTH * self.slow_reads

    @property
    def _steps_until(self) -> Instant:
        """The time from which the page starts no further step."""
        return self._half_time if self._is_outrun else self._soft_end

    @property
    def _is_complete(self) -> bool:
        """Whether the page has reached the end of its range, is full, or has failed."""
        return self.place == self._last or self.failure is not None or self.is_full

    def partitions_left(self, bits: int) -> int:
        """Return about how many partitions a page of a whole keyspace has yet to read."""
        end = partition_of_key(StorageKey(self._last), bits) if self._last else 1 << bits
        return end - partition_of_key(StorageKey(self.place), bits)

    def next_parts(self, bits: int) -> list[tuple[Partition, KeyRange]]:
        """Return the partitions that the next step of the scan reads, each with its key range."""
        span = self.request.span
        if span.is_reverse:
            return [(partition_of_key(StorageKey(span.start), bits), span.after(self.place))]
        found: list[tuple[Partition, KeyRange]] = []
        partition = partition_of_key(StorageKey(self.place), bits)
        for each in range(partition, min(partition + self.width, 1 << bits)):
            first, last = partition_bounds(Partition(each), bits)
            if self._last and first >= self._last:
                break
            end = min(self._last or last or b"", last or self._last)
            found.append((Partition(each), span._replace(start=max(first, self.place), end=end)))
        return found

    @property
    def keys_each(self) -> int:
        """The maximum number of records to examine in each partition of the scan's next step.

        It is twice an even share of the step's records, because some partitions hold more records
        than others.
        """
        records = self._step_records
        if self.request.span.end:
            return records  # A collection lies in one partition.
        return max(1, min(records, 2 * records // self.width))

    @property
    def bytes_each(self) -> int:
        """The maximum bytes of records that each partition of the next step may return."""
        return min(SLICE_BYTES, 2 * SLICE_BYTES // self.width)

    def request_for(
        self, part: PagePart, node: NodeNumber, *, unavailable: Set[NodeNumber]
    ) -> SliceRequest:
        """Create the request to one owner for one partition's range of this page.

        `unavailable` holds the failed or suspected nodes, from which no response is expected.
        """
        what = self.request.what
        is_digest_only = bool(part.responses) and node not in part.requests
        # Request the values from only one owner. The other owners' record hashes show whether they
        # have the same values.
        sources = {each for each, sent in part.requests.items() if sent.with_records}
        has_value_source = not sources <= unavailable
        is_full = what is ScanDetail.RECORDS or (what is ScanDetail.ITEMS and not has_value_source)
        slice_request = part.requests[node] = SliceRequest(
            part.id,
            part.partition,
            part.span_to_request,
            limit=SLICE_KEYS if part.responses else self.keys_each,
            max_bytes=self.bytes_each,
            with_records=is_full and not is_digest_only,
            is_only_replica=part.quorums[0].needed == 1,
            is_digest_only=is_digest_only,
            xor=next(iter(part.responses.values())).xor if is_digest_only else 0,
        )
        return slice_request

    def await_latch(self) -> None:
        """Let this step wait for a latch. A new page would lose its place in the latch's queue."""
        self.latched_reads += 1
        self.ends_at = self._hard_end

    def awaits(self, part: PagePart, key: StorageKey) -> bool:
        """Return whether a key's read is needed: neither the key nor its part was dropped."""
        return part in self.parts and key in (part.rows or ())

    def can_use(self, part: PagePart) -> bool:
        """Return whether a part belongs to this step, and follows no part that ends early."""
        return part in self.parts and not any(
            each.ends_early for each in self.parts[: self.parts.index(part)]
        )

    def finished_parts(self) -> list[PagePart]:
        """Return the step's leading parts that are done, up to the first one that ends early."""
        finished = []
        for part in self.parts:
            if not part.is_done:
                break
            finished.append(part)
            if part.ends_early:
                break
        return finished

    def take_step(self, parts: Sequence[PagePart], now: Instant) -> None:
        """Add the results of the finished step to the page, and size the next step.

        Partitions are added in order, up to the first one that was not read completely.
        """
        # `all` stops at the first partition that was not read completely.
        is_whole = all(map(self._take, parts))
        found = sum(part.counted + len(part.rows or ()) for part in parts)
        self._is_outrun = sum(part.dropped for part in parts) > found
        if self.has_moved:
            overdue_at = Instant(now + _STEP_TIMES * (now - self.step_began))
            self.ends_at = min(self._hard_end, max(self._steps_until, overdue_at))
        if not self._is_complete:
            self._size_next_step(parts, found, is_whole=is_whole)
            if self._is_outrun and now - self.step_began >= PAGE_SLOW_US:
                self._records_per_key = SLICE_KEYS  # There is no time to widen the steps gradually.

    def _size_next_step(self, parts: Sequence[PagePart], found: int, *, is_whole: bool) -> None:
        # Let the previous estimate of a partition's size decay only slowly, because a partition
        # that was read only in part looks smaller than it is.
        keys, size = (7 * each // 8 for each in self._held)
        held = [part.held for part in parts]
        self._held = SizeEstimate(
            max(keys, *(h.keys for h in held)), max(size, *(h.size for h in held))
        )
        # Count an empty partition as one record, so that the steps keep growing while the scan
        # crosses empty partitions.
        examined = sum(max(1, each.keys) for each in held)
        self._records_per_key = max(1.0, examined / found) if found else _GROWTH * examined
        # After a partition that was not read completely, read one partition at a time. Only a step
        # with a single partition may return a record that exceeds the byte limit.
        growth = 4 if self._held.keys else _GROWTH
        self.width = min(growth * self.width, self._width_for(self._held)) if is_whole else 1

    def trim(self, part: PagePart) -> None:
        """Drop the keys of `part` that would exceed the page's limit on keys."""
        if self.request.what is not ScanDetail.COUNT:
            part.trim(self._capacity)

    def result(self, *, is_throttled: bool = False) -> ListResult:
        """Return the page for the client: its keys, their count, and the position at which to
        resume.
        """
        place = self.request.stop if self.place == self._last else self.place
        listed = tuple(self.listed)
        return ListResult(
            self.request.id, listed, self.count, place, is_throttled, is_sparse=self.is_sparse
        )

    @property
    def _capacity(self) -> int:
        """The number of further keys that fit into the page."""
        if self.request.what is ScanDetail.COUNT:
            return SLICE_KEYS
        return min(self.request.limit, PAGE_KEYS) - len(self.listed)

    @property
    def _step_records(self) -> int:
        """How many records the next step should read to fill the page."""
        most = SLICE_KEYS if self.is_small or self._is_outrun else self.step_keys
        return max(1, min(most, int(self._capacity * self._records_per_key)))

    def _width_for(self, held: SizeEstimate) -> int:
        """Return how many whole partitions of the estimated size fit into one step."""
        keys = self._step_records // (held.keys + 1)
        return max(1, min(SLICES_AT_ONCE, keys, SLICE_BYTES // (held.size + 1)))

    def _take(self, part: PagePart) -> bool:
        """Add one partition's keys to the page.

        Returns whether that partition's range was read completely and the page has space for more
        keys.
        """
        span, is_reverse = part.span, part.span.is_reverse
        self.failure = part.failure
        if part.rows is None:
            self.place = span.end if is_reverse else span.start
            return False
        rows = [row for row in part.rows.values() if row is not None]
        assert len(rows) == len(part.rows)  # A finished part has no outstanding reads.
        added = len(rows) if self.request.what is ScanDetail.COUNT else self._add(rows)
        self.count += added + part.counted
        if self.request.lists_candidates and is_reverse and added and (part.place or rows[added:]):
            # An index entry's replacement sorts just above it. A scan that has passed the keys
            # above an entry, and has yet to read the entry, could therefore miss both.
            self.place = rows[added - 1].key
            return False
        if added < len(rows):
            key = rows[added].key
            self.place = key + b"\x00" if is_reverse else key
            return False
        self.place = part.place or (span.start if is_reverse else span.end)
        return not part.place and not self.is_full

    def _add(self, rows: list[ListedKey]) -> int:
        """Add as many of these rows as fit into the page, and return their number."""
        rows = rows[: max(0, self._capacity)]
        sizes = [len(row.key) + len(row.value) + len(row.context) for row in rows]
        # The size is tested before each key is added, so the last key may take the page over
        # `PAGE_BYTES`.
        totals = list(accumulate(sizes, initial=self._bytes))
        count = min(len(rows), bisect_left(totals, PAGE_BYTES))
        self.listed += rows[:count]
        self._bytes = totals[count]
        return count
