"""Detects that the cluster has lost writes that a session has seen, so that its reads can continue.

Nodes refuse to return a state older than the one a session has seen, because the missing write may
be on a node that is down. But after all nodes were restored from a backup, or all replicas of a key
lost their disks, the write no longer exists, and the session would be refused forever. So when
every replica of a key has responded and none has the write:

    refused --> any hints? --no, and all members are up--> read all replicas without a session
      ^            |                                          |                     |
      '---retry----'--yes, or a member is down                '--one is unproven    '--> found

An acknowledged write is either on a replica or in a hint for one. So if a read began after no node
had hints left, and all replicas answered it, it has found everything that exists. The session
replaces what it has seen of the key with that result. Data that is being rebalanced, or is still on
a former replica, is treated like hints, because reads do not consult it.

Invariants:
- A session gives up nothing while any node is down, holds a hint or is unproven, or if the topology
  has changed since the members were polled.
- At most one poll of the members is in flight, and it starts after the reads it concerns were
  refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from kvclient._routing.kinds import GET
from kvclient._routing.operation import GET_EXPLAIN, PUT_EXPLICIT, Operation
from kvclient._routing.retry import Refusal
from kvclient._routing.router import Router
from kvclient._sessions.session import Session
from kvclient.bounds import Bounds
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason
from kvproto.formats.replica_answers import ANSWERED


class LostWrites:
    """Handles reads that fail because no replica has the versions that the session has already
    seen.

    Args:
        router: Provides the topology.
        poll_hints: Polls all members for pending hints. The result is passed to `on_hints`.
        on_loss: Called with each read whose session has seen writes that no longer exist.
    """

    def __init__(
        self,
        router: Router,
        bounds: Bounds,
        *,
        poll_hints: Callable[[], None],
        on_loss: Callable[[Operation], None],
    ) -> None:
        self._poll_hints = poll_hints
        self._on_loss = on_loss
        self._router = router
        self._bounds = bounds
        self._refused: dict[int, Operation] = {}
        """The refused reads that wait for the next check for pending hints. Some may have finished
        since.
        """
        self._polled: dict[int, Operation] = {}
        """The refused reads that wait for the result of the hint check that is in flight."""
        self._poll_epoch = 0
        """The topology epoch in which the current check for pending hints began."""
        self.found: list[Operation] = []
        """The reads that `take_found` will return."""

    def on_refusal(self, operation: Operation, refusal: Refusal, owners: Iterable[str]) -> None:
        """Handle a refused read: poll for hints if all replicas responded and it still failed."""
        answered = {reply.node for reply in refusal.replies if reply.answer in ANSWERED}
        if refusal.is_quorum_unreachable and answered.issuperset(owners):
            self._refused[operation.id] = operation
            self._start_poll()

    def drop_undone_context(self, operation: Operation, refusal: Refusal) -> bool:
        """Give up a session's context that a rollback has made invalid, and return whether it did.

        A context is signed for one generation of a keyspace. If the rollback has undone the flush
        or creation that began that generation, the nodes reject the context.
        """
        session = operation.session
        if not self._router.rollbacks or refusal.reason is not Reason.FOREIGN_CONTEXT:
            return False
        if session is None or not operation.context or operation.flags & PUT_EXPLICIT:
            return False
        location = operation.keyspace, operation.key, operation.partition
        if session.renounce(*location, unmet=(operation.context, operation.watermark), found=b""):
            self._on_loss(operation)
        operation.context = operation.watermark = b""
        return True

    def on_hints(self, *, has_hints: bool) -> list[Operation]:
        """Handle the result of a poll, and return the verification reads to start.

        `has_hints` is true if any member holds hints or did not respond.
        """
        polled, self._polled, epoch = self._polled, {}, self._poll_epoch
        self._start_poll()
        if has_hints:
            return []
        # Skip reads that were restarted meanwhile. They have a new id, and no longer require the
        # missing write.
        left = (op for number, op in polled.items() if not op.is_done and op.id == number)
        return [self._verification_read(op, epoch) for op in left]

    def take_found(self) -> list[Operation]:
        """Return the reads to restart, now that their session no longer requires the lost
        writes.
        """
        found, self.found = self.found, []
        return [operation for operation in found if not operation.is_done]

    def _start_poll(self) -> None:
        if self._refused and not self._polled:
            self._polled, self._refused = self._refused, {}
            self._poll_epoch = self._router.epoch
            self._poll_hints()

    def _verification_read(self, operation: Operation, epoch: int) -> Operation:
        """Return a read of the same key in an empty session, to find out which versions still
        exist.
        """
        read = Operation(operation.keyspace, operation.key, GET, flags=GET_EXPLAIN)
        read.consistency = "global"  # The write may exist only in another region.
        read.session = Session(bounds=self._bounds)
        read.deadline = operation.deadline
        read.waiter = _VerificationWaiter(operation, partial(self._on_verified, epoch))
        return read

    def _on_verified(self, epoch: int, operation: Operation, read: Operation) -> None:
        session = operation.session
        if session is not None and epoch == self._router.epoch and _all_owners_answered(read):
            location = operation.keyspace, operation.key, operation.partition
            unmet = operation.context, operation.watermark
            if session.renounce(*location, unmet=unmet, found=read.seen):
                self._on_loss(operation)
            # Restart the read even if another response had already updated the session.
            self.found.append(operation)


class _VerificationWaiter:
    """Waits for the read that checks which versions of a key still exist, on behalf of a refused
    session read.
    """

    def __init__(self, operation: Operation, then: Callable[[Operation, Operation], None]) -> None:
        self._operation = operation
        self._number = operation.id
        self._then = then

    def done(self) -> bool:
        """Return whether the refused read has finished or was restarted, so that no result is
        needed.
        """
        return self._operation.is_done or self._operation.id != self._number

    def set_result(self, read: Operation, /) -> None:
        """Report that the verification read has finished."""
        read.waiter = None  # break the reference cycle
        self._then(self._operation, read)


def _all_owners_answered(read: Operation) -> bool:
    """Return whether all replicas reported their record, and none of them may be missing
    acknowledged writes.
    """
    detail: pb.Detail | None = read.detail
    if read.error is not None or detail is None:
        return False
    owners = [each for each in detail.explain.replicas if each.primary]
    return bool(owners) and all(each.proven and each.answer in ANSWERED for each in owners)
