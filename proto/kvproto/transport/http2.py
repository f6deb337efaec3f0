"""The subset of HTTP/2 that one gRPC stream on a dedicated connection needs, without any I/O.

With gRPC's C core, each message costs each end about 0.2 ms and two thread switches, and an
operation between nodes consists of little else. A connection with a single stream needs very little
of HTTP/2, and this implementation costs a tenth as much.
See docs/decisions/0018-own-grpc-transport.md.

Invariants:
- Any gRPC implementation understands what is sent, and whatever gRPC's C core sends is understood.
- Messages are delivered whole and in order, however their bytes are split.
- Nothing is sent beyond the peer's flow-control windows.
- For any input, memory use is proportional to MESSAGE_BYTES_MAX.

Connections with several streams go to the general gRPC server (kvnode.runtime.listener).
Compression is not supported, and padding and priorities are skipped.

See RFC 9113 (HTTP/2), RFC 7541 (HPACK) and gRPC's PROTOCOL-HTTP2.md.
"""

from __future__ import annotations

from struct import Struct
from typing import Final
from urllib.parse import quote, unquote

from kvproto.formats.reasons import REASON_TRAILER, Reason, decode_reason
from kvproto.transport.frames import (
    ACK,
    ENABLE_PUSH,
    END_HEADERS,
    END_STREAM,
    HEAD,
    HEAD_BYTES,
    HEADER_TABLE,
    INITIAL_WINDOW,
    MAX_FRAME,
    PADDED,
    PREFACE,
    PRIORITY,
    SINGLE,
    Kind,
    ProtocolError,
    frame,
    goaway,
    number,
    settings,
    settings_frame,
    unpadded,
)
from kvproto.transport.headers import HEADERS_BYTES_MAX, HeaderDecoder, encode_headers
from kvproto.transport.messages import MESSAGE_HEAD, Messages, check_message_size
from kvproto.transport.status import Code, Status

FRAME_BYTES_MAX: Final = 1 << 18
"""The maximum frame size in both directions: large enough for low overhead, small enough to
buffer.
"""
_DATA = int(Kind.DATA)
_PREFIX_BYTES = MESSAGE_HEAD.size
_STREAM = 1
"""The id of the only stream."""
_FRAME_FIRST = 1 << 14
"""HTTP/2's initial maximum frame size in bytes. A SETTINGS frame can only raise it."""
_WINDOW_FIRST, _WINDOW_MOST = (1 << 16) - 1, (1 << 31) - 1
_WINDOW_AGAIN = 1 << 30
"""The number of received bytes after which the HTTP/2 receive window is replenished.

The window can be this large because, with only one stream, TCP provides the backpressure.
"""

_DETAILS_CHARS_MAX = 512
"""The length limit for a status message. gRPC accepts 8 KiB of headers, and one character can take
twelve bytes when escaped.
"""

_heads = Struct(">IBIBI")
"""A frame header followed by a gRPC message header."""

_CODES = {str(int(code)): code for code in Code}
_RESET_CODES = {7: Code.UNAVAILABLE, 8: Code.CANCELLED}
"""The status codes for HTTP/2's REFUSED_STREAM and CANCEL. Any other reset is INTERNAL."""
_HTTP_CODES = {
    "400": Code.INTERNAL,
    "401": Code.UNAUTHENTICATED,
    "403": Code.PERMISSION_DENIED,
    "404": Code.UNIMPLEMENTED,
    **dict.fromkeys(("429", "502", "503", "504"), Code.UNAVAILABLE),
}
"""The gRPC code for an HTTP status without a gRPC status (gRPC's http-grpc-status-mapping.md)."""


