"""Delivers hints once their owners are reachable, and expires hints that are too old.

The node reads each owner's hints in batches (slices) that are no larger than it may send at once,
so no hints queue up in memory. While the node serves clients, it keeps one small batch in flight
per owner, uses a lower rate, and pauses after each batch (kvnode.core.base.pacing).

A hint for a node that no longer owns the key goes to all current owners. A hint for a dropped
keyspace goes to any one owner, which stores nothing but records the write's id (dot). That owner's
node clock (its summary of seen writes) would otherwise keep a gap at that id forever. A hint for
an expelled member goes to the key's other owners, from which that member will refill.

Invariants:
- A hint is deleted only after every recipient has acknowledged it durably.
- A lost acknowledgement only causes a second delivery.
- At most `hint_window` hints are in flight to one owner.

See Dynamo (SOSP 2007), section 4.6, and docs/internals/hinted-handoff.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass
from itertools import count
from typing import Protocol

from kvnode.core.base.batch import Family
from kvnode.core.base.pacing import RateLimit, rests_until
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.events import (
    Instant,
    NodeNumber,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.hints import Hint, Hints, hint_record, owner_bounds, split_hint_key
from kvnode.core.ring.quorums import Quorum, are_met
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Ask, Responses, Sleep, Steps, Until
from kvnode.core.versions.dvvset import Record, covers
from kvnode.core.versions.record import DamagedRecord, decode, verify

_SLICE = 32
"""The number of hints that are read at once."""
_REST_US = 1_000_000
"""Microseconds between passes over an owner's hints when some could not be delivered."""
_LONG_REST_US = 60_000_000
"""Microseconds between passes over the hints for an unreachable owner. Such passes find hints that
have expired or whose keys now belong to other owners.
"""
_TIMEOUT_US = 10_000_000
_IDLE_FACTOR = 4
_BUSY_SHARE = 4
_SOON_US = 10_000
"""The shortest pause, in microseconds, when the hint rate limit is reached. Shorter pauses would
cause many small scans, which cost more than the hints in them.
"""
_BURST_US = 50_000
"""After an idle period, this many microseconds' worth of the rate limit may be sent at once."""


class Placement(Protocol):
    """Locates the replicas of a key in the current topology."""

    def owners_of(self, key: StorageKey) -> Sequence[NodeNumber]:
        """Return the nodes that replicate a key, including pending replicas."""

    def active(self, nodes: Sequence[NodeNumber]) -> Sequence[NodeNumber]:
        """Return these nodes without the expelled ones."""

    def is_dropped(self, key: StorageKey) -> bool:
        """Return whether a key's keyspace has been dropped."""

    def is_moving(self, key: StorageKey) -> bool:
        """Return whether a key's replicas are changing."""

    def regional_holders(self, key: StorageKey, owner: NodeNumber) -> tuple[Quorum, ...]:
        """Return the further quorums that must have a hint's record if there are regions."""


@dataclass(slots=True)
class _Walk:
    """The state of a pass over one owner's hints."""

    reroutes: bool = True
    """Whether the keys of some hints may have moved to other owners. If so, the hints are scanned
    even while their original owner is down.
    """
    needs_another_pass: bool = False
    """Whether this pass found hints whose keys have moved to other owners, or hints that were
    already in flight. Either requires another pass.
    """
    cursor: bytes | None = b""
    """The key at which the pass continues: empty at its start, and None at its end."""
    in_flight: int = 0
    is_resting: bool = False
    """Whether the task is in a pause that may be ended early, unlike a wait for the rate limit."""

    def rewind(self) -> None:
        """Have the next batch begin with the owner's first hint."""
        self.cursor = b""


