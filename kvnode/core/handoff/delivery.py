"""Delivers hints once their owners are reachable, and expires hints that are too old.

The node reads each owner's hints in batches (slices) that are no larger than it may send at once,
so no hints queue up in memory. While the node serves clients, it keeps one small batch in flight
per owner, uses a lower rate, and pauses after each batch (kvnode.core.pacing).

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

from collections.abc import Sequence, Set
from dataclasses import dataclass, field
from typing import Protocol

from kvnode.core.batch import Family
from kvnode.core.handoff.hints import Hint, Hints, hint_record, owner_bounds, split_hint_key
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Message, Needs, Registry, Service, Tick
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import (
    Instant,
    NodeNumber,
    Outbox,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Scan,
    Scanned,
    Status,
    WriteKind,
)
from kvnode.core.pacing import rests_until
from kvnode.core.ring.counting import are_met
from kvnode.core.ring.quorums import Quorum
from kvnode.core.settings import Limits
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
_NEVER_YET = Instant(0)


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
    cursor: bytes = b""
    """The key in the hint store at which the next scan starts; empty at the start of a pass."""
    rests_until: Instant = _NEVER_YET
    scan: int = 0
    """The id of the outstanding scan, or 0."""
    in_flight: int = 0
    began: Instant = _NEVER_YET
    """When the first of the hints in flight was sent; 0 if none is in flight."""


@dataclass(slots=True)
class _Request:
    """A hint that is being delivered, or an expired hint for which the key's other owners are being
    asked whether they already have the write.
    """

    name: bytes
    walk: _Walk
    gives_up_at: Instant
    recipients: Sequence[NodeNumber]
    record: Record | None = None
    """The record of an expired hint, or None for an ordinary delivery. An expired hint is dropped
    once the `quorums` are known to have this record.
    """
    quorums: tuple[Quorum, ...] = ()
    covered_by: list[NodeNumber] = field(default_factory=list)
    waits_for: list[NodeNumber] = field(init=False)

    def __post_init__(self) -> None:
        self.waits_for = list(self.recipients)


class Handoff(Service):
    """Hinted handoff: delivers this node's hints to the replicas that missed the writes, and drops
    expired hints that are no longer needed.
    """

    __slots__ = (
        "_hints", "_limits", "_placement", "_requests", "_tokens", "_tokens_at", "_up", "_wakes_at",
        "_walks", "alarms",
    )  # fmt: skip

    job = JobName.HANDOFF

    def __init__(
        self,
        registry: Registry,
        hints: Hints,
        limits: Limits,
        placement: Placement,
        *,
        number: NodeNumber,
        alarms: list[str],
    ) -> None:
        super().__init__(registry)
        self._hints = hints
        self._limits = limits
        self._placement = placement
        self._walks: dict[NodeNumber, _Walk] = {}
        self._requests: dict[int, _Request] = {}
        self._up: dict[NodeNumber, None] = {number: None}
        """The reachable nodes. This node is included, because it may become an owner of a hinted
        key.
        """
        self._tokens = 0.0
        self._tokens_at = Instant(0)
        self._wakes_at: Instant | None = None
        self.alarms = alarms
        """The list to which messages for the operator are added."""

    @property
    def in_flight(self) -> int:
        """The number of hints that are being delivered, or checked before they are dropped as
        expired.
        """
        return len(self._requests)

    def on_up(self, peer: NodeNumber, tick: Tick) -> None:
        """Start delivering hints to a node that has become reachable."""
        self._up[peer] = None
        for owner, walk in self._walks.items():
            # A hint that was stored for another owner may have to go to this peer, if its key has
            # moved.
            if owner == peer or walk.reroutes:
                walk.rests_until, walk.cursor = Instant(0), b""

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        """Recheck all hints after a topology change, because their keys may have new owners."""
        for owner in self._hints.ledgers:
            walk = self._walks.setdefault(owner, _Walk())
            walk.reroutes, walk.cursor, walk.rests_until = True, b"", _NEVER_YET

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        """Abort the hint deliveries to a peer that has gone down, and keep those hints.

        A delivery with several recipients is aborted even if this peer has already acknowledged it,
        because the peer may return with an empty disk.
        """
        self._up.pop(peer, None)
        for request_id, request in list(self._requests.items()):
            if peer in request.recipients:
                self._end(request_id, request)

    def hurry(self) -> None:
        """Resume hint delivery to all reachable owners without waiting for the current pause to
        end.

        The limits on hints in flight and on the delivery rate still apply.
        """
        for owner, walk in self._walks.items():
            if owner in self._up:
                walk.rests_until = Instant(0)
        self._registry.wake()

    def next_wake(self) -> Instant | None:
        """Return when `on_time` must be called next, or None if nothing is scheduled."""
        return self._wakes_at

    def on_time(self, tick: Tick) -> None:
        """Deliver more hints, as far as the limits on hints in flight and on the rate allow."""
        now, is_busy = tick.now, tick.is_busy
        if not self._requests and not self._hints.ledgers:
            self._wakes_at = None
            return
        self._expire(now)
        walking = [owner for owner, ledger in self._hints.ledgers.items() if ledger.pending]
        if walking:
            self._earn(now, is_busy=is_busy)
        for owner in walking:
            walk = self._walks.setdefault(owner, _Walk())
            if walk.began and not walk.in_flight:
                self._rest(walk, now, is_busy=is_busy)
            if self._has_capacity(walk, is_busy=is_busy) and now >= walk.rests_until:
                self._walk_on(owner, walk, now, tick.wall_ms, tick.out, is_busy=is_busy)
        self._wakes_at = self._earliest(walking, is_busy=is_busy)

    def needs(self, message: Message) -> Needs:
        """Return the hints that a scan has found, so that their current contents are read before
        they are sent.
        """
        pairs = message.pairs if isinstance(message, Scanned) else None
        return Needs(hints=[name for name, _ in pairs or ()])

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Send the hints that a scan has found. Their current contents are sent, because a hint may
        have changed since the scan.
        """
        pairs, now = event.pairs, tick.now
        found = [(n, walk) for n, walk in self._walks.items() if walk.scan == event.id]
        if not found:
            return
        ((owner, walk),) = found
        walk.scan = 0
        if not pairs:
            is_soon = self._is_deliverable(owner) or (walk.reroutes and not walk.needs_another_pass)
            walk.rests_until = Instant(now + (_REST_US if is_soon else _LONG_REST_US))
            walk.cursor = b""
            walk.reroutes, walk.needs_another_pass = walk.needs_another_pass, False
            return
        walk.cursor = pairs[-1][0] + b"\x00"
        for name, _ in pairs:
            hint = self._hints.current(name)
            if hint is not None and self._hints.is_sent(name):
                walk.needs_another_pass = True
            elif hint is not None:
                self._send(name, hint, walk, now, tick.wall_ms, tick.out)
        if walk.in_flight and not walk.began:
            walk.began = now

    def on_write_reply(self, sender: NodeNumber, reply: ReplicaWriteReply, tick: Tick) -> None:
        """Handle a recipient's acknowledgement or refusal of a hint."""
        request = self._requests.get(reply.id)
        if request is None or sender not in request.waits_for:
            return
        if reply.status is not Status.DONE:
            self._end(reply.id, request)
            return
        request.waits_for.remove(sender)
        if not request.waits_for:
            self._hints.on_delivered(request.name, reply.id)
            self._end(reply.id, request)

    def on_read_reply(self, sender: NodeNumber, reply: ReplicaReadReply, tick: Tick) -> None:
        """Handle an owner's reply to the check whether it already has the write in an expired hint.

        The hint is dropped once w owners have the write, including a majority in its region.
        """
        request = self._requests.get(reply.id)
        if request is None or request.record is None or sender not in request.waits_for:
            return
        request.waits_for.remove(sender)
        _, key = split_hint_key(request.name)
        if reply.status is Status.DONE and _covers(key, reply, request.record):
            request.covered_by.append(sender)
        if are_met(request.quorums, request.covered_by):
            self._hints.give_up(request.name, reply.id)
            self._end(reply.id, request)
        elif not request.waits_for:
            self._end(reply.id, request)

    # ---- internals -----------------------------------------------------------------------

    def _expire(self, now: Instant) -> None:
        # All requests have the same timeout, so the oldest expires first.
        while self._requests:
            number, request = next(iter(self._requests.items()))
            if now < request.gives_up_at:
                return
            self._end(number, request)

    def _earliest(self, walking: Sequence[NodeNumber], *, is_busy: bool) -> Instant | None:
        walks = [self._walks[owner] for owner in walking]
        instants = [w.rests_until for w in walks if self._has_capacity(w, is_busy=is_busy)]
        if self._requests:
            instants.append(next(iter(self._requests.values())).gives_up_at)
        return min(instants, default=None)

    def _earn(self, now: Instant, *, is_busy: bool) -> None:
        rate = self._rate(is_busy=is_busy)
        earned = (now - self._tokens_at) * rate / 1e6 if self._tokens_at else 0.0
        self._tokens = min(self._tokens + earned, max(1.0, rate / 20))
        self._tokens_at = now

    def _rate(self, *, is_busy: bool) -> int:
        return self._limits.hint_rate * (1 if is_busy else _IDLE_FACTOR)

    def _slice(self, *, is_busy: bool) -> int:
        """Return how many hints may be sent to one owner at once, apart from the rate limit."""
        window = self._limits.hint_window
        return min(_SLICE, max(1, window // _BUSY_SHARE) if is_busy else window)

    def _has_capacity(self, walk: _Walk, *, is_busy: bool) -> bool:
        """Return whether another batch of hints may be read for this owner.

        When the result is False, a scan or delivery is still outstanding, and its completion
        triggers the next check.
        """
        if walk.scan:
            return False
        if is_busy:
            return not walk.in_flight
        return walk.in_flight + self._slice(is_busy=False) <= self._limits.hint_window

    def _rest(self, walk: _Walk, now: Instant, *, is_busy: bool) -> None:
        """Start a pause after a batch of hints has been delivered, if the node is serving
        clients.
        """
        if is_busy:
            walk.rests_until = max(walk.rests_until, rests_until(walk.began, now))
        walk.began = _NEVER_YET

    def _walk_on(
        self,
        owner: NodeNumber,
        walk: _Walk,
        now: Instant,
        wall_ms: int,
        out: Outbox,
        *,
        is_busy: bool,
    ) -> None:
        if not walk.reroutes and not self._may_walk(owner, wall_ms):
            walk.rests_until = Instant(now + _REST_US)
            return
        count = min(self._slice(is_busy=is_busy), int(self._tokens))
        if count < 1:
            lacks_us = int((1 - self._tokens) * 1e6 / self._rate(is_busy=is_busy)) + 1
            walk.rests_until = Instant(now + max(_SOON_US, lacks_us))
            return
        self._tokens -= count
        first, end = owner_bounds(owner)
        walk.scan = self._new_id()
        out.scans.append(Scan(walk.scan, Family.HINTS, walk.cursor or first, end, count))

    def _may_walk(self, owner: NodeNumber, wall_ms: int) -> bool:
        """Return whether scanning an owner's hints is useful: the owner is reachable or expelled,
        or some of its hints have expired.
        """
        # The oldest hint's creation time is rounded down to a second, so assume the end of that
        # second.
        oldest_ms = self._hints.ledgers[owner].oldest_ms + 999
        return self._is_deliverable(owner) or self._is_aged(oldest_ms, wall_ms)

    def _is_deliverable(self, owner: NodeNumber) -> bool:
        return owner in self._up or not self._placement.active([owner])

    def _is_aged(self, created_ms: int, wall_ms: int) -> bool:
        return wall_ms - created_ms > self._limits.hint_age_ms

    def _send(
        self, name: bytes, hint: Hint, walk: _Walk, now: Instant, wall_ms: int, out: Outbox
    ) -> None:
        owner, key = split_hint_key(name)
        try:
            verify(key, hint.record)
        except DamagedRecord as exc:
            self._hints.drop_damaged(name)
            self.alarms.append(f"dropped a damaged hint for node {owner}: {exc}")
            return
        targets = self._addressees(owner, key)
        walk.needs_another_pass |= targets != [owner]
        deadline = Instant(now + _TIMEOUT_US)
        if all(target in self._up for target in targets):
            request = _Request(name, walk, deadline, targets)
            number = self._begin(request)
            write = ReplicaWrite(
                number, key, hint_record(key, hint), deadline, WriteKind.HANDOFF, 0
            )
            for target in targets:
                out.send(target, write)
        elif self._is_aged(hint.created_ms, wall_ms) and not self._placement.is_moving(key):
            # An expired hint may be dropped once a write quorum has its record. That is unsafe
            # while the key is moving, because a quorum of the old replicas is not necessarily a
            # quorum of the new ones.
            self._check_expired(name, hint, walk, deadline, out)

    def _addressees(self, owner: NodeNumber, key: StorageKey) -> list[NodeNumber]:
        """Return the nodes that must receive a hint that was stored for `owner`."""
        owners = self._placement.owners_of(key)
        if self._placement.is_dropped(key):
            return [next((node for node in owners if node in self._up), owner)]
        owners = self._placement.active(owners) or owners
        return [owner] if owner in owners else list(owners)

    def _check_expired(
        self, name: bytes, hint: Hint, walk: _Walk, deadline: Instant, out: Outbox
    ) -> None:
        owner, key = split_hint_key(name)
        others = [
            node for node in self._placement.owners_of(key) if node in self._up and node != owner
        ]
        quorums = (Quorum(tuple(others), hint.w), *self._placement.regional_holders(key, owner))
        if not are_met(quorums, others):
            return
        record = decode(key, hint.record)
        number = self._begin(_Request(name, walk, deadline, others, record, quorums))
        for node in others:
            out.send(node, ReplicaRead(number, key, deadline, b""))

    def _begin(self, request: _Request) -> int:
        number = self._new_id()
        self._requests[number] = request
        request.walk.in_flight += 1
        self._hints.note_sent(request.name, number)
        return number

    def _end(self, number: int, request: _Request) -> None:
        del self._requests[number]
        request.walk.in_flight -= 1
        self._hints.forget_sent(request.name, number)


def _covers(key: StorageKey, reply: ReplicaReadReply, record: Record) -> bool:
    """Return whether an owner has already seen every version in a hint's record."""
    if not reply.record:
        return False
    try:
        context = decode(key, reply.record).context
    except DamagedRecord:
        return False
    return all(covers(context, version.dot) for version in record.versions)
