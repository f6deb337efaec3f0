"""Whether this node is of a living cluster; if not, why, and what it waits for.

Laws: a node is of none until a topology is in force that names it: one that others follow already,
or that of a cluster which is founded now (kvnode.core.ring.bootstrap). Until then it serves no
client, refuses what peers ask, and says why. It begins by the newest that it was told of, once most
members have answered, or have had a moment to: a single one may be behind, and name a node that has
left since, or an owner that is none any more.
Tests: tests/unit/runtime/peers/test_membership.py, tests/sim/test_founding.py, tests/cluster/.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from typing import TypeAlias

from kvnode.core.ring.bootstrap import Bootstrap
from kvnode.core.ring.topology import FIRST_EPOCH, NodeId, Topology

Later: TypeAlias = Callable[[float, Callable[[], None]], object]
"""Does something after so many seconds."""

_MOMENT_S = 1.5
"""What the others have to be heard before a new cluster may be founded without some of them."""
_NAMES_MAX = 8
"""In a line for people."""


class RestartRequired(Exception):
    """This process cannot go on as it is, and the next one on the same store can."""


class Membership:
    """Of a node that has no topology in force yet."""

    def __init__(
        self,
        here: NodeId,
        planned: Topology,
        *,
        meant: Collection[str],
        begin_by: Callable[[Topology], None],
    ) -> None:
        """Begin apart.

        Args:
            here: this node.
            planned: what its cluster.toml says.
            meant: as kvnode.core.ring.bootstrap says.
            begin_by: puts the first topology in force.
        """
        self._here = here
        self._planned = planned
        self._founding = Bootstrap(here, planned, meant)
        self._begin_by = begin_by
        self._epochs: dict[str, int] = {}
        """What members go by that have said hello: those of a newer one are about to tell it."""
        self._newest: Topology | None = None
        """Of those that were told."""
        self._why_outside = ""

    @property
    def is_outside(self) -> bool:
        """Whether a cluster lives without this node: it waits for nothing."""
        return bool(self._why_outside)

    @property
    def why_apart(self) -> str:
        """Why this node serves nobody, in a line for people."""
        return self._why_outside or (
            f"{self._here} is new and has not heard {listed(self._founding.waits_for)} yet: their "
            "cluster may live already, so it serves nobody until it knows"
        )

    def begin(self, later: Later) -> None:
        """Have the others take their moment, from now on."""
        later(_MOMENT_S, self._on_waited)
        self.consider()

    def on_new(self, peer: str) -> None:
        """A peer is linked that is as new as this node."""
        self._founding.on_new(peer)
        self.consider()

    def on_told(self, topology: Topology) -> None:
        """Somebody tells of the cluster that lives: this node is of it, or outside."""
        if self._newest is not None and topology.epoch <= self._newest.epoch:
            return  # by somebody who is behind
        self._newest = topology
        self._why_outside = ""
        if topology.member(self._here) is None:
            have = listed(one.id for one in topology.members)
            self._why_outside = (
                f"{self._here} is no member of cluster {topology.name} ({have}), which lives: it "
                f"serves nobody until `kvnode add {self._here} HOST:PORT` has it join"
            )
        self.consider()

    def on_hello(self, peer: str, epoch: int) -> None:
        """A member says which topology it goes by."""
        self._epochs[peer] = epoch
        self.consider()

    def consider(self) -> None:
        """Go by the topology of the living cluster, or found it, if enough agree."""
        if self.is_outside:
            return
        if self._newest is None:
            if self._founding.is_due:
                self._begin_by(replace(self._planned, epoch=FIRST_EPOCH))
        elif self._founding.has_waited or self._do_most_know(self._newest):
            self._begin_by(self._newest)

    def _do_most_know(self, topology: Topology) -> bool:
        """Say whether no newer one can be in force at most members."""
        voters = {member.id for member in topology.voters}
        heard = {peer for peer, epoch in self._epochs.items() if epoch <= topology.epoch}
        return voters <= heard | {self._here} or 2 * len(heard & voters) > len(voters)

    def _on_waited(self) -> None:
        self._founding.has_waited = True
        self.consider()


def listed(names: Iterable[str]) -> str:
    """Return names for people: n1, n2 and n3."""
    *some, last = names
    if len(some) >= _NAMES_MAX:
        return f"{', '.join(some[: _NAMES_MAX - 1])} and {len(some) + 2 - _NAMES_MAX} more"
    return f"{', '.join(some)} and {last}" if some else last
