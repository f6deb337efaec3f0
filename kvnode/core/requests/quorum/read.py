"""The state machine of one quorum read on its coordinator.

- WAITING: the read asks r replicas, and replaces those that fail or are suspected.
- VOTING: the read has found concurrent versions, so it asks all n replicas and waits a bounded
  time.
- REPAIRING: the read repairs the replicas whose responses were stale (read repair), and waits up to
  `repair_wait_ms` for the repair. This makes quorum reads monotonic, and the result says if the
  repair failed. If the result depends on a reply to the repair, the read waits until its deadline.
- DONE: the read has returned a result or an error.

In a keyspace with sloppy quorums, fallback nodes are asked in place of unreachable replicas. While
a partition moves, it has an old and a new preference list. A read uses one of them, and adds the
other only if r replicas lack a write that the client's session has seen.

A `local` read knows only its region's replicas. If they lack a write that the session has seen, the
coordinator starts it again with the `remote` replicas as further sources.

Invariants:
- A result needs r distinct usable responses, from caught-up (proven) replicas or from fallback
  nodes that hold a hint for the key.
- Weak responses count last (kvnode.core.requests.quorum.weak_reads).
- A result also needs responses from each of the read's further `quorums` and `regions`.
- The result covers everything that the session has seen.
- A node that was asked and has failed is not asked again.
- A replica that cannot read its record (abstains) never counts as reporting the key absent.
- A client's read that finds nothing in a lost range fails (kvnode.core.replica.lost_ranges).

See Dynamo (SOSP 2007), sections 4.5 and 5, and docs/internals/read-path.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import TypeAlias

from kvnode.core.constants import SILENT_MS, WEAK_WAIT_US
from kvnode.core.messages.events import (
    ClientGet,
    ErrorCode,
    Failure,
    Instant,
    NodeNumber,
    Outcome,
    ReplicaReadReply,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.replica.lost_ranges import LOSS
from kvnode.core.requests.quorum.read_effects import ReadEffects
from kvnode.core.requests.quorum.replies import ReadReplies, with_node_clock_check
from kvnode.core.requests.quorum.weak_reads import WeakQuorum
from kvnode.core.ring.quorums import Quorum
from kvnode.core.ring.topology import Resolve
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import Encoded, encode, is_context_only
from kvnode.core.versions.record_size import fits
from kvnode.core.versions.resolve import Decision, is_conflict, rule_for
from kvproto.formats.reasons import Reason
from kvproto.formats.replica_answers import UNREACHED, UNREADABLE, code_of
from kvproto.policy.stragglers import CONCLUSIVE

_SESSION_UNMET = "no reachable replica has all the writes that this session has seen"


class Phase(Enum):
    """The state of a quorum read. The module's docstring describes each state."""

    WAITING = auto()
    VOTING = auto()
    REPAIRING = auto()
    DONE = auto()


Effects: TypeAlias = "ReadEffects[ReadOp]"
Then: TypeAlias = Callable[[Record | None, bool], None]
"""A callback for the result of an internal read.

It receives the merged record (None if there was no quorum), and whether the quorum consisted of
owners alone, without fallback nodes.
"""


