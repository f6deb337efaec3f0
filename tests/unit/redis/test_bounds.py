"""The limits on what Redis connections can cost a node, and how a node sends its clients away."""

from __future__ import annotations

import asyncio
import math
import tracemalloc

import pytest

from kvnode.redis.commands import transactions
from kvnode.redis.execution.dispatch import WAVE_READS_MAX
from kvnode.redis.protocol import reply_memory
from kvnode.redis.server import connection
from kvnode.redis.server.connection import READ_AHEAD_BYTES, UNREAD_BYTES_MAX, WAVE_BYTES
from kvnode.runtime.memory_budget import PartialMessages, UnreadOutput
from tests.support.clients.resp import Error, packed
from tests.unit.redis.builders import on_a_node
from tests.unit.runtime.builders import turns

pytestmark = pytest.mark.slow

MIB = 1 << 20


def lower(site, **budgets) -> None:
    """Give later connections smaller budgets than the settings allow."""
    site.redis._shared = site.redis._shared._replace(**budgets)


def stop_reading(redis, unsent_bytes: int = UNREAD_BYTES_MAX + 1) -> None:
    redis.unsent_bytes = unsent_bytes
    redis.protocol.pause_writing()


def read_again(redis) -> None:
    redis.unsent_bytes = 0
    redis.protocol.resume_writing()


def batch_sizes(site) -> list[int]:
    """Return a list that receives the number of requests of each later batch."""
    sizes, start = [], site.clients.executor.start

    def record(requests, *others):
        sizes.append(len(requests))
        return start(requests, *others)

    site.clients.executor.start = record
    return sizes


