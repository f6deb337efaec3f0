"""A sick node forwards calls to a peer that it knows by name."""

from contextlib import asynccontextmanager
from unittest.mock import Mock

import grpc
import pytest

from kvnode.runtime.clients.forwarding import Forwarder, Target
from kvproto.transport import resolver
from tests.support.processes.nodes import free_base

CONTEXT = Mock(invocation_metadata=tuple, time_remaining=lambda: 10)


@asynccontextmanager
async def forwarding():
    """Yield a forwarder whose peer, peer.test, listens on 127.0.0.1."""

    async def echo(request, _):
        return request

    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test", methods)])
    port = server.add_insecure_port(f"127.0.0.1:{free_base(1)}")
    await server.start()
    targets = [Target("n2", f"peer.test:{port}")]
    forwarder = Forwarder("test", why_sick=lambda: "sick", targets=lambda: targets)
    try:
        yield forwarder
    finally:
        await forwarder.close()
        await server.stop(None)


@pytest.mark.parametrize("dead", ["127.0.0.2", "::1"])
async def test_a_call_is_forwarded_past_a_dead_address_while_the_resolver_hangs(
    dns, monkeypatch, dead
):
    monkeypatch.setattr(resolver, "_REUSE_S", 0)
    dns.hosts["peer.test"] = [dead, "127.0.0.1"]
    await resolver.resolve("peer.test")  # The link to the peer has done this.
    dns.hanging.add("peer.test")
    async with forwarding() as forwarder:
        assert await forwarder.forward_call("Echo", b"x", CONTEXT) == b"x"


@pytest.mark.parametrize("before", [{}, {"peer.test": ["127.0.0.2"]}])
async def test_forwarding_recovers_from_a_missing_or_stale_answer(dns, before):
    dns.hosts = before
    async with forwarding() as forwarder:
        assert await forwarder.forward_call("Echo", b"x", CONTEXT) is None
        dns.hosts = {"peer.test": ["127.0.0.1"]}
        resolver.forget_all()
        assert await forwarder.forward_call("Echo", b"x", CONTEXT) == b"x"
