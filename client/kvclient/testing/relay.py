"""The relay: a TCP proxy process that carries the traffic between nodes, and can cut or delay it.

Each directed link (node x connects to node y) is a listening port of the relay, which forwards
connections to y. All bytes from x to y form one *flow*, whichever node connected. Cutting that flow
stalls both x's requests and its responses to y, like a network that drops packets in one direction.

Invariants:
- A cut flow stalls. Its connections are not closed, even if one end dies.
- Healing a cut resets every connection that it affected, including those opened during the cut.
- A delayed flow keeps its order.
- Buffers are bounded. When one is full, the relay stops reading, and the sender sees a slow
  network.
- When its parent exits, the relay kills the watched processes, removes their directory, and exits.

Packet loss, duplication and reordering are not simulated, because TCP hides them from the nodes.

Commands are JSON lines on standard input, each answered by one line on standard output. This file
is run as a script and uses only the standard library, so that it starts in about 30 ms.

With the path of a Unix socket as its argument, the relay is detached instead. It then outlives its
parent, takes one command per connection to that socket, and exits when the socket is removed.
"""

from __future__ import annotations

import errno
import heapq
import json
import os
import resource
import selectors
import signal
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, TypeAlias

CHUNK_BYTES = 256 * 1024
"""The maximum number of bytes read from a socket at a time."""
FLOW_BYTES = 1024 * 1024
"""The most bytes that the relay buffers for one direction of an undelayed connection. One read can
exceed it.
"""
DELAYED_BYTES = 8 * 1024 * 1024
"""The most bytes that the relay buffers for one direction of a delayed connection. This also limits
the bytes carried per delay period.
"""
CONNECTIONS = 64
"""The default limit of connections per link. A further connection evicts the oldest."""
_RESET = struct.pack("ii", 1, 0)
_OPEN_FILES = 10_240
_REMOVAL_S = 10.0
_POLL_S = 0.01
_CONTROL_S = 1.0
_COMMAND_S = 10.0
_WAITING = (errno.EAGAIN, errno.EWOULDBLOCK, errno.EINPROGRESS)

FlowName: TypeAlias = tuple[str, str]
"""One direction of traffic between two nodes, as the ids of the sender and the receiver."""


class Flow:
    """One direction of a connection, with the bytes read from `source` and not yet sent to
    `sink`.
    """

    __slots__ = ("connection", "has_ended", "held", "held_bytes", "name", "sink", "source")

    def __init__(
        self, connection: Connection, name: FlowName, source: socket.socket, sink: socket.socket
    ) -> None:
        self.connection = connection
        self.name = name
        self.source = source
        self.sink = sink
        self.held: deque[tuple[float, memoryview]] = deque()
        """The buffered chunks in order, each with the earliest time at which it may be sent."""
        self.held_bytes = 0
        self.has_ended = False


class Connection:
    """An accepted connection from node x, paired with the relay's connection to node y."""

    __slots__ = ("back", "forth", "is_frozen", "is_open", "is_touched", "link")

    def __init__(self, link: Link, here: socket.socket, there: socket.socket) -> None:
        x, y = link.name
        self.link = link
        self.forth = Flow(self, (x, y), here, there)
        self.back = Flow(self, (y, x), there, here)
        self.is_open = False
        self.is_touched = False
        """Whether a simulated network cut has affected the connection, which must then be reset
        when the cut heals.
        """
        self.is_frozen = False
        """Whether one end closed while the link was cut. The other end must not notice until the
        cut heals.
        """


class Link:
    """One directed link: a listening port of the relay, and its target address."""

    __slots__ = ("connections", "limit", "listener", "name", "target")

    def __init__(self, name: FlowName, target: tuple[str, int], limit: int = CONNECTIONS) -> None:
        self.limit = limit
        self.name = name
        self.target = target
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=limit)
        self.listener.setblocking(False)
        self.connections: dict[Connection, None] = {}


