"""A connection that keeps the type of every reply, and a real Redis server to compare with.

Client libraries return a simple string and a bulk string, or the several kinds of null, as the same
value. Some clients depend on the distinction, so the comparison has to see it.
"""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from kvclient.testing.ports import Ports
from tests.support.clients.resp import packed
from tests.support.processes.nodes import until

Command = tuple[bytes, ...]
_TIMEOUT_S = 120
_BUFFERED_BYTES = 4_096


class Reply(NamedTuple):
    """A reply as it was sent.

    Attributes:
        kind: its first character, such as "+" or "$".
        value: bytes, a tuple of replies, or None for a null of RESP 2.
    """

    kind: str
    value: Any

    @property
    def is_error(self) -> bool:
        return self.kind == "-"

    def __repr__(self) -> str:
        return self.kind + brief(self.value)


def brief(value: Any) -> str:
    """Show a command or a reply's value, with long strings shortened."""
    if isinstance(value, bytes) and len(value) > 200:
        return f"{value[:40]!r}... ({len(value):,} bytes)"
    return f"[{', '.join(map(brief, value))}]" if type(value) is tuple else repr(value)


class Connection:
    """A blocking connection to a node or to Redis."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=_TIMEOUT_S)
        self._input = self._socket.makefile("rb")

    def __call__(self, *command: bytes) -> Reply:
        return self.pipeline([command])[0]

    def pipeline(self, commands: Sequence[Command]) -> list[Reply]:
        """Send commands without waiting for their replies, and return the replies."""
        data = b"".join(packed(*each) for each in commands)
        if len(data) <= _BUFFERED_BYTES:
            self._socket.sendall(data)
            return [self._receive() for _ in commands]
        # A node reads no further commands while large replies are unread, so a thread sends them.
        with ThreadPoolExecutor(1) as sender:
            sent = sender.submit(self._socket.sendall, data)
            replies = [self._receive() for _ in commands]
            sent.result()
        return replies

    def close(self) -> None:
        self._input.close()
        self._socket.close()

    def _receive(self) -> Reply:
        if not (line := self._input.readline()):
            raise ConnectionError("the server closed the connection")
        kind, rest = chr(line[0]), line[1:-2]
        if kind not in "$=*~>%":
            return Reply(kind, rest)
        if (size := int(rest)) < 0:
            return Reply(kind, None)
        if kind in "$=":
            return Reply(kind, self._input.read(size + 2)[:-2])
        return Reply(kind, tuple(self._receive() for _ in range(size * (2 if kind == "%" else 1))))


@contextmanager
def redis_server(folder: Path) -> Iterator[str]:
    """Run the `redis-server` on the PATH at a free loopback port, and return its address."""
    log = folder / "redis.log"
    with closing(Ports(1)) as ports, log.open("wb") as output:
        port = str(ports.numbers[0])
        words = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--save", ""]
        with subprocess.Popen(words, cwd=folder, stdout=output, stderr=output) as server:

            def is_ready() -> bool:
                assert server.poll() is None, log.read_text()
                return "ready to accept connections" in log.read_text().lower()

            try:
                until(is_ready, what="the start of Redis")
                yield f"127.0.0.1:{port}"
            finally:
                server.kill()
