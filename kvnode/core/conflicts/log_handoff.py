"""The conflict log of a member that leaves: its entries go to the present owners of their keys.

Entries stay where they were logged while copies move, since a listing asks all members. But they
are all that is left of writes that were acknowledged, and lost a conflict: a cluster whose nodes
are replaced one by one must not end without them.

    leaves, owns nothing --scan--> a slice --KeepLosers--> w owners of each key have it --> the next
                                      ^-----too few have------'

Laws: until its walk has ended a member says that it keeps something; whoever hands on takes nothing
itself; an entry that is in a log already counts once there; a log that is full holds nobody up.
Tests: tests/unit/core/conflicts/test_log_handoff.py; as whole clusters: tests/sim/test_settling.py.
Source: docs/internals/conflicts.md. Left out: members that are lost; a walk that a crash ends
begins anew.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from kvnode.core.background_messages import KeepLosers, LoggedResponse
from kvnode.core.batch import Family, is_end
from kvnode.core.conflicts.settler import SETTLE_ID
from kvnode.core.constants import LOG_HANDOFF_ENTRIES
from kvnode.core.keys import keyspace_of, partition_of_key
from kvnode.core.messages import Instant, NodeNumber, Outbox, Scan, Scanned
from kvnode.core.pacing import rests_until
from kvnode.core.replica.conflict_log import DamagedEntry, decode_entry, key_of
from kvnode.core.replica.replica import Replica

_ID = SETTLE_ID | 1 << 59
"""The top five bits of ids that belong here, of asks and of scans: a part of settling's."""
ANSWER_US = 2_000_000
"""How long owners are waited for, and until a slice that too few have taken is read again."""

Pair = tuple[bytes, bytes]


def is_log_handoff(number: int) -> bool:
    """Say whether an answer, or a slice of the store, is for this."""
    return number >> 59 == _ID >> 59


@dataclass(slots=True)
class _Slice:
    """Entries on their way."""

    id: int
    began: Instant
    after: bytes | None = None
    """Where the next one begins; None: this is the last."""
    needs: dict[tuple[tuple[NodeNumber, ...], int], None] | None = None
    """So many of these owners must have what they were sent; None: it is being read."""
    awaited: dict[NodeNumber, None] = field(default_factory=dict)
    have: set[NodeNumber] = field(default_factory=set)


