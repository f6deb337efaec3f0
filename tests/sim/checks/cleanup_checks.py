"""Checks counters that are deleted, expire, are folded and reaped, and are incremented again.

As in tests/sim/checks/counters.py, each increment of a key adds a different power of four, so every
number that a caller receives shows which increments it includes. A set of increments is represented
by the sum of their amounts.

- 13-counted-once: no number includes an increment twice, or one that was not applied.
- 13-increment-stays: a number includes every increment that was acknowledged before its call began,
  unless a delete, a put or an expiry may have removed the increment.
- 13-reset-removes: a number includes no increment that every replica held when an acknowledged
  delete or put began.
- 13-reaped-stays-gone: a number includes no increment of a record that a replica has reaped.
- 13-nothing-remains: a healed cluster keeps no record of a deleted or expired counter.
- 13-writers-are-folded: a healed cluster keeps fewer than COUNTER_WRITERS_KEPT ended writers.

The checks do not affect the simulation.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from kvnode.core.base.batch import Family
from kvnode.core.constants import COUNTER_WRITERS_KEPT
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ClientWrite, NodeNumber
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.writes.put import Delete, Put
from tests.sim.checks.excuses import ALL, Excuse, Finding, Granted
from tests.sim.checks.history import NOT_APPLIED, OK, Read, Write
from tests.sim.checks.story import Removed, Stored, brief_key, brief_record

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

_BASE = 4
_MOST = 31
"""The maximum number of increments per key, so that a writer's total fits in 62 bits."""
_EVERY = sum(_BASE**place for place in range(_MOST))
"""The set of all possible increments."""


@dataclass(slots=True, eq=False)
class Increment:
    """One increment, as its caller knows it."""

    by: int
    began_us: int
    agreed_us: int
    """When the replicas were last seen to be equal and without hints, as of the call."""
    ended_us: int = 0
    outcome: str | None = None


class _Removal(NamedTuple):
    """An attempt that a node has received, and that can remove increments."""

    from_us: int
    until_us: int
    """The time by which the attempt has taken effect on some node, if it ever does."""
    write: Write | None
    """The delete or put, or None for an expiry."""


class _Held(NamedTuple):
    """A node's record, and the increments that it has included since it was created."""

    data: bytes | None = None
    increments: int = 0


@dataclass(slots=True)
class _History:
    """Everything that has happened to one counter."""

    increments: list[Increment] = field(default_factory=list)
    removals: list[_Removal] = field(default_factory=list)
    resets: list[tuple[Write, int]] = field(default_factory=list)
    """Each delete or put, with the increments that all replicas held when it began."""
    reaped: list[tuple[int, int]] = field(default_factory=list)
    """The time and the increments of each record that a replica has reaped."""
    held: dict[NodeNumber, _Held] = field(default_factory=dict)
    agreed_us: int = -1
    requested_us: int = -1
    """When a node last received a write from a client."""


class _Shown(NamedTuple):
    """A number that a caller has received."""

    key: StorageKey
    number: int
    began_us: int
    own: Increment | None = None
    """The increment that returned the number, or None for a read."""


