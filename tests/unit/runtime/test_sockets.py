"""Tests of listening on every local address that a host name resolves to."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Iterator

import pytest

from kvnode.runtime import sockets
from tests.support.processes.nodes import free_base

Listen = Callable[[str], list[str]]


@pytest.fixture
def listen() -> Iterator[Listen]:
    """Yield a function that listens on an address and returns the hosts that it bound."""
    opened: list[socket.socket] = []

    def at(address: str) -> list[str]:
        found = sockets.listen(address, backlog=1)
        opened.extend(found)
        return [one.getsockname()[0] for one in found]

    yield at
    for one in opened:
        one.close()


class Resolver:
    """A fake resolver on a machine where IPv6 is disabled."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *hosts: str) -> None:
        self._hosts = hosts
        self._create = socket.create_server
        self.off = errno.EADDRNOTAVAIL
        monkeypatch.setattr(socket, "getaddrinfo", self._resolve)
        monkeypatch.setattr(socket, "create_server", self._serve)

    def _resolve(self, _: str, port: int, **__: object) -> list[tuple[object, ...]]:
        kind = socket.SOCK_STREAM
        return [
            (socket.AF_INET6 if ":" in host else socket.AF_INET, kind, 6, "", (host, port))
            for host in self._hosts
        ]

    def _serve(self, place: tuple[str, int], **options: object) -> socket.socket:
        if ":" in place[0]:
            raise OSError(self.off, "no such address")
        return self._create(place, **options)


@pytest.mark.parametrize("hosts", [("::1", "127.0.0.1"), ("127.0.0.1", "::1")])
@pytest.mark.parametrize("off", [errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT])
def test_dual_stack_name_binds_ipv4_when_ipv6_is_disabled(
    listen: Listen, monkeypatch: pytest.MonkeyPatch, hosts: tuple[str, ...], off: int
) -> None:
    Resolver(monkeypatch, *hosts).off = off
    assert listen(f"localhost:{free_base(1)}") == ["127.0.0.1"]


def test_an_address_that_this_machine_lacks_is_an_error(
    listen: Listen, monkeypatch: pytest.MonkeyPatch
) -> None:
    Resolver(monkeypatch, "::1")
    with pytest.raises(OSError, match="assign requested address"):
        listen("localhost:7001")


def test_port_in_use_on_any_address_is_an_error(
    listen: Listen, monkeypatch: pytest.MonkeyPatch
) -> None:
    Resolver(monkeypatch, "127.0.0.1", "::1").off = errno.EADDRINUSE
    port = free_base(1)
    with pytest.raises(OSError, match=r"^.Errno [0-9]+. Address already in use$"):
        listen(f"localhost:{port}")
    monkeypatch.undo()
    assert listen(f"127.0.0.1:{port}") == ["127.0.0.1"], "nothing is left listening"


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
def test_ipv6_wildcard_also_accepts_ipv4(listen: Listen) -> None:
    port = free_base(1)
    assert listen(f"[::]:{port}") == ["::"]
    socket.create_connection(("127.0.0.1", port), 10).close()
