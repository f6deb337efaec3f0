"""A TLS layer for asyncio: a protocol to the socket below it, and a transport to the protocol
above.

asyncio's own TLS layer is not used because it drops a failed connection without sending the alert,
and without reporting the reason locally. It also cannot start with bytes that were already read.

Invariants:
- Data that is written during the handshake is sent when the handshake completes.
- Both sides learn the reason for a failed handshake.
- No data is buffered here after the handshake: flow control is left to the transport below.

See RFC 8446 (TLS 1.3), and "Memory BIO Support" in the documentation of Python's ssl module.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, cast

from kvproto.transport.receive_buffer import BufferedReceiver
from kvproto.transport.status import Code, StreamEnded

HANDSHAKE: Final = 0x16
"""The first byte of a TLS connection."""
NO_TLS: Final = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\nthis port speaks no TLS\n"
"""The reply to a TLS client on a plaintext port. TLS libraries recognize it as not being TLS."""
_READ_BYTES = 1 << 14
"""The maximum payload of one TLS record."""
_FEED_BYTES = 1 << 16
"""Input is given to OpenSSL in pieces of this size, because its buffer never shrinks again."""

_OURS = "the peer rejected our certificate"
_REASONS = {
    "HTTP_REQUEST": "the peer does not use TLS",
    "WRONG_VERSION_NUMBER": "the peer does not use TLS",
    "PACKET_LENGTH_TOO_LONG": "the peer does not use TLS",
    "RECORD_LAYER_FAILURE": "the peer does not use TLS",
    "UNSUPPORTED_PROTOCOL": "the peer uses a TLS version older than 1.2",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the peer supports none of our TLS versions",
}
_REJECTIONS = {
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": f"{_OURS}: it has expired",
    "TLSV1_ALERT_UNKNOWN_CA": f"{_OURS}: it does not trust the issuing authority",
    "TLSV1_ALERT_DECRYPT_ERROR": f"{_OURS}: its issuer is another authority of the same name",
    "SSLV3_ALERT_BAD_CERTIFICATE": f"{_OURS}: it was issued for a different name",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": _OURS,
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": f"{_OURS}: it was issued for a different purpose",
}


class HandshakeFailed(StreamEnded):
    """The TLS handshake failed."""


class TlsTransport(asyncio.Transport, BufferedReceiver):
    """One end of a TLS connection.

    Args:
        above: The application protocol.
        context: The certificate to present, and the authorities to trust.
        host: The name that the server's certificate must have; None if this end is the server.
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
        self._early_data: list[bytes] | None = []
        """The data written during the handshake; None once the handshake has completed."""
        self._why: HandshakeFailed | None = None
        self._is_lost = False
        self._is_over = False
        """Whether TLS has failed or the connection is lost, so that `_tls` must no longer be
        used.
        """

    # ---- asyncio.Protocol, called by the transport below ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake."""
        self._below = cast("asyncio.Transport", transport)
        self._above.connection_made(self)
        self._handshake(b"")

    def data_received(self, data: bytes) -> None:
        """Process incoming encrypted bytes."""
        if self._is_over:
            return  # Data that arrives after a TLS failure cannot be decrypted, so drop it.
        if self._early_data is None:
            self._read(data)
        else:
            self._handshake(data)

    def eof_received(self) -> bool:
        """Report the end of the input, and return whether the protocol above still has output."""
        return not self._is_over and bool(self._above.eof_received())

    def pause_writing(self) -> None:
        """Tell the protocol above that the send buffer is full."""
        self._above.pause_writing()

    def resume_writing(self) -> None:
        """Tell the protocol above that the send buffer has drained."""
        self._above.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the closed connection to the protocol above, and free the TLS state.

        During the report, that protocol can still pass the socket's last input to `data_received`.
        """
        self._above.connection_lost(self._why or exc)
        if not self._is_lost:
            # The garbage collector does not see OpenSSL's buffers, and would free them too late.
            del self._tls, self._in, self._out
        self._is_lost = self._is_over = True

    # ---- asyncio.Transport, called by the protocol above ----

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send data, or buffer it until the handshake completes."""
        if self._early_data is not None:
            self._early_data.append(bytes(data))
            return
        if self._is_over or self._below.is_closing():
            return
        left = memoryview(data)
        while left:  # encrypt one TLS record at a time
            left = left[self._tls.write(left) :]
        self._below.write(self._out.read())

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        """Send several buffers together, so that small ones share a TLS record."""
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        """Send close_notify, and close the connection once all data is sent."""
        if self._early_data is None and not self._is_over and not self._below.is_closing():
            with suppress(ssl.SSLError):  # do not wait for the peer's close_notify
                self._tls.unwrap()
            self._flush()
        self._below.close()

    def write_eof(self) -> None:
        """Send close_notify and close the sending half. Further input is discarded."""
        if self._early_data is None and not self._is_over and not self._below.is_closing():
            with suppress(ssl.SSLError):  # do not wait for the peer's close_notify
                self._tls.unwrap()
            self._flush()
        self._is_over = True
        self._below.write_eof()

    def abort(self) -> None:
        """Close the connection at once."""
        self._below.abort()

    def is_closing(self) -> bool:
        """Return whether the connection is closing or closed."""
        return self._below.is_closing()

    def pause_reading(self) -> None:
        """Pause reading. All data received so far has already been delivered."""
        self._below.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading."""
        self._below.resume_reading()

    def is_reading(self) -> bool:
        """Return whether the transport is reading."""
        return self._below.is_reading()

    def get_write_buffer_size(self) -> int:
        """Return how many bytes are unsent."""
        return self._below.get_write_buffer_size() + sum(map(len, self._early_data or ()))

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the limits for flow control, which the transport below applies."""
        self._below.set_write_buffer_limits(high, low)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the application protocol."""
        self._above = cast("asyncio.Protocol", protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the application protocol."""
        return self._above

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the peer's certificate for `peercert`, and delegate all other names."""
        if name == "peercert":
            is_established = self._early_data is None and not self._is_lost
            return (self._tls.getpeercert() if is_established else None) or default
        return self._below.get_extra_info(name, default)

    # ---- internals ----

    def _handshake(self, data: bytes) -> None:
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
                self._fail(error)
                return
        early_data, self._early_data = self._early_data, None
        self._flush()
        if early_data:
            self.writelines(early_data)
        self._read(data)

    def _read(self, data: bytes) -> None:
        """Decrypt and deliver all complete records."""
        chunks: list[bytes] = []
        try:
            while True:
                self._in.write(data[:_FEED_BYTES])
                data = data[_FEED_BYTES:]
                try:
                    while self._in.pending or self._tls.pending():
                        chunks.append(self._tls.read(_READ_BYTES))
                        if not chunks[-1]:
                            data = b""
                            break
                except ssl.SSLWantReadError:
                    pass  # The rest of the record is still to come.
                if not data:
                    break
        except ssl.SSLError as error:
            self._fail(error)
            return
        self._flush()  # a TLS 1.3 key update from the peer may need a reply
        is_over = bool(chunks) and not chunks[-1]
        if data := chunks[0] if len(chunks) == 1 else b"".join(chunks):
            self._above.data_received(data)
        if is_over and not self._below.is_closing() and not self.eof_received():
            self.close()

    def _fail(self, error: ssl.SSLError) -> None:
        """Send the TLS alert for an error, and close the connection."""
        self._why, self._is_over = HandshakeFailed(*_status_of(error)), True
        self._flush()
        if self._is_server and self._below.can_write_eof():
            self._below.write_eof()  # closing with unread data could discard the alert
        else:
            self._below.close()

    def _flush(self) -> None:
        if self._out.pending and not self._below.is_closing():
            self._below.write(self._out.read())


def _status_of(error: ssl.SSLError) -> tuple[Code, str]:
    """Return the status for a TLS error. UNAUTHENTICATED means the peer rejected our
    certificate.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        why = error.verify_message.rstrip(".")
        return Code.FAILED_PRECONDITION, f"the peer's certificate was rejected: {why}"
    reason = error.reason or str(error)
    if reason in _REJECTIONS:
        return Code.UNAUTHENTICATED, _REJECTIONS[reason]
    text = _REASONS.get(reason, f"TLS error: {reason.replace('_', ' ').lower()}")
    return Code.FAILED_PRECONDITION, text
