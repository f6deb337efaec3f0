"""The state of the cluster at one instant, built from the responses of its members."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.headroom import FailureImpact, Health, ReplicaOverlap
from kvnode.core.ring.topology import Member, Topology
from kvnode.reports import reachability
from kvnode.runtime.clients.latencies import BOUNDS_US
from kvproto import page_pb2

DOWN, SILENT, UNHEARD = "down", "silent", "unheard"
"""Node states that a node cannot report itself.

DOWN: the connection failed. SILENT: the node did not respond in time. UNHEARD: the node reports
that it is up, but it is cut off from its peers.
"""
CUT_OFF = "cut_off"
"""The state of the nodes in a region of which none responds. They may well be running."""


@dataclass(frozen=True)
class ClusterSnapshot:
    """The responses of all members, and the figures derived from them."""

    topology: Topology
    responses: Mapping[NodeNumber, page_pb2.Work | str]
    """Each member's response, or DOWN or SILENT if there was none."""
    overlap: ReplicaOverlap
    waits: Sequence[str] = ()
    """Descriptions of what rebalancing is waiting for."""

    @cached_property
    def living(self) -> dict[NodeNumber, page_pb2.Work]:
        """The responses of the members that responded."""
        return {
            number: each
            for number, each in self.responses.items()
            if isinstance(each, page_pb2.Work)
        }

    @cached_property
    def isolated(self) -> dict[str, str]:
        """The reason why each UNHEARD member is cut off, by node id."""
        return reachability.isolated([work.status for work in self.living.values()])

    @cached_property
    def states(self) -> dict[NodeNumber, str]:
        """The state of each member, such as "up" or "down"."""
        states = {}
        for member in self.topology.members:
            response = self.responses.get(member.number, SILENT)
            state = response if isinstance(response, str) else response.status.state
            states[member.number] = UNHEARD if member.id in self.isolated else state
        if self.topology.is_multi_region:
            regions = self.topology.region_of
            reached = {regions.get(number) for number in self.living}
            states |= {number: CUT_OFF for number in states if regions[number] not in reached}
        return states

    def members_in(self, *states: str) -> list[Member]:
        """Return the members that are in one of these states."""
        return [each for each in self.topology.members if self.states[each.number] in states]

    def seeing(self, member: Member, state: str) -> list[str]:
        """Return the ids of the responding nodes for which a peer is in this state."""
        return [
            work.status.node
            for work in self.living.values()
            if any((peer.node, peer.state) == (member.id, state) for peer in work.status.peers)
        ]

    def outage(self, number: NodeNumber) -> page_pb2.PeerOutage | None:
        """Return how long a member has been unreachable, if it is and a peer reports that.

        The peer that lost it last knows best. Peers that started later know only a lower bound.
        """
        if self.states[number] not in (DOWN, SILENT, UNHEARD, CUT_OFF):
            return None
        reports = [
            each for work in self.living.values() for each in work.outages if each.node == number
        ]
        if exact := [each for each in reports if each.is_exact]:
            return min(exact, key=lambda each: each.seconds)
        return max(reports, key=lambda each: each.seconds, default=None)

    @cached_property
    def loads(self) -> dict[NodeNumber, float]:
        """The fraction of time that each serving node is busy."""
        return {
            number: work.busy
            for number, work in self.living.items()
            if self.states[number] in ("up", "unproven")
        }

    @cached_property
    def impacts(self) -> list[FailureImpact]:
        """The predicted results of losing the most critical node, and of losing each rack."""
        return self.overlap.impacts(self.loads)

    @cached_property
    def offline(self) -> list[Member]:
        """The members that cannot act as replicas now."""
        return self.members_in(DOWN, SILENT, UNHEARD, CUT_OFF, "starting")

    @cached_property
    def online(self) -> set[NodeNumber]:
        """The numeric ids of the members that can act as replicas now."""
        return self.states.keys() - {member.number for member in self.offline}

    @cached_property
    def readable(self) -> ReplicaOverlap:
        """The overlap of the replicas that count in reads while they are online."""
        statuses = self.living.items()
        return self.overlap.without({number: work.status.unproven for number, work in statuses})

    @cached_property
    def health(self) -> list[Health]:
        """The health of each partition, in its worst keyspace."""
        by_row = self.readable.health(self.online, self.topology.keyspaces)
        return [by_row[row] for row in self.readable.lists]

    @cached_property
    def unavailable(self) -> int:
        """The number of partitions that have no read quorum in at least one keyspace."""
        return self.readable.unavailable(self.online)

    @cached_property
    def work(self) -> dict[str, OperationRates]:
        """The recent rates of the whole cluster, by operation."""
        done: dict[str, OperationRates] = {}
        for work in self.living.values():
            for each in work.operations:
                # Skip histograms from a version that uses different buckets.
                if len(each.counts) == len(BOUNDS_US) + 1:
                    found = done.setdefault(each.operation, OperationRates())
                    found.add(each, 1 / max(work.seconds, 1e-3))
        return done


class OperationRates:
    """Operations per second, broken down by latency bucket and by outcome."""

    def __init__(self) -> None:
        self.buckets: list[float] = [0.0] * (len(BOUNDS_US) + 1)
        self.outcomes = Counter[str]()

    @classmethod
    def together(cls, several: Iterable[OperationRates]) -> OperationRates:
        """Return the sum of several rates."""
        total = cls()
        for each in several:
            total.buckets = [a + b for a, b in zip(total.buckets, each.buckets, strict=True)]
            total.outcomes.update(each.outcomes)
        return total

    def add(self, work: page_pb2.OperationWork, scale: float) -> None:
        """Add one node's counts, multiplied by `scale` to turn them into rates."""
        for place, count in enumerate(work.counts):
            self.buckets[place] += scale * count
        self.outcomes[work.outcome] += scale * sum(work.counts)  # type: ignore[assignment]

    @property
    def per_s(self) -> float:
        """The total number of operations per second."""
        return sum(self.buckets, 0.0)

    @property
    def failures(self) -> dict[str, float]:
        """Failures per second by outcome, excluding errors that are the client's fault."""
        return {what: per_s for what, per_s in self.outcomes.items() if what not in _NOT_FAILURES}

    def quantile_ms(self, share: float) -> float:
        """Return a latency quantile (0.99 for p99), or 0 if there were no operations."""
        left, below = share * self.per_s, 0
        for bound, count in zip((*BOUNDS_US, BOUNDS_US[-1]), self.buckets, strict=True):
            if count and left <= count:
                return float(below + (bound - below) * left / count) / 1_000
            left, below = left - count, bound
        return below / 1_000 if self.per_s else 0.0


_NOT_FAILURES = (
    "ok",
    "invalid_request",
    "unknown_keyspace",
    "unauthenticated",
    "permission_denied",
)


def pending_hints(seen: ClusterSnapshot) -> Iterator[tuple[str, int, int]]:
    """Yield each target node, its number of pending hints, and the oldest's Unix time in ms."""
    pending: dict[str, tuple[int, int]] = {}
    for work in seen.living.values():
        for ledger in work.hints:
            count, oldest_ms = pending.get(ledger.owner, (0, ledger.oldest_ms))
            pending[ledger.owner] = count + ledger.pending, min(oldest_ms, ledger.oldest_ms)
    for owner, (count, oldest_ms) in pending.items():
        yield owner, count, oldest_ms
