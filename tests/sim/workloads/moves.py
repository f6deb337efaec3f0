"""A simulated operator who changes the cluster's membership and its keyspaces' n, r and w.

A machine that is declared lost stays dead, unless the cluster refuses to remove it. A joining node
is started first, as with `kvnode serve --join`. tests/sim/workloads/mishaps.py chooses the times
and nodes.

Invariants:
- A retried change keeps its id.
- No change names a joining node until the previous such change has a result, because that node may
  have joined and left by then and have no machine.
- No machine is declared lost while another disk may be missing data (tests/sim/world/atlas.py).
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from kvnode.core.membership.paxos.proposal import ProposalResult
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.changes import AddRegion, AlterKeyspace, Change, RemoveRegion
from kvnode.core.ring.membership import (
    AddNode,
    Recover,
    Regroup,
    RemoveNode,
    ReplaceNode,
    SetNode,
    SteerTransfers,
    TransferAction,
    can_decide,
)
from kvnode.core.ring.types import Consistency
from tests.sim.checks.invariants import unmade
from tests.sim.workloads.plan import rack_of
from tests.sim.world.atlas import Atlas
from tests.sim.world.host import Host

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

_LOOK_US = 200_000
_TIMEOUT_US = 11_000_000
"""The timeout for a change, which is longer than the node's own deadline for it."""
_TRIES = 3
"""The number of attempts for a change whose result does not matter."""
_UNSETTLED = (ProposalResult.UNAVAILABLE, ProposalResult.UNCERTAIN)


