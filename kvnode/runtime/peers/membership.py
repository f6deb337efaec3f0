"""Decides when a new node becomes part of a live cluster, and explains what it is waiting for.

A node is *isolated* until it has a topology that lists it. That is either a topology that other
nodes already use, or the first one of a cluster that bootstraps now (kvnode.core.ring.bootstrap).
An isolated node rejects all requests from clients and peers, and gives the reason.

The node adopts the newest topology that it has received, once most members have answered or a short
wait has passed. A single member could be out of date, and list a node that has left or an owner
that has changed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import TypeAlias

from kvnode.core.ring.bootstrap import Bootstrap
from kvnode.core.ring.topology import FIRST_EPOCH, NodeId, Topology
from kvproto.text.formatting import listed

Later: TypeAlias = Callable[[float, Callable[[], None]], object]
"""Schedules a callback after a number of seconds."""

_MOMENT_S = 1.5
"""The seconds that a new cluster waits for all its nodes, before it may bootstrap without some."""
_NAMES_MAX = 8
"""The most node names that a message lists."""


class RestartRequired(Exception):
    """The process must restart on the same store in order to continue."""


class Membership:
    """The state of a node that is waiting for its first topology."""

    def __init__(
        self,
        here: NodeId,
        planned: Topology,
        *,
        meant: Collection[str],
        install_first: Callable[[Topology], None],
    ) -> None:
        """Start in the isolated state.

        Args:
            here: This node's id.
            planned: The topology from its cluster.toml.
            meant: The initial nodes listed in cluster.key (kvnode.core.ring.bootstrap).
            install_first: Installs the first topology.
        """
        self._here = here
        self._planned = planned
        self._bootstrap = Bootstrap(here, planned, meant)
        self._install_first = install_first
        self._epochs: dict[str, int] = {}
        """The topology epoch that each peer reported in its handshake.

        A peer with a newer topology is about to send it.
        """
        self._newest: Topology | None = None
        """The newest topology received so far."""
        self._why_outside = ""
        self.was_outside = False
        """Whether this process has seen the running cluster before it listed this node."""

    @property
    def is_outside(self) -> bool:
        """Whether the cluster is known to be running without this node as a member."""
        return bool(self._why_outside)

    @property
    def newest_epoch(self) -> int:
        """The epoch of the newest topology received so far, or 0."""
        return 0 if self._newest is None else self._newest.epoch

    @property
    def why_isolated(self) -> str:
        """One line for the operator on why this node serves no requests."""
        absent = listed(self._bootstrap.waits_for, _NAMES_MAX)
        return self._why_outside or (
            f"{self._here} is new and has not reached {absent} yet: "
            "it serves no requests until it knows whether the cluster is already running"
        )

    def begin(self, later: Later) -> None:
        """Start the wait for the other nodes."""
        later(_MOMENT_S, self._on_waited)
        self.consider()

    def on_new(self, peer: str) -> None:
        """Record that a connected peer has no topology yet either."""
        self._bootstrap.on_new(peer)
        self.consider()

    def on_topology_received(self, topology: Topology) -> None:
        """Record a topology of the running cluster, which may or may not list this node."""
        if self._newest is not None and topology.epoch <= self._newest.epoch:
            return  # the sender is out of date
        self._newest = topology
        self._why_outside = ""
        if topology.member(self._here) is None:
            self.was_outside = True
            have = listed([one.id for one in topology.members], _NAMES_MAX)
            self._why_outside = (
                f"{self._here} is not a member of the running cluster {topology.name} "
                f"({have}): it serves no requests until you add it with `kvnode add "
                f"{self._here} HOST:PORT`"
            )
        self.consider()

    def on_hello(self, peer: str, epoch: int) -> None:
        """Record the topology epoch that a peer reported in its handshake."""
        self._epochs[peer] = epoch
        self.consider()

    def consider(self) -> None:
        """Adopt the running cluster's topology, or bootstrap a new one, if enough peers have
        answered.
        """
        if self.is_outside:
            return
        if self._newest is None:
            if self._bootstrap.is_due:
                self._install_first(replace(self._planned, epoch=FIRST_EPOCH))
        elif self._bootstrap.has_waited or self._do_most_know(self._newest):
            self._install_first(self._newest)

    def _do_most_know(self, topology: Topology) -> bool:
        """Return whether enough Paxos voters have answered, with no newer epoch, to adopt this
        topology.

        A majority is enough, and so are all voters other than this node.
        """
        voters = {member.id for member in topology.voters}
        reported = {peer for peer, epoch in self._epochs.items() if epoch <= topology.epoch}
        return voters <= reported | {self._here} or 2 * len(reported & voters) > len(voters)

    def _on_waited(self) -> None:
        self._bootstrap.has_waited = True
        self.consider()
