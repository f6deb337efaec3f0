"""A replica's side of a scan: reads a key range (slice) of the local store for a coordinator.

A SliceRequest is served by one scan of the store per iteration of the node's loop, and the response
is sent once its records are durable. For each key, the response gives the record's hash and the
time at which the value expires. If another replica has already returned the range, the response
gives only a digest, which often needs no read (kvnode.core.requests.scan.tree_check).

A slice of a collection omits the removed entries. That is safe if the replicas differ, because the
coordinator reads every key that only some of them have listed.

A response includes every other matching key before its position (`place`), and always advances by
at least one key. A replica that is still catching up responds with the status UNPROVEN. The number
of concurrent requests is bounded.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import cast

from kvnode.core.base.batch import Family
from kvnode.core.constants import (
    SLICE_BYTES,
    SLICE_KEYS,
    SLICE_OMITTED,
    SLICE_STEP,
    SLICE_TREE_CHECK,
    SLICES_MAX,
)
from kvnode.core.keys import (
    StorageKey,
    has_head,
    is_entry,
    is_member,
    is_plain,
    keyspace_of_head,
    members_of,
    partition_bounds,
    sort_part_at,
)
from kvnode.core.messages.events import NodeNumber, Outbox, Status
from kvnode.core.messages.scans import KeyRange, SliceRequest, SliceResponse, refuse_slice
from kvnode.core.replica.leaves import fingerprint_of_any, metadata_fingerprint, xor_of
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.hint_relay import HintRelay
from kvnode.core.requests.latches.table import LatchTable
from kvnode.core.requests.scan.changing_keys import just_deleted_tokens, latched_tokens
from kvnode.core.requests.scan.gaps import GAP_RECORDS, Gaps
from kvnode.core.requests.scan.merging import digest_of
from kvnode.core.requests.scan.survey import SURVEY_READS, empty_partitions, worthwhile
from kvnode.core.requests.scan.tree_check import TreeCheck, xor_of_records
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.steps import Sleep, Steps
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.layout import metadata_end
from kvnode.core.versions.record import UNDECIDED, DamagedRecord, expiry_in, is_removed, verify

_TOKEN_BYTES = 8
_FREE_SKIPS = 4
"""A slice passes the unwanted members of this many keys without counting them as examined.
Otherwise one large key would end the slice, and make all partitions look full to the coordinator.
"""


class SliceReader:
    """Reads key ranges (slices) from the local store for scan coordinators, including this node."""

    __slots__ = ("_gaps", "_latches", "_relay", "_replica", "_runner", "_tasks")

    def __init__(
        self, replica: Replica, runner: Runner, relay: HintRelay, latches: LatchTable
    ) -> None:
        self._latches, self._gaps = latches, Gaps()
        replica.observers.append(self._gaps)
        self._replica, self._runner, self._relay = replica, runner, relay
        self._tasks: TaskGroup[object] = TaskGroup(runner)

    def on_request(self, peer: NodeNumber, request: SliceRequest, out: Outbox) -> None:
        """Start reading a key range from the local store for a scan's coordinator."""
        bits = self._replica.topology.partition_bits
        if not 0 <= request.partition < 1 << bits or len(self._tasks) >= SLICES_MAX:
            out.send(peer, refuse_slice(request, Status.REFUSED_LOAD))
            return
        if request.is_survey:
            empty = empty_partitions(self._replica, self._runner, request.span, reads=SURVEY_READS)
            response = refuse_slice(request, Status.DONE)
            out.send(peer, response._replace(empty=empty, is_behind=self._replica.is_behind))
            return
        first, last = partition_bounds(request.partition, bits)
        span, limit = request.span, max(1, min(request.limit, SLICE_KEYS))
        start, end = max(first, span.start), min(span.end or last or b"", last or span.end)
        if (start, end, limit) != (span.start, span.end, request.limit):
            request = request._replace(span=span._replace(start=start, end=end), limit=limit)
        serve = self._relay.relay_range if request.relays_hints else self._serve
        self._tasks.start(object(), serve(peer, request))

    def is_sparse(self, span: KeyRange) -> bool:
        """Return whether this node has few records of a keyspace where a range begins."""
        empty = empty_partitions(self._replica, self._runner, span, reads=1)
        return len(empty) >= worthwhile(self._replica.topology.partitions)

    def _serve(self, peer: NodeNumber, request: SliceRequest) -> Steps[None]:
        span, was_behind = request.span, self._replica.is_behind
        if self._is_confirmed_by_trees(request):
            response = refuse_slice(request, self._status(request))._replace(digest=request.xor)
            is_dirty = self._replica.has_dirty_in(span.start, span.end)
        else:
            response = yield from self._read(request)
            if span.watermark is None:
                is_dirty = self._replica.has_dirty(response.keys)
            else:  # It may have omitted a tombstone that is not durable yet.
                is_dirty = self._replica.has_dirty_in(*span.up_to(response.place)[:2])
            if request.is_digest_only:
                response = _digest_only(response)
            elif response.xor and response.examined < SLICE_TREE_CHECK:
                response = response._replace(xor=0)
        if was_behind or self._replica.is_behind:
            response = response._replace(is_behind=True)
        if self._replica.proofs.lost.reports and self._covers_loss(span, response.place):
            response = response._replace(is_lost=True)
        if not _is_one_token(span) and (latched := latched_tokens(self._latches, span)):
            response = response._replace(changing=response.changing + latched)
        self._runner.tick.out.send(peer, response, durable=is_dirty)

    def _covers_loss(self, span: KeyRange, place: bytes) -> bool:
        start, end = span.up_to(place)[:2]
        return self._replica.proofs.lost.includes(start, end, keyspace_of_head(span.head).decode())

    def _is_confirmed_by_trees(self, request: SliceRequest) -> bool:
        """Return whether the hash trees show that the range is the one that the request names."""
        trees, bits = self._replica.trees, self._replica.topology.partition_bits
        if (check := TreeCheck.begin(request, trees, bits)) is None:
            return False
        keyspace = keyspace_of_head(request.span.head)
        for start, end in check.edges:
            page = self._runner.store.scan(
                Family.RECORDS, start, end, SLICE_STEP, keyspace=keyspace
            )
            if not page.is_last:
                return False
            check.xor ^= xor_of_records(page.pairs)
        return check.is_confirmed(trees)

    def _read(self, request: SliceRequest) -> Steps[SliceResponse]:
        """Read a step in each turn, until the range, the record limit or the byte limit ends."""
        # The store's keyspace index can only skip whole tokens (key hashes). All entries of a
        # collection share one token, so the index cannot help there.
        keyspace = b"" if _is_one_token(request.span) else keyspace_of_head(request.span.head)
        result, skips, omitted = None, _FREE_SKIPS, 0
        while True:
            if (span := self._gaps.skip(request.span)) is not request.span:
                request = request._replace(span=span)
            listed = len(result.keys) if result else 0
            # A replica that only confirms a range must be able to pass as much as the first one.
            most = min(SLICE_STEP, SLICE_KEYS - listed, SLICE_OMITTED - omitted)
            pairs, is_last = self._runner.store.scan(
                Family.RECORDS, span.start, span.end or None, min(request.limit + omitted, most),
                is_reverse=span.is_reverse, keyspace=keyspace,
            )  # fmt: skip
            step = slice_of(request, pairs, self._status(request), is_whole=is_last)
            omitted += len(pairs) - step.examined
            if not step.examined and len(pairs) >= GAP_RECORDS:
                self._gaps.note(span, step.place)
            if keyspace and (gone := just_deleted_tokens(step, pairs, self._runner.tick.wall_ms)):
                step = step._replace(changing=gone)
            if keyspace and skips and (unwanted := _unwanted_at_end(pairs, span)):
                step, skips = step._replace(examined=step.examined - unwanted), skips - 1
            result = step if result is None else _joined(result, step)
            place, limit = step.place, request.limit - step.examined
            has_room = limit > 0 and omitted < SLICE_OMITTED
            if not (place and has_room and place == _position_after(pairs[-1][0], span)):
                return result
            max_bytes = request.max_bytes - sum(map(len, step.records))
            request = request._replace(span=span.after(place), limit=limit, max_bytes=max_bytes)
            yield Sleep()

    def _status(self, request: SliceRequest) -> Status:
        return Status.DONE if self._replica.proofs.is_proven(request.partition) else Status.UNPROVEN


