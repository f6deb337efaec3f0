"""Converts the core's messages to and from the columnar frames that nodes exchange.

Protobuf objects never pass beyond this layer into the core. A deadline is sent as the time
remaining, so the clocks of two nodes are never compared. Decoding returns what was encoded, except
for the time that has passed. See docs/internals/storage-format.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from kvnode.core.background_messages import (
    EXCHANGE_REQUESTS,
    EXCHANGE_RESPONSES,
    SETTLE_REQUESTS,
    SETTLE_RESPONSES,
    BackgroundRequests,
    BackgroundResponses,
)
from kvnode.core.constants import FRAME_OPERATIONS_MAX
from kvnode.core.keys import is_storage_key
from kvnode.core.messages import (
    ClientPut,
    Failure,
    Instant,
    PeerMessage,
    PeerReplies,
    PeerRequests,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.versions.context import ForgedContext, open_watermark
from kvnode.runtime.clients.codec import fill_put_results, unpack_nodes
from kvnode.runtime.clients.validation import (
    InvalidOperation,
    Validator,
    decode_failure,
    encode_failure,
)
from kvnode.runtime.peers.ballot_codec import ControlEvent, decode_control, encode_control
from kvnode.runtime.peers.exchange_codec import (
    BadExchange,
    decode_exchange_requests,
    decode_exchange_responses,
    encode_exchange_requests,
    encode_exchange_responses,
)
from kvnode.runtime.peers.settling_codec import (
    BadSettling,
    decode_settle_requests,
    decode_settle_responses,
    encode_settle_requests,
    encode_settle_responses,
)
from kvproto import kv_pb2, peer_pb2
from kvproto.large import LARGE_BYTES, with_values

FORMAT = 1
_START_MAX = 1 << 48
_MOMENT_MS_MAX = 253_402_300_799_999
"""The latest valid timestamp, in ms since 1970: the end of the year 9999."""
_STATUSES = tuple(Status)
_KINDS = tuple(WriteKind)


class BadFrame(Exception):
    """A peer sent a malformed frame, or one that cannot be accepted."""


class Header(NamedTuple):
    """The sender's cluster id, topology epoch and hybrid clock, which every frame carries."""

    cluster: bytes
    epoch: int
    hlc: int


