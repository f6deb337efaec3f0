"""Stores hints: writes that this node holds for unreachable owners.

There is one hint for each owner and key, and hints have a column family of their own. Later writes
to the key are merged into the hint, just as the owner would merge them.

    key: u32 owner, big-endian | storage key
    value, format 1: u8 1 | u64 created | u8 w | encoded record
    value, format 2: u8 2 | u64 created | u8 w | u8 count | dots | u64 checksum of the dots |
        encoded record

`created` is the time of the oldest write in ms since 1970, and w is the number of owners that must
have the record before an expired hint is dropped. The dots (`gone`) are the version ids of writes
that were superseded on this node. No owner would otherwise learn of those writes, and the owners'
node clocks (summaries of the writes seen) would never advance past them.

Invariants:
- A hint is removed only if its owner has it durably, it has expired and w owners have it, or it is
  damaged.
- A write that would exceed `hint_bytes`, or the hints' share of the store, is refused.
- A hint that receives a newer write during its delivery is kept.
- The per-owner statistics (`HintLedger`) always equal a fresh count of the stored hints.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import NamedTuple

import mmh3

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.log_shares import UNLIMITED, Share
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import NodeNumber
from kvnode.core.versions.dvvset import EMPTY, Dot, Record
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import DamagedRecord, Encoded, decode, encode
from kvnode.core.versions.record_size import fits

FORMAT, _WITH_GONE = 1, 2
GONE_MAX = 64
"""The maximum number of superseded version ids (dots) that a hint lists. The lowest ids are kept,
because the owner tracks the writes it has seen as a gap-free prefix, which cannot grow past the
first missing id.
"""
_OWNER = struct.Struct(">I")
_HEAD = struct.Struct("<BQB")
_DOT = struct.Struct("<QQ")
_SUM = struct.Struct("<Q")


class UnreadableHint(Exception):
    """Raised when a stored hint cannot be read. The node then does not answer for that key."""


class HintsFull(Exception):
    """Raised when storing a hint would take this node's hints over their size limit."""


class Hint(NamedTuple):
    """The writes to one key that this node holds for one unreachable owner, merged into one
    record.
    """

    created_ms: int
    """When this node accepted the oldest write in the hint, in ms since 1970."""
    w: int
    """How many owners must have the record before the hint may be dropped as expired."""
    record: Encoded
    gone: tuple[Dot, ...] = ()
    """The version ids (dots) of writes that later writes to this same hint have superseded."""


class _Sent(NamedTuple):
    """The information needed to remove a hint when its delivery is acknowledged."""

    request: int
    size: int
    created_ms: int


@dataclass(slots=True)
class HintLedger:
    """Hint statistics for one owner: the pending hints, and how many were delivered, dropped or
    refused since the process started.
    """

    pending: int = 0
    bytes: int = 0
    delivered: int = 0
    aged: int = 0
    """The number of expired hints that were dropped undelivered, because w owners already had the
    hinted writes.
    """
    damaged: int = 0
    """The number of hints that were dropped because their checksums were wrong."""
    refused: int = 0
    """The number of writes that were refused because the hint storage was full."""
    by_second: dict[int, int] = field(default_factory=dict)
    """A histogram of the pending hints: their number by creation time, in seconds since 1970."""

    @property
    def oldest_ms(self) -> int:
        """When the oldest pending hint was created, rounded down to a second; 0 if there is
        none.
        """
        return 1_000 * min(self.by_second, default=0)

    @property
    def newest_ms(self) -> int:
        """The same as `oldest_ms`, for the newest pending hint."""
        return 1_000 * max(self.by_second, default=0)


def hint_key(owner: NodeNumber, key: StorageKey) -> bytes:
    """Return a hint's key in the hint store: the owner's number, followed by the record's key."""
    return _OWNER.pack(owner) + key


