"""The initial state of a quorum read, which is also its only state if nothing unusual happens.

Nearly every read asks r healthy replicas, and they all return the same single version. Such a read
has nothing to merge, decide or repair, so it needs no `ReadOp`, and a client's value needs no
decoding. At the first other event, the coordinator turns it into the `ReadOp` that it stands for.

Invariant: the messages, the timers and the result are those that a `ReadOp` would have produced.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import ClassVar

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import (
    ClientGet,
    Detail,
    GetResult,
    Instant,
    NodeNumber,
    ReplicaReadReply,
    Status,
)
from kvnode.core.requests.quorum.read import ReadOp, Then
from kvnode.core.settings import Limits
from kvnode.core.versions.context import sign_vector
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN, Record, covers_all
from kvnode.core.versions.record import DamagedRecord, decode, metadata_of, visible_value
from kvnode.core.versions.resolve import Confidence
from kvnode.core.versions.types.counter import COUNTER, CounterState

_DONE, _AGREED = Status.DONE, Confidence.AGREED  # Access to enum members is slow.
_SMALL_BYTES = 512


def may_be_optimistic(request: ClientGet, then: Then | None = None) -> bool:
    """Return whether a read needs neither an explanation nor a session's checks.

    A read with a callback decodes the record anyway, so it can check the session's context.
    """
    checks_session = request.watermark or (then is None and request.seen is not NOTHING_SEEN)
    return not checks_session and not request.explain


def common_result(
    request: ClientGet, data: bytes, cluster_key: bytes, wall_ms: int
) -> GetResult | None:
    """Return the result for a record that is absent, a single plain version or a typed key.

    Return None for any other record, including a damaged one.
    """
    if not data:
        return GetResult(request.id, None, b"", 0, _AGREED, None)
    if request.with_versions:
        return None
    if (visible := visible_value(request.key, data)) is None:
        return _header_result(request, data, wall_ms) if request.with_header else None
    value, stamp, expires_ms, is_tombstone, vector, _ = visible
    shown = None if is_tombstone or 0 < expires_ms <= wall_ms else value
    context = sign_vector(cluster_key, request.key, vector)
    return GetResult(request.id, shown, context, stamp, _AGREED, None, expires_ms)


def _header_result(request: ClientGet, data: bytes, wall_ms: int) -> GetResult | None:
    try:
        state = (_state_in if len(data) > _SMALL_BYTES else _small_state_in)(request.key, data)
    except DamagedRecord:
        return None
    if (header := state.ruling_header()) is None:
        return None
    detail = Detail((), (), "", (), (), False, False, header=header)
    value = state.value(wall_ms)
    return GetResult(request.id, value, b"", header.created, _AGREED, detail, header.expiry)


def _state_in(key: StorageKey, data: bytes) -> CounterState:
    return COUNTER.state_of(decode(key, data).versions)


_small_state_in = lru_cache(maxsize=1_024)(_state_in)
"""Every command on a typed key reads its header, which rarely changes."""


def _metadata_or_all(data: bytes) -> bytes:
    """Return the metadata of a record that has not been verified, or all of a malformed one."""
    try:
        return metadata_of(data)
    except (struct.error, IndexError):
        return data


class OptimisticRead:
    """A read that has asked the first r nodes of `reachable`, none of which is suspected.

    Its partition is not moving, so `holders` are also the replicas that count towards r.
    """

    __slots__ = (
        "contacted", "epoch", "hedge_at_us", "holders", "id", "origin", "reachable", "replies",
        "request", "started_us", "then",
    )  # fmt: skip

    needs_payloads = False
    general_form: ClassVar[type[ReadOp]] = ReadOp

    def __init__(
        self,
        op_id: int,
        request: ClientGet,
        origin: int,
        owners: Sequence[NodeNumber],
        reachable: list[NodeNumber],
        epoch: int,
        started_us: Instant,
        hedge_at_us: Instant,
    ) -> None:
        self.id, self.request, self.origin, self.epoch = op_id, request, origin, epoch
        self.holders, self.reachable, self.contacted = owners, reachable, reachable[: request.r]
        self.started_us, self.hedge_at_us = started_us, hedge_at_us
        self.replies: dict[NodeNumber, tuple[ReplicaReadReply, Instant]] = {}
        """The responses so far, each with its time of arrival."""
        self.then: Then | None = None

    def expects(self, node: NodeNumber, reply: ReplicaReadReply) -> bool:
        """Return whether a response is one that the read has been waiting for, and counts."""
        is_strong = reply.status is _DONE and not (reply.is_behind or reply.is_lost)
        return is_strong and node in self.contacted and node not in self.replies

    def result(self, last: ReplicaReadReply, cluster_key: bytes, wall_ms: int) -> GetResult | None:
        """Return the result once the last response has arrived, or None if it needs a `ReadOp`."""
        first = self._equal_record(last)
        return None if first is None else common_result(self.request, first, cluster_key, wall_ms)

    def agreed_record(self, last: ReplicaReadReply) -> Record | None:
        """Return the record if all responses have the same one and it covers the session."""
        if (first := self._equal_record(last)) is None:
            return None
        try:
            record = decode(self.request.key, first) if first else EMPTY
        except DamagedRecord:
            return None
        return record if covers_all(record.context, self.request.seen) else None

    def _equal_record(self, last: ReplicaReadReply) -> bytes | None:
        """Return the first response's record if all have its metadata. It is not verified yet."""
        first, *others = *[reply.record for reply, _ in self.replies.values()], last.record
        for other in others:
            if other != first and not (first and other.startswith(_metadata_or_all(first))):
                return None
        return first

    def expanded(self, limits: Limits, own: NodeNumber) -> ReadOp:
        """Return the general form of this read, in the same state."""
        op = self.general_form(
            self.id, self.request, origin=self.origin, owners=self.holders,
            reachable=self.reachable, started_us=self.started_us, limits=limits, own=own,
            epoch=self.epoch,
        )  # fmt: skip
        op.then = self.then
        op.resume(self.contacted, self.hedge_at_us)
        for node, (reply, at_us) in self.replies.items():
            op.replies.add(node, reply, at_us - self.started_us)
        return op