class PeerCodec:
    """Encodes and decodes the peer frames of one node."""

    def __init__(self, validator: Validator, now_us: Callable[[], Instant]) -> None:
        self._validator = validator
        self._now_us = now_us

    def encode(self, frame: peer_pb2.PeerFrame, messages: Iterable[PeerMessage]) -> bytes:
        """Add the messages to a frame from `new_frame`, and serialize it."""
        by_type: dict[type, list[Any]] = {}
        for message in messages:
            by_type.setdefault(type(message), []).append(message)
        for kind, group in by_type.items():
            self._fill(frame, kind, group)
        if ReplicaWrite in by_type:
            records = [write.record for write in by_type[ReplicaWrite]]
            if sum(map(len, records)) >= LARGE_BYTES:
                return with_values(frame, "writes", "record", records)
            frame.writes.record.extend(records)
        return frame.SerializeToString()

    def requests(
        self, sender: int, frame: peer_pb2.PeerFrame
    ) -> tuple[PeerRequests, list[Failure]]:
        """Return the frame's requests, and a failure for each forwarded write that is invalid here.

        A forwarded write can fail validation because this node's limits may differ from the
        sender's.

        Raises:
            BadFrame: The columns are inconsistent, or there are too many operations.
        """
        now = self._now_us()
        forwards, failures = self._decode_forwards(frame)
        return (
            PeerRequests(
                sender,
                _decode_writes(frame.writes, now) if frame.HasField("writes") else (),
                _decode_reads(frame.reads, now) if frame.HasField("reads") else (),
                forwards,
                epoch=frame.epoch,
            ),
            failures,
        )

    def replies(self, sender: int, frame: peer_pb2.PeerFrame) -> PeerReplies:
        """Return the frame's replies.

        Raises:
            BadFrame: The columns are inconsistent.
        """
        forwards: list[PutResult | Failure] = []
        if frame.HasField("forward_results"):
            forwards += _decode_results(frame.forward_results)
        forwards += [decode_failure(failure, self._validator) for failure in frame.forward_failures]
        return PeerReplies(
            sender,
            _decode_write_replies(frame.write_replies) if frame.HasField("write_replies") else (),
            _decode_read_replies(frame.read_replies) if frame.HasField("read_replies") else (),
            forwards,
        )

    def asks(self, sender: int, frame: peer_pb2.PeerFrame) -> BackgroundRequests | None:
        """Return a frame's anti-entropy, scan and conflict resolution requests, or None if it has
        none.

        Raises:
            BadFrame: The requests are malformed.
        """
        if not (frame.HasField("exchange_asks") or frame.HasField("settle_asks")):
            return None
        try:
            settling = decode_settle_requests(frame.settle_asks)
            return BackgroundRequests(
                sender, [*decode_exchange_requests(frame.exchange_asks), *settling]
            )
        except (BadExchange, BadSettling) as exc:
            raise BadFrame(f"background requests: {exc}") from exc

    def tells(self, sender: int, frame: peer_pb2.PeerFrame) -> BackgroundResponses | None:
        """Return a frame's anti-entropy, scan and conflict resolution responses, or None if it has
        none.

        Raises:
            BadFrame: The responses are malformed.
        """
        if not (frame.HasField("exchange_tells") or frame.HasField("settle_tells")):
            return None
        try:
            settling = decode_settle_responses(frame.settle_tells)
            return BackgroundResponses(
                sender, [*decode_exchange_responses(frame.exchange_tells), *settling]
            )
        except (BadExchange, BadSettling) as exc:
            raise BadFrame(f"background responses: {exc}") from exc

    def letters(self, sender: int, frame: peer_pb2.PeerFrame) -> list[ControlEvent]:
        """Return the frame's Paxos ballots and its sender's status report.

        Raises:
            BadFrame: A ballot is malformed.
        """
        try:
            return decode_control(sender, frame)
        except ValueError as exc:
            raise BadFrame(f"ballots: {exc}") from exc

    def _fill(self, frame: peer_pb2.PeerFrame, kind: type, group: list[Any]) -> None:
        if kind is ReplicaWrite:
            _encode_writes(frame.writes, group, self._now_us())
        elif kind is ReplicaWriteReply:
            _encode_write_replies(frame.write_replies, group)
        elif kind is ReplicaRead:
            _encode_reads(frame.reads, group, self._now_us())
        elif kind is ReplicaReadReply:
            _encode_read_replies(frame.read_replies, group)
        elif kind is ClientPut:
            self._validator.encode_puts(frame.forwards, group)
        elif kind is PutResult:
            fill_put_results(frame.forward_results, group)
        elif kind in EXCHANGE_REQUESTS:
            encode_exchange_requests(frame.exchange_asks, group)
        elif kind in EXCHANGE_RESPONSES:
            encode_exchange_responses(frame.exchange_tells, group)
        elif kind in SETTLE_REQUESTS:
            encode_settle_requests(frame.settle_asks, group)
        elif kind in SETTLE_RESPONSES:
            encode_settle_responses(frame.settle_tells, group)
        elif kind is Ballot or kind is MemberStatus:
            encode_control(frame, group)
        else:
            assert kind is Failure, kind
            frame.forward_failures.extend(encode_failure(one, self._validator) for one in group)

    def _decode_forwards(
        self, frame: peer_pb2.PeerFrame
    ) -> tuple[Sequence[ClientPut], list[Failure]]:
        if not frame.HasField("forwards"):
            return (), []
        forwards = frame.forwards
        try:
            return self._validator.decode_puts(
                forwards.puts, list(forwards.keyspaces), is_forwarded=True
            )
        except InvalidOperation as exc:
            raise BadFrame(f"forwards: {exc}") from exc


def new_frame(header: Header) -> peer_pb2.PeerFrame:
    """Return an empty frame with this header."""
    return peer_pb2.PeerFrame(
        format=FORMAT, cluster=header.cluster, epoch=header.epoch, hlc=header.hlc
    )


def parse_frame(data: bytes) -> peer_pb2.PeerFrame:
    """Parse a peer frame.

    Raises:
        BadFrame: The bytes are not a frame, or its format is unknown.
    """
    try:
        frame = peer_pb2.PeerFrame.FromString(data)
    except DecodeError as exc:
        raise BadFrame("not a peer frame") from exc
    if frame.format != FORMAT:
        raise BadFrame(
            f"unsupported peer frame format {frame.format}; this node supports format {FORMAT}"
        )
    return frame


def parse_hello(data: bytes) -> peer_pb2.PeerFrame:
    """Parse the handshake frame (hello) that opens a peer stream.

    The sender's start number (its count of starts) and start time are range-checked, because they
    are stored, incremented and printed.

    Raises:
        BadFrame: The bytes are not a frame, or a start number or time is out of range.
    """
    frame = parse_frame(data)
    hello = frame.hello
    if max(hello.start_number, hello.known_start) > _START_MAX or hello.claimed_ms > _MOMENT_MS_MAX:
        raise BadFrame("the hello's start number or start time is out of range")
    return frame