def split_hint_key(data: bytes) -> tuple[NodeNumber, StorageKey]:
    """Return the owner and the storage key in a hint's key."""
    return _OWNER.unpack_from(data)[0], StorageKey(data[_OWNER.size :])


def owner_bounds(owner: NodeNumber) -> tuple[bytes, bytes]:
    """Return the key range [first, end) of the hints for an owner."""
    return _OWNER.pack(owner), _OWNER.pack(owner + 1)


def encode_hint(hint: Hint) -> bytes:
    """Encode a hint for storage: in format 2 if it lists superseded versions, otherwise in format
    1.
    """
    if not hint.gone:
        return _HEAD.pack(FORMAT, hint.created_ms, hint.w) + hint.record
    head = _HEAD.pack(_WITH_GONE, hint.created_ms, hint.w) + bytes((len(hint.gone),))
    names = b"".join(_DOT.pack(*dot) for dot in hint.gone)
    return b"".join((head, names, _SUM.pack(_checksum(names)), hint.record))


def decode_hint(data: bytes) -> Hint:
    """Decode a stored hint.

    Raises:
        UnreadableHint: The format is unknown or the value is truncated.
    """
    if len(data) <= _HEAD.size or data[0] not in (FORMAT, _WITH_GONE):
        raise UnreadableHint
    form, created_ms, w = _HEAD.unpack_from(data)
    if form == FORMAT:
        return Hint(created_ms, w, Encoded(data[_HEAD.size :]))
    first = _HEAD.size + 1
    end = first + _DOT.size * data[_HEAD.size]
    if len(data) < end + _SUM.size:
        raise UnreadableHint
    record = Encoded(data[end + _SUM.size :])
    if _SUM.unpack_from(data, end)[0] != _checksum(data[first:end]):
        # The list of superseded version ids (dots) is damaged, so ignore it. The list is optional,
        # and a wrong dot could supersede an unrelated write.
        return Hint(created_ms, w, record)
    gone = tuple(Dot(*_DOT.unpack_from(data, at)) for at in range(first, end, _DOT.size))
    return Hint(created_ms, w, record, gone)


def _checksum(names: bytes) -> int:
    low: int = mmh3.hash64(names, signed=False)[0]
    return low


def hint_record(key: StorageKey, hint: Hint) -> Encoded:
    """Return the record to deliver for a hint. The ids (dots) of the writes that were superseded
    within the hint are added to its causal context.
    """
    if not hint.gone:
        return hint.record
    record = decode(key, hint.record)
    dots = record.context.dots | frozenset(hint.gone)
    named = record._replace(context=record.context._replace(dots=dots))
    return encode(key, named) if fits(named) else hint.record


def _gone(key: StorageKey, before: Hint, record: Record) -> tuple[Dot, ...]:
    """Return the ids (dots) of a hint's superseded versions, given the hint `before` a write and
    its new `record`.
    """
    try:
        dots = {version.dot for version in decode(key, before.record).versions}
    except DamagedRecord:
        return before.gone
    left = {version.dot for version in record.versions}
    return tuple(sorted((dots | frozenset(before.gone)) - left)[:GONE_MAX])


