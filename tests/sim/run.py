"""Runs a plan through its three phases, and returns the verdict.

1. Safety: operations run while faults are injected.
2. Liveness: a core of nodes is healthy and the others stay unreachable. Every operation that the
   core can serve must succeed, and the core must converge. In some plans, half of the core has
   wrong clocks, and that half must refuse to coordinate. In others, the one node outside the
   core is sick instead of unreachable, which must fail no more operations.
3. Healing: all nodes are healthy. Hints are delivered, replicas converge, tombstones are reaped,
   and every invariant is checked (tests/sim/checks/invariants.py). Some plans then drain a member
   and check again.

A run has no effect outside its own cluster, and the same plan produces the same verdict and digest.
"""

from __future__ import annotations

import gc
import logging
import random
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import reduce

from kvnode.core.base.batch import Family
from kvnode.core.keys import Partition
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.topology import AppliedChange, Keyspace
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import NOTHING_SEEN, covers_all, join
from tests.sim.checks.excuses import WITH_ONE_FAULT
from tests.sim.checks.handing_on import drain_a_voter
from tests.sim.checks.healing import describe_differences, end_well, let_end, wait_until
from tests.sim.checks.history import ABSENT, OK, Level
from tests.sim.checks.invariants import check_bounds, check_core, check_phase
from tests.sim.checks.story import Broken
from tests.sim.workloads import knobs
from tests.sim.workloads.conditional_workloads import KINDS as CONDITIONAL_KINDS
from tests.sim.workloads.operations import Workloads
from tests.sim.workloads.plan import Fault, Operation, Plan
from tests.sim.workloads.rivals import Rivals
from tests.sim.workloads.sickness_plans import NOTICED_US, ONSET_US
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.event_loop import virtual_system
from tests.sim.world.faults import Faults
from tests.sim.world.keys import is_mixed, name_of, storage_key
from tests.sim.world.sickness import Sickness
from tests.sim.world.single_faults import run_rounds

_SECOND_US = 1_000_000
_BLIND = frozenset({"put", "delete"})
"""The operations that do not read first."""
_FEW = frozenset({"operations_running", "operations_waiting"})
"""The limits that restrict the number of concurrent operations."""
_FRESH = 100
"""Added to the numbers of clients that begin in the liveness phase."""
_JUMP_AFTER_US = 3 * _SECOND_US
"""The time into the liveness phase at which clocks jump. The nodes have met by then."""
_IN_VAIN_SHARE = 0.25
"""The fraction of unservable operations that are started anyway. Each retries until its deadline,
so starting all of them would take a quarter of the run time.
"""


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken invariant."""

    invariant: str
    """The invariant's name, such as "1-acknowledged-kept", or "raised-KeyError" for an
    exception.
    """
    message: str
    """The description, with the key's event log if the violation concerns a key."""


@dataclass(slots=True, eq=False)
class Verdict:
    """The result of one run."""

    seed: int
    violation: Violation | None = None
    digest: str = ""
    operations: Counter[str] = field(default_factory=Counter)
    """The number of operations by kind and outcome, such as "put ok"."""
    faults: Counter[str] = field(default_factory=Counter)
    """The number of faults that had an effect, by kind."""
    excuses: Counter[str] = field(default_factory=Counter)
    """How often each excuse changed a verdict of the checker (tests/sim/checks/excuses.py)."""
    simulated_us: int = 0
    cpu_s: float = 0.0


def run(plan: Plan) -> Verdict:
    """Run a plan."""
    verdict = Verdict(plan.seed)
    began = time.process_time()
    system = virtual_system() if knobs.REDIS in plan.knobs else nullcontext()
    with _quiet(), knobs.tuned(plan.knobs), system:
        _run(plan, verdict)
    verdict.cpu_s = time.process_time() - began
    return verdict


