"""Converts the core's messages to and from the columnar frames that nodes exchange.

Protobuf objects never pass beyond this layer into the core. A deadline is sent as the time
remaining, so the clocks of two nodes are never compared. Decoding returns what was encoded, except
for the time that has passed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import repeat
from operator import attrgetter
from typing import Any, NoReturn

from google.protobuf.message import DecodeError

from kvnode.core.base.moment import Moment
from kvnode.core.constants import FRAME_OPERATIONS_MAX
from kvnode.core.keys import is_storage_key
from kvnode.core.messages.background import (
    EXCHANGE_REQUESTS,
    EXCHANGE_RESPONSES,
    SETTLE_REQUESTS,
    SETTLE_RESPONSES,
    BackgroundRequests,
    BackgroundResponses,
)
from kvnode.core.messages.events import (
    ClientWrite,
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
from kvnode.core.replica.paxos_marks import MARKS_BYTES
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.versions.context import ForgedContext, open_watermark
from kvnode.core.versions.paxos_note import BALLOT_BYTES
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.increment import Increment
from kvnode.runtime.clients.codec import fill_put_results, unpack_nodes
from kvnode.runtime.clients.columns import columns_of
from kvnode.runtime.clients.request_codec import (
    decode_failure,
    decode_puts,
    encode_failure,
    encode_forwards,
)
from kvnode.runtime.clients.validation import NOT_IN_COMMIT, InvalidOperation, Validator, retryable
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
from kvproto.transport.large import LARGE_BYTES, with_values

FORMAT = 1
_START_MAX = 1 << 48
_MOMENT_MS_MAX = 253_402_300_799_999
"""The latest valid timestamp, in ms since 1970: the end of the year 9999."""
_WRITES = (
    ("key", None), ("record", None), ("timeout_ms", None), ("kind", 0), ("version", 0),
    ("fallback_for", 0), ("admitted", False), ("commit", 0),
)  # fmt: skip
"""The columns of a message after its ids, as `columns_of` expects them."""
_WRITE_REPLIES = (("status", 0), ("record", b""), ("more", 0), ("unproven", False))
_READS = (
    ("key", None), ("timeout_ms", None), ("watermark", b""), ("stand_in", 0), ("metadata_only", 0),
    ("ballot", b""),
)  # fmt: skip
_READ_REPLIES = (
    ("status", 0), ("record", None), ("covers", 0), ("marks", b""), ("behind", False),
    ("lost", False),
)  # fmt: skip
_RESULTS = (
    ("context", None),
    ("acked", None),
    ("newer", 0),
    ("latest", 0),
    ("number", b""),
    ("weak", False),
)
_record_of = attrgetter("record")
_make: Any = tuple.__new__
"""Builds a named tuple without its constructor, so 64 writes are decoded in 15 % less time."""


class BadFrame(Exception):
    """A peer sent a malformed frame, or one that cannot be accepted."""


class _Members(dict[int, Any]):
    """The members of an enum by their numbers. An unknown number raises BadFrame."""

    def __missing__(self, number: int) -> NoReturn:
        known = ", ".join(one.name for one in self.values())
        raise BadFrame(f"a field has an unknown enum value: {number} is not one of {known}")


_status_of = _Members(enumerate(Status)).__getitem__
_kind_of = _Members(enumerate(WriteKind)).__getitem__


class PeerCodec:
    """Encodes and decodes the peer frames of one node."""

    def __init__(self, validator: Validator, now_us: Callable[[], Instant]) -> None:
        self._validator = validator
        self._now_us = now_us
        self.sent_bytes = Counter[str]()
        """The bytes of the frames for each other region, which the links in both directions add."""

    def encode(self, frame: peer_pb2.PeerFrame, messages: Iterable[PeerMessage]) -> bytes:
        """Add the messages to a frame from `FrameHeaders.begin_frame`, and serialize it."""
        by_type: dict[type, list[Any]] = {}
        for message in messages:
            by_type.setdefault(type(message), []).append(message)
        for kind, group in by_type.items():
            if kind is ReplicaWrite:
                _encode_writes(frame.writes, group, self._now_us())
            elif kind is ReplicaWriteReply:
                _encode_write_replies(frame.write_replies, group)
            elif kind is ReplicaRead:
                _encode_reads(frame.reads, group, self._now_us())
            elif kind is ReplicaReadReply:
                _encode_read_replies(frame.read_replies, group)
            else:
                self._encode_others(frame, kind, group)
        if ReplicaWrite in by_type:
            records = [*map(_record_of, by_type[ReplicaWrite])]
            if sum(map(len, records)) >= LARGE_BYTES:
                return with_values(frame, "writes", "record", records)
            frame.writes.record.extend(records)
        return frame.SerializeToString()

    def requests(
        self, sender: int, frame: peer_pb2.PeerFrame
    ) -> tuple[PeerRequests, list[Failure]]:
        """Return the frame's requests, and a failure for each forwarded write that is invalid here.

        A forwarded write can fail validation because this node's limits or topology may differ from
        the sender's.

        Raises:
            BadFrame: The columns are inconsistent, or there are too many operations.
        """
        requests, now = PeerRequests(sender), self._now_us()
        failures: list[Failure] = []
        try:
            if "writes" in frame:
                requests.writes = _decode_writes(frame.writes, now)
            if "reads" in frame:
                requests.reads = _decode_reads(frame.reads, now)
            if "forwards" in frame:
                forwards = frame.forwards
                requests.forwards, failures = decode_puts(
                    self._validator,
                    forwards.puts,
                    forwards.keyspaces[:],
                    is_forwarded=True,
                    region=forwards.region[:] or "",
                )
                if forwards.commit:
                    requests.forwards = _with_commits(requests.forwards, failures, forwards)
                if failures and frame.epoch > self._validator.topology.epoch:
                    failures = retryable(failures, frame.epoch)
                if forwards.at_ms:
                    requests.forwards = _with_moments(requests.forwards, forwards)
        except InvalidOperation as exc:
            raise BadFrame(f"malformed read or write request: {exc}") from exc
        return requests, failures

    def replies(self, sender: int, frame: peer_pb2.PeerFrame) -> PeerReplies:
        """Return the frame's replies.

        Raises:
            BadFrame: The columns are inconsistent.
        """
        replies = PeerReplies(sender)
        try:
            if "write_replies" in frame:
                replies.writes = _decode_write_replies(frame.write_replies)
            if "read_replies" in frame:
                replies.reads = _decode_read_replies(frame.read_replies)
            if "forward_results" in frame:
                replies.forwards = _decode_results(frame.forward_results)
        except InvalidOperation as exc:
            raise BadFrame(f"malformed reply to a read or write: {exc}") from exc
        if frame.forward_failures:
            failures = [decode_failure(one, self._validator) for one in frame.forward_failures]
            replies.forwards = [*replies.forwards, *failures]
        return replies

    def background_requests(
        self, sender: int, frame: peer_pb2.PeerFrame
    ) -> BackgroundRequests | None:
        """Return a frame's anti-entropy, scan and conflict resolution requests, or None if it has
        none.

        Raises:
            BadFrame: The requests are malformed.
        """
        if not ("exchange_asks" in frame or "settle_asks" in frame):
            return None
        try:
            settling = decode_settle_requests(frame.settle_asks)
            return BackgroundRequests(
                sender, [*decode_exchange_requests(frame.exchange_asks), *settling]
            )
        except (BadExchange, BadSettling) as exc:
            raise BadFrame(f"malformed repair, scan or conflict request: {exc}") from exc

    def background_responses(
        self, sender: int, frame: peer_pb2.PeerFrame
    ) -> BackgroundResponses | None:
        """Return a frame's anti-entropy, scan and conflict resolution responses, or None if it has
        none.

        Raises:
            BadFrame: The responses are malformed.
        """
        if not ("exchange_tells" in frame or "settle_tells" in frame):
            return None
        try:
            settling = decode_settle_responses(frame.settle_tells)
            return BackgroundResponses(
                sender, [*decode_exchange_responses(frame.exchange_tells), *settling]
            )
        except (BadExchange, BadSettling) as exc:
            raise BadFrame(f"malformed repair, scan or conflict response: {exc}") from exc

    def control_events(self, sender: int, frame: peer_pb2.PeerFrame) -> list[ControlEvent]:
        """Return the frame's Paxos ballots and its sender's status report.

        Raises:
            BadFrame: A ballot is malformed.
        """
        try:
            return decode_control(sender, frame)
        except ValueError as exc:
            raise BadFrame(f"malformed Paxos message about a topology change: {exc}") from exc

    def _encode_others(self, frame: peer_pb2.PeerFrame, kind: type, group: list[Any]) -> None:
        """Add messages of one type that is not a replica's read or write."""
        if kind is ClientWrite:
            encode_forwards(self._validator, frame.forwards, group)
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


