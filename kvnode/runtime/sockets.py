"""Opens the listening sockets for a node's ports, and sets up and inspects the accepted ones.

A host name is bound on every local address that it resolves to, and one success is enough. A hosts
file maps localhost to `::1` even where IPv6 is disabled, as in most containers.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import select
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address

from kvproto.text.address import split_address
from kvproto.transport.resolver import is_ip_address, resolve_blocking

log = logging.getLogger(__name__)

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
_OWN_NAME_S = 60.0
"""How long a starting node waits for its name. DNS caches commonly keep an answer for 30 s."""
_OWN_NAME_POLL_S = 0.25
_READ_BYTES = 256 << 10

_own_addresses: dict[str, list[str]] = {}
"""The results of `wait_for_own_name`, so that all ports are bound alike, with no further lookup."""


def wait_for_own_name(address: str, *, timeout_s: float = _OWN_NAME_S) -> None:
    """Block until the host of `host:port` resolves to an address of this machine.

    A node may start before its name is registered, or while caches still have its former address.
    After `timeout_s` this returns anyway, and `listen` reports the error.
    """
    host, port = split_address(address)
    if is_ip_address(host):
        return
    deadline, logged = time.monotonic() + timeout_s, ""
    while (left_s := deadline - time.monotonic()) > 0:
        try:
            _own_addresses[host] = found = _local_addresses(host, left_s)
        except OSError as error:
            if str(error) != logged:
                log.warning("waiting_for_own_name why=%s", logged := str(error))
            time.sleep(min(left_s, _OWN_NAME_POLL_S))
            continue
        if host.lower() != "localhost" and all(ip_address(each).is_loopback for each in found):
            advice = f"correct the hosts file, or pass --listen 0.0.0.0:{port}"
            text = "config %s resolves to %s, which other machines cannot reach: %s"
            log.warning(text, host, found[0], advice)
        return


def _local_addresses(host: str, timeout_s: float) -> list[str]:
    """Return the addresses of a name that this machine has, or raise OSError if there are none."""
    found, local = resolve_blocking(host, timeout_s=timeout_s), []
    for each in found:
        with suppress(OSError), _bind(each, 0, backlog=0):
            local.append(each)
    if not local:
        raise OSError(f"{host} resolves to {', '.join(sorted(found))}, which is not this machine")
    return local


def _bind(ip: str, port: int, *, backlog: int) -> socket.socket:
    if ":" not in ip:
        return socket.create_server((ip, port), backlog=backlog)
    ip, _, scope = ip.partition("%")
    interface = socket.if_nametoindex(scope) if scope and not scope.isdigit() else int(scope or 0)
    is_both = ip == "::" and socket.has_dualstack_ipv6()
    return socket.create_server(
        (ip, port, 0, interface), family=socket.AF_INET6, backlog=backlog, dualstack_ipv6=is_both
    )


def listen(address: str, *, backlog: int) -> list[socket.socket]:
    """Return one or more sockets that listen at `host:port`.

    Args:
        address: An IPv6 host is in brackets. `[::]` includes IPv4 on dual-stack systems.
        backlog: How many connections may wait to be accepted.

    Raises:
        OSError: The address cannot be bound.
    """
    host, port = split_address(address)
    opened: list[socket.socket] = []
    absent = errno.EADDRNOTAVAIL
    try:
        for ip in _own_addresses.get(host) or resolve_blocking(host):
            try:
                opened.append(_bind(ip, port, backlog=backlog))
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
    macOS reports both alike, so there every reset counts.
    """
    if transport.is_closing() or (own := transport.get_extra_info("socket")) is None:
        return False
    poller = select.poll()
    poller.register(own.fileno(), _PEER_CLOSED)
    if not any(events & _PEER_CLOSED for _, events in poller.poll(0)):
        return False
    error: int = own.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    return error != errno.ECONNRESET or sys.platform == "darwin"


def has_input(transport: asyncio.Transport) -> bool:
    """Return whether the kernel holds input that the node has not read yet."""
    if transport.is_closing() or (own := transport.get_extra_info("socket")) is None:
        return False
    poller = select.poll()
    poller.register(own.fileno(), select.POLLIN)
    return bool(poller.poll(0))


def remaining_input(transport: asyncio.Transport) -> Iterator[bytes]:
    """Yield the input that a failed transport has not read. Use it only in `connection_lost`.

    A transport stops reading as soon as a write fails, but Linux keeps the input after a reset.
    """
    if (own := transport.get_extra_info("socket")) is None:
        return
    with suppress(OSError):
        while data := os.read(own.fileno(), _READ_BYTES):
            yield data


def has_failed(transport: asyncio.Transport) -> bool:
    """Return whether the other end has reset a connection, or the kernel has given up on it."""
    if transport.is_closing() or (own := transport.get_extra_info("socket")) is None:
        return False
    # uvloop's socket object would answer from its cache.
    same = socket.socket(own.family, own.type, own.proto, own.fileno())
    try:
        same.getpeername()  # POLLHUP would not do, because macOS also sets it after a half-close.
    except OSError:
        return True
    finally:
        same.detach()
    return False


def has_stopped_sending(transport: asyncio.Transport) -> bool:
    """Return whether the other end has closed or lost a connection, even if input is unread."""
    return has_sent_eof(transport) or has_failed(transport)


def host_of(transport: asyncio.Transport) -> str:
    """Return the remote host of a connection, for messages."""
    return str((transport.get_extra_info("peername") or ("somewhere",))[0])