async def test_client_that_does_not_read_can_go_on_writing_but_nothing_runs(site) -> None:
    redis, value = site.connect(), bytes(READ_AHEAD_BYTES // 2)
    stop_reading(redis)
    redis.send(packed("SET", "a", value) * 6)
    assert await site.connect()("GET a") is None
    assert not redis.is_read_paused
    read_again(redis)
    assert [await redis.receive() for _ in range(6)] == [b"OK"] * 6


def test_client_that_writes_more_than_client_bytes_without_reading_is_closed(monkeypatch) -> None:
    monkeypatch.setattr(connection, "STALL_S", 0)

    async def test(site) -> None:
        redis = site.connect()
        stop_reading(redis)
        redis.send(packed("SET", "a", bytes(MIB)) * 5)
        assert redis.is_read_paused
        with pytest.raises(ConnectionError):
            await redis.receive()

    on_a_node(test, client_bytes=4 * MIB)


async def test_partial_commands_and_transactions_share_one_budget(site) -> None:
    lower(site, partial_messages=(budget := PartialMessages(2 * MIB)))
    small, queuing, sending = site.connect(), site.connect(), site.connect()
    small.send(packed("GET a")[:-3])
    await queuing.pipeline("MULTI", *[("SET", "a", bytes(MIB // 2))] * 3)
    assert budget.buffered_bytes > 3 * MIB // 2
    command = packed("SET", "b", bytes(MIB))
    sending.send(command[:-10])
    assert [each.is_closed for each in (small, queuing, sending)] == [False, True, False]
    sending.send(command[-10:])
    small.send(b"a\r\n")
    assert (await sending.receive(), await small.receive()) == (b"OK", None)
    assert (budget.buffered_bytes, budget.evictions) == (0, 1)


async def test_unread_replies_close_the_connection_that_has_been_behind_for_longest(site) -> None:
    lower(site, unread_output=UnreadOutput(10 * MIB))
    clients = [site.connect() for _ in range(5)]
    for redis, unsent in zip(clients, (100, 4 * MIB, 4 * MIB, 4 * MIB, 4 * MIB), strict=True):
        if redis is clients[3]:
            clients[1].unsent_bytes = 0  # This client has caught up meanwhile.
        redis.unsent_bytes = unsent
        await redis("PING")
    assert [each.is_closed for each in clients] == [False, False, True, False, False]


async def test_waves_shrink_while_their_replies_are_large_and_grow_again(site) -> None:
    redis, value = site.connect(), bytes(WAVE_BYTES // 16)
    await redis("SET", "large", value)
    sizes = batch_sizes(site)
    assert await redis.pipeline(*["GET large"] * 80) == [value] * 80
    assert max(sizes[1:]) <= 16
    assert await redis.pipeline(*["GET small"] * 600) == [None] * 600
    assert max(sizes) == WAVE_READS_MAX


async def test_reads_fail_while_the_values_of_running_commands_fill_their_budget(site) -> None:
    redis, value = site.connect(), bytes(100_000)
    await redis("SET", "a", value)
    site.redis._driver._free_bytes = 250_000
    assert (await redis("MGET a a a")).code == "TRYAGAIN"
    assert await redis("MGET a a") == [value] * 2
    site.redis._driver._free_bytes = 0
    assert await redis("GET a") == value
    assert site.redis._driver._free_bytes == 0


async def test_values_that_a_long_mget_has_collected_count_as_large_values(site) -> None:
    redis, keys = site.connect(), ["a"] * 300
    await redis("SET", "a", bytes(5_000))
    site.redis.host.large_bytes = site.limits.clients_bytes
    assert (await redis("MGET", *keys)).code == "TRYAGAIN"
    site.redis.host.large_bytes = 0
    assert len(await redis("MGET", *keys)) == 300
    assert site.redis.host.large_bytes == 0


async def large_hash(redis) -> list[bytes]:
    """Store about 3 MiB in the hash `h`, and return the reply of HGETALL."""
    fields = [each for number in range(12) for each in (b"%d" % number, bytes(MIB // 4))]
    await redis("HSET", "h", *fields)
    return fields


def test_pipeline_of_large_reads_is_answered_in_order_a_few_at_a_time(monkeypatch) -> None:
    monkeypatch.setattr(reply_memory, "POSTPONE_BYTES", 4 * MIB)

    async def test(site) -> None:
        redis = site.connect()
        fields = await large_hash(redis)
        stop_reading(redis, 0)
        redis.send(packed("INCR n") + packed("HGETALL h") * 6 + packed("GETDEL n"))
        stop_reading(redis)
        assert await redis.receive() == 1
        assert len(redis.written) < 4 * MIB
        read_again(redis)
        assert [await redis.receive() for _ in range(7)] == [fields] * 6 + [b"1"]
        assert site.redis.host.large_bytes == 0

    on_a_node(test)


@pytest.mark.site(client_bytes=8 * MIB)
async def test_large_reads_before_a_write_fail_beyond_client_bytes(site) -> None:
    redis = site.connect()
    fields = await large_hash(redis)
    *reads, count = await redis.pipeline(*["HGETALL h"] * 6, "INCR n")
    assert [each.code for each in reads if each != fields] == ["ERR"] * 4
    assert (count, site.redis.host.large_bytes) == (1, 0)


async def test_replies_of_all_connections_share_a_budget_that_spares_small_ones(site) -> None:
    fields = await large_hash(site.connect())
    site.redis.host.large_bytes = site.limits.clients_bytes - 4 * MIB
    replies = await asyncio.gather(*(site.connect()("HGETALL h") for _ in range(3)))
    assert [each.code for each in replies if each != fields] == ["TRYAGAIN"] * 2
    site.redis.host.large_bytes = site.limits.clients_bytes
    assert await site.connect().pipeline("HGET h 0", "HGET h 1") == [fields[1]] * 2


async def test_idle_connection_keeps_no_memory_of_a_large_command(site) -> None:
    redis = site.connect()
    tracemalloc.start()
    try:
        assert await redis("CLUSTER", "KEYSLOT", bytes(2 * MIB)) == 0
        assert tracemalloc.get_traced_memory()[0] < MIB // 2
    finally:
        tracemalloc.stop()


async def test_command_counts_towards_the_budget_while_it_waits_or_is_blocked(site) -> None:
    lower(site, partial_messages=(budget := PartialMessages(MIB)))
    site.connect().send(packed("GET a") + packed("BLPOP", bytes(400), 0))
    assert budget.buffered_bytes > 400
    (session,) = site.redis.host.sessions.values()
    while session.waiter is None or not session.waiter.is_blocked:
        await turns()
    assert budget.buffered_bytes > 400


async def test_patterns_are_limited_by_their_wildcards_and_compiled_over_several_turns(
    site,
) -> None:
    redis, leaving, broker = site.connect(), site.connect(), site.redis.host.broker
    costly = [b"%d" % number + b"*a" * 120 for number in range(4_000)]
    assert "first wildcards" in (await redis("PSUBSCRIBE", *costly)).text
    for each in (leaving, redis):
        each.send(packed("PSUBSCRIBE", *costly[:50]))
    assert await site.connect()("PUBSUB NUMPAT") == 0
    leaving.close()
    assert [(await redis.receive())[1] for _ in range(50)] == costly[:50]
    assert (broker.subscriptions, broker.wildcard_bytes) == (50, 50 * 240)
    await redis("PUNSUBSCRIBE")
    assert broker.wildcard_bytes == 0


@pytest.mark.site(client_bytes=4 * MIB)
async def test_exec_runs_all_commands_but_drops_the_replies_beyond_client_bytes(site) -> None:
    redis, value = site.connect(), bytes(MIB - 100)
    await redis("SET", "a", value)
    *_, replies = await redis.pipeline("MULTI", *["GET a"] * 6, "SET b 1", "EXEC")
    assert replies[:4] == [value] * 4
    assert all("the command ran" in each.text for each in replies[4:6])
    assert (replies[6], await redis("GET b")) == (b"OK", b"1")


@pytest.mark.parametrize(
    "flood", [packed("PING") * 2_000, b"\r\n" * 50_000], ids=["commands", "empty lines"]
)
def test_long_pipeline_lets_other_connections_run(monkeypatch, flood) -> None:
    monkeypatch.setattr(connection, "_TURN_S", -1)

    async def test(site) -> None:
        busy = site.connect()
        busy.send(flood + packed("CLIENT SETNAME done"))
        assert b"name=done" not in await site.connect()("CLIENT LIST")
        while await busy.receive() != b"OK":
            pass

    on_a_node(test)


def test_long_transaction_lets_other_connections_run(monkeypatch) -> None:
    monkeypatch.setattr(transactions, "_TURN_S", -1)

    async def test(site) -> None:
        busy = site.connect()
        await busy.pipeline("MULTI", *["PING"] * 10, "CLIENT SETNAME done")
        busy.send(packed("EXEC"))
        assert b"name=done" not in await site.connect()("CLIENT LIST")
        assert await busy.receive() == [b"PONG"] * 10 + [b"OK"]

    on_a_node(test)


@pytest.mark.site(redis_connections=2)
async def test_connection_beyond_the_limit_gets_the_error_of_redis(site) -> None:
    first, second, third = (site.connect() for _ in range(3))
    assert await third.receive() == Error("ERR max number of clients reached")
    assert (second.is_closed, third.is_closed) == (False, True)
    first.close()
    await turns()
    assert b"rejected_connections:1" in await site.connect()("INFO stats")


async def test_node_that_cannot_serve_answers_running_commands_and_sends_clients_away(site) -> None:
    idle, busy = site.connect(), site.connect()
    busy.send(packed("SET a 1") + packed("GET a"))
    await asyncio.sleep(0)  # The write is submitted.
    site.clients._why_isolated = lambda: "this node was removed"
    site.redis.check()
    assert idle.is_closed
    assert await busy.receive() == b"OK"
    assert busy.is_closed
    assert await site.connect().receive() == Error("LOADING this node was removed")
    site.clients._why_isolated = str
    assert await site.connect()("GET a") == b"1"


@pytest.mark.parametrize("has_left", [False, True])
async def test_a_command_from_a_pause_runs_unless_its_client_has_left(site, has_left) -> None:
    def check_pause():
        if pauses:
            pauses.pop().on_stalled()
        return math.inf

    pauses: list = []
    lower(site, check_pause=check_pause)
    redis = site.connect()
    pauses.append(redis.protocol)
    redis.protocol.has_eof = has_left
    reply = await redis("SET a 1")
    assert getattr(reply, "code", reply) == ("TRYAGAIN" if has_left else b"OK")
    assert await site.connect()("GET a") == (None if has_left else b"1")


@pytest.mark.parametrize("first_line", [b"POST / HTTP/1.1", b"GET /metrics HTTP/1.0"])
async def test_http_request_gets_the_web_port_and_runs_no_command(site, first_line) -> None:
    lower(site, web_port=8_123)
    browser = site.connect()
    browser.send(first_line + b"\r\nHost: a\r\n\r\nSET a 1\r\n")
    head, _, body = browser.written.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 400 ") and head.endswith(b"Length: %d" % len(body))
    assert b"port 8123" in body and browser.is_closed
    assert await site.connect()("GET a") is None
