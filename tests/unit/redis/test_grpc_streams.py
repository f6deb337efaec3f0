"""The gRPC call `Commands`, on a node in the test's own process."""

import asyncio

import pytest

from kvclient._calls.commands import decoded
from kvnode.redis.execution.table import all_commands
from kvnode.redis.protocol.replies import NULL_ARRAY, OK, CommandError, Encoded, Members, Pairs
from kvnode.redis.server import grpc_requests
from kvnode.redis.server.grpc_requests import is_data_command
from kvnode.redis.server.grpc_streams import UNSENT_RESPONSES_MAX
from kvnode.redis.server.reply_trees import DEPTH_MAX, TooDeep, fill
from kvproto import kv_pb2 as pb
from kvproto.formats.commands import COMMANDS_MAX
from kvproto.transport.status import Code, StreamEnded
from tests.unit.redis.builders import on_a_node
from tests.unit.redis.grpc_streams import Talk, talking
from tests.unit.runtime.builders import until


def values(response):
    assert not response.HasField("failure"), response
    return [x.error.code if x.HasField("error") else decoded(x) for x in response.replies]


async def test_commands_run_in_order_and_an_error_does_not_stop_the_later_ones(site):
    async with talking(site) as talk:
        commands = "SADD s a", "GET s", "NONSENSE", "SADD s", "SET k v", "SMEMBERS s", "GET no"
        response = await talk(*commands, id=7)
        assert values(response) == [1, "WRONGTYPE", "ERR", "ERR", "OK", [b"a"], None]
        assert response.id == 7
        assert await site.connect()("GET", "k") == b"v"
        assert dict(site.redis.host.stats)["sadd"].outcomes[0] == 1


async def test_a_request_with_a_command_that_needs_a_connection_is_refused_as_a_whole(site):
    async with talking(site) as talk:
        for command in ("MULTI", "exec", "SELECT 1", "AUTH x", "SUBSCRIBE c", "CLIENT ID"):
            failure = (await talk("SET k v", command)).failure
            assert (failure.code, failure.outcome) == (pb.INVALID_REQUEST, pb.NOT_APPLIED)
            assert "not a data command" in failure.message
        assert values(await talk("EXISTS k")) == [0]


def test_no_command_on_connections_servers_or_channels_counts_as_a_data_command():
    allowed = {each.name for each in all_commands() if is_data_command(each)}
    assert allowed >= {"GET", "SADD", "SCAN", "PEXPIRE", "DEL"}
    assert allowed.isdisjoint({"WATCH", "PUBLISH", "SSUBSCRIBE", "FLUSHDB", "HELLO", "QUIT"})


@pytest.mark.slow
@pytest.mark.site(client_bytes=4 << 20)
async def test_invalid_requests_are_refused_and_the_stream_stays_open(site):
    async with talking(site) as talk:
        get = pb.Command(arguments=[b"GET", b"k"])
        for fields, code in (
            ({"commands": [pb.Command()]}, pb.INVALID_REQUEST),
            ({"commands": [get] * (COMMANDS_MAX + 1)}, pb.INVALID_REQUEST),
            ({"commands": [pb.Command(arguments=[b""] * 70_000)]}, pb.INVALID_REQUEST),
            ({"commands": [get], "cluster_id": b"another"}, pb.UNAVAILABLE),
            ({"commands": [get], "keyspace": "nowhere"}, pb.UNKNOWN_KEYSPACE),
        ):
            assert (await talk(**fields)).failure.code == code
        assert values(await talk(commands=[get] * COMMANDS_MAX)) == [None] * COMMANDS_MAX


async def test_bytes_that_are_not_a_request_end_the_stream(site):
    async with talking(site) as talk:
        talk.requests.put_nowait(b"\xff\xff")
        with pytest.raises(StreamEnded, match="CommandsRequest"):
            await talk.serving


def test_replies_beyond_the_limit_are_errors_that_say_whether_a_write_ran(monkeypatch):
    monkeypatch.setattr(grpc_requests, "REPLIES_BYTES_MAX", 1_500)

    async def test(site):
        async with talking(site) as talk:
            value = b"v" * 1_000
            response = await talk(("SET", "k", value), "GET k", "GET k", "GETDEL k", "EXISTS k")
            assert values(response) == ["OK", value, "ERR", "UNCERTAIN", 0]

    on_a_node(test)


async def test_a_client_that_closes_its_side_still_gets_its_responses(site):
    async with talking(site) as talk:
        talk.send("SADD s a")
        talk.requests.put_nowait(None)
        await talk.serving
        assert values(talk.responses.get_nowait()) == [1]


async def test_the_requests_of_a_client_that_does_not_read_stay_unread(site):
    async with talking(site) as talk:
        talk.may_write.clear()
        for _ in range(UNSENT_RESPONSES_MAX + 10):
            talk.send()
        await until(lambda: talk.requests.qsize() <= 10)
        await asyncio.sleep(0.01)
        assert talk.requests.qsize() == 10
        talk.may_write.set()
        await until(lambda: talk.responses.qsize() == UNSENT_RESPONSES_MAX + 10)


async def test_a_client_that_is_sent_away_is_notified_and_its_requests_are_refused(site):
    async with talking(site) as talk:
        await talk()
        site.redis.end_connections()
        assert (await talk.responses.get()).closing
        assert (await talk("SET k v")).failure.code == pb.UNAVAILABLE
        await talk.serving


