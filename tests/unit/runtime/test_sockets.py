"""Tests of listening on every local address that a host name resolves to."""

from __future__ import annotations

import asyncio
import errno
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from unittest.mock import Mock

import pytest
import uvloop

from kvnode.runtime import sockets
from kvproto.transport import resolver
from kvproto.transport.stream import unacknowledged_bytes
from tests.support.processes.nodes import free_base, until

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


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="runs only with IPv6")
def test_ipv6_wildcard_also_accepts_ipv4(listen: Listen) -> None:
    port = free_base(1)
    assert listen(f"[::]:{port}") == ["::"]
    socket.create_connection(("127.0.0.1", port), 10).close()


def test_an_address_that_a_hosts_file_repeats_is_bound_once(listen: Listen, dns) -> None:
    dns.hosts["own.test"] = ["127.0.0.1", "127.0.0.1"]
    assert listen(f"own.test:{free_base(1)}") == ["127.0.0.1"]


def test_a_node_waits_out_a_missing_and_a_stale_name_and_then_needs_no_resolver(
    listen: Listen, dns, monkeypatch: pytest.MonkeyPatch
) -> None:
    Resolver(monkeypatch)  # This machine lacks ::1.
    answers = iter([{}, {"own.test": ["::1"]}, {"own.test": ["127.0.0.1"]}])

    def look_up(*arguments, **_):
        dns.hosts = next(answers, {})
        return dns(*arguments)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(resolver, "_REUSE_S", 0)
    monkeypatch.setattr(resolver, "_RECENT_S", 0)
    monkeypatch.setattr(sockets, "_OWN_NAME_POLL_S", 0)
    monkeypatch.setattr(sockets, "_own_addresses", {})
    sockets.wait_for_own_name(address := f"own.test:{free_base(1)}")
    assert listen(address) == ["127.0.0.1"]


def test_an_own_name_that_never_resolves_is_reported(listen: Listen, dns) -> None:
    sockets.wait_for_own_name("own.test:7001", timeout_s=0.01)
    with pytest.raises(OSError, match=r"cannot resolve own\.test"):
        listen("own.test:7001")


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_half_closed_connection_has_failed_only_once_it_is_reset(run) -> None:
    async def test(server: socket.socket, client: socket.socket) -> None:
        accepted = asyncio.Queue()
        async with await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), sock=server):
            reader, writer = await accepted.get()
            with closing(writer.transport) as transport:
                client.shutdown(socket.SHUT_WR)
                await reader.read()
                assert sockets.has_sent_eof(transport)
                assert not sockets.has_failed(transport)
                client.close()
                transport.set_write_buffer_limits(0)
                transport.write(b"item")
                until(lambda: sockets.has_failed(transport), within_s=10)
                assert unacknowledged_bytes(transport) == 4

    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        run(test(server, client))


def test_macos_reports_the_send_queue_in_a_socket_option(monkeypatch: pytest.MonkeyPatch) -> None:
    own = Mock(getsockopt=lambda *option: {(socket.SOL_SOCKET, 0x1024): 4}[option])
    monkeypatch.setattr(sys, "platform", "darwin")
    transport = Mock(get_write_buffer_size=int, get_extra_info=lambda _: own)
    assert unacknowledged_bytes(transport) == 4
