"""A node's port with TLS: which callers are admitted, and how rejections are reported."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

from kvnode.core.settings import Limits
from kvnode.core.users.rights import ADMINISTRATOR, Right, Role, User
from kvnode.runtime.access import certificate_checks, route_permissions, unauthenticated
from kvnode.runtime.access.certificates import Certificates
from kvnode.runtime.access.gate import CallerConnection, Gate
from kvnode.runtime.access.interceptor import AuthInterceptor
from kvnode.runtime.access.principals import CALLER
from kvnode.runtime.access.route_permissions import Requirement
from kvnode.runtime.grpc_wire import Stream, handlers, server_options
from kvnode.runtime.listener import Listener
from kvproto.status import Code, StreamEnded
from kvproto.stream import call_unary, dial
from kvproto.tls import TLS
from kvproto.tls_transport import NO_TLS
from tests.support.certificates import Authority
from tests.support.processes.nodes import free_base
from tests.unit.runtime.builders import run
from tests.unit.runtime.test_listener import until

PATIENT_S = 20.0
USERS = {
    "admin": ADMINISTRATOR,
    "ada": User(name="ada", rights=(Right(Role.READ),)),
}


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    made = Authority(tmp_path_factory.mktemp("certs"))
    made.node("n1", "127.0.0.1")
    made.node("n2", "127.0.0.1")
    for name in ("admin", "ada", "gone"):
        made.user(name)
    return made


@pytest.fixture(autouse=True)
def methods(monkeypatch: pytest.MonkeyPatch) -> None:
    """Serve a few test methods with different permission requirements."""
    served = {
        "/test.T/Who": Requirement.KNOWN,
        "/test.T/Talk": Requirement.KNOWN,
        "/test.T/Peer": Requirement.NODE,
        "/test.T/Admin": Requirement.ADMIN,
        "/test.T/Probe": Requirement.ANYONE,
    }
    monkeypatch.setattr(route_permissions, "METHODS", served)
    monkeypatch.setattr("kvnode.runtime.access.gate.METHODS", served)


class House:
    """A node's port with a gate, and the grpcio server behind it."""

    def __init__(self, authority: Authority, find=USERS.get) -> None:
        self.address = f"127.0.0.1:{free_base(1)}"
        self.gate = Gate(Certificates(authority.folder, "n1"), find)
        self.crashes: list[BaseException] = []
        options = server_options(Limits())
        self._server = grpc.aio.server(options=options, interceptors=[AuthInterceptor(self.gate)])
        names = ("Who", "Peer", "Admin", "Probe", "Unlisted")
        streams = {"Talk": _talk}
        method = handlers("test.T", unary=dict.fromkeys(names, _who), streams=streams)
        self._server.add_generic_rpc_handlers((method,))
        self.behind = self._server.add_insecure_port("127.0.0.1:0")
        self.listener = Listener(
            {"/test.T/Talk": _talk},
            accept_redis=lambda transport, *_: transport.close(),
            behind=self.behind,
            quiet_s=60.0,
            on_crash=self.crashes.append,
            gate=self.gate,
        )

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[House]:
        await self._server.start()
        await self.listener.open(self.address)
        try:
            yield self
        finally:
            await self.listener.close()
            await self._server.stop(None)
        assert not self.crashes
        assert self.gate.relayed == {}

    async def ask(self, method: str, tls: TLS | None) -> str:
        path = f"/test.T/{method}"
        return (await call_unary(self.address, path, b"", timeout_s=PATIENT_S, tls=tls)).decode()


async def _who(_: bytes, __: object) -> bytes:
    caller = CALLER.get()
    return f"{caller.name} {caller.node}".strip().encode()


async def _talk(stream: Stream) -> None:
    while await stream.read() is not None:
        await stream.write(await _who(b"", None))


async def refused(work: object) -> tuple[Code, str]:
    with pytest.raises(StreamEnded) as caught:
        await work  # type: ignore[misc]
    return caught.value.status


def test_caller_is_identified_by_its_certificate(authority):
    async def scenario() -> None:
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

    run(scenario)