class Handoff(Service):
    """Hinted handoff: delivers this node's hints to the replicas that missed the writes, and drops
    expired hints that are no longer needed.
    """

    job = JobName.HANDOFF

    def __init__(
        self,
        runner: Runner,
        hints: Hints,
        limits: Limits,
        placement: Placement,
        *,
        number: NodeNumber,
        alarms: list[str],
    ) -> None:
        super().__init__(runner)
        self._hints = hints
        self._limits = limits
        self._placement = placement
        self._walks: dict[NodeNumber, _Walk] = {}
        self._passes: TaskGroup[NodeNumber] = self.new_group()
        self._requests: TaskGroup[int] = self.new_group()
        """A task for each hint that is being delivered, or checked before it is dropped."""
        self._numbers = count(1)
        self._up: dict[NodeNumber, None] = {number: None}
        """The reachable nodes. This node is included, because it may become an owner of a hinted
        key.
        """
        self._rate = RateLimit(_BURST_US)
        self.alarms = alarms
        """The list to which messages for the operator are added."""

    @property
    def in_flight(self) -> int:
        """The number of hints that are being delivered, or checked before they are dropped as
        expired.
        """
        return len(self._requests)

    def on_up(self, peer: NodeNumber) -> None:
        """Start delivering hints to a node that has become reachable."""
        self._up[peer] = None
        for owner, walk in self._walks.items():
            # A hint that was stored for another owner may have to go to this peer, if its key has
            # moved.
            if owner == peer or walk.reroutes:
                walk.rewind()
                self._end_rest(owner)

    def on_topology(self, changed: Set[Partition]) -> None:
        """Recheck all hints after a topology change, because their keys may have new owners."""
        for owner, walk in self._walks.items():
            walk.reroutes = True
            walk.rewind()
            self._end_rest(owner)

    def on_down(self, peer: NodeNumber) -> None:
        """Stop delivering hints to a peer that has gone down, and keep those hints."""
        self._up.pop(peer, None)

    def hurry(self) -> None:
        """Resume hint delivery to all reachable owners without waiting for the current pause to
        end.

        The limits on hints in flight and on the delivery rate still apply.
        """
        for owner in self._walks:
            if owner in self._up:
                self._end_rest(owner)

    # ---- passes over one owner's hints -----------------------------------------------------

    def run(self) -> Steps[None]:
        """Keep a task running for each owner that has hints."""
        while True:
            yield Until(self._unattended)
            for owner in self._unattended():
                self._passes.start(
                    owner, self._attend(owner, self._walks.setdefault(owner, _Walk()))
                )

    def _unattended(self) -> list[NodeNumber]:
        ledgers = self._hints.ledgers.items()
        return [owner for owner, each in ledgers if each.pending and owner not in self._passes]

    def _attend(self, owner: NodeNumber, walk: _Walk) -> Steps[None]:
        """Pass over an owner's hints, with pauses in between, until none is left."""
        while self._hints.pending_for(owner):
            walk.rewind()
            rest_us = _REST_US
            while walk.cursor is not None and (walk.reroutes or self._may_walk(owner)):
                yield from self._send_batch(owner, walk)
            if walk.cursor is None:
                is_last_pass = walk.reroutes and not walk.needs_another_pass
                if not (self._is_deliverable(owner) or is_last_pass):
                    rest_us = _LONG_REST_US
                walk.reroutes, walk.needs_another_pass = walk.needs_another_pass, False
            yield from self._rest(walk, self.now + rest_us)

    def _send_batch(self, owner: NodeNumber, walk: _Walk) -> Steps[None]:
        """Send the next hints of a pass, once the window and the rate limit allow it."""
        yield Until(lambda: self._has_capacity(walk))
        size = self._batch_size()
        if (at := self._rate.reserve(self.now, size, self._per_s())) > self.now:
            yield Sleep(max(at, self.now + _SOON_US))
        first, end = owner_bounds(owner)
        page = self.store.scan(Family.HINTS, walk.cursor or first, end, size)
        self._hints.on_scanned(page.pairs)
        for name, _ in page.pairs:
            if self._hints.is_sent(name):
                walk.needs_another_pass = True
            elif (hint := self._hints.current(name)) is not None:
                self._send(name, hint, walk)
        walk.cursor, began, has_sent = page.next, self.now, walk.in_flight > 0
        yield Sleep()
        if has_sent and self.tick.is_busy:
            yield Until(lambda: self._has_capacity(walk))
            yield from self._rest(walk, rests_until(began, self.now))

    def _rest(self, walk: _Walk, until: int) -> Steps[None]:
        walk.is_resting = True
        yield Sleep(until)
        walk.is_resting = False

    def _end_rest(self, owner: NodeNumber) -> None:
        if self._walks[owner].is_resting:
            self._passes.wake(owner)

    def _per_s(self) -> int:
        return self._limits.hint_rate * (1 if self.tick.is_busy else _IDLE_FACTOR)

    def _batch_size(self) -> int:
        window = self._limits.hint_window // (_BUSY_SHARE if self.tick.is_busy else 1)
        return max(1, min(_SLICE, window, self._per_s() * _BURST_US // 1_000_000))

    def _has_capacity(self, walk: _Walk) -> bool:
        """Return whether another batch of hints may be in flight to an owner."""
        if self.tick.is_busy:
            return not walk.in_flight
        return walk.in_flight + self._batch_size() <= self._limits.hint_window

    def _may_walk(self, owner: NodeNumber) -> bool:
        """Return whether scanning an owner's hints is useful: the owner is reachable or expelled,
        or some of its hints have expired.
        """
        # The oldest hint's creation time is rounded down to a second, so assume the end of that
        # second.
        ledger = self._hints.ledgers[owner]
        is_aged = self._is_aged(ledger.oldest_ms + 999)
        return ledger.pending > 0 and (is_aged or self._is_deliverable(owner))

    def _is_deliverable(self, owner: NodeNumber) -> bool:
        return owner in self._up or not self._placement.active([owner])

    def _is_aged(self, created_ms: int) -> bool:
        return self.tick.wall_ms - created_ms > self._limits.hint_age_ms

    # ---- one hint --------------------------------------------------------------------------

    def _send(self, name: bytes, hint: Hint, walk: _Walk) -> None:
        owner, key = split_hint_key(name)
        try:
            verify(key, hint.record)
        except DamagedRecord as exc:
            self._hints.drop_damaged(name)
            self.alarms.append(f"dropped a damaged hint for node {owner}: {exc}")
            return
        targets = self._addressees(owner, key)
        walk.needs_another_pass |= targets != [owner]
        if all(target in self._up for target in targets):
            self._start(name, walk, self._deliver(key, hint, targets), self._hints.on_delivered)
        elif self._is_aged(hint.created_ms):
            self._start(
                name, walk, self._is_stored_elsewhere(owner, key, hint), self._hints.give_up
            )

    def _addressees(self, owner: NodeNumber, key: StorageKey) -> list[NodeNumber]:
        """Return the nodes that must receive a hint that was stored for `owner`."""
        owners = self._placement.owners_of(key)
        if self._placement.is_dropped(key):
            return [next((node for node in owners if node in self._up), owner)]
        owners = self._placement.active(owners) or owners
        return [owner] if owner in owners else list(owners)

    def _start(
        self, name: bytes, walk: _Walk, steps: Steps[bool], remove: Callable[[bytes, int], None]
    ) -> None:
        """Start a task that removes a hint if `steps` returns True and the hint is unchanged.

        The task may begin only in a later turn, so `steps` must check its own preconditions.
        """

        def attempt() -> Steps[None]:
            if (yield from steps):
                remove(name, number)
            walk.in_flight -= 1
            self._hints.forget_sent(name, number)

        walk.in_flight += 1
        self._hints.note_sent(name, number := next(self._numbers))
        self._requests.start(number, attempt())

    def _deliver(self, key: StorageKey, hint: Hint, targets: Sequence[NodeNumber]) -> Steps[bool]:
        """Send a hint, and return whether all its recipients have acknowledged it."""
        if not all(target in self._up for target in targets):
            return False
        deadline = Instant(self.now + _TIMEOUT_US)
        write = ReplicaWrite(0, key, hint_record(key, hint), deadline, WriteKind.HANDOFF, 0)
        replies = yield Ask(dict.fromkeys(targets, write), _TIMEOUT_US, _has_refusal)
        return len(replies) == len(targets) and not _has_refusal(replies)

    def _is_stored_elsewhere(self, owner: NodeNumber, key: StorageKey, hint: Hint) -> Steps[bool]:
        """Return whether w other owners have a hint's write, including a majority in its region."""
        if self._placement.is_moving(key):
            return False  # A quorum of the old replicas is not necessarily one of the new replicas.
        others = [
            node for node in self._placement.owners_of(key) if node in self._up and node != owner
        ]
        quorums = (Quorum(tuple(others), hint.w), *self._placement.regional_holders(key, owner))
        if not are_met(quorums, others):
            return False
        record = decode(key, hint.record)

        def is_covered(replies: Responses) -> bool:
            return are_met(quorums, [n for n, one in replies.items() if _covers(key, one, record)])

        read = ReplicaRead(0, key, Instant(self.now + _TIMEOUT_US), b"")
        return is_covered((yield Ask(dict.fromkeys(others, read), _TIMEOUT_US, is_covered)))


def _has_refusal(replies: Responses) -> bool:
    return not all(
        isinstance(reply, ReplicaWriteReply) and reply.status is Status.DONE
        for reply in replies.values()
    )


def _covers(key: StorageKey, reply: ReplicaReadReply, record: Record) -> bool:
    """Return whether an owner has already seen every version in a hint's record."""
    if reply.status is not Status.DONE or not reply.record:
        return False
    try:
        context = decode(key, reply.record).context
    except DamagedRecord:
        return False
    return all(covers(context, version.dot) for version in record.versions)
