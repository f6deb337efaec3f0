"""A node's port with TLS: which callers are admitted, and how rejections are reported."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

from kvnode.core.ring.rights import Right, Role, User
from kvnode.runtime.access import certificate_checks, unauthenticated
from kvnode.runtime.access.gate import CallerConnection
from kvnode.runtime.listener import Listener
from kvproto.transport.status import Code, StreamEnded
from kvproto.transport.stream import call_unary, dial
from kvproto.transport.tls import TLS
from kvproto.transport.tls_transport import NO_TLS
from tests.support.certificates import Authority
from tests.support.processes.nodes import free_base
from tests.unit.runtime.access.builders import PATIENT_S, USERS, House
from tests.unit.runtime.builders import until

pytestmark = pytest.mark.usefixtures("methods")


async def refused(work: object) -> tuple[Code, str]:
    with pytest.raises(StreamEnded) as caught:
        await work  # type: ignore[misc]
    return caught.value.status[:2]


async def test_caller_is_identified_by_its_certificate(authority):
    async with House(authority).opened() as house:
        assert await house.ask("Who", TLS.of(authority.folder)) == "admin"
        assert await house.ask("Who", TLS.of(authority.folder, "ada")) == "ada"
        assert await house.ask("Peer", TLS.of(authority.folder, "n2")) == "n2 n2"
        assert await house.ask("Probe", TLS(authority.ca)) == ""
        ada = TLS.of(authority.folder, "ada")
        stream = await dial(
            house.address, "/test.T/Talk", timeout_s=PATIENT_S, quiet_s=60.0, tls=ada
        )
        await stream.write(b"who?")
        assert await stream.read() == b"ada"
        stream.cancel()


async def test_calls_without_the_required_permission_are_denied(authority):
    async with House(authority).opened() as house:
        ada, unknown = TLS.of(authority.folder, "ada"), TLS(authority.ca)
        for method in ("Who", "Peer", "Admin", "Unlisted"):
            assert (await refused(house.ask(method, unknown)))[0] is Code.UNAUTHENTICATED
        # The certificate of a deleted user is rejected.
        gone = TLS.of(authority.folder, "gone")
        assert (await refused(house.ask("Who", gone)))[0] is Code.UNAUTHENTICATED
        code, why = await refused(house.ask("Admin", ada))
        assert code is Code.PERMISSION_DENIED
        assert "ada may not" in why
        assert (await refused(house.ask("Peer", ada)))[0] is Code.PERMISSION_DENIED
        assert (await refused(house.ask("Unlisted", ada)))[0] is Code.UNIMPLEMENTED
        talk = dial(house.address, "/test.T/Talk", timeout_s=PATIENT_S, quiet_s=60.0, tls=unknown)
        assert (await refused((await talk).read()))[0] is Code.UNAUTHENTICATED
        assert house.gate.denied == 9


async def test_plaintext_caller_gets_an_error_that_asks_for_tls(authority):
    async with House(authority).opened() as house:
        code, why = await refused(house.ask("Who", None))
        assert code is Code.UNAUTHENTICATED
        assert "requires TLS" in why
        talk = await dial(house.address, "/test.T/Talk", timeout_s=PATIENT_S, quiet_s=60.0)
        assert "requires TLS" in (await refused(talk.read()))[1]
        reader, writer = await asyncio.open_connection(*house.address.split(":"))
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        assert (await reader.read()).startswith(b"HTTP/1.1 400 ")
        writer.close()
        async with grpc.aio.insecure_channel(house.address) as channel:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await channel.unary_unary("/test.T/Who")(b"", timeout=PATIENT_S)
        assert "requires TLS" in (caught.value.details() or "")
        assert house.gate.refused == 4
        assert await house.ask("Who", TLS.of(authority.folder)) == "admin"


async def test_a_foreign_certificate_is_refused_and_named(authority, tmp_path, caplog):
    stranger = Authority(tmp_path)
    stranger.user("admin")
    async with House(authority).opened() as house:
        tls = TLS(authority.ca, tmp_path / "admin.crt", tmp_path / "admin.key")
        code, why = await refused(house.ask("Who", tls))
        assert code is Code.UNAUTHENTICATED
        assert "does not trust the issuing authority" in why
        await until(lambda: house.gate.refused)
    assert "connection_refused from=127.0.0.1 why=the peer's certificate" in caplog.text


@pytest.mark.slow
async def test_unfinished_handshakes_are_closed_and_do_not_block_other_callers(
    authority, monkeypatch
):
    monkeypatch.setattr(unauthenticated, "DEADLINE_S", 2.0)
    monkeypatch.setattr(unauthenticated, "CONNECTIONS_MAX", 8)
    async with House(authority).opened() as house:
        host, port = house.address.split(":")
        idle = [socket.create_connection((host, int(port))) for _ in range(20)]
        for one in idle:
            one.send(b"\x16\x03\x01")
        assert await house.ask("Who", TLS.of(authority.folder)) == "admin"
        loop = asyncio.get_running_loop()
        for one in idle:
            one.setblocking(False)
            with pytest.raises(ConnectionError):
                assert await loop.sock_recv(one, 1) == b""
                raise ConnectionError  # a clean close counts too
            one.close()
        assert house.gate.refused


async def test_internal_grpcio_port_rejects_direct_connections(authority):
    async with (
        House(authority).opened() as house,
        grpc.aio.insecure_channel(f"127.0.0.1:{house.behind}") as channel,
    ):
        for method in ("Who", "Probe"):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await channel.unary_unary(f"/test.T/{method}")(b"", timeout=PATIENT_S)
            assert caught.value.code() is grpc.StatusCode.UNAUTHENTICATED


async def test_standard_grpc_client_authenticates_with_its_certificate(authority):
    files = (authority.ca, authority.folder / "ada.key", authority.folder / "ada.crt")
    shown = grpc.ssl_channel_credentials(*(file.read_bytes() for file in files))
    async with (
        House(authority).opened() as house,
        grpc.aio.secure_channel(house.address, shown) as channel,
    ):
        assert await channel.unary_unary("/test.T/Who")(b"", timeout=PATIENT_S) == b"ada"
        call = channel.stream_stream("/test.T/Talk")(timeout=PATIENT_S)
        await call.write(b"who?")
        assert await call.read() == b"ada"
        call.cancel()


async def test_new_certificate_applies_to_new_connections_only(tmp_path: Path):
    authority = Authority(tmp_path)
    authority.node("n1", "127.0.0.1")
    authority.user("admin")
    async with House(authority).opened() as house:
        tls = TLS.of(tmp_path)
        old = await dial(house.address, "/test.T/Talk", timeout_s=PATIENT_S, quiet_s=60.0, tls=tls)
        authority.node("n1", "elsewhere.example.org")
        tls.host = "elsewhere.example.org"
        assert await house.ask("Who", tls) == "admin"
        await old.write(b"who?")
        assert await old.read() == b"admin"
        authority.node("n1", "127.0.0.1")
        assert "not valid for" in (await refused(house.ask("Who", tls)))[1]
        old.cancel()


async def test_tls_client_of_a_plaintext_node_gets_a_clear_error(authority, caplog):
    address = f"127.0.0.1:{free_base(1)}"
    listener = Listener(
        {},
        accept_redis=lambda transport, *_: transport.close(),
        behind=1,
        quiet_s=60.0,
        on_crash=pytest.fail,
    )
    await listener.open(address)
    tls = TLS(authority.ca)
    status = await refused(call_unary(address, "/test.T/Who", b"", timeout_s=PATIENT_S, tls=tls))
    assert status == (Code.FAILED_PRECONDITION, "the peer does not use TLS")
    await listener.close()
    assert "the client uses TLS, but this cluster does not" in caplog.text
    assert NO_TLS.startswith(b"HTTP/1.1 400")


@pytest.mark.parametrize("second", ["kvnode://user/admin", "kvnode://node/n2"])
async def test_a_certificate_with_two_identities_is_refused(tmp_path, second):
    authority = Authority(tmp_path)
    authority.node("n1", "127.0.0.1")
    files = [authority.ca, *authority.user("ada")]
    authority.add_uri("ada", second)
    with pytest.raises(ValueError, match="more than one identity"):
        certificate_checks.check(files, second)
    async with House(authority).opened() as house:
        code, why = await refused(house.ask("Who", TLS(*files)))
        assert code is Code.UNAUTHENTICATED
        assert "more than one" in why


async def test_a_starting_node_serves_peers_and_probes_and_makes_users_wait(authority):
    users = {"ada": User(name="ada", rights=(Right(Role.ADMIN),))}
    async with House(authority, find=None).opened() as house:
        node = SimpleNamespace(topology=SimpleNamespace(epoch=1, user=users.get))
        house.gate.follow(node, lambda _: asyncio.sleep(0))
        held = asyncio.create_task(house.ask("Admin", TLS.of(authority.folder, "ada")))
        await until(lambda: house.gate.relayed or held.done())
        assert await house.ask("Peer", TLS.of(authority.folder, "n2")) == "n2 n2"
        assert await house.ask("Probe", TLS(authority.ca)) == ""
        by_http = house.gate.identify(
            CallerConnection(None, "host", lambda: None), "Basic YWRhOnB3"
        )
        assert (await refused(by_http))[0] is Code.UNAVAILABLE
        assert not held.done()
        users["ada"] = USERS["ada"]  # A peer reports that the right was revoked.
        house.gate.open()
        code, why = await refused(held)
        assert code is Code.PERMISSION_DENIED
        assert why.endswith("ada may read all keyspaces")
