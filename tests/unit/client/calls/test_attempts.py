"""When the client gives up an attempt of a data command, and what its retry carries."""

import asyncio
from itertools import pairwise

import pytest

import kvclient
from kvproto import kv_pb2 as pb
from kvproto.formats.timestamps import ms_of_hlc
from kvproto.policy.key_lines import SHARED_TURNS
from tests.support.fakes.command_nodes import DIES, FREEZES, Node, on_nodes

ONE = [pb.CommandReply(integer=1)]
CLAIMS = pb.PopClaims(key=b"k", positions=[b"p"], versions=[7])


def run(nodes, command, **options):
    (result,), seconds = on_nodes(nodes, lambda each: each.run(command, **options))
    return result, seconds


@pytest.mark.parametrize("fault", [DIES, FREEZES])
@pytest.mark.parametrize(
    "command", ["DEL k", "HSET k f v", "PEXPIRE k 5", "ZINCRBY k 1 a", "RPUSH k a"]
)
def test_a_retry_follows_the_end_of_the_first_attempt_within_a_second(command, fault):
    failed, other = nodes = Node(fault), Node(ONE)
    result, seconds = run(nodes, command)
    (first,), (retry,) = failed.requests, other.requests
    assert (result, seconds < 1) == (1, True)
    assert retry.until > retry.after >= failed.end
    assert (first.attempt.number, retry.attempt.number) == (0, 1)
    assert retry.attempt.call_id == first.attempt.call_id


def test_a_push_keeps_its_position_once_it_may_have_been_stored():
    failed, other = nodes = Node(DIES), Node(ONE, position=7)
    assert run(nodes, "LPUSH k a")[0] == 1
    (first,), (retry,) = failed.requests, other.requests
    assert retry.attempt.position == first.attempt.position > 0


def test_a_declined_push_goes_to_the_same_node_with_the_position_that_it_got():
    home, other = nodes = Node(ONE, position=7), Node(ONE)
    assert run(nodes, "RPUSH k a")[0] == 1
    first, second = (each.attempt for each in home.requests)
    assert (second.position, second.is_position_final, second.number) == (7, True, 0)
    assert (first.is_position_final, other.requests) == (False, [])


def test_a_push_is_not_repeated_once_the_tombstone_of_its_item_may_be_gone():
    uncertain = [pb.CommandReply(error=pb.CommandError(code="UNCERTAIN", cause=pb.UNCERTAIN))]
    error, seconds = run([Node(uncertain, run_s=1)], "RPUSH k a", timeout_s=300)
    assert (type(error), seconds < kvclient.Bounds().skew_ms / 1_000) == (kvclient.Uncertain, True)


@pytest.mark.parametrize(("run_s", "retries"), [(4.5, 0), (4, 1), (0.1, 1)])
def test_an_overloaded_call_is_repeated_only_if_another_refusal_would_come_in_time(run_s, retries):
    busy = pb.CommandReply(error=pb.CommandError(code="TRYAGAIN", cause=pb.OVERLOADED))
    _, other = nodes = Node([busy], run_s=run_s), Node(ONE)
    result, _ = run(nodes, "ZINCRBY k 1 a", timeout_s=5)
    assert len(other.requests) == retries
    assert result == 1 if retries else isinstance(result, kvclient.Overloaded)


def test_the_calls_that_a_busy_key_cannot_serve_in_time_are_never_sent():
    async def test(connection):
        calls = [connection.run(f"RPUSH k {n}", timeout_s=5) for n in range(10 * SHARED_TURNS)]
        others = connection.run("LLEN k", timeout_s=1), connection.run("RPUSH x a", timeout_s=1)
        return await asyncio.gather(*calls, *others)

    node = Node(ONE, run_s=0.45)
    results, _ = on_nodes([node], test)
    refused = [result for (result,) in results if result != 1]
    assert {(type(x), x.outcome) for x in refused} == {(kvclient.Overloaded, "not applied")}
    assert len(node.requests) == len(results) - len(refused) == 9 * SHARED_TURNS + 2


def test_a_read_leaves_a_frozen_node_within_a_second_and_later_calls_avoid_it():
    async def test(connection):
        return [await connection.run("HLEN k") for _ in range(50)]

    frozen, _ = nodes = Node(FREEZES), Node(ONE)
    results, seconds = on_nodes(nodes, test)
    assert (results, len(frozen.requests), seconds < 1) == ([[1]] * 50, 1, True)


@pytest.mark.parametrize("slowness", [{"run_s": 20}, {"round_trip_s": 0.3}], ids=str)
def test_a_slow_or_distant_node_that_responds_keeps_its_calls(slowness):
    async def test(connection):
        return await asyncio.gather(*(connection.run(f"DEL k{n}") for n in range(100)))

    slow, other = nodes = Node(ONE, **slowness), Node(ONE)
    results, _ = on_nodes(nodes, test)
    assert (results, len(slow.requests), other.requests) == ([[1]] * 100, 100, [])


