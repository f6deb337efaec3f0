"""Somebody who changes the members of a simulated cluster, and how many copies keyspaces have.

What it decides: which nodes join, leave or take others' places, and how often that is asked for. A
machine that is given up as lost stays dead, unless the cluster says that it cannot do without it.
Nodes that join are started beside, as `kvnode serve --join` does.
Laws: what is asked for again has the same id; no change names a newcomer before it is known what
became of the last one that did: it may have joined and left by then, and have no machine; nobody is
given up while another disk may lack what it had (tests/sim/atlas.py). Its tests are
tests/sim/test_moves.py. Left out: when, and for which of the nodes (tests/sim/mishaps.py).
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from kvnode.core.messages import NodeNumber
from kvnode.core.paxos.proposal import ProposalResult
from kvnode.core.ring.changes import AlterKeyspace, Change
from kvnode.core.ring.membership import (
    AddNode,
    Recover,
    RemoveNode,
    ReplaceNode,
    SetNode,
    SteerTransfers,
    TransferAction,
    can_decide,
)
from tests.sim.atlas import Atlas
from tests.sim.host import Host
from tests.sim.invariants import unmade

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

_LOOK_US = 200_000
_PATIENCE_US = 11_000_000
"""For an answer: whoever is asked gives up before."""
_TRIES = 3
"""Where it does not matter what comes of it."""
_UNSETTLED = (ProposalResult.UNAVAILABLE, ProposalResult.UNCERTAIN)


class Operator:
    """The one who changes the members."""

    def __init__(self, world: Cluster, atlas: Atlas, start: Callable[[], None]) -> None:
        """Args: `start` has dead nodes started."""
        self.lost: set[NodeNumber] = set()
        """Members whose machines are gone: nobody starts them."""
        self._world = world
        self._atlas = atlas
        self._start = start
        self._asked = 0
        self._joining: _Asked | None = None
        """The latest change that names a newcomer."""
        self.goes_on = False
        """Whether copies are to move for as long as they need."""
        self._asks: list[_Asked] = []
        """All changes that were asked for, and may yet be made."""

    def begin(self, what: str, args: dict[str, Any], chance: random.Random) -> bool:
        """Begin to change something; returns whether there is anything to change."""
        node: NodeNumber = args["node"]
        if node not in self._world.hosts:
            return False
        name, weight = f"n{node}", args.get("weight", 1.0)
        match what:
            case "add":
                return self._ask_to_join(lambda new: (_added(new, weight),), chance)
            case "remove":
                self.ask(chance, RemoveNode(name))
            case "replace":
                return self._ask_to_join(lambda new: (_replaced(name, new),), chance)
            case "swap":
                both = RemoveNode(name)
                return self._ask_to_join(lambda new: (both, _added(new, weight)), chance)
            case "lose":
                return self._lose(node, chance, is_replaced=args["is_replaced"])
            case "weigh":
                self.ask(chance, SetNode(name, weight=weight))
            case "alter":
                self.ask(chance, self._alteration(args))
            case _:
                self.ask(chance, SteerTransfers(TransferAction[what.upper()]))
        return True

    def ask(self, chance: random.Random, *changes: Change) -> None:
        """Ask for a change, a few times if nobody says what came of it."""
        _Asked(self, self._next_id(), changes, chance, tries=_TRIES)

    def told_waiting(self) -> str:
        """Return which change is waited for; empty: none is."""
        self._asks = [asked for asked in self._asks if not asked.is_over]
        return f"{self._asks[0].changes} is asked for" if self._asks else ""

    def resume(self) -> None:
        """Have what was paused or cancelled go on from now on, as far as keyspaces lack copies, and
        all vote again if too few remember what they promised; nobody asks for another pause."""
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
            _Asked(self, self._next_id(), (order,), self._world.chance("resume"), tries=1)
        self._world.later(_PATIENCE_US, self._look)

    @property
    def _owners(self) -> int:
        """How many members are to hold copies: who is about to leave is none of them."""
        return sum(member.owns for member in self._world.topology.members)

    def can_decide(self, lost: tuple[str, ...] = ()) -> bool:
        """Say whether most voters are left without some, and remember what they promised."""
        lives = {
            number: host.life.agreement.voter.life
            for number, host in self._world.hosts.items()
            if host.life is not None
        }
        return can_decide(self._world.topology, lost, lives)

    def _alteration(self, args: dict[str, Any]) -> AlterKeyspace:
        """Return other numbers for a keyspace: as they were drawn, as far as there are nodes; each
        read meets each write by them."""
        keyspaces = self._world.keyspaces
        n = min(args["n"], self._owners)
        w = min(args["w"], n)
        numbers = {"n": n, "r": max(min(args["r"], n), n - w + 1), "w": w}
        return AlterKeyspace(keyspaces[args["keyspace"] % len(keyspaces)].name, numbers)

    def _lose(self, node: NodeNumber, chance: random.Random, *, is_replaced: bool) -> bool:
        """A machine is gone for good."""
        if self.lost or not self._atlas.may_damage(node):
            return False
        self._atlas.on_damage(node)
        self.lost.add(node)
        self._world.hosts[node].down()
        self._world.watch.on_gone(node)

        def done(_: ProposalResult) -> None:
            self.lost.discard(node)
            self._start()
            self._have_enough(chance)

        how: dict[str, Any] = {"tries": 0, "done": done, "way_out": Recover((f"n{node}",))}
        if not is_replaced or not self._ask_to_join(
            lambda new: (_replaced(f"n{node}", new, lost=True),), chance, **how
        ):
            change = RemoveNode(f"n{node}", lost=True)
            _Asked(self, self._next_id(), (change,), chance, **how)
        return True

    def _have_enough(self, chance: random.Random) -> None:
        """Without a lost machine there may be fewer owners than copies: add some."""
        if self._owners < self._world.topology.replicas:
            self._ask_to_join(lambda new: (_added(new),), chance, tries=0)
            self._world.later(_LOOK_US, lambda: self._have_enough(chance))

    def _ask_to_join(
        self,
        changes: Callable[[Host], tuple[Change, ...]],
        chance: random.Random,
        *,
        tries: int = _TRIES,
        **how: Any,
    ) -> bool:
        """Have a node join that waits to be added: the one that will get the number that it is
        named by. Returns whether there is one."""
        if self._joining is not None and not self._joining.is_over:
            return False
        world = self._world
        if not world.strangers:
            world.add_strangers(1)
        new = world.strangers[min(world.strangers)]
        self._joining = _Asked(self, self._next_id(), changes(new), chance, tries=tries, **how)
        return True

    def _next_id(self) -> bytes:
        self._asked += 1
        return b"asked %d" % self._asked


def _added(new: Host, weight: float = 1.0) -> AddNode:
    return AddNode(f"n{new.number}", f"sim:{new.number}", weight=weight)


def _replaced(node: str, new: Host, *, lost: bool = False) -> ReplaceNode:
    return ReplaceNode(node, f"n{new.number}", f"sim:{new.number}", lost=lost)


class _Asked:
    """A change that is asked for."""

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
        """Args: `tries`: how often to ask at most; 0: until it is known what came of it. `way_out`:
        what is asked for instead where too few are left to agree."""
        self._operator = operator
        self._world = operator._world
        self._id = change_id
        self.changes = changes
        self._chance = chance
        self._tries = tries
        self._done = done
        self._way_out = way_out
        self.is_over = False
        """Whether it is known what came of it, or nobody asks for that any more."""
        operator._asks.append(self)
        self._ask()

    def _ask(self) -> None:
        if self._operator.goes_on and SteerTransfers(TransferAction.PAUSE) in self.changes:
            self.is_over = True
            return
        alive = [number for number, host in self._world.hosts.items() if host.life is not None]
        at = self._chance.choice(alive or [*self._world.hosts])
        self._outcomes = self._world.change(at, self._id, *self.changes)
        self._until_us = self._world.now_us + _PATIENCE_US
        self._tries -= 1
        self._world.later(_LOOK_US, self._look)

    def _look(self) -> None:
        fate = self._outcomes[0].fate if self._outcomes else None
        if fate is not None and fate not in _UNSETTLED:
            self.is_over = True
            self._done(fate)
        elif fate is None and self._world.now_us < self._until_us:
            self._world.later(_LOOK_US, self._look)
        elif self._tries:
            if self._way_out is not None and not self._operator.can_decide(self._way_out.lost):
                self.changes = (self._way_out,)
            self._ask()
        else:
            self.is_over = True
