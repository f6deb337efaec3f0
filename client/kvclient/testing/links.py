"""Starts, controls and stops the relay process that carries the traffic between nodes.

Invariants:
- When a method returns, the relay has executed its command.
- `cut` and `slow` each replace the previous setting: flows that they do not list are back to
  normal.
- The relay of `Links` exits when this process does, for any reason. It then kills the nodes and
  removes their temporary directory.
"""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from kvclient.testing._real_time import wait_for_exit
from kvclient.testing.files import KitError
from kvclient.testing.shapes import Flow

_RELAY = Path(__file__).with_name("relay.py")
_SOCKET = "relay.sock"
_END_S = 10.0


class _RelayCommands(ABC):
    """The commands that open, cut and delay a relay's links."""

    def __init__(self) -> None:
        self._cut: dict[Flow, None] = {}

    @property
    def cut_flows(self) -> tuple[Flow, ...]:
        """The one-way links, as (sender, receiver), that are currently blocked."""
        return tuple(self._cut)

    def open(
        self, flow: Flow, port: int, host: str = "127.0.0.1", *, connections: int | None = None
    ) -> str:
        """Open a link from one node to another.

        Args:
            flow: The ids of the connecting node and of the target node.
            port: The port on which the target listens.
            host: The target's host.
            connections: The most connections of the link. The default is enough for a node.

        Returns:
            The address that the connecting node must use for the target.
        """
        answer = self._order(do="link", name=flow, host=host, port=port, connections=connections)
        return f"127.0.0.1:{answer['port']}"

    def cut(self, flows: Iterable[Flow]) -> None:
        """Block exactly the given one-way links (sender, receiver), and heal all others."""
        self._cut = dict.fromkeys(flows)
        self._order(do="cut", flows=list(self._cut))

    def slow(self, delays_ms: Mapping[Flow, float]) -> None:
        """Delay each one-way link in `delays_ms` by its number of milliseconds, and remove all
        other delays.
        """
        self._order(do="delay", flows=[(*flow, ms) for flow, ms in delays_ms.items()])

    @abstractmethod
    def _exchange(self, line: bytes) -> bytes:
        """Send one line to the relay, and return its response."""

    def _order(self, **order: object) -> dict[str, Any]:
        try:
            line = self._exchange(json.dumps(order).encode() + b"\n")
        except (OSError, ValueError) as error:
            raise KitError(
                f"cannot reach the proxy that injects network faults between the nodes: {error}"
            ) from error
        if not line:
            raise KitError("the proxy that injects network faults between the nodes has died")
        answer: dict[str, Any] = json.loads(line)
        if "error" in answer:
            raise KitError(
                f"the proxy that injects network faults refused {order['do']}: {answer['error']}"
            )
        return answer


class Links(_RelayCommands):
    """The links between the nodes of a cluster, all carried by one relay process.

    It is thread-safe. All methods except `close` raise KitError if the relay has exited or rejects
    a command.
    """

    def __init__(self) -> None:
        """Start the relay, without any links."""
        super().__init__()
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [sys.executable, "-I", str(_RELAY)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )

    def watch(self, pid: int) -> None:
        """Make the relay kill the process `pid` when the relay exits, even if `close` is never
        called.
        """
        self._order(do="watch", pid=pid)

    def forget(self, pid: int) -> None:
        """Stop watching the process `pid`, because it has exited and its pid may be reused."""
        self._order(do="forget", pid=pid)

    def own(self, folder: Path | None) -> None:
        """Make the relay delete `folder` when the relay exits. This replaces any folder set
        earlier, and None means no folder.
        """
        self._order(do="own", folder=None if folder is None else str(folder.absolute()))

    def close(self) -> None:
        """Stop the relay, which kills the watched processes and removes its directory.
        Idempotent.
        """
        stdin, stdout = self._pipes()
        with self._lock:
            with contextlib.suppress(OSError):  # the relay may have died with a command unread
                stdin.close()
            if not wait_for_exit(self._process, _END_S):
                self._process.kill()
                self._process.wait()
            stdout.close()

    def _pipes(self) -> tuple[Any, Any]:
        return self._process.stdin, self._process.stdout

    def _exchange(self, line: bytes) -> bytes:
        stdin, stdout = self._pipes()
        with self._lock:
            stdin.write(line)
            stdin.flush()
            return bytes(stdout.readline())


class DetachedLinks(_RelayCommands):
    """The links of a relay that outlives this process, and has its control socket in `directory`.

    It is not thread-safe, because it briefly changes the working directory.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory

    def is_running(self) -> bool:
        """Return whether a relay listens on the control socket."""
        with contextlib.suppress(OSError), self._connection():
            return True
        return False

    def start(self) -> None:
        """Start the relay, without any links. Raise KitError if that fails."""
        (self._directory / _SOCKET).unlink(missing_ok=True)
        started = subprocess.run(
            [sys.executable, "-I", str(_RELAY), _SOCKET],
            cwd=self._directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
            check=False,
        )
        if started.returncode:
            reason = started.stderr.strip().rpartition("\n")[2]
            raise KitError(f"cannot start the relay in {self._directory}: {reason}")

    def opened(self) -> set[Flow]:
        """Return the open links, each as (connecting node, target node)."""
        return {(source, sink) for source, sink in self._order(do="list")["links"]}

    def close(self) -> None:
        """Make the relay exit, if it is running."""
        # The relay checks after every connection that its socket still exists.
        with contextlib.suppress(OSError), self._connection():
            (self._directory / _SOCKET).unlink()

    @contextlib.contextmanager
    def _connection(self) -> Iterator[socket.socket]:
        with socket.socket(socket.AF_UNIX) as control:
            control.settimeout(_END_S)
            with contextlib.chdir(self._directory):  # A socket's path has at most about 100 bytes.
                control.connect(_SOCKET)
            yield control

    def _exchange(self, line: bytes) -> bytes:
        with self._connection() as control, control.makefile("rb") as lines:
            control.sendall(line)
            return lines.readline()