def _encode_writes(columns: peer_pb2.ReplicaWrites, group: list[Any], now: Instant) -> None:
    """Fill all columns except the records, which the caller adds because they may be large."""
    columns.in_runs = True  # Release 0.2.0 reads this instead of the feature level.
    ids, keys, _, deadlines, kinds, versions, owners = zip(*group, strict=True)
    columns.id.extend(ids)
    columns.key.extend(keys)
    columns.timeout_ms.extend([max(0, (at - now) // 1_000) for at in deadlines])
    _fill(columns.kind, kinds)
    _fill(columns.version, versions)
    _fill(columns.stand_in_for, owners)


def _decode_writes(columns: peer_pb2.ReplicaWrites, now: Instant) -> list[ReplicaWrite]:
    count = _count(columns.id)
    return list(
        map(
            ReplicaWrite,
            columns.id,
            _keys(columns.key, count),
            _full(columns.record, count),
            [now + 1_000 * left for left in _full(columns.timeout_ms, count)],
            [_one_of(_KINDS, kind) for kind in _column(columns.kind, count, 0)],
            _column(columns.version, count, 0),
            _column(columns.stand_in_for, count, 0),
        )
    )


def _encode_write_replies(columns: peer_pb2.ReplicaWriteReplies, group: list[Any]) -> None:
    ids, statuses, records, more = zip(*group, strict=True)
    columns.id.extend(ids)
    _fill(columns.more, more)
    _fill(columns.status, statuses)
    _fill(columns.record, records)


def _decode_write_replies(columns: peer_pb2.ReplicaWriteReplies) -> list[ReplicaWriteReply]:
    count = _count(columns.id)
    return list(
        map(
            ReplicaWriteReply,
            columns.id,
            _statuses(columns.status, count),
            _column(columns.record, count, b""),
            [min(more, FRAME_OPERATIONS_MAX) for more in _column(columns.more, count, 0)],
        )
    )


def _encode_reads(columns: peer_pb2.ReplicaReads, group: list[Any], now: Instant) -> None:
    ids, keys, deadlines, watermarks, are_stand_ins, cores = zip(*group, strict=True)
    columns.id.extend(ids)
    columns.key.extend(keys)
    columns.timeout_ms.extend([max(0, (at - now) // 1_000) for at in deadlines])
    _fill(columns.watermark, watermarks)
    _fill(columns.stand_in, [*map(int, are_stand_ins)])
    _fill(columns.core_will_do, [*map(int, cores)])


def _decode_reads(columns: peer_pb2.ReplicaReads, now: Instant) -> list[ReplicaRead]:
    count = _count(columns.id)
    return list(
        map(
            ReplicaRead,
            columns.id,
            _keys(columns.key, count),
            [now + 1_000 * left for left in _full(columns.timeout_ms, count)],
            _watermarks(columns.watermark, count),
            map(bool, _column(columns.stand_in, count, 0)),
            map(bool, _column(columns.core_will_do, count, 0)),
        )
    )


def _encode_read_replies(columns: peer_pb2.ReplicaReadReplies, group: list[Any]) -> None:
    ids, statuses, records, covers = zip(*group, strict=True)
    columns.id.extend(ids)
    columns.record.extend(records)
    _fill(columns.status, statuses)
    _fill(columns.covers, [*map(int, covers)])


def _decode_read_replies(columns: peer_pb2.ReplicaReadReplies) -> list[ReplicaReadReply]:
    count = _count(columns.id)
    return list(
        map(
            ReplicaReadReply,
            columns.id,
            _statuses(columns.status, count),
            _full(columns.record, count),
            map(bool, _column(columns.covers, count, 0)),
        )
    )


def _decode_results(columns: kv_pb2.PutResults) -> list[PutResult]:
    count = _count(columns.id)
    acked = map(unpack_nodes, _full(columns.acked, count))
    newer = _column(columns.newer, count, 0)
    latest, numbers = _column(columns.latest, count, 0), _column(columns.number, count, b"")
    contexts = _full(columns.context, count)
    return list(map(PutResult, columns.id, contexts, acked, newer, latest, numbers))


def _count(ids: Sequence[int]) -> int:
    count = len(ids)
    if count > FRAME_OPERATIONS_MAX:
        raise BadFrame(f"a frame must have at most {FRAME_OPERATIONS_MAX:,} operations")
    return count


def _fill(column: Any, values: Sequence[Any]) -> None:
    """Fill a column, or leave it empty if all values are the default."""
    if any(values):
        column.extend(values)


def _full(column: Sequence[Any], count: int) -> Sequence[Any]:
    if len(column) != count:
        raise BadFrame(f"a column has {len(column)} entries in a frame of {count} operations")
    return column


def _column(column: Sequence[Any], count: int, default: Any) -> Sequence[Any]:
    return _full(column, count) if column else [default] * count


def _keys(column: Sequence[Any], count: int) -> Sequence[Any]:
    if not all(map(is_storage_key, column)):
        raise BadFrame("invalid storage key")
    return _full(column, count)


def _watermarks(column: Sequence[bytes], count: int) -> Sequence[bytes]:
    try:
        for watermark in column:
            open_watermark(watermark)
    except ForgedContext as exc:
        raise BadFrame(str(exc)) from exc
    return _column(column, count, b"")


def _statuses(column: Sequence[int], count: int) -> Sequence[Status]:
    return [_one_of(_STATUSES, status) for status in _column(column, count, 0)]


def _one_of(known: Sequence[Any], number: int) -> Any:
    if not 0 <= number < len(known):
        raise BadFrame(f"{number} is not one of {', '.join(one.name for one in known)}")
    return known[number]
