"""When a pipeline of commands is sent to another node, and which error it ends with."""

import asyncio

import pytest

import kvclient
import kvnode.redis.commands.catalog  # noqa: F401 (fills the command table)
from kvclient._calls.commands import request_of
from kvnode.redis.execution.table import COMMANDS, Role
from kvproto import kv_pb2 as pb
from kvproto.policy.command_retries import READS
from kvproto.transport.status import Code, StreamEnded
from tests.support.fakes.command_nodes import DIES, Node, on_nodes

DOWN = StreamEnded(Code.UNAVAILABLE, "cannot connect")
ONE = pb.CommandReply(integer=1)


def error(code, cause):
    return pb.CommandReply(error=pb.CommandError(code=code, cause=cause, message="why"))


NO_QUORUM, IN_DOUBT = error("NOREPLICAS", pb.UNAVAILABLE), error("UNCERTAIN", pb.UNCERTAIN)
DENIED = error("NOPERM", pb.PERMISSION_DENIED)


def run(commands, *answers, **options):
    """Run a pipeline on nodes that always give one answer. Also return the nodes that got it."""
    nodes = [Node(each) for each in answers]
    results, _ = on_nodes(nodes, lambda connection: connection.run(*commands, **options))
    return results, [number for number, node in enumerate(nodes) for _ in node.requests]


@pytest.mark.parametrize("first", [DIES, [IN_DOUBT]], ids=["lost", "uncertain"])
@pytest.mark.parametrize(
    "command",
    [
        "RPUSHX k a", "spop k 2", "HINCRBY k f 1", "ZADD k GT 1 a 2 b",
        "SET k v NX", "XADD k * f v", "LTRIM k 1 -1", "EVAL script 0",
    ],
)  # fmt: skip
def test_a_command_that_must_not_run_twice_is_not_repeated(command, first):
    (result,), tried = run([command], first, [ONE])
    assert (type(result), result.retry_safe, tried) == (kvclient.Uncertain, False, [0])


@pytest.mark.parametrize("first", [DIES, [IN_DOUBT]], ids=["lost", "uncertain"])
@pytest.mark.parametrize(
    "command",
    ["HGET k f", "hset k f v", "ZADD k 1 a", "PEXPIRE k 5", "DEL k", "lpop k", "ZADD k INCR 1 a"],
)
def test_reads_and_the_writes_that_cannot_be_applied_twice_are_repeated(command, first):
    assert run([command], first, [ONE]) == ([1], [0, 1])


@pytest.mark.parametrize(
    ("command", "node"),
    [
        ("HGET other f", 1),
        ("HSET other f v", 1),
        ("HGET busy f", 0),
        ("HINCRBY other f 1", 0),
        ("HSETNX other f v", 0),
        ("LLEN other", 0),
        ("RPUSH other v", 0),
    ],
)
def test_a_command_joins_a_message_to_another_replica_unless_it_needs_the_first(command, node):
    nodes = [Node([ONE]), Node([ONE])]

    async def test(connection):
        streams = connection.commands.streams
        for address in "01":
            await streams.stream_to(address).require_response(connection.time() + 1)
        queued = request_of("default", [["HGET", "busy", "f"]])
        answer = streams.stream_to("1").attempt(queued, connection.time() + 1, key=b"busy")
        await connection.run(command)
        await answer
        await asyncio.sleep(0)
        assert not streams.keys_in_use

    on_nodes(nodes, test)
    assert [len(each.requests) for each in nodes] == [1 - node, 1 + node]


def test_an_idempotent_write_is_not_repeated_if_its_reply_must_be_exact():
    (result,), tried = run(["SREM k a"], DIES, [ONE], repeat_writes=False)
    assert (type(result), result.retry_safe, tried) == (kvclient.Uncertain, True, [0])


def test_a_push_goes_to_the_next_node_while_it_has_certainly_not_run():
    assert run(["RPUSH k a"], DOWN, [NO_QUORUM], [ONE]) == ([1], [1, 2])


def test_a_pipeline_is_not_repeated_once_one_of_its_pushes_has_run():
    results, tried = run(["RPUSH k a", "HSET h f v"], [ONE, NO_QUORUM], [ONE, ONE])
    assert (results[0], type(results[1]), tried) == (1, kvclient.Unavailable, [0])


def test_a_refusal_after_an_unknown_outcome_is_uncertain():
    (result,), _ = run(["HSET k f v"], DIES, [DENIED])
    assert (type(result), result.outcome) == (kvclient.Uncertain, "uncertain")


def test_an_error_that_every_node_would_return_is_final():
    (result,), tried = run(["HSET k f v"], [DENIED], [ONE])
    assert (type(result), result.outcome, tried) == (kvclient.PermissionDenied, "not applied", [0])


def test_an_unavailable_write_ends_as_not_applied_and_names_the_nodes():
    (result,), _ = run(["RPUSH k a"], [NO_QUORUM], DOWN, timeout_s=0.05)
    assert (type(result), result.outcome) == (kvclient.Unavailable, "not applied")
    assert result.replies[0].node == "n0"


def test_the_commands_that_the_client_takes_for_reads_do_not_write():
    writes = [x for x in READS if x in COMMANDS and Role.WRITE in COMMANDS[x].roles]
    assert writes == []


@pytest.mark.parametrize(
    ("commands", "kind"),
    [
        ("GET k", TypeError),
        (["GET", "k"], TypeError),
        ([("SET", "k", None)], TypeError),
        ([("SET", "k", True)], TypeError),
        ([("GET", "\udc80")], kvclient.InvalidRequest),
        ([()], kvclient.InvalidRequest),
        ([("GET", "k")] * 1_025, kvclient.InvalidRequest),
    ],
)
def test_invalid_commands_are_refused_before_they_are_sent(commands, kind):
    with pytest.raises(kind):
        request_of("default", commands)
