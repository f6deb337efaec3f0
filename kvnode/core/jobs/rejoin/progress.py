"""Decides whether a node has rejoined the cluster, which `/ready` waits for.

A node has rejoined once it is linked with the running members in both directions, has received its
hints, and counts in all reads, conditional writes and topology changes.

Invariants:
- Only a loss of its own data makes a node rejoin again. Neither a partition that it gains nor the
  failure of a peer does, because an orchestrator would then take healthy nodes for failed ones.
- No condition depends on whether another node has rejoined, so all nodes can start at once.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvnode.core.jobs.antientropy.streaming import StreamReceiver
from kvnode.core.jobs.rejoin.contact import ContactCheck
from kvnode.core.membership.paxos.proposer import Proposer
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvproto.text.formatting import FEW, count, listed


class RejoinProgress:
    """Describes what a node still lacks. Each description is "" if nothing is missing."""

    def __init__(
        self,
        replica: Replica,
        coordinator: Coordinator,
        contact: ContactCheck,
        proposer: Proposer,
        copies: StreamReceiver,
    ) -> None:
        self._replica, self._coordinator, self._contact = replica, coordinator, contact
        self._proposer, self._copies = proposer, copies
        self._recovered_losses: int | None = None
        """The value of `Replica.losses` when the node last rejoined, or None before that."""

    def poll(self) -> str:
        """Return the first thing that is missing. This costs nothing once the node has rejoined."""
        replica = self._replica
        if self._recovered_losses == replica.losses:
            return ""
        if replica.topology.is_planned:
            return "the node has not joined a cluster yet"
        if not (why := self.missing_links() or self.missing_data() or self._missing_hints()):
            self._recovered_losses = replica.losses
        return why

    def missing_links(self) -> str:
        """Describe the links with running members that do not work yet."""
        if not self._coordinator.reachable and self._down():
            return "the node cannot reach any other node"
        if nodes := self._contact.unconfirmed:
            return f"the node cannot be reached yet from {self._names(nodes)}"
        if nodes := [*self._contact.unreached]:
            return f"the node cannot reach {self._names(nodes)} yet, although other nodes can"
        return ""

    def missing_data(self) -> str:
        """Describe the progress of a refill, and name the nodes that it may be waiting for."""
        proofs = self._replica.proofs
        served = proofs.served()
        if all(map(proofs.is_fit, served)):
            return ""
        if (done := sum(map(proofs.is_proven, served))) < len(served):
            doing = (
                f"the node is refilling its data from the other replicas: {done:,} of "
                f"{count(len(served), 'partition')} complete, "
                f"{count(self._copies.records, 'record')} copied"
            )
        elif self._proposer.awaiting_recovery():
            doing = "the node has lost its vote with its disk, and needs `kvnode recover`"
        else:
            doing = (
                "the node has its data back, and is regaining its vote: "
                f"{sum(map(proofs.is_fit, served)):,} of {count(len(served), 'partition')} complete"
            )
        advice = "; start each node that is down" if (down := self._down()) else ""
        return self._coordinator.naming_down(doing, down) + advice

    def refilled(self) -> int:
        """Return a number that grows with each record and each partition that a refill adds."""
        proofs = self._replica.proofs
        return self._copies.records + sum(map(proofs.is_proven, proofs.served()))

    def _missing_hints(self) -> str:
        if not (hints := self._contact.pending_hints):
            return ""
        left = count(sum(hints.values()), "hint")
        return f"the node is receiving the writes that it missed: {left} on {self._names(hints)}"

    def _down(self) -> set[NodeNumber]:
        members = {each.number for each in self._replica.topology.members if not each.is_expelled}
        return members - self._coordinator.reachable - {self._replica.number}

    def _names(self, nodes: Iterable[NodeNumber]) -> str:
        members = {number: self._replica.topology.by_number(number) for number in sorted(nodes)}
        return listed([each.id if each else f"#{number}" for number, each in members.items()], FEW)
