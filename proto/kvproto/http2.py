"""HTTP/2 as far as one gRPC stream on a connection of its own needs it, without any I/O.

Decides what bytes to send, and what those that came mean. A message of gRPC's C core costs each end
some 0.2 ms and two changes of threads; an operation between nodes is little else than such
messages. Where a connection carries a single stream, nearly all of HTTP/2 falls away: what is left
costs a tenth (docs/decisions/0018-streams.md).

Laws: what is sent any gRPC implementation understands, and what gRPC's C core sends is understood
here; messages keep their order and come whole, however their bytes are cut; nothing is sent beyond
the other side's windows; whatever comes, memory stays in proportion to MESSAGE_BYTES_MAX.
Tests: tests/unit/test_http2.py; against gRPC's own implementation, tests/unit/test_stream.py.
Source: RFC 9113 (HTTP/2), RFC 7541 (HPACK), gRPC over HTTP/2 (PROTOCOL-HTTP2.md).
Left out: more streams than one, which servers for everybody take over (kvnode.runtime.listener);
compression; padding and priorities are read over.
"""

from __future__ import annotations

from struct import Struct
from typing import Final
from urllib.parse import quote, unquote

from kvproto.frames import (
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
    say_settings,
    settings,
    unpadded,
)
from kvproto.headers import HEADERS_BYTES_MAX, HeaderDecoder, encode_headers
from kvproto.messages import MESSAGE_HEAD, Messages, check_message_size
from kvproto.status import Code, Status

FRAME_BYTES_MAX: Final = 1 << 18
"""Of a frame, either way: large enough to cost little, small enough to be put together at once."""
_DATA = int(Kind.DATA)
_STREAM = 1
"""The one stream's number."""
_FRAME_FIRST = 1 << 14
"""Of a frame, until settings say more; they may not say less."""
_WINDOW_FIRST, _WINDOW_MOST = (1 << 16) - 1, (1 << 31) - 1
_WINDOW_AGAIN = 1 << 30
"""So much is let in again once it has come. What holds a sender up is TCP: the stream is alone."""

_DETAILS_CHARS_MAX = 512
"""Of a status: gRPC takes headers of 8 KiB, and a character may become twelve."""

_heads = Struct(">IBIBI")
"""Both, of a frame that holds a message."""

_CODES = {str(int(code)): code for code in Code}
_RESET_CODES = {7: Code.UNAVAILABLE, 8: Code.CANCELLED}
"""HTTP/2's REFUSED_STREAM and CANCEL; whatever else is INTERNAL."""
_HTTP_CODES = {
    "400": Code.INTERNAL,
    "401": Code.UNAUTHENTICATED,
    "403": Code.PERMISSION_DENIED,
    "404": Code.UNIMPLEMENTED,
    **dict.fromkeys(("429", "502", "503", "504"), Code.UNAVAILABLE),
}
"""What HTTP's status means where there is none of gRPC (its doc/http-grpc-status-mapping.md)."""


