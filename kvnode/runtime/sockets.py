"""Opens the listening sockets for a node's ports, and sets up and inspects the accepted ones.

A host name is bound on every local address that it resolves to, and one success is enough. A hosts
file maps localhost to `::1` even where IPv6 is disabled, as in most containers.
"""

from __future__ import annotations

import asyncio
import errno
import os
import select
import socket
from contextlib import suppress

KEEPALIVE_IDLE_S = 60
"""The kernel probes a connection that has been silent for this long."""
_KEEPALIVE_OPTIONS = {
    "TCP_KEEPIDLE": KEEPALIVE_IDLE_S,
    "TCP_KEEPALIVE": KEEPALIVE_IDLE_S,  # the name on macOS
    "TCP_KEEPINTVL": 10,
    "TCP_KEEPCNT": 6,
}
_PEER_CLOSED = getattr(select, "POLLRDHUP", select.POLLHUP)
_ABSENT = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""The errors for an address, or an address family, that this machine does not have."""


def listen(address: str, *, backlog: int) -> list[socket.socket]:
    """Return one or more sockets that listen at `host:port`.

    Args:
        address: An IPv6 host is in brackets. `[::]` includes IPv4 on dual-stack systems.
        backlog: How many connections may wait to be accepted.

    Raises:
        OSError: The address cannot be bound.
    """
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    opened: list[socket.socket] = []
    absent = errno.EADDRNOTAVAIL
    try:
        for family, *_, place in socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM):
            is_both = host == "::" and socket.has_dualstack_ipv6()
            try:
                opened.append(
                    socket.create_server(
                        place, family=family, backlog=backlog, dualstack_ipv6=is_both
                    )
                )
            except OSError as exc:
                if exc.errno not in _ABSENT:
                    raise OSError(exc.errno, os.strerror(exc.errno or 0)) from exc
                absent = exc.errno
        if not opened:
            raise OSError(absent, os.strerror(absent))
    except OSError:
        for one in opened:
            one.close()
        raise
    return opened


def keep_alive(transport: asyncio.Transport) -> None:
    """Have the kernel close a connection about two minutes after its other end has vanished."""
    if (own := transport.get_extra_info("socket")) is None:
        return
    with suppress(OSError):  # The client has already reset the connection.
        own.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE_OPTIONS.items():
            if hasattr(socket, name):
                own.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def has_sent_eof(transport: asyncio.Transport) -> bool:
    """Return whether the other end has ended its output, even if the node has not read that far.

    A reset alone does not count. Linux reports a reset that follows the end as EPIPE instead.
    """
    if not _has_event(transport, _PEER_CLOSED):
        return False
    error: int = transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    return error != errno.ECONNRESET


def has_failed(transport: asyncio.Transport) -> bool:
    """Return whether the other end has reset a connection, or the kernel has given up on it."""
    return _has_event(transport, select.POLLHUP)


def _has_event(transport: asyncio.Transport, event: int) -> bool:
    if transport.is_closing() or (own := transport.get_extra_info("socket")) is None:
        return False
    poller = select.poll()
    poller.register(own.fileno(), event)
    return any(events & event for _, events in poller.poll(0))


def host_of(transport: asyncio.Transport) -> str:
    """Return the remote host of a connection, for messages."""
    return str((transport.get_extra_info("peername") or ("somewhere",))[0])