class Operator:
    """Requests topology changes, as a human operator would."""

    def __init__(self, world: Cluster, atlas: Atlas, start: Callable[[], None]) -> None:
        """Create the operator. `start` restarts the nodes that are down."""
        self.lost: set[NodeNumber] = set()
        """The members whose machines are lost, and which are therefore not restarted."""
        self._world = world
        self._atlas = atlas
        self._start = start
        self._request_count = 0
        self._has_removed_region = False
        self._joining: _ChangeRequest | None = None
        """The latest change that adds a node."""
        self.goes_on = False
        """Whether rebalancing must now run to completion, without further pauses."""
        self._requests: list[_ChangeRequest] = []
        """The requested changes that may still be applied."""

    def begin(self, what: str, args: dict[str, Any], chance: random.Random) -> bool:
        """Start a change, and return whether there was anything to change."""
        node: NodeNumber = args["node"]
        if node not in self._world.hosts:
            return False
        name, weight = f"n{node}", args.get("weight", 1.0)
        region = self._world.regions[node]
        match what:
            case "add":
                return self._request_join(lambda new: (self._added(new, region, weight),), chance)
            case "add_three":
                return self._add_three(region, chance)
            case "regroup":
                self.request_change(chance, Regroup())
            case "remove":
                self.request_change(chance, RemoveNode(name))
            case "replace":
                return self._request_join(lambda new: (_replaced(name, new),), chance)
            case "swap":
                both = RemoveNode(name)
                return self._request_join(
                    lambda new: (both, self._added(new, region, weight)), chance
                )
            case "lose":
                return self._lose(node, chance, is_replaced=args["is_replaced"])
            case "weigh":
                self.request_change(chance, SetNode(name, weight=weight))
            case "rack":
                self.request_change(chance, SetNode(name, rack=args["rack"]))
            case "alter":
                self.request_change(chance, self._alteration(args))
            case "level":
                keyspace = chance.choice(self._world.keyspaces).name
                self.request_change(
                    chance, AlterKeyspace(keyspace, {"consistency": Consistency(args["level"])})
                )
            case "add_region":
                return self._add_region(chance)
            case "remove_region" | "lose_region":
                return self._remove_region(region, chance, is_lost=what == "lose_region")
            case _:
                self.request_change(chance, SteerTransfers(TransferAction[what.upper()]))
        return True

    def request_change(self, chance: random.Random, *changes: Change) -> None:
        """Request a change, and retry a few times if its result is unknown."""
        _ChangeRequest(self, self._next_id(), changes, chance, tries=_TRIES)

    def describe_pending(self) -> str:
        """Describe a change that is still pending, or return "" if there is none."""
        self._requests = [request for request in self._requests if not request.is_over]
        return f"{self._requests[0].changes} is asked for" if self._requests else ""

    def resume(self) -> None:
        """From now on, keep rebalancing going and request no more pauses.

        Paused transfers are resumed, and so are cancelled ones if replicas are missing. If too few
        voters remember their promises, the operator requests a recovery.
        """
        if not self.goes_on:
            self.goes_on = True
            self._look()

    def _look(self) -> None:
        order: Change | None = None
        if not (self.lost or self.can_decide()):
            order = Recover(())
        elif self._world.topology.is_paused or unmade(self._world.topology):
            order = SteerTransfers(TransferAction.RESUME)
        if order is not None:
            _ChangeRequest(self, self._next_id(), (order,), self._world.chance("resume"), tries=1)
        self._world.later(_TIMEOUT_US, self._look)

    @property
    def _owners(self) -> int:
        """The number of members that should hold data, which excludes those that are leaving."""
        return sum(member.owns for member in self._world.topology.members)

    def can_decide(self, lost: tuple[str, ...] = ()) -> bool:
        """Return whether, without `lost`, a majority of voters still remember their promises."""
        incarnations = {
            number: host.incarnation.proposer.voter.store_id
            for number, host in self._world.hosts.items()
            if host.incarnation is not None
        }
        return can_decide(self._world.topology, lost, incarnations)

    def _alteration(self, args: dict[str, Any]) -> AlterKeyspace:
        """Return the planned change of n, r and w, adjusted to the node count and to r + w > n."""
        keyspaces = self._world.keyspaces
        n = min(args["n"], self._owners)
        w = min(args["w"], n)
        numbers = {"n": n, "r": max(min(args["r"], n), n - w + 1), "w": w}
        return AlterKeyspace(keyspaces[args["keyspace"] % len(keyspaces)].name, numbers)

    def _lose(self, node: NodeNumber, chance: random.Random, *, is_replaced: bool) -> bool:
        """Lose a machine permanently, and request its removal or replacement."""
        if self.lost or not self._atlas.may_damage(node):
            return False
        self._destroy(node)

        def done(_: ProposalResult) -> None:
            self.lost.discard(node)
            self._start()
            self._have_enough(chance)

        how: dict[str, Any] = {"tries": 0, "done": done, "way_out": Recover((f"n{node}",))}
        if not is_replaced or not self._request_join(
            lambda new: (_replaced(f"n{node}", new, lost=True),), chance, **how
        ):
            change = RemoveNode(f"n{node}", lost=True)
            _ChangeRequest(self, self._next_id(), (change,), chance, **how)
        return True

    def _add_three(self, region: str, chance: random.Random) -> bool:
        """Add three nodes in one change, so that they can form a group."""
        if self._world.strangers or (self._joining is not None and not self._joining.is_over):
            return False
        nodes = tuple(self._added(new, region) for new in self._world.add_strangers(3))
        return self._request_join(lambda _: nodes, chance)

    def _add_region(self, chance: random.Random) -> bool:
        """Add the region "new", with one replica on each of its nodes."""
        if self._world.strangers or (self._joining is not None and not self._joining.is_over):
            return False
        nodes = [
            self._added(new, "new") for new in self._world.add_strangers(chance.choice((2, 3)))
        ]
        return self._request_join(lambda _: (AddRegion("new", len(nodes)), *nodes), chance)

    def _remove_region(self, region: str, chance: random.Random, *, is_lost: bool) -> bool:
        """Remove a region. A lost one must not be able to hold all copies of a `global` write."""
        world = self._world
        others = [each for each in world.topology.regions if each.name != region]
        if not others or others[0].replicas < 2 or self._has_removed_region:
            return False
        change = RemoveRegion(region, is_lost, is_lost, others[0].name)
        if not is_lost:
            self._has_removed_region = True
            self.request_change(chance, change)
            return True
        self._atlas.look()
        sizes = {each.name: each.replicas for each in world.born.regions}
        is_large = 2 * sizes.get(region, 0) > sum(sizes.values())
        if is_large or self.lost or self._atlas.damaged is not None:
            return False
        self._has_removed_region = True
        world.watch.levels.lost[region] = world.now_us
        for node in world.nodes_in(region):
            self._destroy(node)

        def done(_: ProposalResult) -> None:
            self.lost.clear()
            self._start()

        _ChangeRequest(self, self._next_id(), (change,), chance, tries=0, done=done)
        return True

    def _destroy(self, node: NodeNumber) -> None:
        self._atlas.on_damage(node)
        self.lost.add(node)
        self._world.hosts[node].down()
        self._world.watch.on_gone(node)

    def _have_enough(self, chance: random.Random) -> None:
        """Add nodes until there are at least as many as the replication factor."""
        topology = self._world.topology
        owners = Counter(member.region for member in topology.members if member.owns)
        wanted = {each.name: each.replicas for each in topology.regions}
        if len(wanted) < 2:
            wanted = {topology.members[0].region: topology.replicas}
        if short := [region for region, count in wanted.items() if owners[region] < count]:
            self._request_join(lambda new: (self._added(new, short[0]),), chance, tries=0)
            self._world.later(_LOOK_US, lambda: self._have_enough(chance))

    def _request_join(
        self,
        changes: Callable[[Host], tuple[Change, ...]],
        chance: random.Random,
        *,
        tries: int = _TRIES,
        **how: Any,
    ) -> bool:
        """Request a change that adds the next waiting node, unless another such change is pending.

        The next node is the one whose name matches the number that it will get. Returns whether the
        change was requested.
        """
        if self._joining is not None and not self._joining.is_over:
            return False
        world = self._world
        if not world.strangers:
            world.add_strangers(1)
        new = world.strangers[min(world.strangers)]
        self._joining = _ChangeRequest(
            self, self._next_id(), changes(new), chance, tries=tries, **how
        )
        return True

    def _added(self, new: Host, region: str, weight: float = 1.0) -> AddNode:
        rack = rack_of(new.number, self._world.racks)
        return AddNode(f"n{new.number}", f"sim:{new.number}", rack, weight, region=region)

    def _next_id(self) -> bytes:
        self._request_count += 1
        return b"asked %d" % self._request_count