class Hints:
    """The hint store of one node.

    This class does no I/O: each iteration of the node's main loop (a turn) passes in the stored
    hints that the iteration needs. Only the per-owner statistics (ledgers) stay in memory between
    turns.
    """

    __slots__ = (
        "_batch", "_bytes", "_bytes_max", "_found", "_occupied", "_sent", "_share", "_unreadable",
        "_wall_ms", "is_active", "ledgers",
    )  # fmt: skip

    def __init__(self, *, bytes_max: int, share: Share = UNLIMITED) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._share = share
        self._occupied = 0
        """How much of the share the stored hints occupy."""
        self._found: dict[bytes, bytes | None] = {}
        self._unreadable: Set[bytes] = frozenset()
        self._batch = WriteBatch()
        self._wall_ms = 0
        self.ledgers: dict[NodeNumber, HintLedger] = {}
        self._sent: dict[bytes, _Sent] = {}
        self.is_active = False
        """Whether the latest iteration of the main loop fetched hints, or any hints are stored.
        While this is False, an iteration that fetches no hints need not call `begin`.
        """

    def load(self, entries: Iterable[tuple[bytes, bytes]]) -> None:
        """Compute the per-owner hint statistics at startup, by reading every stored hint."""
        for key, value in entries:
            try:
                hint = decode_hint(value)
            except UnreadableHint:
                continue
            self._enter(key, len(value), hint.created_ms)
        self.is_active = self._bytes > 0

    def begin(
        self,
        found: Mapping[bytes, bytes | None],
        unreadable: Set[bytes],
        batch: WriteBatch,
        wall_ms: int,
    ) -> None:
        """Start an iteration of the main loop with the hints that were read from the store for it.

        Changes to hints are added to `batch`.
        """
        self._found = dict(found)
        self._unreadable = unreadable
        self._batch = batch
        self._wall_ms = wall_ms
        self.is_active = bool(found or unreadable or self._bytes)

    @property
    def bytes_max(self) -> int:
        """The lower one of the two size limits."""
        return min(self._bytes_max, self._share.bytes_max)

    @property
    def pending(self) -> int:
        """The number of stored hints."""
        return sum(ledger.pending for ledger in self.ledgers.values())

    def pending_for(self, owner: NodeNumber) -> int:
        """Return the number of stored hints for one owner."""
        ledger = self.ledgers.get(owner)
        return 0 if ledger is None else ledger.pending

    def has_fetched(self, owner: NodeNumber, key: StorageKey) -> bool:
        """Return whether this hint was read from the store for the current iteration of the main
        loop. A failed read also counts.
        """
        name = hint_key(owner, key)
        return name in self._found or name in self._unreadable

    def held(self, key: StorageKey, owners: Sequence[NodeNumber]) -> Record:
        """Merge the hints that are stored for a key on behalf of any of these owners into one
        record.

        Raises:
            UnreadableHint: One of the hints is damaged.
        """
        held = EMPTY
        for owner in owners:
            record = self._record(hint_key(owner, key), key)
            held = record if held is EMPTY else sync(held, record)
        return held

    def keep(self, owner: NodeNumber, key: StorageKey, record: Record, *, w: int) -> Encoded:
        """Store a record as the hint for an owner, replacing any previous hint.

        Raises:
            HintsFull: The hint does not fit. Nothing was changed.
        """
        name = hint_key(owner, key)
        old = self._found.get(name)
        encoded, before = encode(key, record), decode_hint(old) if old else None
        hint = Hint(self._wall_ms, w, encoded)
        if before is not None:
            gone = _gone(key, before, record)
            hint = Hint(before.created_ms, max(w, before.w), encoded, gone)
        value = encode_hint(hint)
        if hint.gone and not self._fits(name, old, value):
            # Space is short, so omit the optional list of superseded versions rather than refuse
            # the write.
            value = encode_hint(hint._replace(gone=()))
        if not self._fits(name, old, value):
            self._ledger(owner).refused += 1
            raise HintsFull
        if old:
            self._strike(name, len(old), hint.created_ms)
            self._batch.freed += len(old)
        self._enter(name, len(value), hint.created_ms)
        self._found[name] = value
        self._sent.pop(name, None)
        self._batch.put(Family.HINTS, name, value)
        return encoded

    def on_scanned(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Treat the hints that a scan has just returned as fetched."""
        self._found.update(pairs)

    def current(self, name: bytes) -> Hint | None:
        """Return the current state of a fetched hint, or None if it is gone or unreadable."""
        value = self._found.get(name)
        try:
            return decode_hint(value) if value else None
        except UnreadableHint:
            return None

    def is_sent(self, name: bytes) -> bool:
        """Return whether a delivery of the hint's current contents is in flight."""
        return name in self._sent

    def note_sent(self, name: bytes, request: int) -> None:
        """Record that the request with this id is delivering the hint's current contents."""
        value = self._found[name]
        assert value is not None
        self._sent[name] = _Sent(request, len(value), decode_hint(value).created_ms)

    def forget_sent(self, name: bytes, request: int) -> None:
        """Record that a request has ended, so that the hint may be sent again."""
        sent = self._sent.get(name)
        if sent is not None and sent.request == request:
            del self._sent[name]

    def on_delivered(self, name: bytes, request: int) -> None:
        """Remove a hint whose delivery was acknowledged, unless it has received a newer write."""
        if self._remove(name, request):
            self._ledger(split_hint_key(name)[0]).delivered += 1

    def give_up(self, name: bytes, request: int) -> None:
        """Remove an expired hint after w owners have confirmed that they have its write. Keep the
        hint if it has since received a newer write.
        """
        if self._remove(name, request):
            self._ledger(split_hint_key(name)[0]).aged += 1

    def drop_damaged(self, name: bytes) -> None:
        """Remove a fetched hint whose checksum is wrong, since no owner would accept it."""
        value = self._found.get(name)
        assert value is not None
        self._strike(name, len(value), decode_hint(value).created_ms)
        self._found[name] = None
        self._batch.delete(Family.HINTS, name, len(value))
        self._ledger(split_hint_key(name)[0]).damaged += 1

    def check(self) -> None:
        """Assert that the per-owner hint counts and sizes are consistent with their totals."""
        assert self._bytes == sum(ledger.bytes for ledger in self.ledgers.values())
        # No upper bound is checked, because the total size can exceed `hint_bytes` after an
        # operator has lowered that limit.
        assert self._bytes >= 0
        for ledger in self.ledgers.values():
            assert ledger.pending == sum(ledger.by_second.values()) >= 0
            assert all(count > 0 for count in ledger.by_second.values())

    def _fits(self, name: bytes, old: bytes | None, new: bytes) -> bool:
        growth = len(new) - len(old or b"")
        cost = growth if old else self._share.cost(name, len(new))
        return growth <= 0 or (
            self._bytes + growth <= self._bytes_max
            and self._occupied + cost <= self._share.bytes_max
        )

    def _record(self, name: bytes, key: StorageKey) -> Record:
        if name in self._unreadable:
            raise UnreadableHint
        value = self._found.get(name)
        if not value:
            return EMPTY
        try:
            return decode(key, decode_hint(value).record)
        except DamagedRecord as exc:
            raise UnreadableHint from exc

    def _remove(self, name: bytes, request: int) -> bool:
        sent = self._sent.get(name)
        if sent is None or sent.request != request:
            return False
        del self._sent[name]
        self._strike(name, sent.size, sent.created_ms)
        self._found[name] = None
        self._batch.delete(Family.HINTS, name, sent.size)
        return True

    def _ledger(self, owner: NodeNumber) -> HintLedger:
        return self.ledgers.setdefault(owner, HintLedger())

    def _enter(self, name: bytes, size: int, created_ms: int) -> None:
        self._bytes += size
        self._occupied += self._share.cost(name, size)
        ledger = self._ledger(split_hint_key(name)[0])
        ledger.pending += 1
        ledger.bytes += size
        second = created_ms // 1_000
        ledger.by_second[second] = ledger.by_second.get(second, 0) + 1

    def _strike(self, name: bytes, size: int, created_ms: int) -> None:
        self._bytes -= size
        self._occupied -= self._share.cost(name, size)
        ledger = self._ledger(split_hint_key(name)[0])
        ledger.pending -= 1
        ledger.bytes -= size
        second = created_ms // 1_000
        ledger.by_second[second] -= 1
        if not ledger.by_second[second]:
            del ledger.by_second[second]