def _run(plan: Plan, verdict: Verdict) -> None:
    """Create a cluster, run the plan on it, and fill in the verdict."""
    running: Running | None = None
    try:
        running = Running(plan)
        running.go()
    except AssertionError as error:
        name = getattr(error, "invariant", "assertion")
        text = str(error) if isinstance(error, Broken) else traceback.format_exc(limit=-6)
        verdict.violation = Violation(name, text)
    # Any exception in the simulation is a finding.
    except Exception as error:  # noqa: BLE001
        text = traceback.format_exc(limit=-8)
        verdict.violation = Violation(f"raised-{type(error).__name__}", text)
    if running is not None:
        verdict.digest = running.world.digest()
        verdict.simulated_us = running.world.now_us
        verdict.operations = running.workloads.outcomes()
        verdict.faults = running.faults.acted
        verdict.excuses.update(running.world.watch.excuses.used)


@contextmanager
def _quiet() -> Iterator[None]:
    """Disable logging, and collect garbage only after the run: a cluster is full of cycles."""
    before = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    if not gc.get_freeze_count():
        gc.collect()
        gc.freeze()
    gc.disable()
    try:
        yield
    finally:
        gc.collect()  # frees the cluster, which is now unreferenced
        gc.enable()
        logging.disable(before)


class Running:
    """A run in progress: its cluster, clients, workloads and faults."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.world = Cluster(
            plan.seed,
            nodes=plan.nodes,
            regions=plan.regions,
            distance_us=plan.distance_us,
            keyspaces=plan.keyspaces,
            is_ungrouped=plan.is_ungrouped,
            racks=plan.racks,
            limits=Limits(**plan.limits),  # type: ignore[arg-type]
        )
        self.world.watch.is_unsafe = plan.is_unsafe
        self.world.turn_us = int(plan.knobs.get("world turn_us", 0))
        self.world.cold_us = int(plan.knobs.get("world cold_us", 0))
        self.world.supports_digests = "world digests" in plan.knobs
        if knobs.REDIS in plan.knobs:
            self.world.serve_redis()
        self._bounds = knobs.client_bounds(plan.knobs)
        self._set_up_links()
        self.clients = [
            Client(self.world, number, lag_ms=each.lag_ms, region=each.region, bounds=self._bounds)
            for number, each in enumerate(plan.clients)
        ]
        self.workloads = Workloads(self.world, self.clients)
        # With single faults, readiness alone must make it safe to lose the next disk.
        is_unsafe = plan.is_unsafe or plan.has_single_faults
        self.faults = Faults(self.world, self.clients, seed=plan.seed, is_unsafe=is_unsafe)
        self.faults.set_usual_sync(int(plan.knobs.get("world sync_us", 3_000)))
        has_rivals = "world rivals" in plan.knobs and not _FEW & plan.limits.keys()
        self.rivals = Rivals(plan, self.world, self.workloads) if has_rivals else None
        self._must_serve: list[Operation] = []
        self._sick = {*self.world.hosts}.difference(plan.core).pop() if plan.sickness else None
        self._sickness = Sickness(self.world, self.faults, self._sick) if self._sick else None
        self._gone: frozenset[NodeNumber] = frozenset()
        """The nodes that were lost when the liveness phase began, and are not started in it."""

    def go(self) -> None:
        """Run all phases."""
        if self.plan.has_single_faults:
            self.world.watch.excuses.allowed = WITH_ONE_FAULT
            self._look()
            run_rounds(self.plan, self.world, self.faults, self.workloads.begin)
        else:
            self._run_as_timed()
        check_phase(self.world)
        if self.plan.liveness_us:
            self._be_alive()
        self._heal()

    def _run_as_timed(self) -> None:
        for item in self.plan.operations:
            self._at(item.at_us, lambda item=item: self._operate(item))  # type: ignore[misc]
        for fault in self.plan.faults:
            self._at(fault.at_us, lambda fault=fault: self._begin(fault))  # type: ignore[misc]
        self._look()
        self.world.run(self.plan.safety_us)

    def _look(self) -> None:
        """Periodically check the limits and the reported losses, and accept those losses."""
        check_bounds(self.world)
        self.world.watch.loss_reports.check()
        for host in self.world.hosts.values():
            if host.incarnation is not None:
                lost = host.incarnation.replica.proofs.lost
                lost.accept(lost.losses())
        self.world.later(_SECOND_US, self._look)

    def _set_up_links(self) -> None:
        wanted = self.plan.knobs
        for link in self.world.network.links.values():
            link.reorders = wanted.get("world reorders", link.reorders)
            if "world delay_us" in wanted:
                link.delay_us = (100, int(wanted["world delay_us"]))

    def _at(self, at_us: int, act: Callable[[], None]) -> None:
        self.world.later(max(0, at_us - self.world.now_us), act)

    def _operate(self, item: Operation) -> None:
        self.faults.atlas.look()
        if item.at_us >= self.plan.safety_us and not item.commands:
            self._renew_seeds(self.clients[item.client])
            can_serve = self._can_serve(item)
            if not can_serve and not self._is_tried_in_vain(item):
                return
            if can_serve and item.at_us >= self._served_from_us and self._has_room(item):
                self._must_serve.append(item)
                made = self.world.topology.made
                self.world.after(1_000 * item.timeout_ms, self._reassess, item, made)
        self.workloads.begin(item)

    def _renew_seeds(self, client: Client) -> None:
        """Give a client the current topology if all nodes in its own are unreachable."""
        if client.streams.keys().isdisjoint(self._core):
            client.follow(self.world.topology.epoch)

    def _reassess(self, item: Operation, made: tuple[AppliedChange, ...]) -> None:
        """At an operation's deadline, stop requiring success if a topology change made that
        impossible.

        Only a requested change counts. The steps of a transfer are no reason to fail.
        """
        if self.world.topology.made != made and not self._can_serve(item):
            self._must_serve.remove(item)

    def _begin(self, fault: Fault) -> None:
        if self.world.now_us < self.plan.safety_us:
            self.faults.begin(fault)

    # ---- liveness --------------------------------------------------------------------------

    @property
    def _served_from_us(self) -> int:
        """The time from which the core must serve requests.

        By then its nodes know which peers are up, and most earlier operations have completed.
        """
        silence_us = 1_000 * self.world.limits.silence_ms
        return self.plan.safety_us + 3 * _SECOND_US + max(3 * silence_us, 3 * _SECOND_US)

    def _is_tried_in_vain(self, item: Operation) -> bool:
        """Return whether to start an operation that the core cannot serve.

        With a low concurrency limit it is never started, because it would block servable ones.
        """
        if _FEW & self.plan.limits.keys():
            return False
        return random.Random(f"{self.plan.seed} in vain {item.id}").random() < _IN_VAIN_SHARE

    def _has_room(self, item: Operation) -> bool:
        """Return whether one node can admit all operations that start within a second of this one.

        Otherwise the node may legitimately reject every attempt.
        """
        limits = self.world.limits
        if not _FEW & self.plan.limits.keys():
            return True
        near = sum(abs(each.at_us - item.at_us) <= _SECOND_US for each in self.plan.operations)
        # A queue is also limited by its delay. A link between regions makes that long, and so does
        # a disk that cannot sync the operations as fast as they arrive. Only a client with a retry
        # budget outlasts that.
        syncs_us = near * self.plan.knobs.get("world sync_us", 0)
        is_slow = self.plan.distance_us or syncs_us > 2 * _SECOND_US * limits.operations_running
        may_queue = not is_slow or self._bounds.retry_burst > 0
        return near <= limits.operations_running + limits.operations_waiting * may_queue

    def _be_alive(self) -> None:
        plan, world = self.plan, self.world
        # Use new sessions, because one that has seen data which the core lacks may be refused.
        self.clients[:] = [
            Client(world, _FRESH + number, bounds=self._bounds)
            for number in range(len(self.clients))
        ]
        self._gone = frozenset(self.faults.operator.lost)
        if self._sickness is None:
            self.faults.leave_only(self._core, is_cut=plan.core_is_cut)
        else:
            self.faults.end_all()
            world.after(ONSET_US, self._sickness.begin, plan.sickness)
        if plan.wrong_clocks:
            world.later(_JUMP_AFTER_US, self._set_wrong_clocks)
        world.run(plan.liveness_us)
        self._check_wrong_clocks()
        let_end(world, self.workloads.are_over)
        for item, call in self.workloads.calls:
            if item in self._must_serve and call.outcome not in (OK, ABSENT):
                self._fail(item)
        for item in self._must_serve:
            if item in self.workloads.conditional.unanswered:
                self._fail(item)
        since_us = plan.safety_us + ONSET_US + NOTICED_US if self._sick else self._served_from_us
        self.workloads.typed.check_served(since_us, self._core)
        if self.faults.atlas.is_whole:  # otherwise repairing the damage may need all replicas
            wait_until(world, self._describe_core, "8-core-is-equal", self._core)
            if self._knows_newest():
                check_core(world, self._core)

    def _set_wrong_clocks(self) -> None:
        plan = self.plan
        self.faults.set_clocks(plan.wrong_clocks, plan.wrong_ahead_ms, restart=plan.wrong_restart)

    def _check_wrong_clocks(self) -> None:
        for node in self.plan.wrong_clocks:
            incarnation = self.world.hosts[node].incarnation
            if incarnation is not None and not incarnation.coordinator.clock_is_off:
                text = f"node {node} coordinates requests with a wrong clock"
                raise Broken("liveness-wrong-clock-refuses", text)

    @property
    def _core(self) -> list[NodeNumber]:
        """The members that are healthy in this phase: the plan's core and the nodes that joined."""
        outside = {*range(1, self.plan.nodes + 1)}.difference(self.plan.core)
        outside |= self._gone | self.faults.operator.lost
        return [node for node in self.world.hosts if node not in outside]

    def _knows_newest(self) -> bool:
        """Return whether the core has the newest topology, which others may have made without
        it.
        """
        incarnations = [self.world.hosts[node].incarnation for node in self._core]
        epoch = self.world.topology.epoch
        return all(
            incarnation is None or incarnation.topology.epoch == epoch
            for incarnation in incarnations
        )

    def _describe_core(self) -> str:
        return describe_differences(self.world, self._core) if self._knows_newest() else ""

    def _can_serve(self, item: Operation) -> bool:
        """Return whether the core can serve an operation that begins now."""
        if item.beside:
            kind, keys = item.kind.removesuffix("_many"), (item.key, *item.beside)
            return all(
                self._can_serve(replace(item, kind=kind, key=key, beside=())) for key in keys
            )
        if item.kind == "list":
            return self._can_list(item)
        partition = self.world.partition_of(storage_key(item.keyspace, item.key.encode()))
        if item.kind != "get" and self._is_time_ahead():
            return False  # other nodes reject such timestamps until that time
        if not self._knows_newest():
            return False
        if self.plan.wrong_clocks and {*self._core_owners(item)} <= {*self.plan.wrong_clocks}:
            return False  # most writes need a replica as their coordinator
        if self.faults.atlas.damaged not in (None, self._sick) or self._sends_watermark(
            item, partition
        ):
            return False
        if self._has_read_from_sick_node_alone(item, partition):
            return False
        if item.kind in CONDITIONAL_KINDS:
            return self._can_decide(item, partition)
        if self.plan.regions:
            return self._has_quorums(item, partition)
        if not self._can_go_by_both(item, partition):
            return False
        can_write = item.kind == "get" or self._can_write(item)
        return can_write and (item.kind in _BLIND or self._can_read(item, partition))

    def _can_list(self, item: Operation) -> bool:
        """Return whether every partition keeps a read quorum without one of its replicas."""
        keyspace = self._keyspace_of(item)
        is_one_missing = len(self._core) + 1 >= len(self.world.hosts)
        return is_one_missing and (item.r or keyspace.r) < keyspace.n

    def _has_quorums(self, item: Operation, partition: Partition) -> bool:
        """Return whether the core's proven replicas meet an operation's level."""
        world, key = self.world, storage_key(item.keyspace, item.key.encode())
        level = Level(item.consistency, self.clients[item.client].region)
        if len(world.topology.regions) < 2:
            level = Level("global")
        proven = {
            node
            for node in self._core
            if (incarnation := world.hosts[node].incarnation) is not None
            and partition not in incarnation.replica.proofs.unproven
        }
        needs = world.watch.levels.needs(world.topology, key, level)
        keyspace = self._keyspace_of(item)
        if item.kind not in _BLIND and (level.name or keyspace.consistency) == "global":
            needs.append((world.owners(key), keyspace.r))  # r exceeds w after a region was lost.
        is_changing = keyspace.other or self._held_beside(item)
        return all(
            len(proven.intersection(row)) >= (max(needed, len(row)) if is_changing else needed)
            for row, needed in needs
        )

    def _can_decide(self, item: Operation, partition: Partition) -> bool:
        """Return whether the core has a Paxos quorum of replicas that may take part in a round.

        A call may also fail because its key has siblings, or because a retry finds no receipt.
        """
        name, keyspace = storage_key(item.keyspace, item.key.encode()), self._keyspace_of(item)
        if is_mixed(name) or "core RECEIPTS_MAX" in self.plan.knobs or self._held_beside(item):
            return False
        incarnations = [self.world.hosts[node].incarnation for node in self._core_owners(item)]
        eligible = sum(
            each is not None and each.acceptor.eligibility.can_prepare(partition, name)
            for each in incarnations
        )
        needed = max(keyspace.r, keyspace.w, keyspace.n // 2 + 1)
        return self.world.topology.has_conditional_writes and eligible >= needed

    def _can_go_by_both(self, item: Operation, partition: Partition) -> bool:
        """Return whether the core also meets the other n, r and w of a keyspace being altered."""
        keyspace, topology = self._keyspace_of(item), self.world.topology
        if max(item.r or 0, item.w or 0) > keyspace.n:
            return False  # the request is invalid
        if keyspace.other is None:
            return True
        n, r, w, _ = keyspace.other
        held = {*topology.current_replicas(partition, n)}.intersection(self._core)
        return len(held) >= max(r, w, min(item.r or 0, n))

    def _can_read(self, item: Operation, partition: Partition) -> bool:
        """Return whether the core has r proven replicas."""
        incarnations = [self.world.hosts[node].incarnation for node in self._core_owners(item)]
        proven = sum(
            incarnation is not None and partition not in incarnation.replica.proofs.unproven
            for incarnation in incarnations
        )
        r = item.r or self._keyspace_of(item).r
        # Reads may switch to another preference list during the operation.
        return proven >= r and all(len(held) >= r for held in self._held_beside(item))

    def _can_write(self, item: Operation) -> bool:
        """Return whether the core can fill w slots, counting fallback nodes where they are
        allowed.
        """
        keyspace = self._keyspace_of(item)
        may_be_fallback = keyspace.sloppy and "hint_bytes" not in self.plan.limits
        owners, others = self._core_owners(item), self._held_beside(item)
        if may_be_fallback and not others:  # a current or pending replica is never a fallback
            members = self.world.topology.members  # nor is a leaving node
            staying = {member.number for member in members if member.stays}
            return len(staying.intersection(self._core).union(owners)) >= (item.w or keyspace.w)
        return min(map(len, (owners, *others))) >= (item.w or keyspace.w)

    def _held_beside(self, item: Operation) -> list[set[NodeNumber]]:
        """Return the core's nodes in each of a key's other preference lists.

        These are the lists that the key moves to or from, and the list for the keyspace's other n.
        """
        topology, n = self.world.topology, self._keyspace_of(item).n
        partition = self.world.partition_of(storage_key(item.keyspace, item.key.encode()))
        moving = (*topology.transfers, *topology.goals)
        rows = [each.owners[:n] for each in moving if each.partition == partition]
        if (other := self._keyspace_of(item).other) is not None:
            rows.append(topology.current_replicas(partition, other.n))
        return [{*row}.intersection(self._core) for row in rows]

    def _keyspace_of(self, item: Operation) -> Keyspace:
        return self.world.keyspace_of(storage_key(item.keyspace, item.key.encode()))

    def _core_owners(self, item: Operation) -> list[NodeNumber]:
        owners = self.world.owners(storage_key(item.keyspace, item.key.encode()))
        return [node for node in owners if node in self._core]

    def _sends_watermark(self, item: Operation, partition: Partition) -> bool:
        """Return whether a session sends a watermark, which demands more than the dots it has
        seen.
        """
        session = self.clients[item.client].engine.session
        assert session is not None
        return bool(session.recall(item.keyspace, name_of(item.key.encode()), partition)[1])

    def _has_read_from_sick_node_alone(self, item: Operation, partition: Partition) -> bool:
        """Return whether a read needs several replicas, after its session has used r = 1 to read a
        version that only the sick node has. No quorum then satisfies the session.
        """
        default_r = self._keyspace_of(item).r
        if self._sick is None or item.kind in _BLIND or (item.r or default_r) == 1:
            return False
        own = (each for each in self.plan.operations if each.client == item.client)
        if not any(each.key == item.key and (each.r or default_r) == 1 for each in own):
            return False
        session, stores = self.clients[item.client].engine.session, self.world.watch.stores
        key = storage_key(item.keyspace, item.key.encode())
        if not (sealed := session.recall(item.keyspace, name_of(item.key.encode()), partition)[0]):
            return False
        held = (stores.held.get((node, Family.RECORDS, key)) for node in self._core)
        in_core = reduce(join, (each.record.context for each in held if each), NOTHING_SEEN)
        return not covers_all(in_core, stores.context(key, sealed))

    def _is_time_ahead(self) -> bool:
        """Return whether a clock fault may have pushed hybrid clocks beyond the allowed skew.

        Each node accepts timestamps ahead of its own clock, so the offsets of two nodes add up.
        """
        aheads = [fault.args.get("ahead_ms", 0) for fault in self.plan.faults]
        return max(aheads, default=0) > self.world.limits.max_skew_ms // 4

    def _fail(self, item: Operation) -> None:
        world = self.world
        name = storage_key(item.keyspace, item.key.encode())
        outcomes = [call.outcome for each, call in self.workloads.calls if each is item]
        ended = outcomes or "without a result"
        message = f"{item} ended {ended}; core {self._core}, owners {world.owners(name)}"
        world.fail(
            name, f"what the core could serve failed: {message}", name="liveness-core-serves"
        )

    # ---- healing ---------------------------------------------------------------------------

    def _heal(self) -> None:
        if self._sickness is not None:
            self._sickness.end()
        self.faults.heal_core()
        let_end(self.world, self.workloads.are_over)
        wait_until(self.world, self.faults.describe_pending, "8-nothing-waits")
        named = {
            (item.keyspace, key.encode())
            for item in self.plan.operations
            for key in (item.key, *item.beside)
            if not item.commands and item.kind != "consume"
        }
        keys = sorted(named)
        self.world.watch.conditional.check_histories()
        self.workloads.feed.check_healed()
        if self.workloads.cleanup.calls:  # Cleanup must end before two full reads can agree.
            self.workloads.cleanup.check_healed(end_well(self.world, ()))
        self.workloads.callers.check_healed()
        if self.workloads.typed.histories:
            end_well(self.world, ())
            self.workloads.commits.check_healed()
            self.workloads.typed.check_healed()
        reader = end_well(self.world, keys)
        self.workloads.check_sets(reader)
        self.workloads.conditional.check_healed(reader)
        self.world.passing.read_all()
        if self.plan.drains:
            drain_a_voter(self.world, keys)
        self.workloads.feed.check_healed()  # Reaping and cleanup have changed the store since.