def _replaced(node: str, new: Host, *, lost: bool = False) -> ReplaceNode:
    return ReplaceNode(node, f"n{new.number}", f"sim:{new.number}", lost=lost)


class _ChangeRequest:
    """A requested topology change, with its retries."""

    def __init__(
        self,
        operator: Operator,
        change_id: bytes,
        changes: tuple[Change, ...],
        chance: random.Random,
        *,
        tries: int,
        done: Callable[[ProposalResult], None] = lambda _: None,
        way_out: Recover | None = None,
    ) -> None:
        """Request the change.

        `tries` is the maximum number of attempts, or 0 to retry until the result is known.
        `way_out` is requested instead if too few voters are left for a majority.
        """
        self._operator = operator
        self._world = operator._world
        self._id = change_id
        self.changes = changes
        self._chance = chance
        self._tries = tries
        self._done = done
        self._way_out = way_out
        self.is_over = False
        """Whether the result is known or the operator has stopped retrying."""
        operator._requests.append(self)
        self._send_request()

    def _send_request(self) -> None:
        if self._operator.goes_on and SteerTransfers(TransferAction.PAUSE) in self.changes:
            self.is_over = True
            return
        alive = [
            number for number, host in self._world.hosts.items() if host.incarnation is not None
        ]
        at = self._chance.choice(alive or [*self._world.hosts])
        self._outcomes = self._world.change(at, self._id, *self.changes)
        self._until_us = self._world.now_us + _TIMEOUT_US
        self._tries -= 1
        self._world.later(_LOOK_US, self._look)

    def _look(self) -> None:
        result = self._outcomes[0].result if self._outcomes else None
        if result is not None and result not in _UNSETTLED:
            self.is_over = True
            self._done(result)
        elif result is None and self._world.now_us < self._until_us:
            self._world.later(_LOOK_US, self._look)
        elif self._tries:
            if self._way_out is not None and not self._operator.can_decide(self._way_out.lost):
                self.changes = (self._way_out,)
            self._send_request()
        else:
            self.is_over = True
