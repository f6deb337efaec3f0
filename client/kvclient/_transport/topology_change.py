"""Sends a topology change to one node, and to further nodes if that one cannot confirm it.

    a node --applied--> install its topology: done
       |--invalid--> raise the error, once no other request can still apply the change
       '--no majority, slow or down--> try the next node with the same id, until the timeout

Invariants:
- One call applies its change at most once, however many nodes receive it.
- An error has the outcome `not applied` only if every request of the call has ended with a refusal.
- No node proposes the change after the call's timeout, however late its request arrives.
- When a call returns, this client routes by a topology that includes the change.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import astuple
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from kvclient._routing.operation import ConnectionState
from kvclient._transport.codec import time_left_ms
from kvclient._transport.unary import Request, UnaryCaller, first_answer
from kvclient.errors import (
    InvalidRequest,
    KVError,
    PermissionDenied,
    Reply,
    StalePlan,
    Unauthenticated,
    Unavailable,
    Uncertain,
    UnknownKeyspace,
    denied_in_doubt,
    with_reason,
)
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason
from kvproto.formats.replica_answers import PENDING, UNREACHED
from kvproto.transport.status import Code, Status, StreamEnded, Unanswered
from kvproto.transport.tls import basic

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

T = TypeVar("T")

STAGGER_S = 1.0
"""Seconds without a response after which a topology change is also sent to the next node. Consensus
normally takes milliseconds.
"""
PAUSES_S = 0.1, 1.0
"""The initial and the maximum backoff, in seconds, for retrying a node that cannot reach a
majority.
"""
LAST_S = 0.1
"""If fewer seconds than this remain, a change that was certainly not applied is not retried. A
retry that timed out would only make the outcome uncertain.
"""
_ID_BYTES = 16

_OF_KEYSPACES = {
    "alter_keyspace", "drop_keyspace", "set_isolation", "set_feed", "set_limit", "set_regions",
}  # fmt: skip
_FINAL: dict[Code, type[KVError]] = {
    Code.INVALID_ARGUMENT: InvalidRequest,
    Code.NOT_FOUND: InvalidRequest,
    Code.ABORTED: StalePlan,
}
"""Errors that every other node would repeat, unless it has received the change earlier."""
_NOT_APPLIED = {
    Code.UNAVAILABLE,
    Code.RESOURCE_EXHAUSTED,
    Code.PERMISSION_DENIED,
    Code.UNAUTHENTICATED,
}
"""Status codes which guarantee that this attempt will never apply the change: the node did not
start it, or did not get far enough for another node to complete it.
"""
_TOO_LATE = Status(Code.UNAVAILABLE, "not tried: too little time was left")
_REFUSED_ELSEWHERE = Status(Code.UNAVAILABLE, "not tried: another node has refused the change")


class MadeChange(NamedTuple):
    """A change on which the cluster has agreed."""

    epoch: int
    has_ended_login: bool
    """Whether the change has invalidated the caller's own credentials."""


async def make(
    cluster: ClusterConnection, changes: Sequence[pb.Change], timeout_s: float, *, epoch: int = 0
) -> MadeChange:
    """Apply changes atomically and once, and install the resulting topology.

    Args:
        cluster: The connection to the cluster.
        changes: The changes.
        timeout_s: The timeout for the whole call.
        epoch: The epoch of the topology to change; 0 for the current one.

    Raises:
        Uncertain: The changes may or may not have been applied.
        KVError: The changes were rejected, or no node could apply them.
    """
    attempts = _ChangeAttempts(
        pb.ChangeTopologyRequest(
            id=os.urandom(_ID_BYTES),
            epoch=epoch,
            changes=changes,
            cluster_id=cluster.cluster_id,
            absent_in_epoch=cluster.topology.epoch,
        ),
        cluster.unary,
    )
    try:
        answer = await call_any_node(cluster, attempts.send, timeout_s)
    except Unavailable as unavailable:
        raise attempts.failure(with_node_ids(cluster, unavailable.replies)) from None
    except PermissionDenied as denial:
        if attempts.is_in_doubt:
            raise denied_in_doubt(str(denial), denial.replies) from None
        raise
    except Unauthenticated as refusal:
        if attempts.is_in_doubt:  # The change itself may have invalidated the caller's credentials.
            raise attempts.failure(with_node_ids(cluster, refusal.replies)) from None
        raise
    if isinstance(answer, KVError):
        raise answer
    if answer is not None:
        cluster.on_topology(answer)
    return MadeChange(attempts.epoch, has_ended_login=answer is None)


async def call_any_node(cluster: ClusterConnection, request: Request[T], timeout_s: float) -> T:
    """Return the first response to an administrative request. See `first_answer` for the errors."""
    return await first_answer(
        addresses_to_try(cluster),
        request,
        timeout_s,
        closed=cluster.closed,
        stagger_s=STAGGER_S,
        pauses_s=PAUSES_S,
    )


def addresses_to_try(cluster: ClusterConnection) -> list[str]:
    """Return the addresses to try: connected members first, then other members, then the seeds."""
    connections = sorted(
        cluster.engine.connections,
        key=lambda connection: connection.state is not ConnectionState.READY,
    )
    return list(
        dict.fromkeys((*(connection.address for connection in connections), *cluster.seeds))
    )


