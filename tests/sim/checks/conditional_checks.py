"""Invariants of the results of conditional calls.

- 12-linearizable: the history of a key that is written only conditionally is linearizable, and its
  versions grow (tests/sim/checks/linearizability.py).
- 12-sees-acknowledged: a plain get sees the conditional writes that succeeded before it began. On a
  key with both kinds of write, a conditional call also sees the plain writes that were acknowledged
  before it began. No call returns a value that nobody wrote.
- 12-nothing-remains: a healed cluster keeps nothing of a deleted key.

The rules for single steps of the protocol are in tests/sim/checks/conditional_steps.py.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from kvnode.core.base.batch import Family
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.dvvset import Dot, Record
from kvnode.core.versions.hlc import wall_ms
from kvproto.formats.conditional import Action
from tests.sim.checks.conditional_steps import ConditionalSteps
from tests.sim.checks.excuses import ALL, Excuse, Finding, Granted
from tests.sim.checks.history import NOT_APPLIED, OK, UNCERTAIN, Read, Write
from tests.sim.checks.linearizability import ConditionalCall, find_misfit
from tests.sim.checks.story import brief_key, brief_record, brief_value
from tests.sim.world.keys import is_mixed
from tests.sim.world.losses import actors_of

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

_SOON_MS = 15_000
"""The longest that the checker waits for the grace period of a tombstone to end."""


class ConditionalChecks:
    """Records all conditional calls of a run, and checks their results."""

    def __init__(self, cluster: Cluster) -> None:
        self.steps = ConditionalSteps(cluster)
        self.has_faults = False
        """Whether any fault has had an effect so far."""
        self._cluster = cluster
        self.calls: dict[StorageKey, list[ConditionalCall]] = {}

    def began(self, call: ConditionalCall) -> None:
        """Record a call that has begun."""
        self.calls.setdefault(call.key, []).append(call)

    def ended(self, call: ConditionalCall, outcome: str) -> None:
        """Record a call's outcome, and check what can be checked without the whole history."""
        call.outcome, call.ended_us = outcome, self._cluster.now_us
        self._cluster.stories.note(call.key, call.ended_us, "end of", (call.describe(),))
        self.steps.on_ended(call)
        if is_mixed(call.key) and call.result is not None and call.result.value is not None:
            self._check_value(call.key, call.result.value, call.began_us, is_plain=False)

    def on_plain_read(self, read: Read) -> None:
        """Check a successful plain get of a key that has conditional calls."""
        if read.value is not None:
            self._check_value(read.key, read.value, read.began_us, is_plain=True)

    # ---- whole histories -------------------------------------------------------------------

    def check_histories(self) -> None:
        """Check that each key without plain writes has a linearizable history so far."""
        for key in self.calls:
            if not is_mixed(key):
                self._cluster.watch.require(key, partial(self._check_history, key))

    def _check_history(self, key: StorageKey, granted: Granted) -> Finding | None:
        if self.steps.may_have_lost_all(granted):
            return None
        watch, calls = self._cluster.watch, self.calls[key]
        if Excuse.UNDETECTED_ROLLBACK in granted and key in self.steps.outdated_vote_us:
            calls = _as_of(calls, self.steps.outdated_vote_us[key])
        skew_ms = watch.ahead_ms + watch.lag_ms if Excuse.EXPIRY_CLOCK_SKEW in granted else 0
        misfit = find_misfit(calls, skew_us=1_000 * skew_ms)
        if misfit is None:
            return None
        return Finding("12-linearizable", f"no order of the calls explains {misfit.describe()}")

    # ---- plain and conditional operations together -----------------------------------------

    def _check_value(self, key: StorageKey, value: bytes, began_us: int, *, is_plain: bool) -> None:
        """Check that a value was written, and had not been replaced when its reader began."""
        watch, calls = self._cluster.watch, self.calls.get(key, [])
        plain = watch.of(key).writes
        sources = [
            write for write in plain if write.value == value and write.outcome != NOT_APPLIED
        ]
        sources += [call for call in calls if _may_have_written(call, value)]
        if not sources:
            message = f"{brief_value(value)} is read, which no write has proposed"
            self._cluster.fail(key, message, name="12-sees-acknowledged")
        if any(source.outcome != OK for source in sources):
            return  # An uncertain write may take effect at any time.
        written_us = max(source.ended_us for source in sources)
        later = [
            write
            for write in (*plain, *(call for call in calls if call.is_write))
            if write.outcome == OK and written_us < write.began_us and write.ended_us < began_us
        ]
        if later and not value.isdigit():  # A sequence that was deleted repeats its numbers.
            since_us = min(source.began_us for source in sources)
            watch.require(key, partial(self._find_missed, key, value, since_us, later, is_plain))

    def _find_missed(
        self,
        key: StorageKey,
        value: bytes,
        since_us: int,
        later: list[Write | ConditionalCall],
        is_plain: bool,
        granted: Granted,
    ) -> Finding | None:
        cluster = self._cluster
        is_small = any(r + w <= n or 2 * w <= n for n, r, w, _ in cluster.numbers_of(key))
        # A plain get takes part in no round, so an outdated replica can answer it without a vote.
        is_outdated = is_plain and self.steps.has_outdated_replica(key)
        # Only a fault can make a round leave out the region that acknowledged a `local` write.
        may_miss_region = is_plain or (is_mixed(key) and self.has_faults)
        if (
            self.steps.may_go_back(key, granted)
            or (Excuse.UNDETECTED_ROLLBACK in granted and is_outdated)
            or (cluster.watch.levels.has_local_calls(key) and may_miss_region)
            or (Excuse.SMALL_QUORUMS in granted and is_small and (is_plain or is_mixed(key)))
            or (Excuse.MIXED_WRITES in granted and self._has_disturbing_write(key, since_us))
        ):
            return None
        for write in later:
            if not (Excuse.SLOW_CLIENT_CLOCK in granted and getattr(write, "may_lose", False)):
                text = f"{brief_value(value)} is read after it was replaced at {write.ended_us} us"
                return Finding("12-sees-acknowledged", text)
        return None

    def _has_disturbing_write(self, key: StorageKey, since_us: int) -> bool:
        """Return whether a plain write can explain that a replaced value of a key is read.

        Only a plain write that met a failure or overlapped a conditional call can, and only after a
        fault. It must also have been able to take effect after `since_us`, when the write of the
        replaced value began.
        """
        return self.has_faults and any(
            self._may_arrive_late(write)
            or (since_us <= write.ended_us and (self._may_be_lost(write) or self._overlaps(write)))
            for write in self._cluster.watch.of(key).writes
            if write.outcome != NOT_APPLIED
        )

    def _may_arrive_late(self, write: Write) -> bool:
        """Return whether a copy of a plain write can reach the replicas at any later time."""
        is_hinted = not self.steps.hinted_ids.isdisjoint(write.write_ids)
        # An attempt under a new id is the client's correction of its timestamp, and not a retry.
        return write.outcome != OK or write.attempts > len(write.write_ids) or is_hinted

    def _may_be_lost(self, write: Write) -> bool:
        """Return whether a replica that acknowledged a plain write may have lacked or lost data."""
        cluster = self._cluster
        unproven_us = cluster.watch.unproven_us.get(cluster.partition_of(write.key), -1)
        is_unproven = write.began_us <= unproven_us
        return is_unproven or cluster.watch.may_be_lost_since(write.key, write.began_us, ALL)

    def _overlaps(self, write: Write) -> bool:
        """Return whether a conditional call on its key ran during an acknowledged plain write.

        A call that ended without a result may have left a proposal, so it never stops running.
        """
        return any(
            call.began_us <= write.ended_us
            and (call.result is None or write.began_us <= call.ended_us)
            for call in self.calls.get(write.key, ())
        )

    def has_siblings(self, key: StorageKey) -> bool:
        """Return whether conditional calls must refuse a key, because it has siblings to merge."""
        if not is_mixed(key) or self._cluster.keyspace_of(key).resolve is not Resolve.SIBLINGS:
            return False
        return any(len(self._record(node, key).versions) > 1 for node in self._cluster.owners(key))

    # ---- deleted keys ----------------------------------------------------------------------

    def describe_remains(self) -> str:
        """Describe a record of a deleted or expired key that is due to be reaped, or return ""."""
        finding = self.find_remains(ALL)
        return "" if finding is None else finding.message

    def find_remains(self, granted: Granted) -> Finding | None:
        """Find a record of a deleted or expired key that is due to be reaped."""
        cluster = self._cluster
        due_ms = cluster.wall_ms + _SOON_MS - cluster.limits.max_skew_ms
        for key in self.calls:
            for node in cluster.hosts:
                record = self._record(node, key)
                is_due = record.versions and all(
                    one.is_absence(cluster.wall_ms)
                    and max(wall_ms(one.timestamp), one.expires_ms) < due_ms
                    for one in record.versions
                )
                if is_due and not self.has_permanent_gap(key, record, granted):
                    text = f"node {node} holds {brief_record(record)} of {brief_key(key)}"
                    return Finding("12-nothing-remains", text)
        return None

    def has_permanent_gap(self, key: StorageKey, record: Record, granted: Granted) -> bool:
        """Return whether a replica's node clock may never cover a record's context."""
        cluster, partition = self._cluster, self._cluster.partition_of(key)
        incarnations = [cluster.hosts[node].incarnation for node in cluster.owners(key)]
        replicas = [each.replica for each in incarnations if each is not None]
        lacking = [
            {gap.actor: gap.floor + 1 for gap in each.node_clock.lacks(partition, record.context)}
            for each in replicas
        ]
        if not any(lacking):
            return False
        # Once no other replica has seen a dot, only the process that issued it can vouch for it,
        # unless a fault has since made that process discard the partition's node clock.
        issuers = {
            actor: cluster.hosts[each.number].losses
            for each in replicas
            for actor in actors_of(each, partition)
        }
        is_lost = any(
            actor not in issuers
            or issuers[actor].may_have_lost(
                partition, Dot(actor, max(one[actor] for one in lacking))
            )
            for actor in set(lacking[0]).intersection(*lacking)
        )
        if Excuse.LOST_DOT in granted and is_lost:
            return True
        topologies = (cluster.born, *cluster.epochs.values())
        factors = {space.n for each in topologies for space in each.keyspaces}
        return (
            Excuse.MIXED_REPLICATION in granted
            and len(factors) > 1
            and not any(
                self._can_learn(replica.number, partition, Dot(*dot))
                for replica, gaps in zip(replicas, lacking, strict=True)
                for dot in gaps.items()
            )
        )

    def _can_learn(self, node: NodeNumber, partition: Partition, dot: Dot) -> bool:
        """Return whether a dot is in the node clock of a replica that stores all of a node's
        keyspaces, which is a clock that the node may adopt.
        """
        topology = self._cluster.topology
        rows = [set(topology.holders(partition, each.copies)) for each in topology.keyspaces]
        peers = set.intersection(*(row for row in rows if node in row))
        running = (self._cluster.hosts[peer].incarnation for peer in peers)
        return any(each and each.replica.node_clock.has_seen(partition, dot) for each in running)

    def _record(self, node: int, key: StorageKey) -> Record:
        (data,) = self._cluster.hosts[node].engine.multi_get(Family.RECORDS, (key,))
        return self.steps.decoded(key, data)


def _as_of(calls: list[ConditionalCall], instant_us: int) -> list[ConditionalCall]:
    """Return a history as it was just before an instant. The calls in flight are uncertain."""
    return [
        call
        if call.ended_us is None or call.ended_us < instant_us
        else replace(call, outcome=UNCERTAIN)
        for call in calls
        if call.began_us < instant_us
    ]


def _may_have_written(call: ConditionalCall, value: bytes) -> bool:
    if call.request.action is Action.ADD:
        return any(result.value == value for result in call.proposed)
    return bool(call.proposed) and call.request.value == value