def parse_frame(data: bytes) -> peer_pb2.PeerFrame:
    """Parse a peer frame.

    Raises:
        BadFrame: The bytes are not a frame, or its format is unknown.
    """
    try:
        frame = peer_pb2.PeerFrame.FromString(data)
    except DecodeError as exc:
        raise BadFrame("the data cannot be decoded: it is not a peer frame") from exc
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
        raise BadFrame("the restart counter or start time in the peer's handshake is out of range")
    return frame


# An optional column is left empty if all its values are the default.


def _encode_writes(columns: peer_pb2.ReplicaWrites, group: list[Any], now: Instant) -> None:
    """Fill all columns except the records, which the caller adds because they may be large."""
    ids, keys, _, deadlines, kinds, versions, owners, admitted, commits = zip(*group, strict=True)
    columns.id.extend(ids)
    columns.key.extend(keys)
    columns.timeout_ms.extend([(at - now) // 1_000 if at > now else 0 for at in deadlines])
    if any(kinds):
        columns.kind.extend(kinds)
    if any(versions):
        columns.version.extend(versions)
    if any(owners):
        columns.fallback_for.extend(owners)
    if True in admitted:
        columns.admitted.extend(admitted)
    if any(commits):
        columns.commit.extend(commits)


def _decode_writes(columns: peer_pb2.ReplicaWrites, now: Instant) -> list[ReplicaWrite]:
    ids, keys, records, timeouts, kinds, *others = columns_of(columns, _WRITES)
    if not all(map(is_storage_key, keys)):
        raise BadFrame("a key is not in the storage key format")
    deadlines = [now + 1_000 * left for left in timeouts]
    rows = zip(ids, keys, records, deadlines, map(_kind_of, kinds), *others, strict=True)
    return [*map(_make, repeat(ReplicaWrite), rows)]


def _with_moments(writes: Sequence[ClientWrite], columns: peer_pb2.Forwards) -> list[ClientWrite]:
    if not len(columns.puts.id) == len(columns.at_ms) == len(columns.admitted):
        raise BadFrame("the columns of forwarded writes have different lengths")
    moments = dict(zip(columns.puts.id, map(Moment, columns.at_ms, columns.admitted), strict=True))
    return [write._replace(moment=moments[write.id]) for write in writes]


def _with_commits(
    writes: Sequence[ClientWrite], failures: list[Failure], columns: peer_pb2.Forwards
) -> list[ClientWrite]:
    """Return forwarded writes with the numbers of their commits. If one write of a commit is among
    `failures`, the others are added there instead.
    """
    if len(columns.puts.id) != len(columns.commit):
        raise BadFrame("the columns of forwarded writes have different lengths")
    commits = dict(zip(columns.puts.id, columns.commit, strict=True))
    failed = {commits[failure.id]: failure for failure in failures}
    valid = []
    for write in writes:
        if not (commit := commits[write.id]):
            valid.append(write)
        elif isinstance(write.operation, Increment | Conditional):
            raise BadFrame(NOT_IN_COMMIT)
        elif commit in failed:
            failures.append(failed[commit]._replace(id=write.id))
        else:
            valid.append(write._replace(commit=commit))
    return valid


def _encode_write_replies(columns: peer_pb2.ReplicaWriteReplies, group: list[Any]) -> None:
    ids, statuses, records, more, unproven = zip(*group, strict=True)
    columns.id.extend(ids)
    if True in unproven:
        columns.unproven.extend(unproven)
    if any(more):
        columns.more.extend(more)
    if any(statuses):
        columns.status.extend(statuses)
    if any(records):
        columns.record.extend(records)


def _decode_write_replies(columns: peer_pb2.ReplicaWriteReplies) -> list[ReplicaWriteReply]:
    ids, statuses, records, more, unproven = columns_of(columns, _WRITE_REPLIES)
    bounded = map(min, more, repeat(FRAME_OPERATIONS_MAX))
    rows = zip(ids, map(_status_of, statuses), records, bounded, unproven, strict=True)
    return [*map(_make, repeat(ReplicaWriteReply), rows)]


def _encode_reads(columns: peer_pb2.ReplicaReads, group: list[Any], now: Instant) -> None:
    ids, keys, deadlines, watermarks, are_fallbacks, are_metadata_only, ballots = zip(
        *group, strict=True
    )
    columns.id.extend(ids)
    columns.key.extend(keys)
    columns.timeout_ms.extend([(at - now) // 1_000 if at > now else 0 for at in deadlines])
    if any(watermarks):
        columns.watermark.extend(watermarks)
    if any(are_fallbacks):
        columns.stand_in.extend(map(int, are_fallbacks))
    if any(are_metadata_only):
        columns.metadata_only.extend(map(int, are_metadata_only))
    if any(ballots):
        columns.ballot.extend(ballots)


def _decode_reads(columns: peer_pb2.ReplicaReads, now: Instant) -> list[ReplicaRead]:
    ids, keys, timeouts, watermarks, *flags, ballots = columns_of(columns, _READS)
    if not {*map(len, ballots)} <= {0, BALLOT_BYTES}:
        raise BadFrame(f"a Paxos ballot must have {BALLOT_BYTES} bytes")
    if not all(map(is_storage_key, keys)):
        raise BadFrame("a key is not in the storage key format")
    try:
        for watermark in filter(None, watermarks):
            open_watermark(watermark)
    except ForgedContext as exc:
        raise BadFrame(str(exc)) from exc
    deadlines = [now + 1_000 * left for left in timeouts]
    are_fallbacks, are_metadata_only = map(bool, flags[0]), map(bool, flags[1])
    rows = zip(
        ids, keys, deadlines, watermarks, are_fallbacks, are_metadata_only, ballots, strict=True
    )
    return [*map(_make, repeat(ReplicaRead), rows)]


def _encode_read_replies(columns: peer_pb2.ReplicaReadReplies, group: list[Any]) -> None:
    ids, statuses, records, covers, marks, behind, lost = zip(*group, strict=True)
    columns.id.extend(ids)
    columns.record.extend(records)
    if any(statuses):
        columns.status.extend(statuses)
    if any(covers):
        columns.covers.extend(map(int, covers))
    if True in behind:
        columns.behind.extend(behind)
    if True in lost:
        columns.lost.extend(lost)
    if any(marks):
        columns.marks.extend(marks)


def _decode_read_replies(columns: peer_pb2.ReplicaReadReplies) -> list[ReplicaReadReply]:
    ids, statuses, records, covers, marks, behind, lost = columns_of(columns, _READ_REPLIES)
    if not {*map(len, marks)} <= {0, MARKS_BYTES}:
        raise BadFrame(f"a replica's Paxos state must have {MARKS_BYTES} bytes")
    rows = zip(
        ids, map(_status_of, statuses), records, map(bool, covers), marks, behind, lost, strict=True
    )
    return [*map(_make, repeat(ReplicaReadReply), rows)]


def _decode_results(columns: kv_pb2.PutResults) -> list[PutResult]:
    ids, contexts, acked, *others = columns_of(columns, _RESULTS)
    return [*map(PutResult, ids, contexts, map(unpack_nodes, acked), *others)]