def _is_one_token(span: KeyRange) -> bool:
    return span.start[:_TOKEN_BYTES] == span.end[:_TOKEN_BYTES]


def _unwanted_at_end(pairs: Sequence[tuple[bytes, bytes]], span: KeyRange) -> int:
    """Return how many of the last pairs are members of one key that the scan does not want."""
    if not (pairs and (span.is_plain or span.hides_members) and is_member(pairs[-1][0])):
        return 0
    return len(pairs) - bisect_left(pairs, (members_of(pairs[-1][0])[0],))


def _digest_only(full: SliceResponse) -> SliceResponse:
    digest = digest_of(full.states)
    return SliceResponse(full.id, full.status, (), (), (), (), full.place, full.examined, digest)


def _joined(first: SliceResponse, second: SliceResponse) -> SliceResponse:
    """Join two steps of a slice. The result counts towards the quorum only if both steps do."""
    return SliceResponse(
        second.id,
        second.status if first.status is Status.DONE else first.status,
        first.keys + second.keys,
        first.states + second.states,
        first.expiries + second.expiries,
        first.records + second.records,
        second.place,
        first.examined + second.examined,
        xor=first.xor ^ second.xor,
        changing=first.changing + second.changing,
    )


def slice_of(
    request: SliceRequest, pairs: Sequence[tuple[bytes, bytes]], status: Status, *, is_whole: bool
) -> SliceResponse:
    """Build the response to a scan request from the (key, record) pairs that the store returned.

    `is_whole` means that the pairs reach the end of the requested range.
    """
    span, every = request.span, pairs
    place = b"" if is_whole else _position_after(pairs[-1][0], span)
    if span.is_entries_only:
        pairs = [pair for pair in pairs if is_entry(pair[0])]
    if span.hides_members:
        pairs = [pair for pair in pairs if MEMBER_MARK not in pair[0] or not is_member(pair[0])]
    rows, states, expiries, omitted = _sliced(pairs, span, verifies=request.is_only_replica)
    keys, records = zip(*rows, strict=True) if rows else ((), ())
    cut = every  # These are the pairs before `place`, unless the scan runs in reverse.
    if not request.with_records:
        records = ()
    elif (count := _fitting(records, request.max_bytes)) < len(records):
        keys, records = keys[:count], records[:count]
        states, expiries = states[:count], expiries[:count]
        unmoved = span.end if span.is_reverse else span.start
        place = _position_after(keys[-1], span) if keys else unmoved
        cut = every[: bisect_left(every, (place,))]
    xor = 0
    if not (request.is_digest_only or request.is_only_replica or _is_one_token(span)):
        xor = xor_of(states) if len(states) == len(cut) else xor_of_records(cut)
    return SliceResponse(
        request.id, status, keys, states, expiries, records, place, len(every) - omitted, xor=xor
    )