class LogHandoff:
    """One member's part: it hands its log on as it leaves, and else takes that of others."""

    __slots__ = (
        "_at", "_due_at", "_is_healthy", "_is_leaving", "_offered", "_replica", "_slice",
    )  # fmt: skip

    def __init__(self, replica: Replica, is_healthy: Callable[[NodeNumber], bool]) -> None:
        self._replica = replica
        self._is_healthy = is_healthy
        self._is_leaving = False
        """It is to leave, and owns nothing any more."""
        self._at: bytes | None = None
        """From where on entries are yet to be handed on; None: none are."""
        self._slice: _Slice | None = None
        self._due_at = Instant(0)
        self._offered: dict[NodeNumber, tuple[int, KeepLosers]] = {}
        """What is left of each sender's slice, behind the id of the scan that looks for it here."""
        self.follow()

    @property
    def keeps_any(self) -> bool:
        """Whether this member has entries that would leave with it."""
        return self._at is not None

    def follow(self) -> None:
        """Another topology is in force. Costs O(partitions) for a member that is to leave."""
        topology, number = self._replica.topology, self._replica.number
        member = topology.by_number(number)
        is_leaving = member is not None and not member.stays and not topology.partitions_of(number)
        if is_leaving != self._is_leaving:
            self._is_leaving, self._slice = is_leaving, None
            self._at = b"" if is_leaving and self._replica.conflicts.entries else None

    def on_time(self, now: Instant, out: Outbox) -> None:
        """Give up waiting, and read the next slice, if that is due."""
        if self._at is None or now < self._due_at:
            return
        if self._slice is not None:
            self._end(self._slice, now)
            return
        self._slice = _Slice(self._replica.questions.next(_ID), now)
        self._due_at = Instant(now + ANSWER_US)
        out.scans.append(
            Scan(self._slice.id, Family.CONFLICT_LOG, self._at, None, LOG_HANDOFF_ENTRIES)
        )

    def next_wake(self) -> Instant | None:
        """Return when `on_time` has something to do."""
        return None if self._at is None else self._due_at

    def on_scanned(self, event: Scanned, now: Instant, out: Outbox) -> None:
        """A slice of the log was read: to be handed on, or to see what is here of another's."""
        if self._slice is not None and self._slice.id == event.id and event.pairs is not None:
            self._send(self._slice, event.pairs, now, out)
        for sender, (scan_id, ask) in [*self._offered.items()]:
            if scan_id == event.id:
                del self._offered[sender]
                self._take(sender, ask, event.pairs, out)

    # ---- who leaves ----------------------------------------------------------------------

    def on_tell(self, sender: NodeNumber, tell: LoggedResponse, now: Instant) -> None:
        """An owner answers."""
        slice_ = self._slice
        if slice_ is None or slice_.id != tell.id or sender not in slice_.awaited:
            return
        del slice_.awaited[sender]
        if tell.is_done:
            slice_.have.add(sender)
        if not slice_.awaited:
            self._end(slice_, now)

    def _send(self, slice_: _Slice, pairs: Sequence[Pair], now: Instant, out: Outbox) -> None:
        topology = self._replica.topology
        slice_.after = None if is_end(pairs, LOG_HANDOFF_ENTRIES) else pairs[-1][0] + b"\x00"
        slice_.needs = {}
        boxes: dict[NodeNumber, list[Pair]] = {}
        for name, value in _sound(pairs):
            key = key_of(name)
            keyspace = topology.stored(keyspace_of(key))
            if keyspace is None:
                continue
            row = topology.row(partition_of_key(key, topology.partition_bits), keyspace.n)
            slice_.needs[row, min(keyspace.w, len(row))] = None
            for owner in filter(self._is_healthy, row):
                boxes.setdefault(owner, []).append((name, value))
        for owner, entries in boxes.items():
            slice_.awaited[owner] = None
            out.send(owner, KeepLosers(slice_.id, tuple(entries)))
        if not boxes:
            self._end(slice_, now)

    def _end(self, slice_: _Slice, now: Instant) -> None:
        """Go on behind a slice if enough owners have it; else it is read again."""
        self._slice = None
        needs = slice_.needs
        if needs is not None and all(len(slice_.have.intersection(row)) >= w for row, w in needs):
            self._at, self._due_at = slice_.after, rests_until(slice_.began, now)
        else:
            self._due_at = Instant(now + ANSWER_US)

    # ---- who stays -----------------------------------------------------------------------

    def on_ask(self, sender: NodeNumber, ask: KeepLosers, out: Outbox) -> None:
        """A member that leaves hands entries on. Most are here already: see which."""
        if (earlier := self._offered.pop(sender, None)) is not None:
            out.send(sender, LoggedResponse(earlier[1].id, is_done=False))
        if not ask.entries:
            out.send(sender, LoggedResponse(ask.id, is_done=True), durable=True)
            return
        scan_id = self._replica.questions.next(_ID)
        self._offered[sender] = scan_id, ask
        first, last = ask.entries[0][0], ask.entries[-1][0]
        out.scans.append(
            Scan(scan_id, Family.CONFLICT_LOG, first, last + b"\x00", LOG_HANDOFF_ENTRIES)
        )

    def _take(
        self, sender: NodeNumber, ask: KeepLosers, held: Sequence[Pair] | None, out: Outbox
    ) -> None:
        """Log what is not held, as far as that is known; then look for the rest."""
        replica = self._replica
        if held is None or self._is_leaving or replica.refuses is not None:
            out.send(sender, LoggedResponse(ask.id, is_done=False))
            return
        known_to = ask.entries[-1][0] if is_end(held, LOG_HANDOFF_ENTRIES) else held[-1][0]
        names = {name for name, _ in held}
        new = [pair for pair in ask.entries if pair[0] <= known_to and pair[0] not in names]
        for pair in _sound(new):
            if not replica.is_dropped(key_of(pair[0])):
                replica.conflicts.add_encoded(replica.batch, (pair,))
        rest = tuple(pair for pair in ask.entries if pair[0] > known_to)
        self.on_ask(sender, KeepLosers(ask.id, rest), out)


def _sound(pairs: Sequence[Pair]) -> Iterator[Pair]:
    """Yield those that are entries: what is damaged says nothing to anybody."""
    for pair in pairs:
        try:
            decode_entry(*pair)
        except DamagedEntry:
            continue
        yield pair
