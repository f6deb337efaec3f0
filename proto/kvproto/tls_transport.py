"""TLS between a connection and who speaks on it: a protocol to what is below, a transport to what
is above.

Not asyncio's own, which drops a connection that fails without the alert that tells the other side
why, and tells this side nothing; nor can it begin with bytes that have come already.

Laws: what is written before both sides have met leaves once they have; what was refused is told on
both sides, by name; nothing is kept here: how fast may be written is for what is below to say.
Tests: tests/unit/test_tls_transport.py. Source: RFC 8446 (TLS 1.3); Python's ssl, "Memory BIO
Support".
Left out: whose certificates are believed (kvproto.tls).
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, cast

from kvproto.status import Code, StreamEnded

HANDSHAKE: Final = 0x16
"""The first byte of whoever speaks TLS."""
NO_TLS: Final = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\nthis port speaks no TLS\n"
"""What one who speaks TLS is told where nobody does: their library takes it for what it is."""
_READ_BYTES = 1 << 14
"""The most that one TLS record holds."""
_FEED_BYTES = 1 << 16
"""Input is given to OpenSSL in pieces of this size, because its buffer never shrinks again."""

_OURS = "the other side refuses our certificate"
_REASONS = {
    "HTTP_REQUEST": "the other side speaks no TLS",
    "WRONG_VERSION_NUMBER": "the other side speaks no TLS",
    "PACKET_LENGTH_TOO_LONG": "the other side speaks no TLS",
    "RECORD_LAYER_FAILURE": "the other side speaks no TLS",
    "UNSUPPORTED_PROTOCOL": "the other side speaks TLS older than 1.2",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the other side does not speak our versions of TLS",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": f"{_OURS}: it has expired",
    "TLSV1_ALERT_UNKNOWN_CA": f"{_OURS}: it is of an authority that is not known there",
    "TLSV1_ALERT_DECRYPT_ERROR": f"{_OURS}: it is of another authority of the same name",
    "SSLV3_ALERT_BAD_CERTIFICATE": f"{_OURS}: it names somebody else",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": _OURS,
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": f"{_OURS}: it is for something else",
}


class HandshakeFailed(StreamEnded):
    """Two sides have not met by TLS."""


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """One end of a connection.

    Args:
        above: who speaks on it.
        context: what is shown, and who is believed.
        host: whom the other side's certificate must name; None: this is the server.
    """

    def __init__(
        self, above: asyncio.Protocol, context: ssl.SSLContext, *, host: str | None
    ) -> None:
        super().__init__()
        self._above: asyncio.Protocol = above
        self._below: asyncio.Transport
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._in, self._out, server_side=host is None, server_hostname=host
        )
        self._is_server = host is None
        self._unsaid: list[bytes] | None = []
        """Written before both have met; None: they have."""
        self._why: HandshakeFailed | None = None
        self._is_lost = False
        self._is_over = False
        """Whether TLS has failed or the connection is lost, so that `_tls` is of no use."""

    # ---- what is below says --------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """There is a connection: begin to meet."""
        self._below = cast("asyncio.Transport", transport)
        self._above.connection_made(self)
        self._meet(b"")

    def data_received(self, data: bytes) -> None:
        """Take what came."""
        if self._is_over:
            return  # Nothing after a failure can be decrypted, so none of it is kept.
        if self._unsaid is None:
            self._read(data)
        else:
            self._meet(data)

    def pause_writing(self) -> None:
        """Too much is unsent."""
        self._above.pause_writing()

    def resume_writing(self) -> None:
        """There is room again."""
        self._above.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """The connection is gone."""
        why = self._why or exc
        if not self._is_lost:
            # The garbage collector does not see OpenSSL's buffers, and would free them too late.
            del self._tls, self._in, self._out
        self._is_lost = self._is_over = True
        self._above.connection_lost(why)

    # ---- who is above asks ---------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send."""
        if self._unsaid is not None:
            self._unsaid.append(bytes(data))
            return
        if self._is_over or self._below.is_closing():
            return
        left = memoryview(data)
        while left:  # a record at a time
            left = left[self._tls.write(left) :]
        self._below.write(self._out.read())

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        """Send what belongs together: small pieces share a record."""
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        """Hang up once all is sent; the other side can tell that from a cut."""
        if self._unsaid is None and not self._is_over and not self._below.is_closing():
            with suppress(ssl.SSLError):  # whose answer is not waited for
                self._tls.unwrap()
            self._flush()
        self._below.close()

    def abort(self) -> None:
        """Hang up at once."""
        self._below.abort()

    def is_closing(self) -> bool:
        """Say whether it ends."""
        return self._below.is_closing()

    def pause_reading(self) -> None:
        """Take nothing more for now. All that has come was handed on."""
        self._below.pause_reading()

    def resume_reading(self) -> None:
        """Take from the connection again."""
        self._below.resume_reading()

    def is_reading(self) -> bool:
        """Say whether it is taken from."""
        return self._below.is_reading()

    def get_write_buffer_size(self) -> int:
        """Return how many bytes are unsent."""
        return self._below.get_write_buffer_size() + sum(map(len, self._unsaid or ()))

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Have somebody else speak on it."""
        self._above = cast("asyncio.Protocol", protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return who speaks on it."""
        return self._above

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the other side's certificate as `peercert`; the rest is what is below's."""
        if name == "peercert":
            has_met = self._unsaid is None and not self._is_lost
            return (self._tls.getpeercert() if has_met else None) or default
        return self._below.get_extra_info(name, default)

    # ---- inside --------------------------------------------------------------------------

    def _meet(self, data: bytes) -> None:
        while True:
            self._in.write(data[:_FEED_BYTES])
            data = data[_FEED_BYTES:]
            try:
                self._tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                self._flush()
                if not data:
                    return
            except ssl.SSLError as error:
                self._part(error)
                return
        unsaid, self._unsaid = self._unsaid, None
        self._flush()
        if unsaid:
            self.writelines(unsaid)
        self._read(data)

    def _read(self, data: bytes) -> None:
        """Hand on all that has come whole."""
        told: list[bytes] = []
        try:
            while True:
                self._in.write(data[:_FEED_BYTES])
                data = data[_FEED_BYTES:]
                try:
                    while self._in.pending or self._tls.pending():
                        told.append(self._tls.read(_READ_BYTES))
                        if not told[-1]:
                            data = b""
                            break
                except ssl.SSLWantReadError:
                    pass  # The rest of the record is still to come.
                if not data:
                    break
        except ssl.SSLError as error:
            self._part(error)
            return
        self._flush()  # keys may have been renewed
        is_over = bool(told) and not told[-1]
        if data := told[0] if len(told) == 1 else b"".join(told):
            self._above.data_received(data)
        if is_over and not self._below.is_closing():
            self.close()

    def _part(self, error: ssl.SSLError) -> None:
        """Tell the other side why, and hang up."""
        self._why, self._is_over = HandshakeFailed(*_told(error)), True
        self._flush()
        if self._is_server and self._below.can_write_eof():
            self._below.write_eof()  # to close with something unread would take it back
        else:
            self._below.close()

    def _flush(self) -> None:
        if self._out.pending and not self._below.is_closing():
            self._below.write(self._out.read())


def _told(error: ssl.SSLError) -> tuple[Code, str]:
    """Return what a failure means. UNAUTHENTICATED: nobody there would take us."""
    if isinstance(error, ssl.SSLCertVerificationError):
        why = error.verify_message.rstrip(".")
        return Code.FAILED_PRECONDITION, f"the other side's certificate is refused: {why}"
    reason = error.reason or str(error)
    text = _REASONS.get(reason, f"TLS fails: {reason.replace('_', ' ').lower()}")
    return (Code.UNAUTHENTICATED if text.startswith(_OURS) else Code.FAILED_PRECONDITION), text