class Connection:
    """One end of an HTTP/2 connection with a single stream.

    The caller passes incoming bytes to `receive`, and sends the contents of `out` after each call.
    """

    def __init__(self, *, is_single: bool = True) -> None:
        """Create the client's or the server's end of a connection.

        `is_single` announces to the peer that the connection will carry only one stream.
        """
        self._is_single = is_single
        self.out: list[bytes | memoryview] = []
        """The bytes that the caller must send, in order."""
        self.unsent: list[memoryview] = []
        """The data that is waiting for the peer's flow-control windows."""
        self.has_settings = False
        """Whether the peer's settings have arrived, which proves that it uses HTTP/2."""
        self.has_peer_ended = False
        """Whether the peer has ended its side of the stream."""
        self.headers: dict[str, str] | None = None
        """The first headers received: the request's on a server, the response's on a client."""
        self.status: Status | None = None
        """The status with which the server ended the stream, or with which the peer reset it."""
        self.pong = 0
        """The sequence number of the last ping that the peer has acknowledged."""
        self.partial_bytes = 0
        """The number of bytes that are buffered for an incomplete message or frame."""
        self._pings = 0
        self._is_client = False
        self._must_send_headers = False
        """Whether a server still has to send its response headers."""
        self._rest = b""
        """The bytes received so far of a frame that is still incomplete."""
        self._messages = Messages()
        self._frame_missing = 0
        """The number of bytes that are still missing from the partly received DATA frame."""
        self._frame_ends_stream = False
        self._block: bytes | None = None
        """The start of an incomplete header block."""
        self._block_flags = 0
        self._decoder = HeaderDecoder()
        self._taken = 0
        self._frame_max = _FRAME_FIRST
        self._window_start = _WINDOW_FIRST
        self._window = self._connection_window = _WINDOW_FIRST
        """The bytes that flow control still allows us to send, on the stream and on the connection.

        A SETTINGS frame can make the stream's window negative.
        """

    # ---- sending ----

    def send_settings(self) -> None:
        """Send the initial settings."""
        values = {
            HEADER_TABLE: 0,
            ENABLE_PUSH: 0,
            INITIAL_WINDOW: _WINDOW_MOST,
            MAX_FRAME: FRAME_BYTES_MAX,
        }
        if self._is_single:
            values[SINGLE] = 1
        self.out.append(settings_frame(values))
        self._send_window_update(_WINDOW_MOST - _WINDOW_FIRST, 0)

    def open_request(
        self,
        path: str,
        authority: str,
        *,
        within_ms: int = 0,
        is_secured: bool = False,
        authorization: str = "",
        cluster_id: bytes = b"",
    ) -> None:
        """Start as a client: send the preface and settings, and open the stream.

        Args:
            path: The path of the gRPC method.
            authority: The server's address.
            within_ms: The timeout to send to the server; 0 for none.
            is_secured: Whether the connection uses TLS.
            authorization: The value of the Authorization header; empty to omit it.
            cluster_id: The cluster that the call is meant for; empty for any.
        """
        self._is_client = True
        self.out.append(PREFACE)
        self.send_settings()
        headers = {
            ":method": "POST",
            ":scheme": "https" if is_secured else "http",
            ":path": path,
            ":authority": authority,
            "te": "trailers",
            "content-type": _KIND,
        }
        if within_ms:
            headers["grpc-timeout"] = f"{within_ms}m"
        if authorization:
            headers["authorization"] = authorization
        if cluster_id:
            headers[CLUSTER_HEADER] = cluster_id.hex()
        self._send_headers(headers)

    def send(self, message: bytes) -> None:
        """Send a message. The part that exceeds the flow-control windows is buffered until they
        open.
        """
        if self._must_send_headers:
            self._must_send_headers = False
            self._send_headers(_ANSWER)
        length = len(message)
        size = length + _PREFIX_BYTES
        if (
            size <= self._window
            and size <= self._connection_window
            and size <= self._frame_max
            and not self.unsent
        ):
            # The common case: the whole message fits in one frame.
            self._window -= size
            self._connection_window -= size
            self.out.append(_heads.pack(size << 8, 0, _STREAM, 0, length) + message)
            return
        check_message_size(length)
        self.unsent.append(memoryview(MESSAGE_HEAD.pack(0, length)))
        if message:
            self.unsent.append(memoryview(message))
        self._send_more()

    def finish(self) -> None:
        """As a client, end the request stream."""
        assert not self.unsent, "the request stream was ended while messages were still unsent"
        self.out.append(frame(Kind.DATA, END_STREAM, _STREAM))

    def end(self, status: Status) -> None:
        """As a server, end the stream with a status. Buffered data is dropped."""
        headers = dict(_ANSWER) if self._must_send_headers else {}
        headers["grpc-status"] = str(int(status.code))
        if status.details:
            details = status.details[:_DETAILS_CHARS_MAX]
            headers["grpc-message"] = quote(details, safe=_PLAIN, errors="replace")
            headers[REASON_TRAILER] = status.reason.value
        self.unsent.clear()
        self._send_headers(headers, END_STREAM)

    def go_away(self) -> None:
        """As a server, announce that the connection is closing. The stream may still finish."""
        self.out.append(goaway(_STREAM))

    def ping(self) -> int:
        """Send a ping and return its sequence number. `pong` reaches that number on
        acknowledgement.
        """
        self._pings += 1
        self.out.append(frame(Kind.PING, 0, 0, self._pings.to_bytes(_PING_BYTES, "big")))
        return self._pings

    def _send_headers(self, headers: dict[str, str], flags: int = 0) -> None:
        block = encode_headers(headers)
        self.out.append(frame(Kind.HEADERS, flags | END_HEADERS, _STREAM, block))

    def _send_more(self) -> None:
        """Send as much buffered data as the flow-control windows allow."""
        while self.unsent:
            part = self.unsent[0]
            size = min(len(part), self._frame_max, self._window, self._connection_window)
            if size <= 0:
                return
            self.out += (HEAD.pack(size << 8, 0, _STREAM), part[:size])
            self._window -= size
            self._connection_window -= size
            if size == len(part):
                del self.unsent[0]
            else:
                self.unsent[0] = part[size:]

    def _send_window_update(self, count: int, stream: int) -> None:
        self.out.append(frame(Kind.WINDOW_UPDATE, 0, stream, count.to_bytes(4, "big")))

    # ---- receiving ----

    def receive(self, data: bytes) -> list[bytes]:
        """Process incoming bytes, and return the messages that they complete.

        Raises:
            ProtocolError: The input is invalid. The connection cannot be used afterwards.
        """
        messages: list[bytes] = []
        at = 0
        if self._frame_missing:
            at = self._take_rest_of_frame(data, messages)
            if self.status is not None:
                return messages
        elif self._rest:
            data = self._rest + data
        end = len(data)
        while end - at >= HEAD_BYTES:
            word, flags, stream = HEAD.unpack_from(data, at)
            size, kind = word >> 8, word & 0xFF
            if size > FRAME_BYTES_MAX:
                # A peer that sends text instead of HTTP/2 appears to announce such a huge frame.
                raise ProtocolError(
                    f"a frame of {size:,} bytes is too large" if self.has_settings else _FOREIGN
                )
            begin, at_next = at + HEAD_BYTES, at + HEAD_BYTES + size
            is_data = kind == _DATA and stream == _STREAM
            if (
                is_data
                and not flags
                and begin + _PREFIX_BYTES <= at_next <= end
                and MESSAGE_HEAD.unpack_from(data, begin) == (0, size - _PREFIX_BYTES)
                and self._messages.is_between
                and self.headers is not None
                and not self.has_peer_ended
            ):
                # The common case: the frame holds exactly one uncompressed message.
                messages.append(data[begin + _PREFIX_BYTES : at_next])
                self._taken += size
            elif is_data and (at_next <= end or not flags & PADDED):
                self._take_data(data, begin, at_next, flags, messages)
            elif at_next > end:
                break
            else:
                self._take(kind, flags, stream, data[begin:at_next])
            if self.status is not None:
                return messages
            at = at_next
        if self._taken >= _WINDOW_AGAIN:
            self._replenish_window()
        self._rest = data[at:]
        self.partial_bytes = self._messages.kept + (end - at if at < end else 0)
        return messages

    def discard_input(self) -> None:
        """Free the buffers of an incomplete message. `receive` must not be called afterwards."""
        self._messages, self._rest, self.partial_bytes = Messages(), b"", 0

    def _replenish_window(self) -> None:
        self._send_window_update(self._taken, 0)
        self._send_window_update(self._taken, _STREAM)
        self._taken = 0

    def _take_data(
        self, data: bytes, begin: int, end: int, flags: int, messages: list[bytes]
    ) -> None:
        """Process a DATA frame, or the part of it that has arrived."""
        if self.headers is None and not self._is_client:
            raise ProtocolError("data before the request's headers")
        if self.has_peer_ended:
            raise ProtocolError("data after the end of the stream")
        self._taken += end - begin
        payload = unpadded(data[begin:end]) if flags & PADDED else _part(data, begin, end)
        messages += self._messages.take(payload)
        self._frame_missing = max(0, end - len(data))
        self._frame_ends_stream = bool(flags & END_STREAM)
        if self._frame_ends_stream and not self._frame_missing:
            self._on_end_of_stream({})

    def _take_rest_of_frame(self, data: bytes, messages: list[bytes]) -> int:
        """Process the rest of the current DATA frame, and return the offset after it."""
        payload = _part(data, 0, self._frame_missing)
        self._frame_missing -= len(payload)
        messages += self._messages.take(payload)
        if self._frame_ends_stream and not self._frame_missing:
            self._on_end_of_stream({})
        return len(payload)

    def _take(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        """Process any frame except a DATA frame of the connection's one stream."""
        if kind in _OF_A_STREAM and stream != _STREAM:
            raise ProtocolError("the peer used more than one stream")
        match kind:
            case Kind.HEADERS | Kind.CONTINUATION:
                self._take_headers(kind, flags, payload)
            case Kind.RST_STREAM:
                code = _RESET_CODES.get(number(payload), Code.INTERNAL)
                self._set_status(Status(code, "the peer aborted the stream"))
            case Kind.SETTINGS if not flags & ACK:
                self._take_settings(settings(payload))
            case Kind.PING:
                self._take_ping(flags, payload)
            case Kind.GOAWAY if self._is_client and number(payload[:4]) < _STREAM:
                self._set_status(Status(Code.UNAVAILABLE, "the peer accepts no new streams"))
            case Kind.WINDOW_UPDATE:
                self._open_window(stream, number(payload))
            case _:  # a GOAWAY that lets the stream finish, or an unknown frame type
                pass

    def _take_ping(self, flags: int, payload: bytes) -> None:
        if len(payload) != _PING_BYTES:
            raise ProtocolError("a ping's payload must be eight bytes")
        if flags & ACK:
            self.pong = int.from_bytes(payload, "big")
        else:
            self.out.append(frame(Kind.PING, ACK, 0, payload))

    def _take_settings(self, values: dict[int, int]) -> None:
        self.has_settings = True
        window = _checked_window(values.get(INITIAL_WINDOW, self._window_start))
        self._window = _checked_window(self._window + window - self._window_start)
        self._window_start = window
        frame_max = values.get(MAX_FRAME, self._frame_max)
        if frame_max < _FRAME_FIRST:
            raise ProtocolError(
                f"the peer's maximum frame size of {frame_max:,} bytes is too small"
            )
        self._frame_max = min(frame_max, FRAME_BYTES_MAX)
        self.out.append(frame(Kind.SETTINGS, ACK, 0))
        self._send_more()

    def _open_window(self, stream: int, count: int) -> None:
        if stream:
            self._window = _checked_window(self._window + count)
        else:
            self._connection_window = _checked_window(self._connection_window + count)
        self._send_more()

    def _take_headers(self, kind: int, flags: int, payload: bytes) -> None:
        if kind == Kind.HEADERS:
            if flags & PADDED:
                payload = unpadded(payload)
            self._block = payload[5:] if flags & PRIORITY else payload
            self._block_flags = flags
        elif self._block is None:
            raise ProtocolError("CONTINUATION frame without a HEADERS frame")
        else:
            self._block += payload
        if len(self._block) > HEADERS_BYTES_MAX:
            raise ProtocolError("the header block is too large")
        if flags & END_HEADERS:
            headers = self._decoder.decode(self._block)
            self._block = None
            self._on_headers(headers, is_last=bool(self._block_flags & END_STREAM))

    def _on_headers(self, headers: dict[str, str], *, is_last: bool) -> None:
        answer = headers.get(":status", _HTTP_OK) if self._is_client else _HTTP_OK
        if answer.startswith("1"):
            return  # an interim response: the final one follows
        if self.headers is None:
            self.headers = headers
            self._must_send_headers = not self._is_client
        if answer != _HTTP_OK and "grpc-status" not in headers:
            # The response is from a proxy or another kind of server, so its body is not gRPC.
            code = _HTTP_CODES.get(answer, Code.UNKNOWN)
            self._set_status(Status(code, f"{_NO_GRPC_STATUS} (HTTP status {answer})"))
        elif is_last:
            self._on_end_of_stream(headers)

    def _on_end_of_stream(self, headers: dict[str, str]) -> None:
        """Handle the end of the peer's stream. A server's trailers contain the status."""
        self.has_peer_ended = True
        code = _CODES.get(headers.get("grpc-status", ""), Code.UNKNOWN)
        if not self._messages.is_between and (code is Code.OK or not self._is_client):
            raise ProtocolError("the last message is truncated")
        if self._is_client:
            default = "" if "grpc-status" in headers else _NO_GRPC_STATUS
            details = unquote(headers.get("grpc-message", default))
            reason = decode_reason(headers.get(REASON_TRAILER, ""))
            if code is Code.RESOURCE_EXHAUSTED and "message larger than max" in details:
                reason = Reason.REQUEST_TOO_LARGE  # The gRPC library sends it, without a reason.
            self._set_status(Status(code, details, reason))

    def _set_status(self, status: Status) -> None:
        self.has_peer_ended = True
        if self.status is None:
            self.status = status


_FOREIGN = "the peer does not speak HTTP/2; check the address and port"
_NO_GRPC_STATUS = "the peer speaks HTTP/2, but returned no gRPC status"
CLUSTER_HEADER = "kvnode-cluster"
"""The gRPC metadata key under which a unary call sends the id of its target cluster."""
_KIND = "application/grpc"
_HTTP_OK = "200"
_ANSWER = {":status": _HTTP_OK, "content-type": _KIND}
_PLAIN = " !\"#$&'()*+,/:;<=>?@[\\]^`{|}"
"""The punctuation that gRPC does not escape in a status message."""
_PING_BYTES = 8
_OF_A_STREAM = (Kind.DATA, Kind.HEADERS, Kind.RST_STREAM, Kind.CONTINUATION)


def _part(data: bytes, begin: int, end: int) -> bytes | memoryview:
    """Return a part of `data`. A small part is copied, so that it does not keep the rest alive."""
    view = memoryview(data)[begin:end]
    return view if 2 * len(view) >= len(data) else bytes(view)


def _checked_window(window: int) -> int:
    if window > _WINDOW_MOST:
        raise ProtocolError("flow-control window overflow")
    return window
