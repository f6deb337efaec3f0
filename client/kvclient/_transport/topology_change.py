"""Changes of a cluster while it serves: asked of one node, and of others where that one cannot say.

    a node --made--> its topology is followed: done
      |--it cannot be--> the error, at once
      '--no majority, silent, gone--> the next node, with the same id, until the time is over

Laws: one call makes its change once, however often it is asked for; that nothing was changed is
said only where no node can have begun to; once a call returns, this client routes by a topology
that has the change.
Tests: tests/unit/client/admin/test_admin_api.py, tests/cluster/test_keyspaces.py.
Source: docs/client.md.
Left out: what can be asked for (`changes`, `plans`), and how nodes agree on it.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import astuple
from typing import TYPE_CHECKING

from kvclient._routing.operation import ConnectionState
from kvclient._transport.codec import time_left_ms
from kvclient._transport.unary import UnaryCaller, first_answer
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
)
from kvproto import kv_pb2 as pb
from kvproto.status import Code, Status, StreamEnded, Unanswered
from kvproto.tls import basic

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

SILENT_S = 1.0
"""A node that has not answered for so long gets company. Agreeing takes milliseconds."""
PAUSES_S = 0.1, 1.0
"""Nodes without a majority are asked again after the first, in time after the second."""
LAST_S = 0.1
"""With less time left a change that is certainly nowhere is not asked for again: it could only
become uncertain."""
_ID_BYTES = 16

_OF_KEYSPACES = {"alter_keyspace", "drop_keyspace"}
_FINAL: dict[Code, type[KVError]] = {
    Code.INVALID_ARGUMENT: InvalidRequest,
    Code.NOT_FOUND: InvalidRequest,
    Code.ABORTED: StalePlan,
}
"""No other node would answer differently."""
_NOWHERE = {
    Code.UNAVAILABLE,
    Code.RESOURCE_EXHAUSTED,
    Code.PERMISSION_DENIED,
    Code.UNAUTHENTICATED,
    Code.UNIMPLEMENTED,
}
"""What a node says that has not begun, or has not come far enough for anybody to go on with it."""
OLD = "its version cannot change a cluster that runs: upgrade it first"
_TOO_LATE = Status(Code.UNAVAILABLE, "not asked any more")


async def make(
    cluster: ClusterConnection, wanted: Sequence[pb.Change], timeout_s: float, *, epoch: int = 0
) -> None:
    """Have changes made, together and once, and follow the topology that has them.

    Args:
        cluster: whose.
        wanted: what is to change.
        timeout_s: for all of it.
        epoch: of the topology that is to be changed; 0: whatever is in force.

    Raises: KVError.
    """
    asked = _Asked(
        pb.ChangeTopologyRequest(
            id=os.urandom(_ID_BYTES), epoch=epoch, changes=wanted, cluster_id=cluster.cluster_id
        ),
        cluster.asker,
    )
    try:
        answer = await first_answer(
            places(cluster), asked.of, timeout_s, stagger_s=SILENT_S, pauses_s=PAUSES_S
        )
    except Unavailable as nobody:
        raise asked.failure(told(cluster, nobody.replies)) from None
    except PermissionDenied as denial:
        if asked.is_in_doubt:
            raise denied_in_doubt(str(denial), denial.replies) from None
        raise
    except Unauthenticated as refusal:
        if asked.is_in_doubt:  # The change itself may have invalidated the caller's credentials.
            raise asked.failure(told(cluster, refusal.replies)) from None
        raise
    if isinstance(answer, KVError):
        raise answer
    if answer is not None:
        cluster.on_topology(answer)


def places(cluster: ClusterConnection) -> list[str]:
    """Return where to ask: first at nodes that are known to be there."""
    lanes = sorted(cluster.engine.lanes, key=lambda lane: lane.state is not ConnectionState.READY)
    return list(dict.fromkeys((*(lane.address for lane in lanes), *cluster.seeds)))


def told(cluster: ClusterConnection, replies: tuple[Reply, ...]) -> tuple[Reply, ...]:
    """Return why none of those who were asked could help, by the names of the nodes."""
    names = {member.address: member.id for member in cluster.topology.members}
    return tuple(
        Reply(names.get(address, address), answer.removeprefix("unreached: "), after_ms)
        for address, answer, after_ms in map(astuple, replies)
    )


def listed(replies: tuple[Reply, ...]) -> str:
    """Return what nodes said, in a line for people."""
    return "; ".join(f"{reply.node}: {reply.answer}" for reply in replies)


class _Asked:
    """One change, at whatever nodes it is asked for."""

    def __init__(self, wanted: pb.ChangeTopologyRequest, asker: UnaryCaller) -> None:
        self._wanted = wanted
        self._asker = asker
        self._may_be_made = False
        self._under_way = 0
        """Questions without an answer: also those that were given up as time ran out."""
        self._refusals: dict[str, Status] = {}

    async def of(self, address: str, left_s: float) -> pb.Topology | KVError | None:
        """Return a topology that has the change, or why there can be none.

        None means that the change was made, and that the caller can no longer log in to fetch the
        topology, for example because it removed its own user.

        Raises: StreamEnded, where another node may know more.
        """
        if left_s < LAST_S and self._refusals and not self._may_be_made:
            raise StreamEnded(*self._refusals.get(address, _TOO_LATE))
        left_s = time_left_ms(left_s) / 1000  # how it ends is to be known before all is over
        self._under_way += 1
        try:
            made = await self._asker.ask(
                address, "ChangeTopology", self._wanted, pb.ChangeTopologyResponse, left_s
            )
        except StreamEnded as ended:
            self._under_way -= 1
            code, details = ended.status
            if isinstance(ended, Unanswered) or code not in {*_FINAL, *_NOWHERE}:
                self._may_be_made = True
            elif code in _FINAL:
                return self._refusal(code, details)
            self._refusals[address] = ended.status
            if code is Code.UNIMPLEMENTED:
                self._refusals[address] = Status(code, OLD)
            raise StreamEnded(*self._refusals[address]) from ended
        self._may_be_made = True
        self._use_new_password()
        asked = pb.GetTopologyRequest()
        try:
            known = await self._asker.ask(address, "GetTopology", asked, pb.Topology, left_s)
        except StreamEnded as ended:
            if ended.status.code is Code.UNAUTHENTICATED:
                return None
            raise
        if known.epoch < made.epoch:
            raise StreamEnded(Code.UNAVAILABLE, f"does not know epoch {made.epoch} yet")
        return known

    def _use_new_password(self) -> None:
        """If the change set the caller's own password, open later connections with the new one."""
        if (tls := self._asker.tls) is None:
            return
        for user in (change.alter_user for change in self._wanted.changes):
            if user.password and user.name == tls.user:
                tls.authorization = basic(user.name, user.password)

    def _refusal(self, code: Code, details: str) -> KVError:
        about = {change.WhichOneof("what") for change in self._wanted.changes}
        if code is Code.NOT_FOUND and about & _OF_KEYSPACES:
            return UnknownKeyspace(details)
        return _FINAL[code](details)

    @property
    def is_in_doubt(self) -> bool:
        """Whether a node may have made the change."""
        return self._may_be_made or bool(self._under_way)

    def failure(self, replies: tuple[Reply, ...]) -> KVError:
        """Return the error of a change that nobody has confirmed."""
        tried = listed(replies)
        if self.is_in_doubt:
            text = f"the cluster may or may not have been changed: {tried}"
            return Uncertain(text, replies=replies)
        return Unavailable(f"nothing was changed: {tried}", replies=replies)