def test_a_patient_client_extends_an_attempt_before_the_limit_of_its_allowance():
    async def test(connection):
        return await connection.run("DEL k", timeout_s=200)

    slow = Node(ONE, run_s=100)
    assert on_nodes([slow], test, kvclient.Bounds(silence_ms=600_000))[0] == [1]
    ends = [ms_of_hlc(each.until) for each in slow.messages if each.until]
    assert len(ends) > 3 and all(b - a < 30_000 for a, b in pairwise(ends))


def test_a_client_that_is_further_away_than_the_first_allowance_succeeds():
    result, _ = run([Node(ONE, round_trip_s=1.2) for _ in range(3)], "DEL k", timeout_s=5)
    assert result == 1


def test_a_write_after_a_failed_call_follows_the_end_of_that_call():
    async def test(connection):
        (error,) = await connection.run("DEL k", timeout_s=0.05)
        return error, await connection.run("HSET k f v")

    frozen, other = nodes = Node(FREEZES), Node(ONE)
    (error, result), _ = on_nodes(nodes, test)
    assert (type(error), result) == (kvclient.Uncertain, [1])
    assert other.requests[-1].after >= frozen.requests[0].until


def test_a_trim_is_not_entrusted_to_a_node_that_froze_before_the_call():
    async def test(connection):
        await connection.run("LLEN k")
        frozen.is_frozen = True
        await asyncio.sleep(1)
        return await connection.run("LTRIM k 0 1")

    frozen, other = nodes = Node(ONE), Node(ONE)
    result, seconds = on_nodes(nodes, test)
    assert (result, len(frozen.requests), len(other.requests), seconds < 2) == ([1], 1, 1, True)


def test_a_trim_whose_node_stays_frozen_is_uncertain_at_its_deadline():
    _, other = nodes = Node(FREEZES), Node(ONE)
    error, seconds = run(nodes, "LTRIM k 0 1", timeout_s=20)
    assert (type(error), other.requests, round(seconds)) == (kvclient.Uncertain, [], 20)
    assert "read the key" in str(error)


@pytest.mark.parametrize("pause_s", [0.5, 1.5, 3, 15])
def test_a_trim_waits_for_its_paused_node_while_other_calls_leave_it(pause_s):
    async def test(connection):
        await connection.run("LLEN k")
        paused.is_frozen, began = True, connection.time()
        asyncio.get_running_loop().call_later(pause_s + 0.2, paused.resume)
        trimming = asyncio.ensure_future(connection.run("LTRIM k 0 1", timeout_s=20))
        assert await connection.run("LLEN k") == await connection.run("LTRIM k 0 2") == [1]
        assert connection.time() - began < 0.7
        return await trimming

    paused, other = nodes = Node(ONE), Node(ONE)
    assert on_nodes(nodes, test)[0] == [1]
    assert [each.commands[0].arguments[-1] for each in other.requests] == [b"k", b"2"]


def test_a_pause_does_not_slow_down_the_detection_of_the_next_one():
    async def test(connection):
        waits = []
        for _ in range(3):
            await connection.run("LLEN k")
            paused.is_frozen, began = True, connection.time()
            await connection.run("DEL k")
            waits.append(connection.time() - began)
            await asyncio.sleep(1)
            paused.resume()
            await asyncio.sleep(0.1)
        return waits

    paused, _ = nodes = Node(ONE), Node(ONE)
    assert all(0.4 <= each < 0.6 for each in on_nodes(nodes, test)[0])


def test_a_pop_is_confirmed_before_it_returns_and_again_elsewhere_if_its_node_freezes():
    async def test(connection):
        popping = asyncio.ensure_future(connection.run("LPOP k"))
        await asyncio.sleep(0.1)
        first.is_frozen = True
        await popping
        assert first.messages[-1].confirmed == CLAIMS
        await connection.commands.finish()

    first, other = nodes = Node(ONE, claims=CLAIMS, run_s=0.2), Node(ONE)
    on_nodes(nodes, test)
    assert [each.confirmed for each in other.messages if each.HasField("confirmed")] == [CLAIMS]


def test_an_item_that_arrives_after_its_caller_has_left_is_given_back():
    async def test(connection):
        await connection.run("LPOP k", timeout_s=0.1)
        await asyncio.sleep(1)

    on_nodes([node := Node(ONE, claims=CLAIMS, run_s=0.2)], test)
    assert [each.returned for each in node.messages if each.HasField("returned")] == [CLAIMS]
    assert not any(each.HasField("confirmed") for each in node.messages)


@pytest.mark.parametrize("command", ["LMOVE k to LEFT RIGHT", "SPOP k", "BZPOPMIN k 1"])
def test_a_move_or_the_pop_of_a_member_is_repeated_under_its_call_id(command):
    nodes = Node(DIES), Node(ONE)
    result, _ = run(nodes, command, timeout_s=2)
    (first,), (retry,) = (node.requests for node in nodes)
    assert (result, retry.attempt.number) == (1, 1)
    assert retry.attempt.call_id == first.attempt.call_id != b""
