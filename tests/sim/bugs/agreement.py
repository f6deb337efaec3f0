"""Mutants of topology consensus that need a scripted history (histories/agreement.py)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvnode.core.base.batch import WriteBatch
from kvnode.core.membership.paxos.proposer import Proposer
from kvnode.core.messages.events import NodeNumber, Outbox
from kvnode.core.ring.ballots import NO_ROUND, Ballot
from tests.sim.bugs.planted import Place, mutant
from tests.sim.world.host import Host


@mutant("a promise sent before it is durable", breaks="10-a-vote-is-remembered")
def _promises_unsynced() -> Sequence[Place]:
    """A voter answers before its promise is durable."""
    on_ballots = Proposer.on_ballots

    class Early:
        def __init__(self, out: Outbox) -> None:
            self.out = out

        def send(self, target: NodeNumber, message: Any, *, durable: bool = False) -> None:
            self.out.send(target, message)

    def broken(
        self: Proposer, sender: NodeNumber, ballots: list[Ballot], batch: WriteBatch, out: Outbox
    ) -> None:
        on_ballots(self, sender, ballots, batch, Early(out))  # type: ignore[arg-type]

    return [(Proposer, "on_ballots", broken)]


@mutant("accepted proposals ignored", breaks="10-one-topology-an-epoch")
def _accepted_ignored() -> Sequence[Place]:
    """A proposer ignores the proposals that acceptors have already accepted."""
    on_promise = Proposer._on_promise

    def broken(self: Proposer, sender: NodeNumber, ballot: Ballot, *more: Any) -> None:
        on_promise(self, sender, ballot._replace(accepted=NO_ROUND, topology=b""), *more)

    return [(Proposer, "_on_promise", broken)]


@mutant("a removed node exits at once", breaks="liveness-core-serves")
def _removed_ends_at_once() -> Sequence[Place]:
    """A removed node exits before the other nodes have learned of that epoch."""
    return [(Host, "_end_removed", lambda self, since_us: self.stop())]
