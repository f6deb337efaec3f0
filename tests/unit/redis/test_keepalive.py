"""A slow command keeps its client waiting, and stores nothing once that client has left."""

import asyncio

import hiredis
import pytest

from kvnode.redis.procedures.steps import wait
from kvnode.redis.server import connection, keepalive
from kvnode.redis.values.buffer import WriteBuffer
from tests.support.clients.resp import as_arguments, packed
from tests.unit.redis.builders import PATIENT, hold
from tests.unit.runtime.builders import turns, until

pytestmark = pytest.mark.site(**PATIENT)


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(keepalive, "INTERVAL_S", 0.002)
    monkeypatch.setattr(connection, "_WAITS_S", 0.002)


def encoded(*commands):
    return b"".join(packed(*as_arguments(each)) for each in commands)


async def connect(site, library="redis-py", version="8.2.1", protocol=3):
    redis = site.connect()
    await redis.pipeline(
        ("HELLO", protocol),
        ("CLIENT", "SETINFO", "LIB-NAME", library),
        ("CLIENT", "SETINFO", "LIB-VER", version),
    )
    return redis


async def ticks(monkeypatch, count=3):
    """Wait until connections have had several chances to send a sign of life."""
    seen, tick = [], keepalive.KeepAlive._tick
    with monkeypatch.context() as patch:
        patch.setattr(keepalive.KeepAlive, "_tick", lambda self: seen.append(tick(self)))
        await until(lambda: len(seen) >= count)


async def next_reply(redis):
    while isinstance(reply := await redis.receive(), hiredis.PushNotification):
        pass
    return reply


@pytest.mark.parametrize("library", ["redis-py", "redis-py(django-redis_v6.0)", "node-redis"])
async def test_a_library_that_ignores_pushes_gets_them_until_its_reply(site, library):
    redis, running = await connect(site, library), hold(site, "DEL k")
    redis.send(packed("INCR k"))
    for _ in range(3):
        assert isinstance(await redis.receive(), hiredis.PushNotification)
    site.node.latches.release(running)
    assert await next_reply(redis) == 1
    await asyncio.sleep(10 * keepalive.INTERVAL_S)
    assert redis.written.endswith(b":1\r\n")


@pytest.mark.parametrize(
    "client",
    [("jedis", "7.0.0", 3), ("", "", 3), ("redis-py", "5.2.1", 3), ("redis-py", "8.2.1", 2)],
)
async def test_a_client_that_could_take_a_push_for_its_reply_gets_none(site, monkeypatch, client):
    redis, running = await connect(site, *client), hold(site, "DEL k")
    redis.written = b""
    redis.send(packed("INCR k"))
    await ticks(monkeypatch)
    site.node.latches.release(running)
    assert (await redis.receive(), redis.written) == (1, b":1\r\n")


@pytest.mark.parametrize("commands", [["BLPOP k 0"], ["SUBSCRIBE channel", "INCR busy"]])
async def test_blocked_clients_and_subscribers_get_no_push(site, monkeypatch, commands):
    redis, _ = await connect(site), hold(site, "DEL busy")
    redis.send(encoded(*commands))
    session = redis.protocol.session
    await until(lambda: session.is_subscribed or (session.waiter and session.waiter.is_blocked))
    await turns()
    redis.written = b""
    await ticks(monkeypatch)
    assert redis.written == b""


@pytest.mark.parametrize("protocol", [2, 3])
async def test_a_slow_transaction_releases_its_queued_replies_one_by_one(site, protocol):
    redis, running = await connect(site, "any", "1", protocol), hold(site, "DEL k")
    writes, write = [], redis.write
    redis.write = lambda data: writes.append(data) or write(data)
    redis.send(encoded("MULTI", *["INCR k"] * 2_000, "EXEC"))
    assert [await redis.receive() for _ in range(4)] == [b"OK", *[b"QUEUED"] * 3]
    assert writes[1:4] == [b"+QUEUED\r\n"] * 3
    site.node.latches.release(running)
    assert [await redis.receive() for _ in range(1_997)] == [b"QUEUED"] * 1_997
    assert await redis.receive() == [*range(1, 2_001)]