class CleanupChecks:
    """The checker's rules for the counters that `track` was called for."""

    def __init__(self, cluster: Cluster) -> None:
        self.events: Counter[str] = Counter()
        """How often a replica folded or reaped a counter, and a reaped counter was used again."""
        self._cluster = cluster
        self._keys: dict[StorageKey, _History] = {}

    def track(self, key: StorageKey) -> None:
        """Apply these rules to a key."""
        self._keys.setdefault(key, _History())

    # ---- events from nodes ---------------------------------------------------------------------

    def on_request(self, request: ClientWrite) -> None:
        """Record an attempt that a node receives from a client."""
        if (history := self._keys.get(request.key)) is None:
            return
        cluster = self._cluster
        history.requested_us = cluster.now_us
        if isinstance(request.operation, Put | Delete):
            write = cluster.watch.writes_by_id[request.write_id]
            history.removals.append(_Removal(cluster.now_us, request.deadline_us, write))
        if expires_ms := request.operation.expires_ms:
            ends_us = cluster.now_us + 1_000 * (expires_ms - cluster.wall_ms - 1)
            history.removals.append(
                _Removal(ends_us, max(ends_us + 2_000, request.deadline_us), None)
            )

    def on_write(self, node: NodeNumber, key: StorageKey, data: bytes | None) -> None:
        """Observe a record that a node is about to store or remove."""
        if (history := self._keys.get(key)) is None:
            return
        cluster, increments = self._cluster, self._held_by(node, key)
        self._note_agreement(key)
        old, new = self.record(node, key), _decoded(key, data)
        cluster.stories.note(key, cluster.now_us, "store", (node, _fact(key, new)))
        if data is None:
            history.held.pop(node, None)
            if increments and node in cluster.holders(key, node) and not cluster.is_dropped(key):
                history.reaped.append((cluster.now_us, increments))
                self.events["counter reaped"] += 1
            return
        before, state = _state_of(old), _state_of(new)
        if state.totals.horizon > before.totals.horizon and state.value(0) is not None:
            self.events["counter folded"] += 1
        for total in (state.totals.sum(), *(each.total for each in state.totals.of.values())):
            increments |= 0 if total & ~_EVERY else total
        history.held[node] = _Held(data, increments)

    def _held_by(self, node: NodeNumber, key: StorageKey) -> int:
        """Return the increments that a node's record has included, or 0 if a fault changed it."""
        held = self._keys[key].held.get(node, _Held())
        return held.increments if held.data == self._stored(node, key) else 0

    # ---- events from clients -------------------------------------------------------------------

    def begin_increment(self, key: StorageKey) -> Increment:
        """Return the next increment of a key, which the caller then sends."""
        history, now_us = self._keys[key], self._cluster.now_us
        assert len(history.increments) < _MOST, "the plan has too many increments of one key"
        self._note_agreement(key)
        history.increments.append(
            Increment(_BASE ** len(history.increments), now_us, history.agreed_us)
        )
        return history.increments[-1]

    def end_increment(self, key: StorageKey, one: Increment, outcome: str, shown: bytes) -> None:
        """Record an increment's outcome, and check the number that it returned."""
        one.outcome, one.ended_us = outcome, self._cluster.now_us
        self._cluster.stories.note(key, one.ended_us, "end", (f"of {one}", shown))
        if outcome == OK:
            self.events["counter used after reaping"] += bool(self._keys[key].reaped)
            self._check(_Shown(key, int(shown), one.began_us, one))

    def on_reset(self, write: Write) -> None:
        """Record a delete or put that begins."""
        everywhere = _EVERY
        for node in self._cluster.owners(write.key):
            everywhere &= self._held_by(node, write.key)
        self._keys[write.key].resets.append((write, everywhere))

    def on_read(self, read: Read) -> None:
        """Check the number that a read returned."""
        if read.outcome == OK:
            self._check(_Shown(read.key, int(read.value or b"0"), read.began_us))

    def _note_agreement(self, key: StorageKey) -> None:
        """Record the time if all replicas know everything that any node knows of a key."""
        cluster = self._cluster
        nodes = [host.incarnation for host in cluster.hosts.values()]
        if any(each is None or each.hints.pending for each in nodes):
            return
        holders = [node for node in cluster.hosts if self._stored(node, key) is not None]
        states = [_state_of(self.record(node, key)) for node in (*cluster.owners(key), *holders)]
        if all(state == states[0] for state in states):
            self._keys[key].agreed_us = cluster.now_us

    # ---- rules for a number --------------------------------------------------------------------

    def _check(self, shown: _Shown) -> None:
        for rule in (self._find_repeated, self._find_reaped, self._find_lost, self._find_not_reset):
            self._cluster.watch.require(shown.key, partial(rule, shown))

    def _find_repeated(self, shown: _Shown, granted: Granted) -> Finding | None:
        increments = self._keys[shown.key].increments
        possible = sum(each.by for each in increments if each.outcome != NOT_APPLIED)
        if not shown.number & ~possible:
            return None
        text = f"{describe(shown.number)} is no sum of the increments {describe(possible)}"
        return Finding("13-counted-once", text)

    def _find_reaped(self, shown: _Shown, granted: Granted) -> Finding | None:
        for at_us, increments in self._keys[shown.key].reaped:
            if at_us < shown.began_us and (back := shown.number & increments):
                if self._may_return(shown.key, granted):
                    return None
                text = f"the increments {describe(back)} count, but were reaped at {at_us} us"
                return Finding("13-reaped-stays-gone", text)
        return None

    def _find_lost(self, shown: _Shown, granted: Granted) -> Finding | None:
        history, watch = self._keys[shown.key], self._cluster.watch
        for each in history.increments:
            is_earlier = each.outcome == OK and each.ended_us < shown.began_us
            if shown.number & each.by or not (is_earlier or each is shown.own):
                continue
            if any(self._may_remove(removal, each, granted) for removal in history.removals):
                continue
            if watch.may_be_lost_since(shown.key, each.began_us, granted):
                continue
            if self._may_return(shown.key, granted):
                continue
            if not (is_earlier and self._may_be_stale(shown, each, granted)):
                return Finding("13-increment-stays", f"{describe(shown.number)} lacks {each}")
        return None

    def _find_not_reset(self, shown: _Shown, granted: Granted) -> Finding | None:
        watch = self._cluster.watch
        for write, increments in self._keys[shown.key].resets:
            is_earlier = write.outcome == OK and write.ended_us < shown.began_us
            if not is_earlier or not (kept := shown.number & increments):
                continue
            if (
                self._may_be_stale(shown._replace(began_us=write.began_us), write, granted)
                or self._may_return(shown.key, granted)
                or watch.may_be_lost_since(shown.key, write.began_us, granted)
                or (Excuse.SLOW_CLIENT_CLOCK in granted and write.may_lose)
            ):
                continue
            text = f"the increments {describe(kept)} count after a reset at {write.began_us} us"
            return Finding("13-reset-removes", text)
        return None

    def _may_remove(self, removal: _Removal, one: Increment, granted: Granted) -> bool:
        """Return whether a delete, a put or an expiry may have removed an increment by now."""
        watch, write = self._cluster.watch, removal.write
        from_us, until_us = removal.from_us, removal.until_us
        if write is None and Excuse.EXPIRY_CLOCK_SKEW in granted:
            from_us, until_us = from_us - 1_000 * watch.ahead_ms, until_us + 1_000 * watch.lag_ms
        if self._cluster.now_us < from_us or until_us < one.agreed_us:
            return False
        if write is None:
            return True
        is_earlier = write.outcome == OK and write.ended_us < one.began_us
        return write.outcome != NOT_APPLIED and not is_earlier

    def _may_be_stale(self, shown: _Shown, write: Increment | Write, granted: Granted) -> bool:
        """Return whether a call may have missed a write that was acknowledged before it."""
        cluster, watch, key = self._cluster, self._cluster.watch, shown.key
        if watch.healed_us is not None and watch.healed_us <= shown.began_us:
            return False
        unproven_us = watch.unproven_us.get(cluster.partition_of(key), -1)
        is_small = any(2 * w <= n or r + w <= n for n, r, w, _ in cluster.numbers_of(key))
        times, was_lost = (write.began_us, write.ended_us), watch.contact.was_lost(shown.began_us)
        if shown.own is None:
            is_hidden = watch.contact.may_hide(times, shown.began_us)
        else:  # An increment does not look for hints.
            is_hidden = watch.contact.may_be_undelivered(*times, shown.began_us)
        is_sloppy = key in watch.hinted and (was_lost or is_hidden)
        return (
            (Excuse.SMALL_QUORUMS in granted and is_small)
            or watch.levels.has_local_calls(key)
            or (Excuse.SLOPPY_STALE_READ in granted and is_sloppy)
            or (Excuse.EMPTY_REPLICA_ACK in granted and was_lost and unproven_us >= shown.began_us)
        )

    def _may_return(self, key: StorageKey, granted: Granted) -> bool:
        """Return whether a state from before a counter's cleanup may have come back.

        Such a state can bring back removed increments, and hide new ones.
        """
        limits, history = self._cluster.limits, self._keys[key]
        grace_ms = 2 * limits.max_skew_ms + limits.cleanup_grace_ms
        if Excuse.COUNTER_CLOCK_SKEW in granted and self._cluster.watch.lag_ms > grace_ms:
            return True
        if Excuse.UNDETECTED_ROLLBACK not in granted or not history.reaped:
            return False
        restored_us = self._cluster.watch.contact.risky_restore_us
        return history.reaped[0][0] <= min(restored_us, history.requested_us)

    # ---- rules for a healed cluster ------------------------------------------------------------

    def describe_remains(self) -> str:
        """Describe a record of a counter that is deleted or has an expiry, or return ""."""
        finding = self.find_remains(ALL)
        return "" if finding is None else finding.message

    def find_remains(self, granted: Granted) -> Finding | None:
        """Find a record of a counter that is deleted or has an expiry."""
        has_gap = self._cluster.watch.conditional.has_permanent_gap
        for key, node, record in self._records():
            value, expires_ms = COUNTER.value(_state_of(record), self._cluster.wall_ms)
            if value is not None and not expires_ms:
                continue
            is_closed = all(one.is_absence(self._cluster.wall_ms) for one in record.versions)
            if not (is_closed and has_gap(key, record, granted)):
                text = f"node {node} holds {brief_record(record)} of {brief_key(key)}"
                return Finding("13-nothing-remains", text)
        return None

    def describe_writers(self) -> str:
        """Describe a counter that has enough writers to be folded, or return ""."""
        for key, node, record in self._records():
            state = _state_of(record)
            count, cut = len(state.totals.of), state.cut().of
            if state.base is not None and state.base.value is None:
                # After a delete, one writer stays to show that the counter exists again.
                count = sum(cut.get(name) != total for name, total in state.totals.of.items()) - 1
            if count >= COUNTER_WRITERS_KEPT:
                return f"node {node} keeps {count} writers of {brief_key(key)}"
        return ""

    def _records(self) -> list[tuple[StorageKey, NodeNumber, Record]]:
        return [
            (key, node, record)
            for key in self._keys
            for node in self._cluster.hosts
            if (record := self.record(node, key)).versions
        ]

    def _stored(self, node: NodeNumber, key: StorageKey) -> bytes | None:
        return self._cluster.hosts[node].engine.spaces.families[Family.RECORDS].get(key)

    def record(self, node: NodeNumber, key: StorageKey) -> Record:
        """Return the record on a node's disk, which is empty if it is missing or damaged."""
        return _decoded(key, self._stored(node, key))


def describe(number: int) -> str:
    """Format a number as the positions of the increments that it includes."""
    if number < 0:
        return str(number)
    places = range(number.bit_length())
    return str([at for at in places for _ in range(number // _BASE**at % _BASE)])


def _decoded(key: StorageKey, data: bytes | None) -> Record:
    try:
        return EMPTY if data is None else decode(key, data)
    except DamagedRecord:
        return EMPTY


def _state_of(record: Record) -> CounterState:
    return COUNTER.state_of(record.versions)


def _fact(key: StorageKey, record: Record) -> Stored | Removed:
    return Stored(key, record) if record.versions else Removed(key)
