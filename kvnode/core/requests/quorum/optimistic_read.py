"""The initial state of a quorum read, which is also its only state if nothing unusual happens.

Nearly every read asks r healthy replicas, and they all return the same single version. Such a read
has nothing to merge, decide or repair, so it needs no `ReadOp`, and a client's value needs no
decoding. At the first other event, the coordinator turns it into the `ReadOp` that it stands for.

Invariant: the messages, the timers and the result are those that a `ReadOp` would have produced.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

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
from kvnode.core.versions.types.counter import COUNTER

_DONE, _AGREED = Status.DONE, Confidence.AGREED  # Access to enum members is slow.


def may_be_optimistic(request: ClientGet, then: Then | None = None) -> bool:
    """Return whether a read needs neither an explanation nor a session's checks.

    A read with a callback decodes the record anyway, so it can check the session's context.
    """
    checks_session = request.watermark or (then is None and request.seen is not NOTHING_SEEN)
    return not checks_session and not request.explain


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
        records = [reply.record for reply, _ in self.replies.values()]
        records.append(last.record)
        key, request_id = self.request.key, self.request.id
        if not any(records):
            return GetResult(request_id, None, b"", 0, _AGREED, None)
        # This verifies the first record. The others count only by their metadata.
        if not records[0] or self.request.with_versions:
            return None
        if (visible := visible_value(key, records[0])) is None:
            return self._header_result(last, wall_ms) if self.request.with_header else None
        for record in records:
            if record != records[0] and not record.startswith(metadata_of(records[0])):
                return None
        value, stamp, expires_ms, is_tombstone, vector, _ = visible
        shown = None if is_tombstone or 0 < expires_ms <= wall_ms else value
        context = sign_vector(cluster_key, key, vector)
        return GetResult(request_id, shown, context, stamp, _AGREED, None, expires_ms)

    def agreed_record(self, last: ReplicaReadReply) -> Record | None:
        """Return the record if all responses have the same one and it covers the session."""
        first, *others = *(reply.record for reply, _ in self.replies.values()), last.record
        try:
            record = decode(self.request.key, first) if first else EMPTY
        except DamagedRecord:
            return None
        for other in others:
            if other != first and not (first and other.startswith(metadata_of(first))):
                return None
        return record if covers_all(record.context, self.request.seen) else None

    def _header_result(self, last: ReplicaReadReply, wall_ms: int) -> GetResult | None:
        """Return the result if all replicas hold the same typed key, and otherwise None."""
        if (record := self.agreed_record(last)) is None or not record.versions:
            return None
        state = COUNTER.state_of(record.versions)
        if (header := state.ruling_header()) is None:
            return None
        detail = Detail((), (), "", (), (), False, False, header=header)
        value = state.value(wall_ms)
        return GetResult(
            self.request.id, value, b"", header.created, _AGREED, detail, header.expiry
        )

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
