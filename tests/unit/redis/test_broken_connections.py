"""What becomes of the input of a Redis client whose connection breaks."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time

import pytest

from kvnode.redis.server import connection
from kvnode.runtime.memory_budget import PartialMessages
from kvproto.transport.tls import TLS, load
from kvproto.transport.tls_transport import TlsTransport
from tests.support.certificates import Authority
from tests.support.clients.resp import as_arguments, packed
from tests.unit.redis.builders import hold, on_a_node
from tests.unit.runtime.builders import turns, until

ITEMS = [b"%d" % number for number in range(300)]
PUSHES = [("RPUSH", "list", each) for each in ITEMS]


@pytest.fixture(autouse=True)
def clock(monkeypatch) -> list[float]:
    """Stop the clock of the connections, so that a client waits only if a test says so."""
    now = [time.monotonic()]
    monkeypatch.setattr(connection, "monotonic", lambda: now[0])
    return now


def encoded(*commands) -> bytes:
    return b"".join(packed(*as_arguments(each)) for each in commands)


async def send_and_reset(site, data: bytes, *, in_kernel: bytes = b""):
    """Break a connection while its first command waits, and return once its session has ended."""
    running, redis = hold(site, "DEL first"), site.connect()
    redis.send(packed("INCR first") + data)
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        far.sendall(in_kernel)
        redis._extra["socket"] = near
        redis.abort()
        await turns()
    site.node.latches.release(running)
    await until(lambda: not site.redis.host.sessions and site.redis.is_idle)
    assert site.redis._shared.partial_messages.buffered_bytes == 0
    assert redis.written == b""


async def test_complete_commands_run_in_order_after_a_reset(site) -> None:
    await send_and_reset(site, encoded(*PUSHES, "RPUSH list incomplete")[:-3])
    assert await site.connect()("LRANGE list 0 -1") == ITEMS


async def test_input_that_the_kernel_holds_at_a_reset_runs_too(site) -> None:
    data = encoded(*PUSHES)
    await send_and_reset(site, data[:1_000], in_kernel=data[1_000:])
    assert await site.connect()("LRANGE list 0 -1") == ITEMS


async def test_encrypted_input_that_the_kernel_holds_at_a_reset_runs_too(site, tmp_path) -> None:
    authority, context = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load(context, [authority.ca, *authority.node("n1", "localhost")])
    server = TlsTransport(asyncio.Protocol(), context, host=None)
    client = TlsTransport(asyncio.Protocol(), TLS(authority.ca).context(), host="localhost")
    loop, (near, far) = asyncio.get_running_loop(), socket.socketpair()
    wire, _ = await loop.connect_accepted_socket(lambda: server, near)
    await loop.connect_accepted_socket(lambda: client, far)
    site.redis.accept(server, b"", site.unauthenticated.admit(lambda _: None), lambda: None)
    client.write(packed("SET a 1"))
    await until(lambda: site.redis.host.totals.commands and site.redis.is_idle)
    wire.pause_reading()
    client.write(encoded(*PUSHES))
    client.abort()
    await turns()
    server.write(b"a write that fails")
    await until(lambda: not site.redis.host.sessions)
    assert await site.connect()("LRANGE list 0 -1") == ITEMS


async def test_input_stays_in_the_kernel_if_memory_is_short(site) -> None:
    other, budget = site.connect().protocol, site.redis._shared.partial_messages
    budget.update(other, site.limits.clients_bytes // 2 + 1)
    done = asyncio.ensure_future(send_and_reset(site, b"", in_kernel=packed("SET a 1")))
    await turns(20)
    budget.update(other, 0)
    other.close()
    await done
    assert await site.connect().pipeline("GET first", "GET a") == [b"1", None]


async def test_transaction_runs_after_a_reset_only_with_its_exec(site) -> None:
    await send_and_reset(site, encoded("MULTI", "SET a 1", "EXEC", "MULTI", "SET b 1"))
    assert await site.connect()("MGET a b") == [b"1", None]


@pytest.mark.parametrize("end", [b"*x\r\n", packed("QUIT"), packed("BLPOP empty 0")])
async def test_nothing_runs_after_a_protocol_error_a_quit_or_a_blocked_command(site, end) -> None:
    await send_and_reset(site, packed("SET a 1") + end + packed("SET b 1"))
    assert await site.connect()("MGET a b") == [b"1", None]


@pytest.mark.parametrize(
    ("fill", "pop", "size", "later"),
    [
        ("RPUSH k a b", "LPOP k", "LLEN k", b"1"),
        ("RPUSH k a b", "BLPOP k 0", "LLEN k", b"1"),
        ("SADD k a b", "SPOP k", "SCARD k", b"1"),
        ("ZADD k 1 a 2 b", "ZPOPMIN k", "ZCARD k", b"1"),
        ("ZADD k 1 a 2 b", "BZPOPMIN k 0", "ZCARD k", None),
    ],
)
async def test_pops_after_a_reset_lose_no_item(site, fill, pop, size, later) -> None:
    assert await site.connect()(fill) == 2
    site.redis.end_connections()
    await send_and_reset(site, encoded(pop, pop, "SET later 1"))
    assert await site.connect().pipeline(size, "GET later") == [2, later]


@pytest.mark.parametrize("end", ["abort", "evict", "on_stalled", "kill", "drain"])
async def test_node_can_end_the_commands_of_a_broken_connection(site, end) -> None:
    running, redis = hold(site, "DEL first"), site.connect()
    redis.send(encoded("INCR first", *PUSHES))
    redis.abort()
    await turns()
    session, budget = redis.protocol.session, site.redis._shared.partial_messages
    assert budget.buffered_bytes >= redis.protocol.input_bytes > 0
    if end == "kill":
        assert await site.connect()("CLIENT", "KILL", "ID", session.id) == 1
    elif end == "drain":
        site.redis.end_connections()
    else:
        getattr(redis.protocol, end)()
    site.node.latches.release(running)
    await until(lambda: session.id not in site.redis.host.sessions)
    assert (await site.connect()("EXISTS list"), budget.buffered_bytes) == (0, 0)


async def test_input_of_a_broken_connection_is_evicted_when_memory_runs_out(site) -> None:
    site.redis._shared = site.redis._shared._replace(partial_messages=PartialMessages(15_000))
    running, first, second = hold(site, "DEL first"), site.connect(), site.connect()
    for redis in first, second:
        redis.send(packed("INCR first"))
        redis.send(encoded(*PUSHES))
        redis.abort()
        await turns()
    assert [*site.redis.host.sessions] == [second.protocol.session.id]
    site.node.latches.release(running)
    await until(lambda: not site.redis.host.sessions)
    assert await site.connect()("LRANGE list 0 -1") == ITEMS


async def test_client_that_has_waited_through_short_waves_has_given_up(site, clock) -> None:
    first, second, redis = hold(site, "DEL a"), hold(site, "DEL b"), site.connect()
    redis.send(encoded("INCR a", "PING", "EXISTS c", "MULTI", "SET b 1", "EXEC", *PUSHES))
    clock[0] += 0.03
    site.node.latches.release(first)
    assert await redis.receive() == 1
    clock[0] += 0.03
    await until(lambda: redis.protocol._has_stayed)
    assert not redis.protocol._is_waiting
    redis.abort()
    await turns()
    site.node.latches.release(second)
    assert await site.connect()("EXISTS b list") == 0
    assert redis.protocol.session.id not in site.redis.host.sessions


def test_input_of_an_unauthenticated_client_ends_with_its_connection() -> None:
    async def test(site) -> None:
        site.gate._is_open.clear()
        redis = site.connect()
        redis.send(encoded("AUTH ada secret", "SET a 1"))
        redis.abort()
        await turns()
        assert not site.redis.host.sessions and not redis.protocol.input_bytes

    on_a_node(test, users={})
