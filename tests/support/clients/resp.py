"""A small Redis client for tests, which shows replies as they are on the wire."""

from __future__ import annotations

import socket
import ssl
from typing import Any, NamedTuple, Self

import hiredis

INCOMPLETE = object()


class Error(NamedTuple):
    """An error reply. It is returned like any other reply, and not raised."""

    text: str

    @property
    def code(self) -> str:
        return self.text.partition(" ")[0]


def packed(*arguments: Any) -> bytes:
    """Encode a command. One str argument with spaces is split into words."""
    if len(arguments) == 1 and isinstance(arguments[0], str):
        arguments = tuple(arguments[0].split())
    words = [each if isinstance(each, bytes) else str(each).encode() for each in arguments]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in words)


def reply_reader() -> hiredis.Reader:
    """Return a parser for replies, whose `gets` returns INCOMPLETE if it needs more input."""
    make_error: Any = lambda text: Error(text)  # noqa: E731 (hiredis needs a plain callable)
    return hiredis.Reader(replyError=make_error, notEnoughData=INCOMPLETE)


class RespClient:
    """A blocking connection to a node, or to a real Redis server."""

    def __init__(
        self, address: str, *, tls: ssl.SSLContext | None = None, timeout: float = 60
    ) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host)
        self._reader = reply_reader()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __call__(self, *arguments: Any) -> Any:
        """Send a command, and return its reply."""
        self.socket.sendall(packed(*arguments))
        return self.receive()

    def pipeline(self, commands: list[Any]) -> list[Any]:
        """Send commands, each a str or a sequence of arguments, and return their replies."""
        self.socket.sendall(b"".join(packed(*as_arguments(each)) for each in commands))
        return [self.receive() for _ in commands]

    def receive(self) -> Any:
        """Return the next reply or push. Raise ConnectionError if the connection has closed."""
        while (reply := self._reader.gets()) is INCOMPLETE:
            if not (data := self.socket.recv(1 << 16)):
                raise ConnectionError("the server closed the connection")
            self._reader.feed(data)
        return reply

    def close(self) -> None:
        self.socket.close()


def as_arguments(command: Any) -> Any:
    """Return the arguments for `packed` of a command in a pipeline."""
    return (command,) if isinstance(command, str) else command