class Connection:
    """One end of a connection with one stream.

    The owner gives `receive` what came, and sends what `out` holds after each call.
    """

    def __init__(self, *, is_single: bool = True) -> None:
        """Begin either end; `is_single` announces that there will be no other stream."""
        self._is_single = is_single
        self.out: list[bytes | memoryview] = []
        """To be sent, in this order."""
        self.unsent: list[memoryview] = []
        """What the other side's windows hold up."""
        self.is_met = False
        """Whether the other side's settings have come: it speaks HTTP/2."""
        self.is_heard_out = False
        """Whether the other side has said its last word."""
        self.headers: dict[str, str] | None = None
        """The first that came: a request's, or an answer's."""
        self.status: Status | None = None
        """How the server ended the stream, or either side gave it up."""
        self.pong = 0
        """Number of the last ping that was answered."""
        self.partial_bytes = 0
        """Bytes that are kept of an incomplete message or frame."""
        self._pings = 0
        self._is_client = False
        self._owes_headers = False
        """Whether a server's first are still to go before whatever it says."""
        self._rest = b""
        """Of a frame that came in part."""
        self._messages = Messages()
        self._lacking = 0
        """Bytes that still belong to a frame of data, the rest of which was taken."""
        self._ends_with_it = False
        self._block: bytes | None = None
        """Of headers that came in part."""
        self._block_flags = 0
        self._decoder = HeaderDecoder()
        self._taken = 0
        self._frame_most = _FRAME_FIRST
        self._window_start = _WINDOW_FIRST
        self._window = self._window_all = _WINDOW_FIRST
        """What may be sent: on the stream, which settings may make negative, and on all."""

    # ---- saying --------------------------------------------------------------------------

    def greet(self) -> None:
        """Say the settings that either side begins with."""
        said = {
            HEADER_TABLE: 0,
            ENABLE_PUSH: 0,
            INITIAL_WINDOW: _WINDOW_MOST,
            MAX_FRAME: FRAME_BYTES_MAX,
        }
        if self._is_single:
            said[SINGLE] = 1
        self.out.append(say_settings(said))
        self._let_in(_WINDOW_MOST - _WINDOW_FIRST, 0)

    def ask(
        self,
        path: str,
        authority: str,
        *,
        within_ms: int = 0,
        is_secured: bool = False,
        authorization: str = "",
        cluster_id: bytes = b"",
    ) -> None:
        """Begin as a client: greet, and open the stream.

        Args:
            path: the method's.
            authority: the server's address.
            within_ms: the server is told how long it has; 0: for ever.
            is_secured: whether the connection is encrypted.
            authorization: as HTTP has it; empty: nothing is said of who asks.
            cluster_id: the cluster that the call is meant for; empty: any.
        """
        self._is_client = True
        self.out.append(PREFACE)
        self.greet()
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
        self._say_headers(headers)

    def send(self, message: bytes) -> None:
        """Say a message; what goes beyond the windows is kept until they open."""
        if self._owes_headers:
            self._owes_headers = False
            self._say_headers(_ANSWER)
        length = len(message)
        size = length + MESSAGE_HEAD.size
        if (
            size <= self._window
            and size <= self._window_all
            and size <= self._frame_most
            and not self.unsent
        ):
            # Nearly always, and the same in one step.
            self._window -= size
            self._window_all -= size
            self.out.append(_heads.pack(size << 8, 0, _STREAM, 0, length) + message)
            return
        check_message_size(length)
        self.unsent.append(memoryview(MESSAGE_HEAD.pack(0, length)))
        if message:
            self.unsent.append(memoryview(message))
        self._send_more()

    def finish(self) -> None:
        """Say as a client that no more messages will come."""
        assert not self.unsent, "finished before all was sent"
        self.out.append(frame(Kind.DATA, END_STREAM, _STREAM))

    def end(self, status: Status) -> None:
        """Say as a server how the stream ends. What is still held up is dropped."""
        headers = dict(_ANSWER) if self._owes_headers else {}
        headers["grpc-status"] = str(int(status.code))
        if status.details:
            details = status.details[:_DETAILS_CHARS_MAX]
            headers["grpc-message"] = quote(details, safe=_PLAIN, errors="replace")
        self.unsent.clear()
        self._say_headers(headers, END_STREAM)

    def go_away(self) -> None:
        """Say as a server that the connection is about to end. The one stream may still finish."""
        self.out.append(goaway(_STREAM))

    def ping(self) -> int:
        """Ask whether the other side is there; return the number by which `pong` will tell."""
        self._pings += 1
        self.out.append(frame(Kind.PING, 0, 0, self._pings.to_bytes(_PING_BYTES, "big")))
        return self._pings

    def _say_headers(self, headers: dict[str, str], flags: int = 0) -> None:
        block = encode_headers(headers)
        self.out.append(frame(Kind.HEADERS, flags | END_HEADERS, _STREAM, block))

    def _send_more(self) -> None:
        """Send of what is kept as much as the windows let through."""
        while self.unsent:
            part = self.unsent[0]
            size = min(len(part), self._frame_most, self._window, self._window_all)
            if size <= 0:
                return
            self.out += (HEAD.pack(size << 8, 0, _STREAM), part[:size])
            self._window -= size
            self._window_all -= size
            if size == len(part):
                del self.unsent[0]
            else:
                self.unsent[0] = part[size:]

    def _let_in(self, count: int, stream: int) -> None:
        self.out.append(frame(Kind.WINDOW_UPDATE, 0, stream, count.to_bytes(4, "big")))

    # ---- hearing -------------------------------------------------------------------------

    def receive(self, data: bytes) -> list[bytes]:
        """Take what came, in whatever pieces; return the messages that it completes.

        Raises: ProtocolError, after which the connection is of no use.
        """
        messages: list[bytes] = []
        if self._lacking:
            data = self._take_lacking(data, messages)
            if self.status is not None:
                return messages
        if self._rest:
            data = self._rest + data
        at, end = 0, len(data)
        while end - at >= HEAD_BYTES:
            word, flags, stream = HEAD.unpack_from(data, at)
            size, kind = word >> 8, word & 0xFF
            if size > FRAME_BYTES_MAX:
                # The first letters of a text make such a size.
                raise ProtocolError(f"a frame of {size:,} bytes" if self.is_met else _FOREIGN)
            begin, at_next = at + HEAD_BYTES, at + HEAD_BYTES + size
            if kind == _DATA and stream == _STREAM and (at_next <= end or not flags & PADDED):
                self._take_data(data, begin, at_next, flags, messages)
            elif at_next > end:
                break
            else:
                self._take(kind, flags, stream, data[begin:at_next])
            if self.status is not None:
                return messages
            at = at_next
        self._rest = data[at:]
        self.partial_bytes = self._messages.kept + (end - at if at < end else 0)
        return messages

    def discard_input(self) -> None:
        """Free what is kept of an incomplete message. `receive` must not be called again."""
        self._messages, self._rest, self.partial_bytes = Messages(), b"", 0

    def _take_data(
        self, data: bytes, begin: int, end: int, flags: int, messages: list[bytes]
    ) -> None:
        """Take a frame of data, or what has come of it."""
        if self.headers is None and not self._is_client:
            raise ProtocolError("data before the request's headers")
        if self.is_heard_out:
            raise ProtocolError("data after the end of the stream")
        size = end - begin
        self._taken += size
        if self._taken >= _WINDOW_AGAIN:
            self._let_in(self._taken, 0)
            self._let_in(self._taken, _STREAM)
            self._taken = 0
        if not flags and size >= MESSAGE_HEAD.size and end <= len(data):
            # Nearly always a frame holds a message, and nothing else.
            zipped, length = MESSAGE_HEAD.unpack_from(data, begin)
            if length == size - MESSAGE_HEAD.size and not zipped and self._messages.is_between:
                messages.append(data[begin + MESSAGE_HEAD.size : end])
                return
        payload = data[begin:end]
        messages += self._messages.take(unpadded(payload) if flags & PADDED else payload)
        self._lacking = max(0, end - len(data))
        self._ends_with_it = bool(flags & END_STREAM)
        if self._ends_with_it and not self._lacking:
            self._hear_out({})

    def _take_lacking(self, data: bytes, messages: list[bytes]) -> bytes:
        """Take what belongs to the frame of data that has begun; return what follows it."""
        payload = data[: self._lacking]
        self._lacking -= len(payload)
        messages += self._messages.take(payload)
        if self._ends_with_it and not self._lacking:
            self._hear_out({})
        return data[len(payload) :]

    def _take(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        """Take a frame that is no data."""
        if kind in _OF_A_STREAM and stream != _STREAM:
            raise ProtocolError("more streams than one")
        match kind:
            case Kind.HEADERS | Kind.CONTINUATION:
                self._take_headers(kind, flags, payload)
            case Kind.RST_STREAM:
                code = _RESET_CODES.get(number(payload), Code.INTERNAL)
                self._end_heard(Status(code, "the other side gave the stream up"))
            case Kind.SETTINGS if not flags & ACK:
                self._take_settings(settings(payload))
            case Kind.PING:
                self._take_ping(flags, payload)
            case Kind.GOAWAY if self._is_client and number(payload[:4]) < _STREAM:
                self._end_heard(Status(Code.UNAVAILABLE, "the other side takes no more streams"))
            case Kind.WINDOW_UPDATE:
                self._open_window(stream, number(payload))
            case _:  # another GOAWAY: the stream may end in its own time; kinds that are not known
                pass

    def _take_ping(self, flags: int, payload: bytes) -> None:
        if len(payload) != _PING_BYTES:
            raise ProtocolError("a ping that has not eight bytes")
        if flags & ACK:
            self.pong = int.from_bytes(payload, "big")
        else:
            self.out.append(frame(Kind.PING, ACK, 0, payload))

    def _take_settings(self, said: dict[int, int]) -> None:
        self.is_met = True
        window = _sound(said.get(INITIAL_WINDOW, self._window_start))
        self._window = _sound(self._window + window - self._window_start)
        self._window_start = window
        frame_most = said.get(MAX_FRAME, self._frame_most)
        if frame_most < _FRAME_FIRST:
            raise ProtocolError(f"frames of at most {frame_most:,} bytes are wanted")
        self._frame_most = min(frame_most, FRAME_BYTES_MAX)
        self.out.append(frame(Kind.SETTINGS, ACK, 0))
        self._send_more()

    def _open_window(self, stream: int, count: int) -> None:
        if stream:
            self._window = _sound(self._window + count)
        else:
            self._window_all = _sound(self._window_all + count)
        self._send_more()

    def _take_headers(self, kind: int, flags: int, payload: bytes) -> None:
        if kind == Kind.HEADERS:
            if flags & PADDED:
                payload = unpadded(payload)
            self._block = payload[5:] if flags & PRIORITY else payload
            self._block_flags = flags
        elif self._block is None:
            raise ProtocolError("headers without a beginning")
        else:
            self._block += payload
        if len(self._block) > HEADERS_BYTES_MAX:
            raise ProtocolError("headers without end")
        if flags & END_HEADERS:
            headers = self._decoder.decode(self._block)
            self._block = None
            self._heed(headers, is_last=bool(self._block_flags & END_STREAM))

    def _heed(self, headers: dict[str, str], *, is_last: bool) -> None:
        answer = headers.get(":status", _WELL) if self._is_client else _WELL
        if answer.startswith("1"):
            return  # and the true one follows
        if self.headers is None:
            self.headers = headers
            self._owes_headers = not self._is_client
        if answer != _WELL and "grpc-status" not in headers:
            # A proxy's word, or another server's: what it says besides is for people to read.
            code = _HTTP_CODES.get(answer, Code.UNKNOWN)
            self._end_heard(Status(code, f"{_UNTOLD}, but HTTP's {answer}"))
        elif is_last:
            self._hear_out(headers)

    def _hear_out(self, headers: dict[str, str]) -> None:
        """The other side has said its last word, with which a server says how the stream ends."""
        self.is_heard_out = True
        code = _CODES.get(headers.get("grpc-status", ""), Code.UNKNOWN)
        if not self._messages.is_between and (code is Code.OK or not self._is_client):
            raise ProtocolError("the last message is cut off")
        if self._is_client:
            untold = "" if "grpc-status" in headers else _UNTOLD
            self._end_heard(Status(code, unquote(headers.get("grpc-message", untold))))

    def _end_heard(self, status: Status) -> None:
        self.is_heard_out = True
        if self.status is None:
            self.status = status


_FOREIGN = "whoever is there does not speak HTTP/2"
_UNTOLD = "whoever is there speaks HTTP/2, and gave no gRPC status"
CLUSTER_HEADER = "kvnode-cluster"
"""The metadata in which a unary call names the cluster that it is meant for."""
_KIND = "application/grpc"
_WELL = "200"
_ANSWER = {":status": _WELL, "content-type": _KIND}
_PLAIN = " !\"#$&'()*+,/:;<=>?@[\\]^`{|}"
"""What gRPC leaves as it is in a status's details, beside letters and digits."""
_PING_BYTES = 8
_OF_A_STREAM = (Kind.DATA, Kind.HEADERS, Kind.RST_STREAM, Kind.CONTINUATION)


def _sound(window: int) -> int:
    if window > _WINDOW_MOST:
        raise ProtocolError("a window without end")
    return window
