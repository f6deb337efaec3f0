"""An owner's side of a scan: reads a slice of the local store for a coordinator.

A SliceRequest is served by one scan of the store per turn, and the response is sent once the
records in it are durable. For each key it gives the record's fingerprint and the time until which
the key has a value. If another owner has already returned the slice, it gives only a digest.

A response includes every matching key before its position, and always advances by at least one key.
An unproven owner says so in the status. The number of concurrent slices is bounded.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import cast

from kvnode.core.batch import Family, is_end
from kvnode.core.constants import SLICE_BYTES, SLICE_KEYS, SLICE_STEP, SLICES_MAX
from kvnode.core.keys import (
    StorageKey,
    has_head,
    is_entry,
    is_plain,
    keyspace_of_head,
    partition_bounds,
    sort_part_at,
)
from kvnode.core.messages import NodeNumber, Outbox, Scan, Scanned, Status
from kvnode.core.replica.leaves import fingerprint, fingerprint_of_any
from kvnode.core.replica.replica import Replica
from kvnode.core.scan.merging import digest_of
from kvnode.core.scan_messages import KeyRange, SliceRequest, SliceResponse, refuse_slice
from kvnode.core.versions.record import UNDECIDED, DamagedRecord, compiled, expiry_of, verify

_compiled = compiled("sliced")
_TOKEN_BYTES = 8
SLICE_ID = 0b0100 << 60
"""The prefix (top four bits) that marks a local scan id as serving a client's scan."""


def is_slice(number: int) -> bool:
    """Return whether the id of a local store scan belongs to a client's scan."""
    return number >> 60 == SLICE_ID >> 60


class SliceReader:
    """Reads key ranges (slices) from the local store for scan coordinators, including this node."""

    __slots__ = ("_asked", "_last", "_replica", "_respond_locally")

    def __init__(
        self, replica: Replica, respond_locally: Callable[[NodeNumber, SliceResponse], None]
    ) -> None:
        """Create the reader. `respond_locally` takes the slices that this node requested itself."""
        self._replica = replica
        self._respond_locally = respond_locally
        self._last = 0
        self._asked: dict[int, tuple[NodeNumber, SliceRequest, SliceResponse | None]] = {}
        """For each outstanding scan: the requester, the rest of its request, and the result of
        the earlier scans, if there were any.
        """

    def on_ask(self, peer: NodeNumber, ask: SliceRequest, out: Outbox) -> None:
        """Start reading a key range from the local store for a scan's coordinator."""
        bits = self._replica.topology.partition_bits
        if not 0 <= ask.partition < 1 << bits or len(self._asked) >= SLICES_MAX:
            out.send(peer, refuse_slice(ask, Status.REFUSED_LOAD))
            return
        first, last = partition_bounds(ask.partition, bits)
        start, end = ask.span.start, ask.span.end
        start, end = max(first, start), min(end or last or b"", last or end)
        limit = max(1, min(ask.limit, SLICE_KEYS))
        if (start, end, limit) != (ask.span.start, ask.span.end, ask.limit):
            ask = ask._replace(span=ask.span._replace(start=start, end=end), limit=limit)
        self._scan(peer, ask, None, out)

    def on_scanned(self, event: Scanned, out: Outbox) -> None:
        """Handle records read from the store: either continue reading, or send the response to the
        coordinator once those records are durable.
        """
        peer, ask, before = self._asked.pop(event.id)
        if event.pairs is None:
            out.send(peer, refuse_slice(ask, Status.ABSTAINED))
            return
        is_proven = self._replica.proving.is_proven(ask.partition)
        status = Status.DONE if is_proven else Status.UNPROVEN
        is_whole = not event.is_cut and is_end(event.pairs, min(ask.limit, SLICE_STEP))
        tell = tell_of(ask, event.pairs, status, is_whole=is_whole)
        told = tell if before is None else _joined(before, tell)
        left = _rest(ask, tell)
        if left is not None and tell.place == _behind(event.pairs[-1][0], ask.span):
            self._scan(peer, left, told, out)
            return
        # Delay the response until the write-ahead log is synced only if one of its keys has an
        # unsynced write, which is rare.
        is_dirty = any(map(self._replica.is_dirty, told.keys))
        told = _brief(told) if ask.is_brief else told
        if is_dirty or peer != self._replica.number:
            out.send(peer, told, durable=is_dirty)
        else:
            self._respond_locally(peer, told)

    def _scan(
        self, peer: NodeNumber, ask: SliceRequest, before: SliceResponse | None, out: Outbox
    ) -> None:
        self._last += 1
        number, span = SLICE_ID | self._last, ask.span
        self._asked[number] = (peer, ask, before)
        limit, end = min(ask.limit, SLICE_STEP), span.end or None
        # The keyspace index skips whole tokens, so it cannot help within one collection.
        is_one_token = span.start[:_TOKEN_BYTES] == span.end[:_TOKEN_BYTES]
        keyspace = b"" if is_one_token else keyspace_of_head(span.head)
        scan = Scan(number, Family.RECORDS, span.start, end, limit, span.is_reverse, keyspace)
        out.scans.append(scan)


