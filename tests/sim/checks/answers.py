"""Invariants for the responses that clients receive, checked as each response is produced.

- 1-ok-is-durable: w distinct replicas (in a sloppy keyspace, or their fallback nodes) have synced
  an acknowledged write.
- 1-a-slot-counts-once: the nodes named in an `ok` fill w slots (tests/sim/checks/slots.py).
- 2-deleted-stays-deleted: no read returns a value that an acknowledged delete had seen or followed.
- 5-read-was-written: a value that is read was written under that key.
- 5-read-is-current: a read returns an earlier acknowledged write, a successor of it, or a
  concurrent write.
- 5-read-covers: a read's context covers every write acknowledged before the read began.
- 5-read-is-durable: a value that is read has been synced on some node.
- 5-session-reads-its-own: a session never reads a value that its own later plain put replaced.
- 5-expired-is-gone: no value is read long after it has expired.
- 6-not-applied-unseen: a write reported as not applied is never read.

The rules for reads are stated as for a keyspace with strict, overlapping quorums on healthy disks.
Every deviation needs one of the excuses in tests/sim/checks/excuses.py, whose conditions are here
and in tests/sim/checks/checker.py. A verdict depends only on earlier events, so it never changes
later.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import product, starmap
from typing import TYPE_CHECKING

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ClientWrite, GetResult, NodeNumber, PutResult
from kvnode.core.ring.topology import Resolve, Topology
from kvnode.core.versions.duplicates import CLIENT_BYTES, CLIENTS_MAX, EXPLICIT_MAX, WriteIdentity
from kvnode.core.versions.dvvset import NOTHING_SEEN, Dot, covers
from tests.sim.checks.excuses import Excuse, Finding, Granted
from tests.sim.checks.history import (
    NOT_APPLIED,
    OK,
    Acknowledged,
    KeyHistory,
    Read,
    Touch,
    Write,
    is_seen_by,
)
from tests.sim.checks.levels import Need
from tests.sim.checks.stores import Stores, WriteOutcomes, one_dot
from tests.sim.checks.story import brief_context, brief_dot, brief_value, brief_values

if TYPE_CHECKING:
    from tests.sim.checks.checker import Watch
    from tests.sim.world.cluster import Cluster


class Answers:
    """Checks the responses that clients receive."""

    def __init__(self, cluster: Cluster, watch: Watch) -> None:
        self._cluster = cluster
        self._watch = watch
        self._stores: Stores = watch.stores
        self._write_outcomes: WriteOutcomes = watch.write_outcomes

    # ---- when a node responds ------------------------------------------------------------------

    def on_put_result(
        self, node: NodeNumber, write: Write, put: ClientWrite, result: PutResult
    ) -> None:
        """Check that an acknowledged write is on w replicas of each preference list.

        The lists are those that the coordinator knows. A replica rejects requests from an older
        topology than its own, so no acknowledging replica knew a newer one.
        """
        key, write_id = write.key, put.write_id
        keyspace = self._cluster.keyspace_of(key)
        dots = list(self._write_outcomes.dots.get(write_id, ()))
        beside = self._cluster.holders(key, node)

        def filled(row: Sequence[NodeNumber]) -> int:
            return self._watch.slots.filled(key, write_id, row, result.acked, beside)

        def needs_in(topology: Topology) -> list[Need]:
            if len(topology.regions) > 1:
                return self._watch.levels.needs(
                    topology, key, self._watch.levels.of(key, put.scope)
                )
            return self._cluster.needs(key, node, put.w, topology)

        needs = needs_in(self._cluster.known_to(node))
        before = self._cluster.hosts[node].known_before
        if before is not None and any(filled(row) < most for row, most in needs):
            # the topology changed just after the response was decided
            needs = needs_in(before)
        for row, w in needs:
            if filled(row) < w:
                message = f"{brief_value(write.value)} is acknowledged with w={w} by {result.acked}"
                text = f"{message}, who fill {filled(row)} slots"
                self._watch.fail("1-a-slot-counts-once", key, text)
        write.used_fallback |= keyspace.sloppy and not all(
            sum(self._stores.has_durable(each, key, dots) for each in row if each in result.acked)
            >= w
            for row, w in needs
        )
        if not dots and self._watch.has_successor(write):
            return  # another write in the same turn superseded it before it was ever visible
        dots += self._write_outcomes.ahead_of(key, WriteIdentity(write_id, write.is_explicit))
        # A replica can hand its partition over while its acknowledgement is on the way. The rule
        # for that step has checked that the new replicas have the write.
        former = [each for each in result.acked if self._stores.has_given_up(each, key, dots)]
        for row, w in needs:
            slots = [
                each for each in row if each in former or self._has_slot(node, each, key, dots)
            ]
            if len(slots) < w:
                message = (
                    f"{brief_value(write.value)} is acknowledged with w={w}, and is durable for"
                )
                text = f"{message} {slots or 'nobody'} of {row} alone"
                self._watch.fail("1-ok-is-durable", key, text)

    def on_acknowledged(self, write: Write, write_id: bytes, result: PutResult) -> None:
        """Record the context of an acknowledged write, and which of its versions was
        acknowledged.
        """
        context = self._stores.context(write.key, result.context)
        acked = [dot for dot in self._write_outcomes.dots.get(write_id, ()) if covers(context, dot)]
        write.acked_context = context
        if write.outcome != OK:  # The caller never sees the response to a slower attempt.
            write.acked_dot = acked[0] if len(acked) == 1 else None

    def on_get_result(self, node: NodeNumber, read: Read, result: GetResult) -> None:
        """Check a node's response to a read. The read began when the node received the request."""
        detail = result.detail
        siblings = detail.siblings if detail is not None else ()
        read.value = result.value
        received = (detail.merged if detail is not None else b"") or result.context
        read.context = self._stores.context(read.key, received)
        reported = {None if each.is_tombstone else each.value for each in siblings}
        read.values = frozenset(reported) | {result.value}
        self.on_read(read)
        if result.value is not None:
            self.check_shown(node, read.key, result)

    def check_shown(self, node: NodeNumber, key: StorageKey, result: GetResult) -> None:
        """Check that the value in a response is durable on some node."""
        writes = self._watch.of(key).of_value.get(result.value, ())
        # A version that was superseded in its first turn is in no store, and its messages leave
        # after the response. Its dot is then unknown, so the whole context must be durable.
        context = self._stores.context(key, result.context)
        whole = [[Dot(*dot)] for dot in (*context.vector.items(), *context.dots)]
        dots = [dot for write in writes for dot in self._watch.dots_of(write)]
        needed = whole if writes and whole and not dots else [dots]
        owners = self._cluster.holders(key, node)
        if not any(
            all(self._has_slot(node, owner, key, each, is_sloppy=True) for each in needed)
            for owner in owners
        ):
            message = f"{brief_value(result.value)} is shown before it is durable anywhere"
            self._watch.fail("5-read-is-durable", key, message)

    def _has_slot(
        self,
        node: NodeNumber,
        owner: NodeNumber,
        key: StorageKey,
        dots: list[Dot],
        *,
        is_sloppy: bool | None = None,
    ) -> bool:
        if self._stores.has_durable(owner, key, dots):
            return True
        if is_sloppy is None:
            is_sloppy = self._cluster.keyspace_of(key).sloppy
        if is_sloppy and self._stores.has_handed(owner, key, dots):
            return True
        # A version that arrives again after it was reaped, as in a late retry, is not stored.
        reaped = self._watch.steps.reaped.get(key, NOTHING_SEEN)
        return any(
            covers(reaped, dot)
            and self._watch.steps.could_have_reported(owner, key, one_dot(dot), to=node)
            for dot in dots
        )

    # ---- when a client receives a response -----------------------------------------------------

    def on_not_applied(self, write: Write) -> None:
        """Check that a write reported as not applied has no version on any node."""
        for dot in self._watch.dots_of(write):
            message = f"{brief_value(write.value)} is called not applied, and was made as"
            self._watch.fail("6-not-applied-unseen", write.key, f"{message} {brief_dot(dot)}")

    def on_read(self, read: Read) -> None:
        """Check the result of a read."""
        written = self._watch.of(read.key).of_value.get(read.value, ())
        if read.value is not None and not written:
            message = f"{brief_value(read.value)} is read, which nobody wrote"
            self._watch.fail("5-read-was-written", read.key, message)
        if read.value is not None and all(write.outcome == NOT_APPLIED for write in written):
            message = f"{brief_value(read.value)} is read, and was called not applied"
            self._watch.fail("6-not-applied-unseen", read.key, message)
        self._watch.require(read.key, partial(self.find_anomaly, read))

    def find_anomaly(self, read: Read, granted: Granted) -> Finding | None:
        """Return the rule that a read's result breaks despite the granted excuses, if any."""
        history = self._watch.of(read.key)
        known_by_us = read.began_us if self._must_know_touches(history, read, granted) else 0
        candidates = self._candidates(history, read, known_by_us, granted)
        finding = self._check_own(history, read, candidates, granted)
        finding = finding or self._check_expiry(read, candidates, known_by_us, granted)
        if finding is not None or self._may_be_stale(history, read, granted):
            return finding
        may_miss = granted or self._cluster.born.regions
        is_exempt = partial(self._may_be_missed, read, granted) if may_miss else None
        writes, required = history.before(read.began_us, is_exempt)
        if not writes:
            return None
        if all(self._is_replaced(each, writes, required, granted) for each in candidates):
            return self._stale(read, candidates, writes)
        return self._check_covers(read, required) or self._check_siblings(
            history, read, writes, granted
        )

    # ---- the conditions of excuses -----------------------------------------------------------

    def _may_be_stale(self, history: KeyHistory, read: Read, granted: Granted) -> bool:
        """Return whether a read may miss any write, because of the nodes that answered it."""
        if Excuse.SMALL_QUORUMS in granted:
            # Consider every n, r and w that the keyspace has had, since they may have changed.
            numbers = self._cluster.numbers_of(read.key)
            if any((read.r or r) + w <= n for n, r, w, _ in numbers):
                return True
        # A fallback node counts towards r only if it holds a hint for the key.
        return (
            Excuse.SLOPPY_STALE_READ in granted
            and read.key in self._watch.hinted
            and history.fallback_read_us >= read.began_us
            and self._watch.contact.was_lost(read.began_us)
        )

    def _may_be_missed(self, read: Read, granted: Granted, write: Write) -> bool:
        """Return whether a read may miss an acknowledged write, because of where that is stored."""
        return (
            not self._watch.levels.sees(read.key, read.level, write.level)
            or (Excuse.SMALL_QUORUMS in granted and write.is_weak)
            or (
                Excuse.SLOPPY_STALE_READ in granted
                and write.used_fallback
                and self._may_be_hidden(write, read)
            )
            or self._watch.may_be_lost(write, granted)
        )

    def _may_be_hidden(self, write: Write | Touch, read: Read) -> bool:
        """Return whether a read may have been unable to find the hints of a write."""
        return self._watch.contact.may_hide((write.began_us, write.ended_us or 0), read.began_us)

    def _may_have_counted_empty_replica(self, write: Write, later: Write | Touch) -> bool:
        """Return whether `later` may have had to count a replica that had lost an earlier write."""
        has_lost = self._watch.of(write.key).has_lost_disk_between(write, later)
        return has_lost and self._watch.contact.was_lost(later.began_us, later.ended_us)

    def _may_survive(self, write: Write, later: Write, granted: Granted) -> bool:
        """Return whether a write may survive a plain put that began after it was acknowledged."""
        key = write.key
        if Excuse.SMALL_QUORUMS in granted and (
            write.is_weak or any(2 * w <= n for n, _, w, _ in self._cluster.numbers_of(key))
        ):
            return True
        if Excuse.EMPTY_REPLICA_ACK in granted and self._may_have_counted_empty_replica(
            write, later
        ):
            return True
        if Excuse.LATE_DUPLICATE in granted and self._has_forgotten_duplicate(write, later):
            return True
        are_apart = self._are_apart(write, later)
        if Excuse.SLOW_CLIENT_CLOCK in granted and _is_stamped_behind(later, write):
            return later.may_lose or are_apart
        return (
            Excuse.REPLACED_ON_FALLBACKS in granted
            and are_apart
            and self._was_replaced_by_context(later)
        )

    def _are_apart(self, write: Write, later: Write) -> bool:
        """Return whether the quorums of two writes may have had no node in common."""
        is_seen = self._watch.levels.sees(write.key, later.level, write.level)
        return write.used_fallback or later.used_fallback or not is_seen

    def _has_forgotten_duplicate(self, write: Write, later: Write) -> bool:
        """Return whether a retried write has a copy that a later put did not meet, and so many
        other writes were replaced that no version need remember this one."""
        dots = self._watch.last_dots_of(write)
        if len(dots) < 2 or all(covers(later.acked_context, dot) for dot in dots):
            return False
        is_voted = self._cluster.keyspace_of(write.key).resolve is Resolve.MAJORITY
        if not is_voted and not self._watch.has_successor(later):
            return False  # only votes can prefer the copy to a newer plain put that still exists
        others = [
            each
            for each in self._watch.applied_beside(write)
            if each.is_explicit == write.is_explicit
        ]
        if write.is_explicit:
            return len(others) >= EXPLICIT_MAX
        clients = {name[:CLIENT_BYTES] for each in others for name in each.write_ids}
        return len(clients - {write.write_ids[-1][:CLIENT_BYTES]}) >= CLIENTS_MAX

    def _was_replaced_by_context(self, write: Write) -> bool:
        others = self._watch.applied_beside(write)
        return is_seen_by(others, self._watch.last_dots_of(write))

    def _must_know_touches(self, history: KeyHistory, read: Read, granted: Granted) -> bool:
        """Return whether a read must reflect every touch that ended before it began."""
        if history.touches and self._watch.levels.has_local_calls(read.key):
            return False
        if not history.touches or not granted:
            return True
        touches = [touch for touch in history.touches if touch.outcome == OK]
        is_hinted = read.key in self._watch.hinted and any(
            self._may_be_hidden(touch, read) for touch in touches
        )
        pairs = product(
            history.writes if read.value is None else history.of_value[read.value], touches
        )
        return not (
            self._may_be_stale(history, read, granted)
            or (Excuse.SLOPPY_STALE_READ in granted and is_hinted)
            or (
                Excuse.EMPTY_REPLICA_ACK in granted
                and any(starmap(self._may_have_counted_empty_replica, pairs))
            )
            or any(self._watch.may_be_lost(write, granted) for write in history.writes)
        )

    # ---- sessions ----------------------------------------------------------------------------

    def _check_own(
        self, history: KeyHistory, read: Read, candidates: list[Write], granted: Granted
    ) -> Finding | None:
        """Check that a session does not read a value that any attempt of its own put replaced."""
        if read.client is None or read.value is None:
            return None
        if Excuse.SESSION_OVERFLOW in granted and read.has_overflowed:
            return None
        heirs = []
        for write in candidates:
            if write.client != read.client:
                return None
            own = (each for each in history.writes if each.client == read.client)
            heir = next((each for each in own if self._replaced(each, write, read, granted)), None)
            if heir is None:
                return None
            heirs.append(heir.value)
        message = (
            f"{brief_value(read.value)} is read by who had replaced it by {brief_values(heirs)}"
        )
        return Finding("5-session-reads-its-own", message)

    def _replaced(self, later: Write, write: Write, read: Read, granted: Granted) -> bool:
        """Return whether a session's plain put must hide an earlier write of that session."""
        ended_us = later.ended_us or 0
        if not (later.outcome == OK and write.precedes(later) and ended_us < read.began_us):
            return False
        if self._watch.may_be_lost(later, granted):
            return False
        if Excuse.SESSION_RESET in granted and later.began_us <= read.reset_us:
            return False
        if Excuse.LATE_DUPLICATE in granted and self._has_forgotten_duplicate(write, later):
            return False
        if (
            Excuse.SLOW_CLIENT_CLOCK in granted
            and later.may_lose
            and _is_stamped_behind(later, write)
        ):
            return False
        # Write ids order the plain puts of a session. An explicit put that the later one did not
        # name is removed only where the two meet.
        return not (
            Excuse.REPLACED_ON_FALLBACKS in granted
            and write.is_explicit
            and self._are_apart(write, later)
            and not is_seen_by([later], self._watch.dots_of(write))
            and self._was_replaced_by_context(later)
        )

    # ---- expiry ------------------------------------------------------------------------------

    def _candidates(
        self, history: KeyHistory, read: Read, known_by_us: int, granted: Granted
    ) -> list[Write]:
        """Return the writes that could have produced the read's result, newest first."""
        found = list(history.of_value.get(read.value, ()))
        if read.value is None:
            expiring = history.writes if history.touches else history.expiring
            found += [
                write
                for write in expiring
                if write.value is not None and self._may_be_expired(write, known_by_us, granted)
            ]
        found.sort(key=lambda write: write.began_us, reverse=True)
        return found

    def _expiries(self, write: Write, known_by_us: int, granted: Granted) -> set[int]:
        own, history = self._watch.expiries_of(write), self._watch.of(write.key)
        if not history.touches or not write.stamps:
            return own
        may_miss = Excuse.TOUCH_MISSES_SIBLING in granted
        how = {"known_by_us": known_by_us, "may_miss": may_miss}
        return set().union(*(history.expiries(write, own_ms, **how) for own_ms in own))

    def _may_be_expired(self, write: Write, known_by_us: int, granted: Granted) -> bool:
        ahead_ms = self._watch.ahead_ms if Excuse.EXPIRY_CLOCK_SKEW in granted else 0
        now_ms = self._cluster.wall_ms + ahead_ms
        return any(0 < each <= now_ms for each in self._expiries(write, known_by_us, granted))

    def _check_expiry(
        self, read: Read, candidates: list[Write], known_by_us: int, granted: Granted
    ) -> Finding | None:
        if read.value is None:
            return None
        expiries = self._expiries(candidates[0], known_by_us, granted)
        expires_ms = 0 if 0 in expiries else max(expiries)
        began_ms = self._cluster.wall_ms - (self._cluster.now_us - read.began_us) // 1_000
        lag_ms = self._watch.lag_ms if Excuse.EXPIRY_CLOCK_SKEW in granted else 0
        if not 0 < expires_ms < began_ms - lag_ms:
            return None
        message = f"{brief_value(read.value)} expired {began_ms - expires_ms} ms before the read"
        return Finding("5-expired-is-gone", message)

    # ---- freshness ---------------------------------------------------------------------------

    def _is_replaced(
        self, write: Write, writes: list[Write], required: Acknowledged, granted: Granted
    ) -> bool:
        """Return whether a read that knows of `writes` must not return this write."""
        if write.outcome == NOT_APPLIED or required.has_replaced(self._watch.dots_of(write)):
            return True
        return any(
            write.precedes(later) and not self._may_survive(write, later, granted)
            for later in reversed(writes)
        )

    def _stale(self, read: Read, candidates: list[Write], writes: list[Write]) -> Finding:
        name = "5-read-is-current"
        for write in candidates[:1]:
            dots = self._watch.dots_of(write)
            writes = [each for each in writes if write.precedes(each) or is_seen_by([each], dots)]
            if write.value is not None and any(each.value is None for each in writes):
                name = "2-deleted-stays-deleted"
        values = ", ".join(brief_value(each.value) for each in writes[-5:])
        text = f"{brief_value(read.value)} is read, begun at {read.began_us / 1e6:.6f} s after "
        return Finding(name, f"{text}{values} had been acknowledged")

    def _check_covers(self, read: Read, required: Acknowledged) -> Finding | None:
        reaped = self._watch.steps.reaped.get(read.key, NOTHING_SEEN)
        for actor, counter in required.tops.items():
            dot = Dot(actor, counter)
            if not covers(read.context, dot) and not covers(reaped, dot):
                message = f"the context of a read, {brief_context(read.context)}, lacks"
                acked = f"{brief_dot(dot)}, acknowledged before it began"
                return Finding("5-read-covers", f"{message} {acked}")
        return None

    def _check_siblings(
        self, history: KeyHistory, read: Read, writes: list[Write], granted: Granted
    ) -> Finding | None:
        """A write without a successor is returned, listed as a sibling, or in the conflict log."""
        if not read.values:
            return None
        reaped = self._watch.steps.reaped.get(read.key, NOTHING_SEEN)
        for write in [each for each in history.unsettled if each.value not in read.values]:
            dots = self._watch.last_dots_of(write)
            if self._watch.has_successor(write) or any(covers(reaped, dot) for dot in dots):
                history.unsettled.remove(write)
            elif (
                write in writes
                and not self._may_be_expired(write, 0, granted)
                and not any((write.key, name) in self._stores.logged for name in write.write_ids)
            ):
                message = f"{brief_value(write.value)} was acknowledged, and nothing supersedes it;"
                text = f"{message} a read tells of {brief_values(sorted(read.values, key=repr))}"
                return Finding("5-read-is-current", text)
        return None


def _is_stamped_behind(later: Write, write: Write) -> bool:
    """Return whether a put has a timestamp no newer than a write that it should replace."""
    return min(later.stamps) <= max(write.stamps)