def test_calls_without_the_required_permission_are_denied(authority):
    async def scenario() -> None:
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
            talk = dial(
                house.address, "/test.T/Talk", timeout_s=PATIENT_S, quiet_s=60.0, tls=unknown
            )
            assert (await refused((await talk).read()))[0] is Code.UNAUTHENTICATED
            assert house.gate.denied == 9

    run(scenario)


def test_plaintext_caller_gets_an_error_that_asks_for_tls(authority):
    async def scenario() -> None:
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

    run(scenario)


def test_a_foreign_certificate_is_refused_and_named(authority, tmp_path, caplog):
    async def scenario() -> None:
        stranger = Authority(tmp_path)
        stranger.user("admin")
        async with House(authority).opened() as house:
            tls = TLS(authority.ca, tmp_path / "admin.crt", tmp_path / "admin.key")
            code, why = await refused(house.ask("Who", tls))
            assert code is Code.UNAUTHENTICATED
            assert "does not trust the issuing authority" in why
            await until(lambda: house.gate.refused)
        assert "connection_refused from=127.0.0.1 why=the peer's certificate" in caplog.text

    run(scenario)


def test_unfinished_handshakes_are_closed_and_do_not_block_other_callers(authority, monkeypatch):
    monkeypatch.setattr(unauthenticated, "DEADLINE_S", 2.0)
    monkeypatch.setattr(unauthenticated, "CONNECTIONS_MAX", 8)

    async def scenario() -> None:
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

    run(scenario)


def test_internal_grpcio_port_rejects_direct_connections(authority):
    async def scenario() -> None:
        async with (
            House(authority).opened() as house,
            grpc.aio.insecure_channel(f"127.0.0.1:{house.behind}") as channel,
        ):
            for method in ("Who", "Probe"):
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await channel.unary_unary(f"/test.T/{method}")(b"", timeout=PATIENT_S)
                assert caught.value.code() is grpc.StatusCode.UNAUTHENTICATED

    run(scenario)


def test_standard_grpc_client_authenticates_with_its_certificate(authority):
    async def scenario() -> None:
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

    run(scenario)


def test_new_certificate_applies_to_new_connections_only(tmp_path: Path):
    async def scenario() -> None:
        authority = Authority(tmp_path)
        authority.node("n1", "127.0.0.1")
        authority.user("admin")
        async with House(authority).opened() as house:
            tls = TLS.of(tmp_path)
            old = await dial(
                house.address, "/test.T/Talk", timeout_s=PATIENT_S, quiet_s=60.0, tls=tls
            )
            authority.node("n1", "elsewhere.example.org")
            tls.host = "elsewhere.example.org"
            assert await house.ask("Who", tls) == "admin"
            await old.write(b"who?")
            assert await old.read() == b"admin"
            authority.node("n1", "127.0.0.1")
            assert "not valid for" in (await refused(house.ask("Who", tls)))[1]
            old.cancel()

    run(scenario)


def test_tls_client_of_a_plaintext_node_gets_a_clear_error(authority, caplog):
    async def scenario() -> None:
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
        status = await refused(
            call_unary(address, "/test.T/Who", b"", timeout_s=PATIENT_S, tls=tls)
        )
        assert status == (Code.FAILED_PRECONDITION, "the peer does not use TLS")
        await listener.close()
        assert "the client uses TLS, but this cluster does not" in caplog.text
        assert NO_TLS.startswith(b"HTTP/1.1 400")

    run(scenario)


@pytest.mark.parametrize("second", ["kvnode://user/admin", "kvnode://node/n2"])
def test_a_certificate_with_two_identities_is_refused(tmp_path, second):
    authority = Authority(tmp_path)
    authority.node("n1", "127.0.0.1")
    files = [authority.ca, *authority.user("ada")]
    authority.add_uri("ada", second)
    with pytest.raises(ValueError, match="more than one identity"):
        certificate_checks.check(files, second)

    async def scenario() -> None:
        async with House(authority).opened() as house:
            code, why = await refused(house.ask("Who", TLS(*files)))
            assert code is Code.UNAUTHENTICATED
            assert "more than one" in why

    run(scenario)


def test_a_starting_node_serves_peers_and_probes_and_makes_users_wait(authority):
    users = {"ada": User(name="ada", rights=(Right(Role.ADMIN),))}

    async def scenario() -> None:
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

    run(scenario)