class Relay:
    """Serves all links of one cluster with one selector."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._selector = selectors.DefaultSelector()
        self._masks: dict[socket.socket, int] = {}
        self._flows: dict[socket.socket, tuple[Flow, Flow]] = {}
        """For each socket, the flow that it is read into and the flow that is written to it."""
        self._links: dict[FlowName, Link] = {}
        self._cut: frozenset[FlowName] = frozenset()
        self._delays_s: dict[FlowName, float] = {}
        self._timers: list[tuple[float, int, Flow]] = []
        self._timer_count = 0

    # ---- commands ----

    def link(self, name: FlowName, target: tuple[str, int], limit: int | None = None) -> int:
        """Open the link `name` to the address `target`, and return the port that it listens on."""
        if (link := self._links.get(name)) is None:
            link = self._links[name] = Link(name, target, limit or CONNECTIONS)
            self._selector.register(link.listener, selectors.EVENT_READ, link)
        link.target = target
        port: int = link.listener.getsockname()[1]
        return port

    def cut(self, flows: Iterable[FlowName]) -> None:
        """Block exactly the given one-way links, and reset the connections that are no longer
        blocked.
        """
        before, self._cut = self._cut, frozenset(flows)
        healed = before - self._cut
        for connection in self._connections():
            names = {connection.forth.name, connection.back.name}
            if names & self._cut:
                connection.is_touched = True
            if connection.is_touched and names & healed and not names & self._cut:
                self._reset(connection)
            else:
                self._rearm(connection)

    def delay(self, delays_ms: dict[FlowName, float]) -> None:
        """Delay each one-way link in `delays_ms` by its number of milliseconds, and remove all
        other delays.
        """
        self._delays_s = {name: ms / 1_000 for name, ms in delays_ms.items() if ms > 0}

    def turn(self, timeout_s: float | None) -> list[Any]:
        """Run one iteration of the event loop, waiting at most `timeout_s` (None: indefinitely).

        Each message costs one receive, one send and one poll.

        Returns:
            The `data` of each descriptor from `listen_to` that is readable.
        """
        others = []
        for key, mask in self._selector.select(self._wait_s(timeout_s)):
            if key.data is None:
                self._on_socket(key.fileobj, mask)
            elif isinstance(key.data, Link):
                self._accept(key.data)
            else:
                others.append(key.data)
        self._on_due()
        return others

    def listen_to(self, descriptor: int, data: object) -> None:
        """Make `turn` return `data` when `descriptor` is readable."""
        self._selector.register(descriptor, selectors.EVENT_READ, data)

    def close(self) -> None:
        """Close all connections and links."""
        for connection in self._connections():
            self._reset(connection)
        for link in self._links.values():
            self._selector.unregister(link.listener)
            link.listener.close()
        self._selector.close()

    @property
    def links(self) -> list[FlowName]:
        """The names of the open links."""
        return list(self._links)

    @property
    def held_bytes(self) -> int:
        """The total number of bytes buffered in all flows."""
        return sum(c.forth.held_bytes + c.back.held_bytes for c in self._connections())

    # ---- connections -----------------------------------------------------------------------------

    def _connections(self) -> list[Connection]:
        return [each for link in self._links.values() for each in link.connections]

    def _accept(self, link: Link) -> None:
        try:
            here, _ = link.listener.accept()
        except OSError:
            return  # the peer has already disconnected
        while len(link.connections) >= link.limit:
            self._reset(next(iter(link.connections)))
        there = socket.socket(socket.AF_INET6 if ":" in link.target[0] else socket.AF_INET)
        for one in (here, there):
            one.setblocking(False)
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = Connection(link, here, there)
        link.connections[connection] = None
        self._flows[here] = connection.forth, connection.back
        self._flows[there] = connection.back, connection.forth
        if self._is_cut(connection):
            # The link is cut, so a real TCP handshake would not get through.
            connection.is_touched = True
            return
        if there.connect_ex(link.target) not in (0, *_WAITING):
            self._fail(connection)
            return
        self._want(there, selectors.EVENT_WRITE)

    def _is_cut(self, connection: Connection) -> bool:
        return connection.forth.name in self._cut or connection.back.name in self._cut

    def _on_socket(self, one: Any, mask: int) -> None:
        feeds, drains = self._flows.get(one, (None, None))
        if feeds is None or drains is None:
            return  # An earlier event in this loop iteration has reset the connection.
        connection = feeds.connection
        if not connection.is_open:
            self._on_connected(connection)
            return
        if mask & selectors.EVENT_WRITE:
            self._drain(drains)
        if mask & selectors.EVENT_READ and one in self._flows:
            self._feed(feeds)

    def _on_connected(self, connection: Connection) -> None:
        if self._is_cut(connection):
            self._rearm(connection)
        elif connection.forth.sink.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self._fail(connection)
        else:
            connection.is_open = True
            self._rearm(connection)

    def _fail(self, connection: Connection) -> None:
        """Handle the loss of one end of a connection: reset it, or leave it hanging if the link is
        cut, so that the other end does not notice.
        """
        if self._is_cut(connection):
            connection.is_frozen = True
            self._rearm(connection)
        else:
            self._reset(connection)

    def _reset(self, connection: Connection) -> None:
        del connection.link.connections[connection]
        for one in (connection.forth.source, connection.back.source):
            self._want(one, 0)
            del self._flows[one]
            one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            one.close()
        for flow in (connection.forth, connection.back):
            flow.held.clear()
            flow.held_bytes = 0

    # ---- forwarding and buffering data ----

    def _feed(self, flow: Flow) -> None:
        """Read from a flow's source, and forward or buffer the data."""
        if flow.name in self._cut:
            return
        try:
            data = flow.source.recv(CHUNK_BYTES)
        except OSError as error:
            if error.errno not in _WAITING:
                self._fail(flow.connection)
            return
        if not data:
            flow.has_ended = True
            self._forward_eof(flow)
            return
        delay_s = self._delays_s.get(flow.name, 0.0)
        if delay_s or flow.held:
            self._hold(flow, memoryview(data), delay_s)
        else:
            self._pass_on(flow, data)

    def _pass_on(self, flow: Flow, data: bytes) -> None:
        """Forward data at once. This is the common case, in which nothing is buffered."""
        try:
            sent = flow.sink.send(data)
        except OSError as error:
            if error.errno not in _WAITING:
                self._fail(flow.connection)
                return
            sent = 0
        if sent < len(data):
            self._hold(flow, memoryview(data)[sent:], 0.0)

    def _hold(self, flow: Flow, data: memoryview, delay_s: float) -> None:
        due = self._now() + delay_s
        flow.held.append((due, data))
        flow.held_bytes += len(data)
        if delay_s:
            self._timer_count += 1
            heapq.heappush(self._timers, (due, self._timer_count, flow))
        self._rearm(flow.connection)

    def _drain(self, flow: Flow) -> None:
        """Send the buffered chunks that are due."""
        now = self._now()
        while flow.held and flow.name not in self._cut and flow.held[0][0] <= now:
            due, data = flow.held[0]
            try:
                sent = flow.sink.send(data)
            except OSError as error:
                if error.errno not in _WAITING:
                    self._fail(flow.connection)
                    return
                break
            flow.held_bytes -= sent
            if sent < len(data):
                flow.held[0] = due, data[sent:]
                break
            flow.held.popleft()
        self._forward_eof(flow)

    def _forward_eof(self, flow: Flow) -> None:
        """Forward an EOF once the buffer is empty, and close a connection that has ended both
        ways.
        """
        connection = flow.connection
        if flow.has_ended and not flow.held:
            try:
                flow.sink.shutdown(socket.SHUT_WR)
            except OSError:
                self._fail(connection)
                return
            if connection.forth.has_ended and connection.back.has_ended:
                self._fail(connection)
                return
        self._rearm(connection)

    # ---- selector and timers ----

    def _rearm(self, connection: Connection) -> None:
        """Register a connection's sockets for exactly the events that can be acted on."""
        forth, back = connection.forth, connection.back
        self._want(forth.source, self._mask(connection, feeds=forth, drains=back))
        self._want(back.source, self._mask(connection, feeds=back, drains=forth))

    def _mask(self, connection: Connection, *, feeds: Flow, drains: Flow) -> int:
        if connection.is_frozen:
            return 0
        if not connection.is_open:
            is_dialling = feeds is connection.back and not self._is_cut(connection)
            return selectors.EVENT_WRITE if is_dialling else 0
        reads = selectors.EVENT_READ if self._may_read(feeds) else 0
        return reads | (selectors.EVENT_WRITE if self._may_write(drains) else 0)

    def _may_read(self, flow: Flow) -> bool:
        capacity = DELAYED_BYTES if flow.name in self._delays_s else FLOW_BYTES
        return flow.name not in self._cut and not flow.has_ended and flow.held_bytes < capacity

    def _may_write(self, flow: Flow) -> bool:
        return flow.name not in self._cut and bool(flow.held) and flow.held[0][0] <= self._now()

    def _want(self, one: socket.socket, mask: int) -> None:
        before = self._masks.get(one, 0)
        if mask == before:
            return
        if not mask:
            self._selector.unregister(one)
            del self._masks[one]
            return
        self._masks[one] = mask
        if before:
            self._selector.modify(one, mask, None)
        else:
            self._selector.register(one, mask, None)

    def _wait_s(self, timeout_s: float | None) -> float | None:
        if not self._timers:
            return timeout_s
        due_s = max(0.0, self._timers[0][0] - self._now())
        return due_s if timeout_s is None else min(due_s, timeout_s)

    def _on_due(self) -> None:
        now = self._now()
        while self._timers and self._timers[0][0] <= now:
            flow = heapq.heappop(self._timers)[2]
            if flow.source in self._flows and flow.held:
                self._drain(flow)


