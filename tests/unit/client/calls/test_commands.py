"""When a pipeline of commands is sent to another node, and which error it ends with."""

import asyncio
from types import SimpleNamespace

import pytest

import kvclient
import kvnode.redis.commands.catalog  # noqa: F401 (fills the command table)
from kvclient._calls import commands as module
from kvclient._calls.commands import Pipeline, request_of
from kvclient._routing.operation import ConnectionState
from kvnode.redis.execution.table import COMMANDS, Role
from kvproto import kv_pb2 as pb
from kvproto.transport.status import Code, StreamEnded, Unanswered

LOST = Unanswered(Code.UNAVAILABLE, "the connection was lost")
DOWN = StreamEnded(Code.UNAVAILABLE, "cannot connect")
OLD = StreamEnded(Code.UNIMPLEMENTED, "unknown method")
ONE = pb.CommandReply(integer=1)


def error(code, cause):
    return pb.CommandReply(error=pb.CommandError(code=code, cause=cause, message="why"))


NO_QUORUM, IN_DOUBT = error("NOREPLICAS", pb.UNAVAILABLE), error("UNCERTAIN", pb.UNCERTAIN)
DENIED = error("NOPERM", pb.PERMISSION_DENIED)


def run(commands, *answers, repeat_writes=True, timeout_s=60):
    """Run a pipeline on nodes that each always give one answer. Also return the nodes tried."""
    tried = []

    def stream_to(address):
        async def call(request, deadline):
            tried.append(int(address))
            if isinstance(answer := answers[int(address)], Exception):
                raise answer
            return pb.CommandsResponse(replies=answer)

        return SimpleNamespace(call=call)

    nodes = [
        SimpleNamespace(address=str(number), id=f"n{number}", state=ConnectionState.READY)
        for number in range(len(answers))
    ]
    cluster = SimpleNamespace(
        is_closed=False,
        pause=asyncio.sleep,
        bounds=kvclient.Bounds(),
        monitor=SimpleNamespace(),
        topology=SimpleNamespace(members=nodes),
        engine=SimpleNamespace(
            router=SimpleNamespace(
                keyspace_epoch=lambda _: 0,
                consistency="",
                is_multi_region=False,
                slow=(),
                coordinators=lambda *_: nodes,
                partition=lambda *_: 0,
            )
        ),
        commands=SimpleNamespace(stream_to=stream_to, is_failing=lambda _: False),
        rediscover=lambda _: asyncio.sleep(0),
    )
    request = request_of("default", [each.split() for each in commands])
    return asyncio.run(
        Pipeline(request, repeat_writes=repeat_writes).run(cluster, timeout_s)
    ), tried


@pytest.mark.parametrize("first", [LOST, [IN_DOUBT]], ids=["lost", "uncertain"])
@pytest.mark.parametrize(
    "command",
    [
        "RPUSH k a", "lpop k", "BLMOVE k d LEFT LEFT 0", "HINCRBY k f 1", "ZADD k INCR 1 a",
        "SET k v NX", "XADD k * f v", "LTRIM k 1 -1", "EVAL script 0",
    ],
)  # fmt: skip
def test_a_command_that_must_not_run_twice_is_not_repeated(command, first):
    (result,), tried = run([command], first, [ONE])
    assert (type(result), result.retry_safe, tried) == (kvclient.Uncertain, False, [0])


@pytest.mark.parametrize("first", [LOST, [IN_DOUBT]], ids=["lost", "uncertain"])
@pytest.mark.parametrize(
    "command", ["HGET k f", "hset k f v", "ZADD k 1 a", "PEXPIRE k 5", "DEL k"]
)
def test_reads_and_idempotent_writes_are_repeated(command, first):
    assert run([command], first, [ONE]) == ([1], [0, 1])


def test_an_idempotent_write_is_not_repeated_if_its_reply_must_be_exact():
    (result,), tried = run(["SREM k a"], LOST, [ONE], repeat_writes=False)
    assert (type(result), result.retry_safe, tried) == (kvclient.Uncertain, True, [0])


def test_a_push_goes_to_the_next_node_while_it_has_certainly_not_run():
    assert run(["RPUSH k a"], DOWN, OLD, [NO_QUORUM], [ONE]) == ([1], [0, 1, 2, 3])


def test_a_pipeline_is_not_repeated_once_one_of_its_pushes_has_run():
    results, tried = run(["RPUSH k a", "HSET h f v"], [ONE, NO_QUORUM], [ONE, ONE])
    assert (results[0], type(results[1]), tried) == (1, kvclient.Unavailable, [0])


def test_a_refusal_after_an_unknown_outcome_is_uncertain():
    (result,), _ = run(["HSET k f v"], LOST, [DENIED])
    assert (type(result), result.outcome) == (kvclient.Uncertain, "uncertain")


def test_an_error_that_every_node_would_return_is_final():
    (result,), tried = run(["HSET k f v"], [DENIED], [ONE])
    assert (type(result), result.outcome, tried) == (kvclient.PermissionDenied, "not applied", [0])


def test_old_nodes_are_each_tried_once_and_the_error_says_to_upgrade():
    (result,), tried = run(["HGET k f"], OLD, OLD)
    assert (type(result), tried) == (kvclient.Unavailable, [0, 1])
    assert "upgrade all nodes" in str(result)


def test_an_unavailable_write_ends_as_not_applied_and_names_the_nodes():
    (result,), _ = run(["RPUSH k a"], [NO_QUORUM], DOWN, timeout_s=0.05)
    assert (type(result), result.outcome) == (kvclient.Unavailable, "not applied")
    assert result.replies[0].node == "n0"


def test_the_commands_that_the_client_takes_for_reads_do_not_write():
    writes = [x for x in module._READS if x in COMMANDS and Role.WRITE in COMMANDS[x].roles]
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