_Sliced = tuple[Sequence[tuple[StorageKey, bytes]], tuple[int, ...], tuple[int, ...], int]


def _sliced(pairs: Sequence[tuple[bytes, bytes]], span: KeyRange, *, verifies: bool) -> _Sliced:
    """Return the matching pairs, their hashes, their expiry times, and the number omitted.

    The records' checksums are verified if `verifies` is set. For a damaged record, the expiry is
    UNDECIDED, which makes the coordinator use a quorum read.
    """
    head, rows = span.head, cast("Sequence[tuple[StorageKey, bytes]]", pairs)
    if not (rows and _share_head(rows[0][0], rows[-1][0], head)):
        rows = [pair for pair in rows if has_head(pair[0], head)]
    if span.is_plain:
        rows = [pair for pair in rows if is_plain(pair[0])]
    listed, states, expiries, watermark = [], [], [], span.watermark
    for key, data in rows:
        try:
            if verifies:
                verify(key, data)
            if watermark is not None and is_removed(data, watermark):
                continue
            metadata = data[: metadata_end(data)]
            state, expiry = metadata_fingerprint(key, metadata), expiry_in(metadata)
        except (DamagedRecord, IndexError, struct.error):
            state, expiry = fingerprint_of_any(key, b""), UNDECIDED
        listed.append((key, data))
        states.append(state)
        expiries.append(expiry)
    return listed, tuple(states), tuple(expiries), len(rows) - len(listed)


def _share_head(first: bytes, last: bytes, head: bytes) -> bool:
    """Return whether two keys, and so all keys between them, have one token and this head."""
    prefix = first[:_TOKEN_BYTES] + head
    return first.startswith(prefix) and last.startswith(prefix)


def _fitting(records: Sequence[bytes], max_bytes: int) -> int:
    """Return how many of these records fit into `max_bytes` bytes.

    If `max_bytes` is the full `SLICE_BYTES`, the result is at least 1, so that a larger record can
    be sent.
    """
    count = bisect_right(list(accumulate(map(len, records))), max_bytes)
    return count or int(max_bytes >= SLICE_BYTES)


def _position_after(key: bytes, span: KeyRange) -> bytes:
    """Return the position at which a scan continues after a key.

    If the key is in a collection whose entries the scan does not want, the position is after that
    whole collection. Likewise, one step passes all members of a typed key if they are hidden.
    """
    if span.hides_members and is_member(key) and has_head(key, span.head):
        first, after = members_of(key)
        return first if span.is_reverse else after
    if span.is_reverse:
        return key
    end = sort_part_at(key) if span.is_plain or not has_head(key, span.head) else len(key)
    return key + b"\x00" if end == len(key) else key[: end - 1] + b"\x02"