class Watch:
    """The processes and the directory to clean up when the relay's parent exits."""

    def __init__(self) -> None:
        self.folder: str | None = None
        self._handles: dict[int, int | None] = {}

    def add(self, pid: int) -> None:
        """Watch the running process `pid`. On Linux this uses a pidfd, which is safe from pid
        reuse.
        """
        os.kill(pid, 0)  # Refuse an unused pid, which an unrelated process could get later.
        opened = getattr(os, "pidfd_open", None)
        self._handles[pid] = None if opened is None else opened(pid)

    def forget(self, pid: int) -> None:
        """Stop watching the process `pid`."""
        handle = self._handles.pop(pid, None)
        if handle is not None:
            os.close(handle)

    def kill_all(self) -> None:
        """Kill the watched processes that are still running."""
        for pid, handle in self._handles.items():
            try:
                if handle is None:
                    os.kill(pid, signal.SIGKILL)
                else:
                    signal.pidfd_send_signal(handle, signal.SIGKILL)
            except ProcessLookupError:
                continue

    def remove_folder(self) -> None:
        """Remove the directory, if one was set. Retry in case a dying process is still writing to
        it.
        """
        if self.folder is None:
            return
        import shutil  # noqa: PLC0415 (slow to import, and seldom needed)
        from pathlib import Path  # noqa: PLC0415

        deadline = time.monotonic() + _REMOVAL_S
        while Path(self.folder).exists() and time.monotonic() < deadline:
            shutil.rmtree(self.folder, ignore_errors=True)
            time.sleep(_POLL_S)


