"""What a session has seen and the cluster has no more: found out, so that its reads go on.

Nodes never answer a read with less than its session has seen, and rightly: the rest may be at a
node that is away. But where all nodes were put back to a backup, or all owners of a key lost their
disks, it is nowhere, and the session would be refused for ever. So where every owner of a key has
answered and none has it:

    refused --> do members keep hints? --no, and all are there--> a read of all owners, by nobody
       ^                  |                                          |                    |
       '--next attempt----'--some do, or one is away                 '--one is in doubt   '--> found

What is acknowledged is at an owner, or a hint on its way to one. So a read that all owners have
answered, begun after no node had a hint left, has found all that there is, and the session takes
that for what it has seen of the key. Copies that move, or are a former owner's, count as hints do:
reads do not ask for them.

Laws: nothing is given up while any node is away, keeps a hint or is unproven, nor if the topology
has changed since the members were asked; one question to them is under way at a time; it begins
after what it is about was refused.
Tests: tests/unit/client/routing/test_lost_writes.py, tests/sim/test_put_back.py.
Left out: asking the members (`cluster`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from kvclient._routing.operation import GET_EXPLAIN, Operation
from kvclient._routing.retry import Refusal
from kvclient._routing.router import Router
from kvclient._sessions.session import Session
from kvclient.bounds import Bounds
from kvproto import kv_pb2 as pb

ANSWERED = frozenset({"record", "absent"})
"""What is said of owners that could read what they hold."""


class LostWrites:
    """Reads that all owners of their key refuse for what their session has seen.

    Args:
        router: knows the topology.
        ask_for_hints: has every member say whether it keeps any; `on_hints` hears of it.
        on_loss: told of each key whose session has seen more than there is.
    """

    def __init__(
        self,
        router: Router,
        bounds: Bounds,
        *,
        ask_for_hints: Callable[[], None],
        on_loss: Callable[[Operation], None],
    ) -> None:
        self._ask_for_hints = ask_for_hints
        self._on_loss = on_loss
        self._router = router
        self._bounds = bounds
        self._refused: dict[int, Operation] = {}
        """Those that the next question will be about. Some may have ended meanwhile."""
        self._asked: dict[int, Operation] = {}
        """Those that the question under way is about."""
        self._asked_in = 0
        """The epoch in which it began."""
        self._found: list[Operation] = []

    def on_refusal(self, operation: Operation, refusal: Refusal, owners: Iterable[str]) -> None:
        """A node could not answer a read by what it has heard."""
        answered = {reply.node for reply in refusal.replies if reply.answer in ANSWERED}
        if refusal.is_for_want_of_nodes and answered.issuperset(owners):
            self._refused[operation.id] = operation
            self._ask()

    def on_hints(self, *, are_kept: bool) -> list[Operation]:
        """The members have answered; `are_kept`: or one has not. Returns reads to begin."""
        asked, self._asked, epoch = self._asked, {}, self._asked_in
        self._ask()
        if are_kept:
            return []
        # One that was begun anew meanwhile has another id, and asks for less.
        left = (op for number, op in asked.items() if not op.is_done and op.id == number)
        return [self._witness(op, epoch) for op in left]

    def take_found(self) -> list[Operation]:
        """Return reads to begin anew: their session now asks for no more than there is."""
        found, self._found = self._found, []
        return [operation for operation in found if not operation.is_done]

    def _ask(self) -> None:
        if self._refused and not self._asked:
            self._asked, self._refused = self._refused, {}
            self._asked_in = self._router.epoch
            self._ask_for_hints()

    def _witness(self, operation: Operation, epoch: int) -> Operation:
        """Return a read of the same key, by somebody who has seen nothing."""
        witness = Operation(operation.keyspace, operation.key, is_put=False, flags=GET_EXPLAIN)
        witness.session = Session(bounds=self._bounds)
        witness.deadline = operation.deadline
        witness.waiter = _Witnessed(operation, partial(self._on_witness, epoch))
        return witness

    def _on_witness(self, epoch: int, operation: Operation, witness: Operation) -> None:
        session = operation.session
        if session is not None and epoch == self._router.epoch and _has_heard_all(witness):
            place = operation.keyspace, operation.key, operation.partition
            unmet = operation.context, operation.watermark
            if session.renounce(*place, unmet=unmet, found=witness.seen):
                self._on_loss(operation)
            self._found.append(operation)  # also where an answer to another has changed it


class _Witnessed:
    """Waits for a read on behalf of another."""

    def __init__(self, operation: Operation, then: Callable[[Operation, Operation], None]) -> None:
        self._operation = operation
        self._number = operation.id
        self._then = then

    def done(self) -> bool:
        """Whether nobody waits any more: the other has ended, or was begun anew."""
        return self._operation.is_done or self._operation.id != self._number

    def set_result(self, witness: Operation, /) -> None:
        """The read has ended."""
        witness.waiter = None  # they hold each other
        self._then(self._operation, witness)


def _has_heard_all(witness: Operation) -> bool:
    """Say whether all owners have said what they hold, and none is in doubt about it."""
    detail: pb.Detail | None = witness.detail
    if witness.error is not None or detail is None:
        return False
    owners = [each for each in detail.explain.replicas if each.primary]
    return bool(owners) and all(each.proven and each.answer in ANSWERED for each in owners)
