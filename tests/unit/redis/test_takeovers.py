"""A command that is repeated while its first copy commits is applied once."""

import asyncio

import pytest

from kvnode.redis.procedures.steps import wait
from kvnode.redis.server import connection, keepalive
from kvnode.redis.state import orphans
from kvnode.redis.values.buffer import WriteBuffer
from tests.support.clients.resp import as_arguments, packed
from tests.unit.redis.builders import PATIENT, hold
from tests.unit.runtime.builders import until

pytestmark = pytest.mark.site(**PATIENT)


class Commits:
    """Makes commands slow once they have begun to commit."""

    def __init__(self, monkeypatch):
        self.may_end, self.waiting, commit = asyncio.Event(), 0, WriteBuffer._commit
        self.may_end.set()

        def slow(buffer, writes):
            yield from commit(buffer, writes)
            self.waiting += not self.may_end.is_set()
            yield from wait(self.may_end.wait())

        monkeypatch.setattr(WriteBuffer, "_commit", slow)


@pytest.fixture
def commits(monkeypatch):
    monkeypatch.setattr(keepalive, "INTERVAL_S", 0.002)
    monkeypatch.setattr(connection, "_WAITS_S", 0.002)
    monkeypatch.setattr(orphans, "RESEND_S", 60)
    return Commits(monkeypatch)


def send(site, commands):
    redis = site.connect()
    redis.send(b"".join(packed(*as_arguments(each)) for each in commands))
    return redis


async def give_up(redis, *, resets=False):
    await until(lambda: redis.protocol._is_waiting and redis.protocol._keep_alive.has_ticked)
    redis.abort() if resets else redis.protocol.eof_received()


async def abandon(site, commits, commands, **how):
    await site.connect()("RPUSH k a b c d e")
    commits.may_end.clear()
    redis = send(site, commands)
    await until(lambda: commits.waiting)
    await give_up(redis, **how)
    await until(lambda: site.redis.host.orphans)


async def last_reply(redis, commands):
    return [await redis.receive() for _ in commands][-1]


TRIM = ["LTRIM k 2 -1"]
SLOW = [
    (TRIM, b"OK"),
    (["MULTI", "LTRIM k 2 -1", "LLEN k", "EXEC"], [b"OK", 3]),
    (["MULTI", "LPOP k 2", "EXEC"], [[b"a", b"b"]]),
    ([("EVAL", "return redis.call('ltrim', KEYS[1], 2, -1)", 1, "k")], b"OK"),
]


@pytest.mark.parametrize("resets", [False, True])
@pytest.mark.parametrize(("commands", "reply"), SLOW)
async def test_only_the_last_of_several_retries_gets_the_reply_of_the_first_copy(
    site, commits, commands, reply, resets
):
    await abandon(site, commits, commands, resets=resets)
    await give_up(send(site, commands), resets=resets)
    last = send(site, commands)
    commits.may_end.set()
    assert await last_reply(last, commands) == reply
    await until(lambda: site.redis.is_idle)
    assert await last("LRANGE k 0 -1") == [b"c", b"d", b"e"]
    assert not site.redis.host.orphans


async def test_a_retry_that_comes_just_after_the_end_is_not_applied_again(site, commits):
    await abandon(site, commits, TRIM)
    commits.may_end.set()
    await site.redis.host.orphans[0].has_ended.wait()
    reader = send(site, ["LLEN k"])
    assert (await send(site, TRIM).receive(), await reader.receive()) == (b"OK", 3)


async def test_of_two_equal_commands_only_one_takes_the_first_copy_over(site, commits):
    await abandon(site, commits, TRIM)
    both = send(site, TRIM), send(site, TRIM)
    commits.may_end.set()
    assert [await each.receive() for each in both] == [b"OK", b"OK"]
    assert await both[0]("LRANGE k 0 -1") == [b"e"]


@pytest.mark.parametrize(
    ("other", "length"), [(["LTRIM k 1 -1"], 2), (["WATCH x", "MULTI", *TRIM, "EXEC"], 1)]
)
async def test_a_different_command_runs_after_the_first(site, commits, monkeypatch, other, length):
    monkeypatch.setattr(orphans, "RESEND_S", 0.01)
    await abandon(site, commits, TRIM)
    redis = send(site, other)
    commits.may_end.set()
    await last_reply(redis, other)
    assert await redis("LLEN k") == length


async def test_a_retry_runs_by_itself_if_the_first_copy_has_stored_nothing(site, commits):
    await site.connect()("RPUSH k a b c d e")
    running = hold(site, "DEL k")
    await give_up(send(site, TRIM))
    retry = send(site, TRIM)
    site.node.latches.release(running)
    assert await retry.receive() == b"OK"
    assert await retry("LLEN k") == 3
