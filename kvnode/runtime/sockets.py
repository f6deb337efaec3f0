"""Opens the listening sockets for a node's ports.

A host name is bound on every local address that it resolves to, and one success is enough. A hosts
file maps localhost to `::1` even where IPv6 is disabled, as in most containers.
"""

from __future__ import annotations

import errno
import os
import socket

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
