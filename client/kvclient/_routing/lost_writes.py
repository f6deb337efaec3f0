"""Detects that the cluster has lost writes that a session has seen, so that its reads can continue.

Nodes refuse to return a state older than the one a session has seen, because the missing write may
be on a node that is down. But after all nodes were restored from a backup, or all owners of a key
lost their disks, the write no longer exists, and the session would be refused forever. So when
every owner of a key has responded and none has the write:

    refused --> any hints? --no, and all members are up--> read all owners without a session
      ^            |                                          |                     |
      '---retry----'--yes, or a member is down                '--one is unproven    '--> found

An acknowledged write is either on an owner or in a hint for one. A read that all owners answered,
and that began after no node had hints left, has therefore found everything that exists. The session
replaces what it has seen of the key with that result. Data that is being rebalanced, or is still on
a former owner, is treated like hints, because reads do not consult it.

Invariants:
- A session gives up nothing while any node is down, holds a hint or is unproven, or if the topology
  has changed since the members were polled.
- At most one poll of the members is in flight, and it starts after the reads it concerns were
  refused.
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
"""The per-replica answers of owners that were able to read their record."""


class LostWrites:
    """Handles reads that are refused because no owner has what their session has seen.

    Args:
        router: Provides the topology.
        ask_for_hints: Polls all members for pending hints. The result is passed to `on_hints`.
        on_loss: Called with each read whose session has seen writes that no longer exist.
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
        """The refused reads that wait for the next poll. Some may have finished since."""
        self._asked: dict[int, Operation] = {}
        """The refused reads that the current poll is for."""
        self._asked_in = 0
        """The epoch in which the current poll began."""
        self._found: list[Operation] = []

    def on_refusal(self, operation: Operation, refusal: Refusal, owners: Iterable[str]) -> None:
        """Handle a refused read: poll for hints if all owners responded and it still failed."""
        answered = {reply.node for reply in refusal.replies if reply.answer in ANSWERED}
        if refusal.is_quorum_unreachable and answered.issuperset(owners):
            self._refused[operation.id] = operation
            self._ask()

    def on_hints(self, *, are_kept: bool) -> list[Operation]:
        """Handle the result of a poll, and return the verification reads to start.

        `are_kept` is true if any member holds hints or did not respond.
        """
        asked, self._asked, epoch = self._asked, {}, self._asked_in
        self._ask()
        if are_kept:
            return []
        # A read that was restarted in the meantime has a new id and requires less.
        left = (op for number, op in asked.items() if not op.is_done and op.id == number)
        return [self._witness(op, epoch) for op in left]

    def take_found(self) -> list[Operation]:
        """Return the reads to restart, because their session now requires only what exists."""
        found, self._found = self._found, []
        return [operation for operation in found if not operation.is_done]

    def _ask(self) -> None:
        if self._refused and not self._asked:
            self._asked, self._refused = self._refused, {}
            self._asked_in = self._router.epoch
            self._ask_for_hints()

    def _witness(self, operation: Operation, epoch: int) -> Operation:
        """Return a verification read of the same key, in an empty session."""
        witness = Operation(operation.keyspace, operation.key, is_put=False, flags=GET_EXPLAIN)
        witness.session = Session(bounds=self._bounds)
        witness.deadline = operation.deadline
        witness.waiter = _Witnessed(operation, partial(self._on_witness, epoch))
        return witness

    def _on_witness(self, epoch: int, operation: Operation, witness: Operation) -> None:
        session = operation.session
        if session is not None and epoch == self._router.epoch and _all_owners_answered(witness):
            place = operation.keyspace, operation.key, operation.partition
            unmet = operation.context, operation.watermark
            if session.renounce(*place, unmet=unmet, found=witness.seen):
                self._on_loss(operation)
            self._found.append(operation)  # also if another response has changed the session


class _Witnessed:
    """The waiter of a verification read, which runs on behalf of a refused read."""

    def __init__(self, operation: Operation, then: Callable[[Operation, Operation], None]) -> None:
        self._operation = operation
        self._number = operation.id
        self._then = then

    def done(self) -> bool:
        """Return whether the refused read has finished or was restarted, so that no result is
        needed.
        """
        return self._operation.is_done or self._operation.id != self._number

    def set_result(self, witness: Operation, /) -> None:
        """Report that the verification read has finished."""
        witness.waiter = None  # break the reference cycle
        self._then(self._operation, witness)


def _all_owners_answered(witness: Operation) -> bool:
    """Return whether all owners reported their record and all of them are proven."""
    detail: pb.Detail | None = witness.detail
    if witness.error is not None or detail is None:
        return False
    owners = [each for each in detail.explain.replicas if each.primary]
    return bool(owners) and all(each.proven and each.answer in ANSWERED for each in owners)
