"""The cluster as one node sees it at one instant: what each member said, or why it did not.

Tests: tests/unit/runtime/admin/web_ui/test_snapshot.py. Left out: asking (overview), judging
(findings).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from kvnode.core.messages import NodeNumber
from kvnode.core.ring.topology import Member, Topology
from kvnode.runtime.admin.web_ui.headroom import FailureImpact, ReplicaOverlap
from kvnode.runtime.clients.latencies import BOUNDS_US
from kvproto import page_pb2

DOWN, SILENT, UNHEARD = "down", "silent", "unheard"
"""States of those who cannot say it: nothing listens there; it accepts and says nothing; it says
that it is up, and no other node hears it."""


@dataclass(frozen=True)
class ClusterSnapshot:
    """All members, as they told."""

    topology: Topology
    said: Mapping[NodeNumber, page_pb2.Work | str]
    """What each said, or DOWN or SILENT."""
    sharing: ReplicaOverlap
    waits: Sequence[str] = ()
    """What copies that move wait for."""

    @cached_property
    def living(self) -> dict[NodeNumber, page_pb2.Work]:
        """Those who said anything."""
        return {
            number: said for number, said in self.said.items() if isinstance(said, page_pb2.Work)
        }

    @cached_property
    def states(self) -> dict[NodeNumber, str]:
        """What each is in, as the others see it, too: what one of them says alone may be its own
        fault."""
        heard: dict[str, list[str]] = {}
        for work in self.living.values():
            for peer in work.status.peers:
                heard.setdefault(peer.node, []).append(peer.state)
        states = {}
        for member in self.topology.members:
            said = self.said.get(member.number, SILENT)
            told = heard.get(member.id, [])
            state = said if isinstance(said, str) else said.status.state
            is_alone = state == "up" and len(told) > 1 and set(told) == {"down"}
            states[member.number] = UNHEARD if is_alone else state
        return states

    def members_in(self, *states: str) -> list[Member]:
        """Return the members that are in one of these states."""
        return [each for each in self.topology.members if self.states[each.number] in states]

    @cached_property
    def loads(self) -> dict[NodeNumber, float]:
        """Of those who serve and tell."""
        return {
            number: work.busy
            for number, work in self.living.items()
            if work.seconds and self.states[number] in ("up", "unproven")
        }

    @cached_property
    def falls(self) -> list[FailureImpact]:
        """What becomes of the cluster without its busiest node, and without each rack."""
        return self.sharing.falls(self.loads)

    @cached_property
    def unread(self) -> int:
        """How many partitions cannot be read now."""
        away = {each.number for each in self.members_in(DOWN, SILENT, UNHEARD, "starting")}
        return self.sharing.unread(self.states.keys() - away) if away else 0

    @cached_property
    def work(self) -> dict[str, OperationRates]:
        """What all nodes did together in the last seconds, by operation."""
        done: dict[str, OperationRates] = {}
        for work in self.living.values():
            for each in work.operations:
                if len(each.counts) == len(BOUNDS_US) + 1:  # else another version's
                    found = done.setdefault(each.operation, OperationRates())
                    found.add(each, 1 / max(work.seconds, 1e-3))
        return done


class OperationRates:
    """Operations of one kind, a second: how long they took, and what became of them."""

    def __init__(self) -> None:
        self.buckets: list[float] = [0.0] * (len(BOUNDS_US) + 1)
        self.outcomes = Counter[str]()

    @classmethod
    def together(cls, several: Iterable[OperationRates]) -> OperationRates:
        """Return what some kinds come to."""
        total = cls()
        for each in several:
            total.buckets = [a + b for a, b in zip(total.buckets, each.buckets, strict=True)]
            total.outcomes.update(each.outcomes)
        return total

    def add(self, work: page_pb2.OperationWork, scale: float) -> None:
        """Take in what one node did."""
        for place, count in enumerate(work.counts):
            self.buckets[place] += scale * count
        self.outcomes[work.outcome] += scale * sum(work.counts)  # type: ignore[assignment]

    @property
    def per_s(self) -> float:
        """How many a second."""
        return sum(self.buckets, 0.0)

    @property
    def failures(self) -> dict[str, float]:
        """Those that failed through no fault of who asked, a second."""
        return {what: per_s for what, per_s in self.outcomes.items() if what not in _NO_FAILURES}

    def within_ms(self, share: float) -> float:
        """Return within how long this share of them was answered; 0: there were none."""
        left, below = share * self.per_s, 0
        for bound, count in zip((*BOUNDS_US, BOUNDS_US[-1]), self.buckets, strict=True):
            if count and left <= count:
                return float(below + (bound - below) * left / count) / 1_000
            left, below = left - count, bound
        return below / 1_000 if self.per_s else 0.0


_NO_FAILURES = ("ok", "invalid_request", "unknown_keyspace", "unauthenticated", "permission_denied")


def holders_of_hints(seen: ClusterSnapshot) -> Iterator[tuple[str, int, int]]:
    """Yield for whom writes are kept, how many, and since when (ms since 1970)."""
    pending: dict[str, tuple[int, int]] = {}
    for work in seen.living.values():
        for ledger in work.hints:
            count, oldest_ms = pending.get(ledger.owner, (0, ledger.oldest_ms))
            pending[ledger.owner] = count + ledger.pending, min(oldest_ms, ledger.oldest_ms)
    for owner, (count, oldest_ms) in pending.items():
        yield owner, count, oldest_ms
