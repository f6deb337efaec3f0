"""A node's port with a gate, and the users that it knows."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc

from kvnode.core.ring.rights import ADMINISTRATOR, Right, Role, User
from kvnode.core.settings import Limits
from kvnode.runtime.access.certificates import Certificates
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.access.interceptor import AuthInterceptor
from kvnode.runtime.access.principals import CALLER
from kvnode.runtime.grpc_wire import Stream, handlers, server_options
from kvnode.runtime.listener import Listener
from kvproto.transport.stream import call_unary
from kvproto.transport.tls import TLS
from tests.support.certificates import Authority
from tests.support.processes.nodes import free_base

PATIENT_S = 20.0

USERS = {
    "admin": ADMINISTRATOR,
    "ada": User(name="ada", rights=(Right(Role.READ),)),
}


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
