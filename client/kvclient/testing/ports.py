"""Reserves ports for nodes for the lifetime of a cluster, including while a node is down.

A TCP port is reserved by binding the UDP port with the same number, which does not interfere with
the node. Two test clusters on one machine therefore never share a port, even in different
processes, and a process that dies releases its ports.

An unrelated program could still take a port while its node is down. That is unlikely, because the
ports are below the kernel's ephemeral range.
"""

from __future__ import annotations

import socket

from kvclient._base.randomness import RANDOM
from kvclient.testing.files import KitError

HTTP_PORT_OFFSET = 1_000
"""A node serves metrics and health checks on its port plus this offset."""
_FIRST, _LAST = 10_000, 31_000
_TRIES = 2_000


class Ports:
    """Consecutive loopback ports, listed in `numbers`, each reserved along with its HTTP port."""

    def __init__(self, count: int) -> None:
        """Reserve `count` ports.

        Raises:
            KitError: No range of free ports was found.
        """
        self._held: list[socket.socket] = []
        self.numbers = self._taken(count)

    def close(self) -> None:
        """Release the ports."""
        for one in self._held:
            one.close()
        self._held.clear()

    def _taken(self, count: int) -> tuple[int, ...]:
        for _ in range(_TRIES):
            first = RANDOM.randrange(_FIRST, _LAST)
            numbers = tuple(range(first, first + count))
            if all(map(self._take, numbers)):
                return numbers
            self.close()
        raise KitError(f"no free ports between {_FIRST} and {_LAST}")

    def _take(self, port: int) -> bool:
        both = (port, port + HTTP_PORT_OFFSET)
        keepers = [_reservation(one) for one in both]
        self._held += [one for one in keepers if one is not None]
        return None not in keepers and all(map(_is_free, both))


def _reservation(port: int) -> socket.socket | None:
    keeper = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        keeper.bind(("127.0.0.1", port))
    except OSError:
        keeper.close()
        return None
    return keeper


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