class ReadOp:
    """One quorum read in progress."""

    __slots__ = (
        "_confirmers",
        "_decision",
        "_fixed_time_ms",
        "_is_sloppy",
        "_late",
        "_late_until_us",
        "_limits",
        "_may_add_fallbacks",
        "_phase_ends_us",
        "_reachable",
        "_repairing",
        "_waits_for_all",
        "_weak",
        "contacted",
        "epoch",
        "expiry_time_ms",
        "holders",
        "id",
        "is_behind_session",
        "needs_payloads",
        "origin",
        "owners",
        "phase",
        "quorums",
        "regions",
        "remote",
        "repair_failed",
        "repaired",
        "replies",
        "request",
        "round_trip_us",
        "started_us",
        "then",
        "wanted",
    )

    def __init__(
        self,
        op_id: int,
        request: ClientGet,
        *,
        origin: int,
        owners: Sequence[NodeNumber],
        reachable: Sequence[NodeNumber],
        started_us: Instant,
        limits: Limits,
        own: NodeNumber = 0,
        epoch: int = 0,
        holders: Sequence[NodeNumber] | None = None,
    ) -> None:
        """Create a read. If the partition is moving, `holders` lists both its current and its
        pending replicas.
        """
        self.id = op_id
        self.request = self.wanted = request
        """`wanted` is the client's original request. `request` starts out equal, and may be
        replaced by a stricter one when the read is retried.
        """
        self.origin = origin
        self.then: Then | None = None
        """For an internal read, the callback that receives the result instead of a client."""
        self.owners = owners
        """The replicas that count towards r."""
        self.holders = holders = owners if holders is None else holders
        self.quorums: Sequence[Quorum] = ()
        """The quorums among `holders` that must respond too. Unproven replicas count in them."""
        self.regions: Sequence[Quorum] = ()
        """The majorities that a read at `each` needs. Only proven replicas count in them."""
        self.remote: Sequence[NodeNumber] = ()
        """The `holders` that a `local` read asks only for its session, and does not repair."""
        self.round_trip_us = 0
        """The longest round trip to a replica in another region, which extends every wait."""
        self.is_behind_session = False
        """Whether the read has failed because no response covered the session."""
        self.epoch = epoch
        """The epoch of the topology from which `owners` was taken."""
        self.started_us = started_us
        self.phase = Phase.WAITING
        self.replies = ReadReplies(request.key, owners, own=own, holders=holders)
        self.repaired: list[NodeNumber] = []
        self.repair_failed = False
        self.contacted: list[NodeNumber] = []
        self._late: set[NodeNumber] = set()
        """The nodes that were sent a request but are suspected of being down. They may still
        respond.
        """
        self._repairing: list[NodeNumber] = []
        self._decision: Decision | None = None
        self.expiry_time_ms = 0
        """The cluster time at which expiry is evaluated, fixed once for the whole read."""
        self._fixed_time_ms = request.at_ms or None
        """The time to use for `expiry_time_ms`, or None for this node's clock."""
        self._limits = limits
        self._phase_ends_us = Instant(0)
        self._late_until_us = Instant(0)
        """When the read stops waiting for suspected nodes. It is 0 until the quorum depends on
        suspected nodes.
        """
        self._reachable = list(reachable)
        self._weak: WeakQuorum | None = None
        self._confirmers: Sequence[NodeNumber] = ()
        """The proven replicas, if any, of which one must confirm the result by accepting its
        repair.
        """
        self._is_sloppy = request.keyspace.sloppy
        self._may_add_fallbacks = request.keyspace.sloppy
        """True if the keyspace allows sloppy quorums and the fallback nodes have not been added to
        the candidate nodes yet.
        """
        self._waits_for_all = self.needs_payloads = request.explain
        if len(reachable) < len(owners):
            self.replies.failed = {each: UNREACHED for each in owners if each not in reachable}

    def start(self, fx: Effects) -> None:
        """Ask the r nearest reachable owners, and fallback nodes if there are too few."""
        if len(self._reachable) < self.request.r:
            self._add_fallbacks(fx)
        if len(self._reachable) < self.request.r:
            count = f"{len(self._reachable)} of {self.request.r}"
            text = f"read quorum not met: {count} required replicas are reachable"
            self._fail_with(
                fx, ErrorCode.UNAVAILABLE, text, self.started_us, Reason.TOO_FEW_REPLICAS
            )
            return
        self._request_more(fx, len(self._reachable) if self._waits_for_all else self.request.r)
        widen_us = 1_000 * self._limits.widen_after_ms
        hedge_delay_us = widen_us if self._waits_for_all else fx.hedge_delay_us(self)
        self._wait_until(self.started_us + hedge_delay_us + self.round_trip_us, self.started_us, fx)
        if self._late and not self._waits_for_all:
            self._request_replacements(self.started_us, fx)

    def resume(self, contacted: list[NodeNumber], hedge_at_us: Instant) -> None:
        """Continue a read whose first requests have been sent, and whose timer has been set."""
        self.contacted, self._phase_ends_us = contacted, hedge_at_us

    def on_reply(
        self, node: NodeNumber, reply: ReplicaReadReply, now: Instant, fx: Effects
    ) -> None:
        """Record a node's response, and then finish the read or query more nodes if that is due."""
        is_ours = node in self.owners or node in self.contacted
        if self.phase is Phase.DONE or not is_ours:
            return
        is_second = self._stop_awaiting_second(node)
        if node not in self.replies.answered:
            self.replies.add(node, reply, now - self.started_us)
        elif is_second:
            self.replies.renew(node, reply, now - self.started_us)
        else:
            return
        self._evaluate(now, fx)

    def on_unreachable(self, node: NodeNumber, now: Instant, fx: Effects) -> None:
        """Handle the loss of the link to a node."""
        if node in self._repairing:
            self._repairing.remove(node)
            self.repair_failed = True
            self._finish_if_repaired(now, fx)
        elif self._stop_awaiting_second(node) and node in self.replies.answered:
            self._evaluate(now, fx)
        elif self.is_awaiting(node) and node not in self.replies.failed:
            self.replies.failed[node] = UNREACHED
            self._evaluate(now, fx)

    def on_suspect(self, node: NodeNumber, now: Instant, fx: Effects) -> None:
        """Ask another node immediately in place of one that is now suspected."""
        if (node in self.contacted and not self.replies.has(node)) or self._awaits_second(node):
            self._late.add(node)
            if self.phase is Phase.WAITING and not self._waits_for_all:
                self._evaluate(now, fx)

    def on_repaired(
        self, node: NodeNumber, reply: ReplicaWriteReply, now: Instant, fx: Effects
    ) -> None:
        """Handle a stale replica's reply to the read repair.

        The replica returns a different record if its node clock (summary of seen writes) shows that
        one of the repaired versions has already been replaced. The winning version is then chosen
        again. A replica that has reaped all of them stores nothing, so it has not been repaired.
        """
        if self.phase is not Phase.REPAIRING or node not in self._repairing:
            return
        self._repairing.remove(node)
        if reply.status is not Status.DONE:
            self.repair_failed = True
        else:
            if not is_context_only(reply.record):
                self.repaired.append(node)
            if reply.record:
                self._learn(reply.record)
            if node in self._confirmers:
                self._confirmers = ()
                self._wait_until(self._repair_ends_at(now), now, fx)
        self._finish_if_repaired(now, fx)

    def on_wake(self, now: Instant, fx: Effects) -> None:
        """Handle a timer: send a hedged request, end a phase that has timed out, or fail the read
        at its deadline.
        """
        if self.phase is Phase.DONE:
            return
        if now < min(self._phase_ends_us, self.request.deadline_us):
            fx.wake(self, min(self._phase_ends_us, self.request.deadline_us))
        elif self.phase is Phase.REPAIRING and self._confirmers:
            self._fail(fx, ErrorCode.TIMEOUT, "the deadline passed during a read repair", now)
        elif self.phase is Phase.REPAIRING:
            self.repair_failed = True
            self._finish(fx)
        elif self.phase is Phase.VOTING:
            self._decide(now, fx)
        elif now >= self.request.deadline_us:
            self._give_up(now, fx)
        else:
            self._waits_for_all = False
            self._hedge(now, fx)
            self._evaluate(now, fx)

    def is_awaiting(self, node: NodeNumber) -> bool:
        """Return whether this read is waiting for the node or may still ask it."""
        if node in self._repairing or self._awaits_second(node):
            return True
        return (node in self.owners or node in self.contacted) and node not in self.replies.answered

    def _awaits_second(self, node: NodeNumber) -> bool:
        weak = self._weak
        return weak is not None and node in weak.asked_again and self.phase is Phase.WAITING

    def _stop_awaiting_second(self, node: NodeNumber) -> bool:
        """Stop waiting for a replica's second response, and return whether it was awaited."""
        if self._weak is None or not self._awaits_second(node):
            return False
        self._weak.asked_again.remove(node)
        return True

    def _evaluate(self, now: Instant, fx: Effects) -> None:
        match self.phase:
            case Phase.WAITING:
                if self._waits_for_all and self.outstanding():
                    return
                if self.replies.usable >= self.request.r:
                    self._on_quorum(now, fx)
                else:
                    self._request_replacements(now, fx)
            case Phase.VOTING:
                if not self.outstanding():
                    self._decide(now, fx)
            case Phase.REPAIRING | Phase.DONE:
                # The response came too late to affect the result. If its sender is stale,
                # anti-entropy repairs it.
                pass

    def _on_quorum(self, now: Instant, fx: Effects) -> None:
        """Merge a quorum of responses, then either choose the result or request more data.

        More data is needed if values are missing, the session's writes are not covered, or a
        conflict needs the votes of all owners.
        """
        if self.replies.strong < self.request.r and self._is_sloppy and self._asks_more(now, fx):
            return
        self.replies.merge(in_full=self.request.explain)
        if self.replies.usable < self.request.r:
            self._request_replacements(now, fx)
            return
        if (self.quorums or self.regions) and (unmet := self._unmet_quorums()):
            self._request_for_quorums(unmet, now, fx)
            return
        if self.replies.lacks_payload():
            self._request_payloads(fx)
            return
        if not self.replies.covers_session(self.request):
            self._request_for_session(now, fx)
            return
        if self.then is None and not self.request.accepts_loss and self.replies.may_be_lost():
            self._fail_with(fx, ErrorCode.CORRUPT_DATA, LOSS, now, Reason.DATA_LOST)
            return
        self.expiry_time_ms = fx.wall_ms() if self._fixed_time_ms is None else self._fixed_time_ms
        if self.replies.is_disputed or (
            is_conflict(self.replies.merged, self.expiry_time_ms)
            and rule_for(self.request.keyspace, self.request.key) is Resolve.MAJORITY
        ):
            self._vote(now, fx)
        else:
            self._decide(now, fx)

    def _asks_more(self, now: Instant, fx: Effects) -> bool:
        """Ask the nodes that may know better than the weak responses. Return whether to wait."""
        if self._weak is None:
            wait_us = min(WEAK_WAIT_US, (self.request.deadline_us - now) // 2)
            self._weak = WeakQuorum(Instant(now + wait_us))
        if now >= self._weak.until_us:
            return False
        self._add_returned_owners(fx)
        step = self._weak.next_step(
            self.replies,
            self.request.r,
            replicas=[x for x in self._reachable if x in self.owners and fx.is_healthy(x)],
            fallbacks=lambda: fx.fallbacks(self),
            contacted=self.contacted,
        )
        if not step.must_wait:
            return False
        self._wait_until(self._weak.until_us, now, fx)
        for node in step.ask:
            if node not in self.contacted:
                self.contacted.append(node)
            fx.request_read(self, node)
        return True

    def _unmet_quorums(self) -> list[Quorum]:
        answered = self.replies.answered
        unproven = [node for node, reply in answered.items() if reply.status is not Status.DONE]
        regions = [
            Quorum(tuple([node for node in nodes if node not in unproven]), needed)
            for nodes, needed in self.regions
        ]
        return [each for each in (*self.quorums, *regions) if each.count(answered) < each.needed]

    def _request_for_quorums(self, unmet: Sequence[Quorum], now: Instant, fx: Effects) -> None:
        """Ask the replicas that further quorums need, or fail the read if one cannot be met."""
        self._reachable += [node for node in fx.others(self) if node not in self._reachable]
        for quorum in unmet:
            expected = [node for node in self.outstanding() if node not in self._late]
            missing = quorum.needed - quorum.count([*self.replies.answered, *expected])
            for node in self._fresh():
                if missing > 0 and node in quorum.nodes:
                    missing -= self._request_from(node, fx)
            may_do = quorum.count([*self.replies.answered, *self.outstanding()]) >= quorum.needed
            if missing > 0 and not (may_do and self._wait_for_late(now, fx)):
                why = "a pending replica, or one with a newer write, is unavailable"
                if quorum not in self.quorums:
                    why = "read quorum not met: a region has no majority of usable replicas"
                self._fail(fx, ErrorCode.UNAVAILABLE, why, now)
                return

    def _request_payloads(self, fx: Effects) -> None:
        """Request the whole record from the owners that sent only its metadata."""
        self.needs_payloads = True
        for node in self.replies.forget_metadata_only():
            fx.request_read(self, node)

    def _vote(self, now: Instant, fx: Effects) -> None:
        """Query all n owners before choosing between concurrent versions, or between differing
        payloads of one version.
        """
        self.phase = Phase.VOTING
        self.needs_payloads = True
        self._request_from_owners(fx)
        if self.outstanding():
            self._wait_until(
                now + self._limits.conflict_wait_ms * 1_000 + self.round_trip_us, now, fx
            )
        else:
            self._decide(now, fx)

    def _decide(self, now: Instant, fx: Effects) -> None:
        if self.phase is Phase.VOTING:
            self.replies.merge(in_full=self.request.explain)
        self._decision = self.replies.decide(self.request, now_ms=self.expiry_time_ms)
        self._repair(now, fx)

    def _repair(self, now: Instant, fx: Effects) -> None:
        if not fits(self.replies.merged):
            # No replica could store the merged record. A client must merge the siblings first.
            self.repair_failed = True
            self._finish(fx)
            return
        stale = self.replies.stale()
        if self.remote:
            stale = [node for node in stale if node not in self.remote]
        if not stale:
            self._finish(fx)
            return
        state = encode(self.request.key, self.replies.merged)
        self._repairing = stale
        self.phase = Phase.REPAIRING
        for node in stale[:]:
            fx.repair(self, node, state)
        self._confirmers = [node for node in self.replies.trimmed_owners() if node in stale]
        if not self._confirmers and self.replies.may_have_reaped_version():
            self._confirmers = [*filter(self.replies.is_usable_owner, stale)]
        self._wait_until(self._repair_ends_at(now), now, fx)

    def _repair_ends_at(self, now: Instant) -> int:
        if self._confirmers:
            return self.request.deadline_us
        return now + self._limits.repair_wait_ms * 1_000 + self.round_trip_us

    def _learn(self, record: Encoded) -> None:
        if self.replies.learn(record):
            self._decision = self.replies.decide(self.request, now_ms=self.expiry_time_ms)

    def _finish_if_repaired(self, now: Instant, fx: Effects) -> None:
        if self._confirmers and not any(node in self._repairing for node in self._confirmers):
            # No proven replica has accepted the repair, so their own records must decide.
            self._confirmers, self._repairing = (), []
            if self.replies.forget_unproven():
                self.phase = Phase.WAITING
                self._evaluate(now, fx)
                return
            if self.replies.trimmed_owners():
                why = "the read repair failed, so it is unknown whether an old value was replaced"
                self._fail(fx, ErrorCode.UNAVAILABLE, why, now)
        if self.phase is Phase.REPAIRING and not self._repairing:
            self._finish(fx)

    def _finish(self, fx: Effects) -> None:
        assert self._decision is not None
        self.phase = Phase.DONE
        fx.finish(self, self._decision, self.replies.merged)

    def _request_for_session(self, now: Instant, fx: Effects) -> None:
        self._add_all_candidates(fx)
        self._request_more(fx, len(self._reachable))
        if self._expected_responses() or (self.outstanding() and self._wait_for_late(now, fx)):
            return
        if not self._retry_with_node_clocks(fx):
            self._fail_session(now, fx)

    def _retry_with_node_clocks(self, fx: Effects) -> bool:
        """Retry the read, asking whether the replicas' node clocks (summaries of seen writes)
        include the versions that the client's session has seen.

        Those versions may have been deleted and their tombstones purged, so that no record mentions
        them any more. Returns whether a retry was started.
        """
        if (stricter := with_node_clock_check(self.request, self.replies.merged.context)) is None:
            return False
        self.request = stricter
        self.replies = self.replies.for_retry(self.wanted.seen, self.outstanding())
        self.contacted.clear()
        self._weak = None
        return self._request_more(fx, len(self._reachable)) > 0

    def _give_up(self, now: Instant, fx: Effects) -> None:
        if self.replies.usable < self.request.r or self._unmet_quorums():
            self._fail(fx, ErrorCode.TIMEOUT, "the deadline passed", now)
            return
        self._fail_session(now, fx)

    def _fail_session(self, now: Instant, fx: Effects) -> None:
        self.is_behind_session = True
        self._fail(fx, ErrorCode.UNAVAILABLE, _SESSION_UNMET, now)

    def _request_replacements(self, now: Instant, fx: Effects) -> None:
        """Query other nodes in place of those that failed or are suspected, or fail the read if a
        quorum is no longer possible.

        If only suspected nodes could complete the quorum, wait only briefly: the client may succeed
        through another coordinator.
        """
        missing = self.request.r - self.replies.usable - self._expected_responses()
        if missing > 0:
            missing -= self._request_more(fx, missing)
        if missing > 0:
            self._add_fallbacks(fx)
            missing -= self._request_more(fx, missing)
        if missing <= 0:
            return
        may_do = self.request.r <= self.replies.usable + len(self.outstanding())
        if may_do and self._wait_for_late(now, fx):
            return
        if any(code_of(answer) in UNREADABLE for answer in self.replies.failed.values()):
            self._fail(
                fx, ErrorCode.CORRUPT_DATA, "the record is damaged on too many replicas", now
            )
        else:
            self._fail(fx, ErrorCode.UNAVAILABLE, "the others are unavailable or catching up", now)

    def _wait_for_late(self, now: Instant, fx: Effects) -> bool:
        """Start or continue the read's single short wait for suspected nodes. Return False once the
        wait is over.
        """
        if not self._late_until_us:
            self._late_until_us = Instant(now + 1_000 * SILENT_MS + self.round_trip_us)
        if now >= self._late_until_us:
            return False
        self._wait_until(self._late_until_us, now, fx)
        return True

    def _hedge(self, now: Instant, fx: Effects) -> None:
        """Ask one more owner because the responses are slow, if the hedging budget allows it."""
        late, weight = self.outstanding(), 1.0
        fresh = [n for n in self._fresh() if n in self.owners and not fx.is_suspect(n)]
        more = len(fresh)
        if fresh and fx.pay_for_one_more():
            more -= self._request_from(fresh[0], fx)
        elif fresh:
            weight = CONCLUSIVE  # Hedging can no longer hide the late replica.
        for node in late:
            fx.note_late(node, weight)
        widen_us = 1_000 * self._limits.widen_after_ms + self.round_trip_us
        self._wait_until(now + widen_us if more else self.request.deadline_us, now, fx)

    def _wait_until(self, at: int, now: Instant, fx: Effects) -> None:
        if now < self._late_until_us and self.phase is Phase.WAITING:
            at = min(at, self._late_until_us)
        self._phase_ends_us = Instant(min(at, self.request.deadline_us))
        fx.wake(self, self._phase_ends_us)

    def _fail(self, fx: Effects, code: ErrorCode, why: str, now: Instant) -> None:
        if code is ErrorCode.UNAVAILABLE and self.replies.has_expired():
            code, why = ErrorCode.TIMEOUT, "the deadline passed"
        usable, r = self.replies.usable, self.request.r
        if usable < r:
            # A read fails as soon as r is out of reach, even if a healthy replica has yet to reply.
            awaited = sum(x in self.owners and x not in self._late for x in self.outstanding())
            count = f"{usable} of {r} required replicas responded"
            if code is not ErrorCode.TIMEOUT and usable < usable + awaited < r:
                count = f"{usable + awaited} of {r} required replicas can respond"
            why = f"read quorum not met: {count}; {why}"
        reason = Reason.OTHER
        if code is ErrorCode.UNAVAILABLE and 0 < self._late_until_us <= now and self.outstanding():
            why, reason = f"{why}; a node is not responding", Reason.NOT_RESPONDING
        self._fail_with(fx, code, why, now, reason)

    def _fail_with(
        self, fx: Effects, code: ErrorCode, text: str, now: Instant, reason: Reason = Reason.OTHER
    ) -> None:
        self.phase = Phase.DONE
        replies = self.replies.reports((*self.owners, *self.contacted), now - self.started_us)
        fx.fail(self, Failure(self.request.id, code, Outcome.NONE, text, 0, replies, reason))

    # ---- choosing the nodes to ask -------------------------------------------------------

    def outstanding(self) -> list[NodeNumber]:
        """Return the nodes that were asked and have neither responded nor failed."""
        return [node for node in self.contacted if not self.replies.has(node)]

    def _expected_responses(self) -> int:
        """Return the number of outstanding requests to nodes that are not suspected."""
        return sum(node not in self._late for node in self.outstanding())

    def _add_fallbacks(self, fx: Effects) -> None:
        if self._may_add_fallbacks:
            self._may_add_fallbacks = False
            self._reachable += fx.fallbacks(self)

    def _add_returned_owners(self, fx: Effects) -> None:
        """Make candidates of the owners that were down when the read began, and are healthy now."""
        for node in self.owners:
            if node not in self._reachable and fx.is_healthy(node):
                self.replies.failed.pop(node, None)
                self._reachable.append(node)

    def _add_all_candidates(self, fx: Effects) -> None:
        """Make all pending replicas and fallback nodes candidates for this read, because r owners
        did not have all the writes that the session has seen.
        """
        if len(self.holders) > len(self.owners):
            self._reachable += [n for n in fx.others(self) if n not in self._reachable]
        self._add_fallbacks(fx)

    def _request_from_owners(self, fx: Effects) -> None:
        """Ask all owners that have not been asked."""
        for node in self._fresh():
            if node in self.owners:
                self._request_from(node, fx)

    def _request_more(self, fx: Effects, count: int) -> int:
        """Query more nodes, owners first, until `count` unsuspected ones have been queried.

        Returns the number of unsuspected nodes that were queried.
        """
        unsuspected = 0
        for node in self._fresh():
            unsuspected += unsuspected < count and self._request_from(node, fx)
        return unsuspected

    def _request_from(self, node: NodeNumber, fx: Effects) -> bool:
        """Request a node's record. Return False if the node is suspected, and so unlikely to
        respond.
        """
        self.contacted.append(node)
        if is_late := fx.is_suspect(node):
            self._late.add(node)
        fx.request_read(self, node)
        return not is_late

    def _fresh(self) -> list[NodeNumber]:
        failed = self.replies.failed
        return [n for n in self._reachable if n not in self.contacted and n not in failed]