def _rest(ask: SliceRequest, tell: SliceResponse) -> SliceRequest | None:
    """Return the rest of a request after a partial result, or None if it is finished."""
    limit = ask.limit - tell.looked
    if not tell.place or limit <= 0:
        return None
    span = ask.span
    span = span._replace(end=tell.place) if span.is_reverse else span._replace(start=tell.place)
    return ask._replace(span=span, limit=limit, room=ask.room - sum(map(len, tell.records)))


def _brief(told: SliceResponse) -> SliceResponse:
    digest = digest_of(told.states)
    return SliceResponse(told.id, told.status, (), (), (), (), told.place, told.looked, digest)


def _joined(first: SliceResponse, then: SliceResponse) -> SliceResponse:
    return SliceResponse(
        then.id,
        then.status,
        first.keys + then.keys,
        first.states + then.states,
        first.lasts + then.lasts,
        first.records + then.records,
        then.place,
        first.looked + then.looked,
    )


def tell_of(
    ask: SliceRequest, pairs: Sequence[tuple[bytes, bytes]], status: Status, *, is_whole: bool
) -> SliceResponse:
    """Build the response to a scan request from the (key, record) pairs that the store returned.

    `is_whole` means that the pairs reach the end of the requested range.
    """
    place = b"" if is_whole else _behind(pairs[-1][0], ask.span)
    meant = [pair for pair in pairs if is_entry(pair[0])] if ask.span.is_entries_only else pairs
    rows, states, lasts = _sliced(meant, ask.span, is_alone=ask.is_alone)
    keys, records = zip(*rows, strict=True) if rows else ((), ())
    if not ask.with_records:
        records = ()
    elif (count := _fitting(records, ask.room)) < len(records):
        keys, states, lasts, records = keys[:count], states[:count], lasts[:count], records[:count]
        place = _behind(keys[-1], ask.span) if keys else ask.span.start
    return SliceResponse(ask.id, status, keys, states, lasts, records, place, len(pairs))


_Sliced = tuple[Sequence[tuple[StorageKey, bytes]], tuple[int, ...], tuple[int, ...]]


def _sliced(pairs: Sequence[tuple[bytes, bytes]], span: KeyRange, *, is_alone: bool) -> _Sliced:
    """Return the matching keys with their records, their fingerprints and their expiry times."""
    found: _Sliced | None = None if is_alone else _compiled(pairs, span.head, span.is_plain)
    return sliced_py(pairs, span, is_alone=is_alone) if found is None else found


def sliced_py(pairs: Sequence[tuple[bytes, bytes]], span: KeyRange, *, is_alone: bool) -> _Sliced:
    """The Python version of `_sliced`, which handles every kind of record."""
    every = cast("Sequence[tuple[StorageKey, bytes]]", pairs)
    rows = [pair for pair in every if has_head(pair[0], span.head)]
    if span.is_plain:
        rows = [pair for pair in rows if is_plain(pair[0])]
    found = [_state(key, data, is_alone=is_alone) for key, data in rows]
    states, lasts = zip(*found, strict=True) if found else ((), ())
    return rows, states, lasts


def _fitting(records: Sequence[bytes], room: int) -> int:
    """Return how many of these records fit into `room` bytes.

    If `room` is the full `SLICE_BYTES`, the result is at least 1, so that a larger record can be
    sent.
    """
    count = bisect_right(list(accumulate(map(len, records))), room)
    return count or int(room >= SLICE_BYTES)


def _state(key: StorageKey, data: bytes, *, is_alone: bool) -> tuple[int, int]:
    """Return a record's hash (fingerprint) and the expiry of its value, as `expiry_of` gives
    it.
    """
    try:
        if is_alone:
            verify(key, data)
        return fingerprint(key, data), expiry_of(data)
    except (DamagedRecord, IndexError):
        return fingerprint_of_any(key, b""), UNDECIDED


def _behind(key: bytes, span: KeyRange) -> bytes:
    """Return the position at which a scan continues after a key.

    This skips the key's whole collection if the range includes none of its entries.
    """
    if span.is_reverse:
        return key
    end = sort_part_at(key) if span.is_plain or not has_head(key, span.head) else len(key)
    return key + b"\x00" if end == len(key) else key[: end - 1] + b"\x02"
