"""Expels a member in memory that stays away, so that the others can purge without it.

Tombstones and other dead data are purged only once every member has reported, because an absent one
could bring an older value back. A cache writes a tombstone for every eviction, so a long outage
would fill its nodes. The members therefore agree, by a topology change, that the data of the absent
member is void. Purging then skips it (`Topology.active_members`).

A node that learns of its own expulsion restarts, which empties it
(kvnode.runtime.peers.topology_installer).
The new process registers its store id as after any restart, and that change readmits it.

Invariants:
- A majority of the voters has found the member absent, and last knew it to run in memory. A member
  that can still reach a majority is therefore never expelled.
- Several members are expelled only if they cannot have acknowledged a write among themselves.
- An expelled member exchanges no data with any other
  (kvnode.core.membership.liveness.active_peers).
- Only a process that has been expelled since its start can propose its readmission.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Collection, Set
from typing import NamedTuple

from kvnode.core.jobs.rebalance.rebalancer import Rebalancer
from kvnode.core.keys import Partition
from kvnode.core.membership.paxos.proposal import Proposal
from kvnode.core.membership.paxos.proposer import Proposer
from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.membership import Expel
from kvnode.core.ring.quorums import majority
from kvnode.core.ring.topology import Evict, Member, Topology
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import NEVER, Sleep, Steps

_POLL_US = 1_000_000
_TIMEOUT_US = 5_000_000
_GROWTH = 1 / 16
"""The share of its capacity by which a store must grow during an absence, unless it is full."""
_ID = struct.Struct("<10sIQ")


def can_spare(topology: Topology, away: Collection[NodeNumber]) -> bool:
    """Return whether the data of these members may be discarded together.

    One member always may, because any crash discards its data too. Several may have been cut off
    together with clients, so they must be too few for a write quorum, even as fallback nodes.
    """
    if len(away) == 1:
        return True
    settings = [each for one in topology.keyspaces for each in (one.numbers, one.other) if each]
    in_region = Counter(topology.region_of[number] for number in away)
    regions = topology.regions if topology.is_multi_region else ()
    return len(away) < min(each.w for each in settings) and all(
        in_region[region.name] < majority(region.replicas) for region in regions
    )


def must_restart(before: Member | None, after: Member | None) -> bool:
    """Return whether a member has been expelled between two topologies, perhaps once more."""
    if before is None or after is None or not after.is_expelled:
        return False
    return not before.is_expelled or before.voter != after.voter


class _Absence(NamedTuple):
    """The start of a member's absence, its store id, and the size of this node's store then."""

    since: Instant
    voter: int
    store_bytes: int


class Expeller(Service):
    """Watches the absent members that run in memory, and proposes their expulsion."""

    job = JobName.REBALANCING
    needs_disk_space = False

    def __init__(
        self,
        runner: Runner,
        replica: Replica,
        proposer: Proposer,
        rebalancer: Rebalancer,
        limits: Limits,
    ) -> None:
        super().__init__(runner)
        self._replica, self._proposer, self._rebalancer = replica, proposer, rebalancer
        self._limits = limits
        self.in_memory: Set[NodeNumber] = frozenset()
        """The peers whose latest known process runs in memory. The runtime sets this."""
        self._absences: dict[NodeNumber, _Absence] = {}

    def on_up(self, peer: NodeNumber) -> None:
        """End a member's absence."""
        self._absences.pop(peer, None)
        self.wake()

    def on_down(self, peer: NodeNumber) -> None:
        """Begin a member's absence."""
        self.wake()

    def on_topology(self, changed: Set[Partition]) -> None:
        """Check the members again, because they or the caches may have changed."""
        self.wake()

    def run(self) -> Steps[None]:
        """Report the members that have been absent for long, and expel one if that is due."""
        proposes_at = 0
        while True:
            self._follow_absences(self.now)
            # No tombstone is purged earlier than this, so a shorter absence delays nothing.
            latest = self.now - 1_000 * self._limits.max_skew_ms
            absent = [number for number, each in self._absences.items() if each.since <= latest]
            self._rebalancer.report_absent(frozenset(absent))
            due = next(filter(self._is_due, absent), None)
            if due is not None and self.now >= proposes_at:
                proposes_at = self.now + _TIMEOUT_US
                self._propose(due, Instant(proposes_at))
            yield Sleep(self.now + _POLL_US if self._absences else NEVER)

    def _propose(self, number: NodeNumber, deadline: Instant) -> None:
        epoch = self._replica.topology.epoch
        change = Expel(number, self._absences[number].voter)
        name = _ID.pack(b"expulsion ", number, epoch)
        self._proposer.submit(Proposal(name, (change,), deadline, lambda _: None, epoch))

    def _follow_absences(self, now: Instant) -> None:
        topology, up = self._replica.topology, self._rebalancer.view.up
        has_cache = any(each.max_bytes and each.evict is Evict.LRU for each in topology.keyspaces)
        before, self._absences = self._absences, {}
        if not has_cache or self._replica.number in topology.expelled:
            return
        for member in topology.active_members:
            if member.number in self.in_memory and member.number not in up:
                absence = before.get(member.number)
                if absence is None or absence.voter != member.voter:
                    absence = _Absence(now, member.voter, self._rebalancer.disk_usage().bytes)
                self._absences[member.number] = absence

    def _is_due(self, number: NodeNumber) -> bool:
        topology, view = self._replica.topology, self._rebalancer.view
        witnesses = sum(
            view.is_reporting(voter.number)
            and (status := view.statuses[voter.number]).epoch == topology.epoch
            and number in status.absent
            for voter in topology.voters
        )
        away = [member.number for member in topology.members if member.number not in view.up]
        return (
            witnesses >= majority(len(topology.voters))
            and can_spare(topology, away)
            and self._needs_space(self._absences[number])
        )

    def _needs_space(self, absence: _Absence) -> bool:
        used, free = self._rebalancer.disk_usage()
        capacity, reserve = (
            self._limits.memory_store_bytes or used + free,
            self._limits.reserve_bytes,
        )
        has_grown = used - absence.store_bytes >= _GROWTH * capacity
        return has_grown or min(free, capacity - used) < reserve