@pytest.mark.parametrize("batch", [1, 7, 150])
async def test_a_client_that_reads_its_queued_replies_before_exec_gets_them(site, batch):
    redis = site.connect()
    await redis("MULTI")
    for _ in range(3):
        assert await redis.pipeline(*["GET k"] * batch) == [b"QUEUED"] * batch
    assert await redis("EXEC") == [None] * 3 * batch


async def test_held_replies_precede_the_error_of_a_later_command(site):
    redis = site.connect()
    redis.send(encoded("MULTI", *["GET k"] * 300, "GET", "GET k") + b"*x\r\n")
    replies = [await redis.receive() for _ in range(304)]
    assert [at for at, each in enumerate(replies) if each != b"QUEUED"] == [0, 301, 303]


async def test_reading_goes_on_behind_a_slow_command_so_that_no_write_times_out(site):
    redis, running = site.connect(), hold(site, "DEL k")
    redis.send(packed("INCR k") + packed("SET", "a", bytes(connection.READ_AHEAD_BYTES // 4)) * 40)
    assert redis.is_read_paused
    await until(lambda: not redis.is_read_paused)
    site.node.latches.release(running)
    assert [await redis.receive() for _ in range(41)] == [1, *[b"OK"] * 40]


@pytest.fixture
def commit_gate(monkeypatch):
    """Return a list of the buffers that wait before they store, and an event that lets them."""
    waiting, may_store, store = [], asyncio.Event(), WriteBuffer.store

    def delayed(self, **options):
        if may_store.is_closed:
            waiting.append(self)
            yield from wait(may_store.wait())
        yield from store(self, **options)

    may_store.is_closed = False
    monkeypatch.setattr(WriteBuffer, "store", delayed)
    return waiting, may_store


WRITES = [
    "LTRIM list 2 -1", "LREM list 0 a", "RPUSH list d", "LPOP list", "HINCRBY hash f 1",
    "SPOP set", "ZINCRBY ranks 1 a", "ZREMRANGEBYRANK ranks 0 0", "APPEND text x",
    "RENAME hash other", "XADD stream * f v",
]  # fmt: skip
FILL = "RPUSH list a b c", "HSET hash f 1", "SADD set a", "ZADD ranks 1 a", "SET text x"
READS = (
    "LRANGE list 0 -1", "HGETALL hash", "SMEMBERS set", "ZRANGE ranks 0 -1 WITHSCORES", "GET text",
    "XLEN stream",
)  # fmt: skip


@pytest.mark.parametrize("has_waited", [True, False])
@pytest.mark.parametrize("command", WRITES)
async def test_a_command_stores_nothing_if_its_client_has_waited_and_left(
    site, commit_gate, command, has_waited
):
    other, redis, (waiting, may_store) = site.connect(), site.connect(), commit_gate
    await other.pipeline(*FILL)
    before = await other.pipeline(*READS)
    may_store.is_closed = True
    redis.send(packed(command))
    if has_waited:
        await until(lambda: waiting and redis.protocol._is_waiting)
    redis.protocol.eof_received()
    await turns()
    may_store.set()
    await redis.receive()
    assert (await other.pipeline(*READS) == before) is has_waited


async def test_a_write_that_has_joined_that_of_a_client_which_left_is_stored(site, commit_gate):
    leaving, staying, (waiting, may_store) = site.connect(), site.connect(), commit_gate
    may_store.is_closed = True
    leaving.send(packed("HSET h left 1"))
    staying.send(packed("HSET h stayed 1"))
    await until(lambda: waiting and leaving.protocol._is_waiting)
    assert len(waiting) == 1
    leaving.protocol.eof_received()
    may_store.set()
    assert (await leaving.receive()).code == "TRYAGAIN"
    assert await staying.receive() == 1
    assert await staying("HKEYS h") == [b"stayed"]
