"""The order of a connection's commands, transactions, and the end of a connection."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.redis.execution import table
from kvnode.redis.execution.dispatch import WAVE_STAGES_MAX
from kvnode.redis.procedures.steps import together
from kvnode.redis.server.connection import READ_AHEAD_BYTES
from tests.support.clients.resp import Error, packed
from tests.unit.redis.builders import on_a_node
from tests.unit.runtime.builders import turns


def record_batches(site) -> list[int]:
    sizes, start = [], site.clients.executor.start

    def record(requests, *arguments, **options):
        sizes.append(len(requests))
        return start(requests, *arguments, **options)

    site.clients.executor.start = record
    return sizes


async def test_commands_on_different_keys_share_a_batch_and_those_on_one_key_do_not(site) -> None:
    sizes = record_batches(site)
    replies = await site.connect().pipeline(
        "SET a 1", "GET b", "SET c 3", "GET a", "GET a", "SET a 2", "SET a 3", "PING", "GET a"
    )
    assert replies == [b"OK", None, b"OK", b"1", b"1", b"OK", b"OK", b"PONG", b"3"]
    assert sizes == [3, 2, 1, 1, 1]


async def test_commands_that_depend_on_their_neighbours_share_batches_with_those_of_other_keys(
    site,
) -> None:
    sizes, keys = record_batches(site), range(5)
    commands = [each for key in keys for each in (f"SET {key} {key}", f"GET {key}")]
    replies = await site.connect().pipeline(*commands, "MGET 0 4", "SET 0 new", "GET 0")
    assert replies[1:10:2] == [b"%d" % key for key in keys]
    assert replies[10:] == [[b"0", b"4"], b"OK", b"new"]
    assert sizes == [5, 7, 1, 1]


async def test_long_chain_of_commands_on_one_key_keeps_its_order(site) -> None:
    numbers = range(2 * WAVE_STAGES_MAX)
    commands = [each for number in numbers for each in (f"SET a {number}", "GET a")]
    replies = await site.connect().pipeline(*commands)
    assert replies[1::2] == [b"%d" % number for number in numbers]


async def test_commands_of_different_connections_share_a_batch(site) -> None:
    sizes, connections = record_batches(site), [site.connect() for _ in range(5)]
    for number, connection in enumerate(connections):
        connection.send(packed("SET", number, "v"))
    assert [await each.receive() for each in connections] == [b"OK"] * 5
    assert sizes == [5]


async def test_transaction_runs_at_exec_unless_a_command_was_refused(site) -> None:
    redis = site.connect()
    assert await redis.pipeline("MULTI", "SET a 1", "GET a") == [b"OK", b"QUEUED", b"QUEUED"]
    assert await site.connect()("GET a") is None
    assert await redis("EXEC") == [b"OK", b"1"]
    *_, aborted = await redis.pipeline("MULTI", "SET a 2", "GET", "EXEC")
    assert aborted.code == "EXECABORT"
    assert await redis.pipeline("MULTI", "SET a 3", "DISCARD", "GET a", "MULTI", "EXEC") == [
        b"OK", b"QUEUED", b"OK", b"1", b"OK", [],
    ]  # fmt: skip


async def test_error_that_quotes_a_line_break_stays_one_reply(site) -> None:
    error, pong = await site.connect().pipeline([b"a\r\n+OK"], "PING")
    assert (error.code, pong) == ("ERR", b"PONG")


async def test_malformed_input_closes_the_connection_after_the_earlier_replies(site) -> None:
    redis = site.connect()
    redis.send(packed("SET a 1") + b"*x\r\n" + packed("SET a 2"))
    assert await redis.receive() == b"OK"
    assert await redis.receive() == Error("ERR Protocol error: invalid multibulk length")
    assert redis.is_closed
    assert await site.connect()("GET a") == b"1"


async def test_commands_that_arrived_before_the_end_of_input_are_answered(site) -> None:
    redis = site.connect()
    redis.send(packed("SET a 1") + packed("GET a"))
    redis.protocol.eof_received()
    assert [await redis.receive(), await redis.receive()] == [b"OK", b"1"]
    await turns()
    assert redis.is_closed and not site.redis.host.sessions


async def test_reading_pauses_while_too_many_commands_wait(site) -> None:
    redis, value = site.connect(), bytes(READ_AHEAD_BYTES // 4)
    redis.send(packed("SET", "a", value) * 16)
    assert redis.is_read_paused
    assert [await redis.receive() for _ in range(16)] == [b"OK"] * 16
    assert not redis.is_read_paused


def test_bug_in_a_command_raises_an_alarm_and_fails_only_that_command(monkeypatch) -> None:
    broken = replace(table.COMMANDS[b"ECHO"], handler=lambda *_: 1 // 0)
    monkeypatch.setitem(table.COMMANDS, b"ECHO", broken)

    async def test(site) -> None:
        error, pong = await site.connect().pipeline("ECHO a", "PING")
        assert (error.code, pong) == ("UNCERTAIN", b"PONG")
        assert "ECHO" in site.alarms.pop()

    on_a_node(test)


def test_lockstep_passes_other_steps_and_their_exceptions_to_the_right_command() -> None:
    def reader():
        return (yield ["read"])

    def waiter():
        try:
            yield "work"
        except ValueError:
            return "failed"

    steps = together([reader(), waiter(), reader()])
    assert next(steps) == "work"
    assert steps.throw(ValueError()) == ["read", "read"]
    with pytest.raises(StopIteration) as done:
        steps.send([1, 2])
    assert done.value.value == [[1], "failed", [2]]


async def test_exec_with_an_argument_is_aborted_even_without_multi(site):
    assert (await site.connect()("EXEC now")).code == "EXECABORT"