async def until_blocked(site, count):
    await until(lambda: site.redis.grpc.running == count)


async def test_a_blocked_pop_does_not_hold_up_the_other_requests_of_its_stream(site):
    async with talking(site) as talk:
        talk.send("BLPOP q 0", id=1)
        await until_blocked(site, 1)
        assert "still running" in (await talk("GET k", id=1)).failure.message
        assert "must be the first" in (await talk("LPOP q", "BLPOP q 0", id=2)).failure.message
        responses = [await talk("RPUSH q a", id=2), await talk.responses.get()]
        assert {each.id: values(each) for each in responses} == {1: [[b"q", b"a"]], 2: [1]}


@pytest.mark.parametrize("end", ["cancel", "timeout", "disconnect", "send away"])
async def test_a_blocked_pop_that_has_ended_takes_no_item(site, end):
    async with talking(site) as talk:
        talk.send("BLPOP q 0", "SET k v", id=1, timeout_ms=50 if end == "timeout" else 0)
        if end == "timeout":
            assert values(await talk.responses.get()) == [None, "TRYAGAIN"]
        else:
            await until_blocked(site, 1)
        if end == "cancel":
            assert (await talk(id=1, cancel=True)).failure.code == pb.UNCERTAIN
        if end == "send away":
            site.redis.end_connections()
            assert (await talk.responses.get()).closing
            causes = [each.error.cause for each in (await talk.responses.get()).replies]
            assert causes == [pb.UNAVAILABLE] * 2
    assert await site.connect().pipeline("RPUSH q a", "LPOP q", "GET k") == [1, b"a", None]


def test_an_item_whose_reply_is_not_sent_is_given_back(monkeypatch):
    monkeypatch.setattr(grpc_requests, "REPLIES_BYTES_MAX", 1_500)

    async def test(site):
        redis, items = site.connect(), [b"a" * 1_000, b"b" * 1_000]
        await redis("RPUSH", "q", *items)
        async with talking(site) as talk:
            assert values(await talk("LPOP q", "LPOP q")) == [items[0], "UNCERTAIN"]
            await until(lambda: site.redis.is_idle)
            talk.send("LPOP q", id=1)
            assert (await talk(id=1, cancel=True)).failure.code == pb.UNCERTAIN
        await until(lambda: site.redis.is_idle)
        assert await redis("LRANGE", "q", 0, -1) == items[1:]

    on_a_node(test)


async def test_an_item_whose_reply_may_have_arrived_is_not_given_back(site):
    async def fail(*_):
        raise StreamEnded(Code.CANCELLED, "gone")

    redis = site.connect()
    await redis("RPUSH", "q", "a", "b")
    async with talking(site) as talk:
        talk.write = fail
        talk.send("LPOP q")
        await talk.serving
    await until(lambda: site.redis.is_idle)
    assert await redis("LPOP", "q") == b"b"


@pytest.mark.parametrize("cancels", [True, False])
@pytest.mark.site(pop_in_doubt_ms=3_600_000)
async def test_an_item_stays_claimed_if_a_cancellation_crosses_its_response(site, cancels):
    await site.connect()("RPUSH", "q", "a")
    async with talking(site) as talk:
        write = talk.write

        async def write_late(*messages):
            if cancels:
                talk.send(id=1, cancel=True)
            await write(*messages)

        talk.write = write_late
        assert values(await talk("LPOP q", id=1)) == [b"a"]
    await until(lambda: site.redis.is_idle)
    with site.redis.host.lists.use("default", b"q") as memory:
        assert len(memory.claims) == cancels


@pytest.mark.site(redis_connections=4)
async def test_one_stream_cannot_take_all_the_capacity_for_running_requests(site):
    async with talking(site) as greedy:
        for number in range(3):
            greedy.send("BLPOP q 0", id=number)
        refused = await greedy.responses.get()
        assert (refused.id, refused.failure.code) == (2, pb.OVERLOADED)
        other = Talk()
        serving = asyncio.create_task(site.redis.grpc.serve(other))
        assert values(await other("GET k")) == [None]
        other.requests.put_nowait(None)
        await serving


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (OK, "OK"),
        ("text", b"text"),
        (b"", b""),
        (True, 1),
        (-(1 << 63), -(1 << 63)),
        (float("-inf"), float("-inf")),
        (NULL_ARRAY, None),
        ([], []),
        ({}, {}),
        (Members([b"a"]), [b"a"]),
        (Pairs([(b"a", 0.0)]), [[b"a", 0.0]]),
        ({b"a": [0, None]}, {b"a": [0, None]}),
        (Encoded([b"*2\r\n:1\r\n", b"$1\r\na\r\n"]), [1, b"a"]),
    ],
)
def test_a_reply_survives_its_encoding(reply, expected):
    fill(node := pb.CommandReply(), reply)
    result = decoded(pb.CommandReply.FromString(node.SerializeToString()))
    assert (result, type(result)) == (expected, type(expected))


def test_the_deepest_reply_can_be_parsed_and_a_deeper_one_is_refused():
    reply = CommandError("bad \udc80 text")
    for _ in range(DEPTH_MAX):
        reply = [reply]
    response = pb.CommandsResponse()
    fill(response.replies.add(), reply)
    assert pb.CommandsResponse.FromString(response.SerializeToString()) == response
    with pytest.raises(TooDeep):
        fill(pb.CommandReply(), [reply])
