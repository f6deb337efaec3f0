"""A fake `kvnode serve`, for tests of processes, ports and readiness.

A file in the data directory selects its behaviour:
- `refuse`: It prints an error and exits with status 3.
- `mute`: It exits without a message.
- `stubborn`: It ignores SIGTERM.
- `slow`: It is not ready until the file is removed.

It imports very little, because the tests start about a hundred of them.
"""

from __future__ import annotations

import signal
import socket
import sys
import tomllib
from contextlib import suppress
from pathlib import Path


def main() -> None:
    given = dict(zip(sys.argv[1::2], sys.argv[2::2], strict=True))
    data = Path(given["--data"])
    if (data / "refuse").exists():
        print("starting\nthe disk is not mine", file=sys.stderr)
        sys.exit(3)
    if (data / "mute").exists():
        sys.exit(3)
    is_stubborn = (data / "stubborn").exists()
    signal.signal(signal.SIGTERM, signal.SIG_IGN if is_stubborn else lambda *_: sys.exit(0))
    nodes = tomllib.loads(Path(given["--config"]).read_text())["node"]
    address = next(node["address"] for node in nodes if node["id"] == given["--node"])
    _serve(int(address.rpartition(":")[2]), data)


def _serve(port: int, data: Path) -> None:
    """Bind the request port, and answer readiness checks on the HTTP port."""
    with (
        socket.create_server(("127.0.0.1", port)),
        socket.create_server(("127.0.0.1", port + 1000)) as requested,
    ):
        while True:
            connection, _ = requested.accept()
            with connection, suppress(OSError):  # A port probe disconnects without a request.
                connection.recv(4_096)
                is_slow = (data / "slow").exists()
                reported = b"503 No\r\n\r\nno: it is slow\n" if is_slow else b"200 OK\r\n\r\n"
                connection.sendall(b"HTTP/1.0 " + reported)


if __name__ == "__main__":
    main()
