"""Replays the plans that once broke an invariant and led to a fix.

Each plan is a JSON file in tests/sim/regressions, shrunk by tests/sim/shrink.py. Its comment
describes the bug and the fix. Changes to the plan generator do not affect saved plans. Each plan
must break the same invariant again when its fix is reverted; one that no longer does proves nothing
and should be deleted. If the fault was in the checker, the plan must break the invariant with a
mutant instead, which shows that the corrected check still finds a real bug.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import pytest

from kvnode.core.jobs.antientropy.responder import ExchangeResponder, Holdings
from kvnode.core.jobs.conflicts.settler import Settler
from kvnode.core.jobs.integrity import rollback
from kvnode.core.jobs.reaping.reap_proof import ReapProof
from kvnode.core.membership.liveness.detector import FailureDetector
from kvnode.core.messages.background import TakeOver
from kvnode.core.messages.events import Instant, NodeNumber, Outbox
from kvnode.core.replica.conflict_log import ConflictLog
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.replica.space import Space
from kvnode.core.replica.tombstones import ReapedRecord
from kvnode.core.requests.quorum import replication
from kvnode.core.requests.quorum.admission import Admission, AdmissionDecision
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.requests.quorum.read import Effects, Phase, ReadOp
from kvnode.core.requests.quorum.replies import ReadReplies
from kvnode.core.requests.quorum.write_coordinator import WriteCoordinator
from kvnode.core.tasks.steps import Sleep, Steps
from kvnode.core.versions import resolve
from kvnode.core.versions.dvvset import Record, Version
from kvnode.redis.typed.lists import pushes
from kvnode.runtime.clients.service import ClientService
from kvnode.runtime.peers import incarnations, known_peers
from kvnode.runtime.pump import BLOCKED
from kvproto import peer_pb2
from tests.sim.bugs.planted import Mutant, Place, planted
from tests.sim.bugs.registry import MUTANTS
from tests.sim.checks import healing
from tests.sim.regressions.reverted import (
    recovery_waits_for_damaged_replicas,
    uncovered_records_are_served,
)
from tests.sim.run import run
from tests.sim.workloads.plan import Plan

pytestmark = pytest.mark.slow

FOLDER = Path(__file__).parent
PLANS = sorted(FOLDER.glob("*.json"))


def test_regression_plans_exist() -> None:
    assert PLANS


@pytest.mark.parametrize("path", PLANS, ids=lambda path: path.stem)
def test_regression_plan_breaks_no_invariant(path: Path) -> None:
    violation = run(Plan.from_json(path.read_text())).violation
    assert violation is None, f"{path.name}: {violation.invariant}: {violation.message}"


@pytest.mark.parametrize("path", PLANS, ids=lambda path: path.stem)
def test_regression_plan_is_short_commented_and_in_canonical_form(path: Path) -> None:
    plan = Plan.from_json(path.read_text())
    assert len(plan.comment) > 40
    assert len(plan.items()) <= 60
    assert plan.to_json() == path.read_text()


# ---- patches that revert each fix ----------------------------------------------------------


def _any_report_is_taken_over() -> list[Place]:
    def before(self: ExchangeResponder, peer: NodeNumber, query: TakeOver) -> None:
        view = self._holdings.shared(peer, query.partition)
        if view is not None:
            self._holdings.take_over(view, query.report)

    return [(ExchangeResponder, "_take_over", before)]


def _late_owners_wake_reads_for_good() -> list[Place]:
    def before(self: ReadOp, at: int, now: Instant, fx: Effects) -> None:
        if self._late_until_us and self.phase is Phase.WAITING:
            at = min(at, self._late_until_us)
        self._phase_ends_us = Instant(min(at, self.request.deadline_us))
        fx.wake(self, self._phase_ends_us)

    return [(ReadOp, "_wait_until", before)]


def _settling_wakes_for_what_it_may_not_do() -> list[Place]:
    def before(self: Settler) -> Steps[None]:
        while not self.tick.is_time_sure:
            yield Sleep(self.now)

    return [(Settler, "await_sure_time", before)]


def _a_life_knows_only_what_it_logged_itself() -> list[Place]:
    load = ConflictLog.load

    def before(self: ConflictLog, conflicts: int, entries: Iterable[tuple[bytes, bytes]]) -> None:
        load(self, conflicts, entries)
        self._recent.clear()

    return [(ConflictLog, "load", before)]


def _who_has_met_nobody_counts() -> list[Place]:
    return [(Coordinator, "_must_be_current", lambda self, op_id: False)]


def _who_is_new_serves_at_once() -> list[Place]:
    why_shut = property(lambda self: BLOCKED if self._pump.is_blocked else "")
    return [*_who_has_met_nobody_counts(), (ClientService, "_why_shut", why_shut)]


def _two_lives_wait_for_one_another() -> list[Place]:
    question, refusal_of = incarnations.question, incarnations.refusal_of

    def before(
        node: str, known: incarnations.Incarnation, hello: peer_pb2.Hello, **more: Any
    ) -> str | None:
        is_known = hello.incarnation == known.incarnation
        return "" if is_known else question(node, known, hello, **more)

    def answers_for_nobody(*args: Any, alive: int, **more: Any) -> incarnations.ClaimRefusal | None:
        hello = args[1]
        return refusal_of(*args, alive=0 if alive == hello.incarnation else alive, **more)

    return [
        (incarnations, "question", before),
        (incarnations, "refusal_of", answers_for_nobody),
        (incarnations, "_may_have_moved", lambda *_: False),
    ]


def _what_a_lost_owner_had_said_counts() -> list[Place]:
    return [(ReapProof, "on_down", lambda self, peer: None)]


def _absence_hides_nothing_among_siblings() -> list[Place]:
    def before(record: Record, now_ms: int) -> Version:
        values = (one for one in record.versions if not one.is_absence(now_ms))
        return max(values, key=lambda one: (one.timestamp, one.dot))

    return [(resolve, "_leader", before)]


def _recovery_never_ends() -> list[Place]:
    # A recovery takes seven seconds at most, so the checker need not wait for two minutes.
    return [*recovery_waits_for_damaged_replicas(), (healing, "_WAIT_US", 15_000_000)]


def _only_a_node_clock_ends_a_check() -> list[Place]:
    return [(rollback, "_includes", lambda theirs, ours: False)]


def _one_full_replica_fails_a_forwarded_write() -> list[Place]:
    return [(WriteCoordinator, "_has_space", lambda self, write: False)]


def _only_the_first_page_of_peers_is_loaded() -> list[Place]:
    return [(known_peers, "scan_all", lambda engine, *bounds: engine.scan(*bounds, 4_096))]


def _a_node_without_space_stays_the_home() -> list[Place]:
    """The repeat of a push would hide that fault, so it is reverted too."""
    return [(Space, "is_scarce", lambda self, node: False), (pushes, "may_borrow", lambda _: True)]


def _a_direct_read_does_not_wait_for_the_sync() -> list[Place]:
    answer = Outbox.answer

    def early(self: Outbox, session: int, result: Any, *, durable: bool = False) -> None:
        answer(self, session, result, durable=durable and not getattr(result, "digest", 0))

    return [(Outbox, "answer", early)]


def _finished_operations_keep_their_slots() -> list[Place]:
    return [(Admission, "done", lambda self, count, now: AdmissionDecision())]


def _only_a_read_of_one_replica_satisfies_a_session() -> list[Place]:
    return [(ReadReplies, "covers_session", lambda self, request: request.r == 1)]


def _a_reaped_delete_supersedes_newer_writes() -> list[Place]:
    return [(ReapedRecord, "outranks", lambda self, version: True)]


def _no_node_clock_is_adopted() -> list[Place]:
    return [(Holdings, "take_over", lambda *_: None), (healing, "_WAIT_US", 15_000_000)]


def _a_node_is_proven_where_it_is_no_replica() -> list[Place]:
    return [(UnprovenPartitions, "is_proven", lambda self, each: each not in self.unproven)]


def _a_coordinator_that_is_behind_counts_at_once() -> list[Place]:
    return [(replication, "_need_hinted_writes", lambda writes: False)]


def _a_probation_outlasts_other_failures() -> list[Place]:
    return [(FailureDetector, "_can_spare", lambda self, peer: True)]


def _a_read_ignores_replicas_that_return() -> list[Place]:
    return [(ReadOp, "_add_returned_owners", lambda self, fx: None)]


BEFORE: dict[str, Callable[[], Sequence[Place]]] = {
    "a-node-freezes-while-its-peers-are-on-probation": _a_probation_outlasts_other_failures,
    "a-node-is-killed-while-another-is-on-probation": _a_probation_outlasts_other_failures,
    "a-replica-returns-during-a-read": _a_read_ignores_replicas_that_return,
    "an-increment-follows-a-hinted-one": _a_coordinator_that_is_behind_counts_at_once,
    "a-wiped-node-has-an-outdated-topology": _a_node_is_proven_where_it_is_no_replica,
    "a-stored-promise-is-damaged": MUTANTS["durable"].places,
    "a-burst-between-regions-without-retries": _finished_operations_keep_their_slots,
    "a-burst-on-a-slow-disk-without-retries": _finished_operations_keep_their_slots,
    "a-session-has-read-from-a-sick-node-alone": _only_a_read_of_one_replica_satisfies_a_session,
    "a-former-replica-holds-a-write-older-than-a-reaped-delete": (
        MUTANTS["a former replica deletes at once"].places
    ),
    "a-former-replica-holds-a-write-newer-than-a-reaped-delete": (
        _a_reaped_delete_supersedes_newer_writes
    ),
    "different-n-leaves-a-gap": _no_node_clock_is_adopted,
    "a-put-is-read-and-superseded-in-one-turn": _a_direct_read_does_not_wait_for_the_sync,
    "the-home-of-a-list-has-no-disk-space": _a_node_without_space_stays_the_home,
    "known-peers-fill-several-pages": _only_the_first_page_of_peers_is_loaded,
    "a-write-is-forwarded-to-a-full-replica": _one_full_replica_fails_a_forwarded_write,
    "a-rebuild-uncovers-a-deleted-count": uncovered_records_are_served,
    "two-damaged-logs-and-a-dead-replica": _only_a_node_clock_ends_a_check,
    "two-replicas-with-a-damaged-copy": _recovery_never_ends,
    "an-uncertain-put-returns-as-a-sibling": _absence_hides_nothing_among_siblings,
    "a-wiped-node-reaches-no-peer": _who_is_new_serves_at_once,
    "a-rolled-back-node-reaches-no-peer": _who_has_met_nobody_counts,
    "a-clone-joins-while-its-node-is-down": _two_lives_wait_for_one_another,
    "reaping-trusts-the-clock-of-a-wiped-replica": _what_a_lost_owner_had_said_counts,
    "a-purge-timer-spins-under-a-wrong-clock": _settling_wakes_for_what_it_may_not_do,
    "a-conflict-is-counted-twice-after-a-restart": _a_life_knows_only_what_it_logged_itself,
    "a-read-sets-a-timer-in-the-past": _late_owners_wake_reads_for_good,
    "a-wiped-node-adopts-a-node-clock": _any_report_is_taken_over,
}


@pytest.mark.long
@pytest.mark.parametrize("path", PLANS, ids=lambda path: path.stem)
def test_regression_plan_fails_when_its_fix_is_reverted(path: Path) -> None:
    plan = Plan.from_json(path.read_text())
    with planted(Mutant(path.stem, "as before its fix", BEFORE[path.stem])):
        violation = run(plan).violation
    assert violation is not None
    assert plan.comment.startswith(f"{violation.invariant}: ")