def with_node_ids(cluster: ClusterConnection, replies: tuple[Reply, ...]) -> tuple[Reply, ...]:
    """Return the replies with each member's address replaced by its node id."""
    names = {member.address: member.id for member in cluster.topology.members}
    return tuple(
        Reply(names.get(address, address), answer.removeprefix(f"{UNREACHED}: "), after_ms)
        for address, answer, after_ms in map(astuple, replies)
    )


def format_replies(replies: tuple[Reply, ...]) -> str:
    """Format the nodes' replies as one line of an error message."""
    return "; ".join(
        f"{each.node}: {'no response in time' if each.answer == PENDING else each.answer}"
        for each in replies
    )


class _ChangeAttempts:
    """Tracks one change request across all the nodes that it is sent to."""

    def __init__(self, request: pb.ChangeTopologyRequest, unary: UnaryCaller) -> None:
        self._request = request
        self._unary = unary
        self.epoch = 0
        """The epoch that includes the change, once a node has reported it."""
        self._may_be_made = False
        self._in_flight = 0
        """The number of requests without a response, including those cancelled at the timeout."""
        self._refusals: dict[str, Status] = {}
        self._final: KVError | None = None
        """The first refusal that ends the call once the other requests have been refused too."""

    async def send(self, address: str, left_s: float) -> pb.Topology | KVError | None:
        """Send the change to one node. Return a topology that includes it, or a final error.

        None means that the change was made, and that the caller can no longer log in to fetch the
        topology, for example because it removed its own user.

        Raises:
            StreamEnded: This node could not confirm the change, but another node may.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + left_s
        self._require_worth_sending(address, left_s)
        status = await self._status_of(address, left_s)
        self._require_worth_sending(address, left_s := deadline - loop.time())
        if not self.is_in_doubt:
            self._request.absent_in_epoch = max(self._request.absent_in_epoch, status.epoch)
        # Shorten the timeout slightly, so that the node's response arrives before the deadline.
        left_ms = time_left_ms(left_s)
        left_s, change = left_ms / 1000, deepcopy(self._request)
        change.until_ms = status.wall_ms and status.wall_ms + left_ms
        self._in_flight += 1
        try:
            made = await self._unary.call(
                address, "ChangeTopology", change, pb.ChangeTopologyResponse, left_s
            )
        except StreamEnded as ended:
            self._in_flight -= 1
            code = ended.status.code
            if isinstance(ended, Unanswered) or code not in {*_FINAL, *_NOT_APPLIED}:
                self._may_be_made = True
            elif code in _FINAL:
                self._final = self._final or self._refusal(*ended.status)
            if self._final is not None and not self.is_in_doubt:
                return self._final
            self._refusals[address] = ended.status
            raise StreamEnded(*ended.status) from ended
        self._may_be_made, self.epoch = True, made.epoch
        self._use_new_password()
        request = pb.GetTopologyRequest()
        try:
            known = await self._unary.call(address, "GetTopology", request, pb.Topology, left_s)
        except StreamEnded as ended:
            if ended.status.code is Code.UNAUTHENTICATED:
                return None
            raise
        if known.epoch < made.epoch:
            raise StreamEnded(
                Code.UNAVAILABLE, f"has not applied the new topology (epoch {made.epoch}) yet"
            )
        return known

    def _require_worth_sending(self, address: str, left_s: float) -> None:
        if self._final is not None and not self._may_be_made:
            # Only the requests in flight are awaited. A new one could only cause more doubt.
            raise StreamEnded(*self._refusals.get(address, _REFUSED_ELSEWHERE))
        if left_s < LAST_S and self._refusals and not self._may_be_made:
            raise StreamEnded(*self._refusals.get(address, _TOO_LATE))

    async def _status_of(self, address: str, left_s: float) -> pb.Status:
        """Return a node's epoch and its own time, by which a deadline holds whatever its clock.

        The status is empty if the node rejects the caller. The node can then only confirm an
        earlier attempt, which may be what has ended the caller's login.
        """
        request = pb.GetStatusRequest()
        try:
            return await self._unary.call(address, "GetStatus", request, pb.Status, left_s)
        except StreamEnded as ended:
            if ended.status.code in (Code.UNAUTHENTICATED, Code.PERMISSION_DENIED):
                return pb.Status()
            self._refusals[address] = ended.status
            raise

    def _use_new_password(self) -> None:
        """If the change set the caller's own password, open later connections with the new one."""
        if (tls := self._unary.tls) is None:
            return
        for user in (change.alter_user for change in self._request.changes):
            if user.password and user.name == tls.user:
                tls.authorization = basic(user.name, user.password)

    def _refusal(self, code: Code, details: str, reason: Reason) -> KVError:
        about = {change.WhichOneof("what") for change in self._request.changes}
        if code is Code.NOT_FOUND and about & _OF_KEYSPACES:
            return UnknownKeyspace(details)
        return with_reason(_FINAL[code](details), reason)

    @property
    def is_in_doubt(self) -> bool:
        """Whether a node may have made the change."""
        return self._may_be_made or bool(self._in_flight)

    def failure(self, replies: tuple[Reply, ...]) -> KVError:
        """Return the error for a change that no node has confirmed."""
        tried = format_replies(replies)
        if self.is_in_doubt:
            text = f"the cluster may or may not have been changed: {tried}"
            return Uncertain(text, replies=replies)
        return Unavailable(f"nothing was changed: {tried}", replies=replies)
