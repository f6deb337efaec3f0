"""No command begins, or goes on waiting for its key, for a caller that has given up."""

import pytest

from kvnode.runtime.clients.requests import ScanRequest
from kvproto import kv_pb2 as pb
from kvproto.policy.key_lines import NEWEST_FIRST_ROUNDS, SHARED_TURNS
from tests.support.clients.resp import as_arguments, packed
from tests.unit.redis.builders import hold
from tests.unit.redis.grpc_streams import talking
from tests.unit.redis.typed.homes import stall
from tests.unit.runtime.builders import until

SCRIPT = ("EVAL", "return redis.call('SET', KEYS[1], 1)", 1, "k")
WRITES = ["SET k 1", "ZINCRBY k 1 a", "HSET k f v", "RPUSH k a", "XADD k * f v", SCRIPT]


def send(site, *commands):
    redis = site.connect()
    redis.send(b"".join(packed(*as_arguments(each)) for each in commands))
    return redis


async def give_up(redis, is_reset=False):
    await until(lambda: redis.protocol._is_waiting)
    (redis.abort if is_reset else redis.protocol.eof_received)()


def next_turn(site, holds):
    """Release the one hold that is granted, and return its position."""
    (place,) = [at for at, each in holds.items() if each.is_granted]
    site.node.latches.release(holds.pop(place))
    return place


@pytest.mark.parametrize("commands", [[each] for each in WRITES] + [["MULTI", "SET k 1", "EXEC"]])
@pytest.mark.parametrize("is_reset", [False, True])
async def test_a_redis_client_that_gives_up_leaves_the_queue_of_its_key(site, commands, is_reset):
    running = hold(site, "DEL k")
    await give_up(send(site, *commands), is_reset)
    await until(lambda: len(site.node.latches.holds) == 1)
    site.node.latches.release(running)
    assert await site.connect()("EXISTS k") == 0


@pytest.mark.parametrize("command", WRITES)
async def test_the_command_of_a_client_that_only_sends_and_leaves_waits_and_runs(site, command):
    running, redis = hold(site, "DEL k"), send(site, command)
    redis.protocol.eof_received()
    await until(lambda: redis.protocol._wait_timer is None)
    redis.abort()
    site.node.latches.release(running)
    assert await site.connect()("EXISTS k") == 1


@pytest.mark.parametrize(
    ("fill", "pop", "size"),
    [("SADD k a b c", "SPOP k 2", "SCARD k"), ("ZADD k 1 a 2 b 3 c", "ZPOPMIN k 2", "ZCARD k")],
)
async def test_a_pop_of_many_members_removes_none_once_its_client_has_given_up(
    site, fill, pop, size
):
    await site.connect()(fill)
    resume = await stall(site, pop, lambda each: type(each) is ScanRequest, redis := site.connect())
    await give_up(redis)
    assert (await resume()).code == "TRYAGAIN"
    assert await site.connect()(size) == 3


@pytest.mark.parametrize("place", range(3))
async def test_combined_commands_outlast_one_whose_client_gives_up(site, place):
    running = hold(site, "DEL k")
    clients = [send(site, f"HINCRBY k f {1 << at}") for at in range(3)]
    await give_up(leaving := clients.pop(place))
    site.node.latches.release(running)
    assert (await leaving.receive()).code == "TRYAGAIN"
    replies = [await each.receive() for each in clients]
    assert replies[-1] == 7 - (1 << place) == int(await site.connect()("HGET k f"))


@pytest.mark.parametrize("command", WRITES)
async def test_a_request_whose_key_stays_busy_is_refused_as_overloaded(site, command):
    running = hold(site, "DEL k")
    async with talking(site) as talk:
        talk.send(command, id=1, timeout_ms=3_600_000)
        response = await talk(command, id=2, timeout_ms=20)
        assert (response.id, response.replies[0].error.cause) == (2, pb.OVERLOADED)
        assert (await talk(id=1, cancel=True)).id == 1
    site.node.latches.release(running)
    assert await site.connect()("EXISTS k") == 0


async def test_a_combined_request_outlasts_the_deadline_of_its_leader(site):
    running = hold(site, "DEL k")
    async with talking(site) as talk:
        talk.send("HSET k f early", id=1, timeout_ms=20)
        assert (await talk("HSET k f late", id=2, timeout_ms=3_600_000)).id == 1
        site.node.latches.release(running)
        assert (await talk.responses.get()).replies[0].integer == 1
    assert await site.connect()("HGET k f") == b"late"


async def test_the_newest_commands_go_first_for_a_while_after_one_has_given_up(site):
    count = NEWEST_FIRST_ROUNDS + 6
    holds = {at: hold(site, "DEL k") for at in range(count)}
    assert next_turn(site, holds) == 0
    site.node.latches.release(holds.pop(2))
    turns = [next_turn(site, holds) for _ in range(count - 2)]
    assert turns == [1, *range(count - 1, 5, -1), 3, 4, 5]
    assert site.node.latches.table.is_empty


async def test_only_a_limited_number_of_commands_share_a_key_at_once(site):
    first, *others, last = (hold(site, "RPUSH k a") for _ in range(SHARED_TURNS + 1))
    assert all(each.is_granted for each in others) and not last.is_granted
    site.node.latches.release(first)
    assert last.is_granted


async def test_a_reader_does_not_wait_for_the_whole_queue_of_a_busy_key(site):
    writers, reading = [hold(site, "DEL k") for _ in range(5)], send(site, "GET k")
    site.node.latches.release(writers[0])
    assert await reading.receive() is None