def _execute(relay: Relay, watch: Watch, order: dict[str, Any]) -> dict[str, Any]:
    match order["do"]:
        case "link":
            x, y = order["name"]
            target = order["host"], order["port"]
            return {"port": relay.link((x, y), target, order.get("connections"))}
        case "list":
            return {"links": relay.links}
        case "cut":
            relay.cut((x, y) for x, y in order["flows"])
        case "delay":
            relay.delay({(x, y): ms for x, y, ms in order["flows"]})
        case "watch":
            watch.add(order["pid"])
        case "forget":
            watch.forget(order["pid"])
        case "own":
            watch.folder = order["folder"]
        case unknown:
            return {"error": f"unknown order {unknown!r}"}
    return {}


def _respond(relay: Relay, watch: Watch, line: bytes) -> bytes:
    try:
        answer = _execute(relay, watch, json.loads(line))
    except (OSError, KeyError, ValueError) as error:
        answer = {"error": f"{type(error).__name__}: {error}"}
    return json.dumps(answer).encode() + b"\n"


def _detach(path: str) -> None:
    """Listen on a Unix socket, and leave behind a process that executes its commands."""
    os.umask(0o077)
    control = socket.socket(socket.AF_UNIX)
    control.bind(path)
    control.listen()
    bound = os.lstat(path)
    if os.fork():
        return
    os.dup2(1, 2)  # The parent reads standard error until it is closed.
    relay, watch = Relay(), Watch()
    relay.listen_to(control.fileno(), "orders")
    with suppress(FileNotFoundError):
        while os.path.samestat(bound, os.lstat(path)):
            check_at = time.monotonic() + _CONTROL_S
            while time.monotonic() < check_at:
                if relay.turn(_CONTROL_S):
                    # A caller that has gone away must not end the relay.
                    with suppress(OSError), control.accept()[0] as caller:
                        caller.settimeout(_COMMAND_S)
                        with caller.makefile("rb") as lines:
                            caller.sendall(_respond(relay, watch, lines.readline()))
                    break


def main() -> None:
    """Execute commands from standard input until it ends, then clean up."""
    # These signals may be aimed at the parent; the relay must survive them to clean up.
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):  # The present limit is enough for a few clients.
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, _OPEN_FILES)), hard))
    relay, watch = Relay(), Watch()
    os.set_blocking(0, False)
    relay.listen_to(0, "orders")
    unread = b""
    while True:
        if not relay.turn(None):
            continue
        data = os.read(0, CHUNK_BYTES)
        if not data:
            break
        *lines, unread = (unread + data).split(b"\n")
        for line in lines:
            os.write(1, _respond(relay, watch, line))
    watch.kill_all()
    watch.remove_folder()


if __name__ == "__main__":
    if sys.argv[1:]:
        _detach(sys.argv[1])
    else:
        main()
