"""No time limit stops a script, a transaction or a command that is making progress."""

import asyncio

import pytest

from kvnode.redis.isolation import runs, scripts
from kvnode.redis.lua import workers
from kvnode.redis.procedures.steps import sleep
from kvnode.redis.server import connection
from kvnode.redis.typed.lists.home import HomeList
from tests.support.clients.resp import packed
from tests.unit.redis.builders import PATIENT, fails
from tests.unit.runtime.builders import until

pytestmark = pytest.mark.slow

ENDLESS = "while true do redis.call('hincrby', KEYS[1], 'f', 1) end"


def delay(monkeypatch, owner, name, seconds):
    """Make each run of a generator wait first, as for a slow replica."""
    steps = getattr(owner, name)

    def delayed(*arguments, **options):
        yield from sleep(seconds)
        return (yield from steps(*arguments, **options))

    monkeypatch.setattr(owner, name, delayed)


@pytest.mark.site(script_ms=200)
async def test_the_waits_for_a_scripts_commands_do_not_count_towards_script_ms(site, monkeypatch):
    delay(monkeypatch, scripts, "run_alone", 0.05)
    script = "for i = 1, 10 do redis.call('sadd', KEYS[1], i) end return redis.call('scard', 'k')"
    assert await site.connect()("EVAL", script, 1, "k") == 10


@pytest.mark.site(script_ms=200)
async def test_each_script_of_a_worker_gets_all_of_script_ms(site):
    redis, spin = site.connect(), "for _ = 1, 2e6 do end return 1"
    assert [await redis("EVAL", spin, 0) for _ in range(60)] == [1] * 60


@pytest.mark.site(script_ms=300, script_workers=1)
async def test_an_endless_loop_of_commands_ends_and_lets_other_scripts_run(site, monkeypatch):
    monkeypatch.setattr(workers, "DURATION_FACTOR", 10)
    delay(monkeypatch, scripts, "run_alone", 0.02)
    endless = asyncio.ensure_future(site.connect()("EVAL", ENDLESS, 1, "k"))
    await until(lambda: site.redis.host.workers.busy)
    assert await site.connect()("EVAL", "return redis.call('incr', KEYS[1])", 1, "other") == 1
    assert not endless.done()
    assert fails(await endless, "ERR", "10 times script_ms")
    assert await site.connect()("EVAL", "return redis.call('hlen', KEYS[1])", 1, "k") == 0


@pytest.mark.parametrize("is_script", [True, False])
@pytest.mark.site(pop_in_doubt_ms=1_500, **PATIENT)
async def test_the_items_that_a_long_run_has_popped_are_not_served_again(
    site, monkeypatch, is_script
):
    redis, items = site.connect(), [b"%d" % each for each in range(40)]
    await redis("RPUSH", "k", *items)
    delay(monkeypatch, HomeList, "after_removal", 0.05)
    script = "local all = {} for i = 1, 40 do all[i] = redis.call('lpop', KEYS[1]) end return all"
    commands = [("EVAL", script, 1, "k")] if is_script else ["MULTI", *["LPOP k"] * 40, "EXEC"]
    assert (await redis.pipeline(*commands))[-1] == items
    assert await redis("LLEN", "k") == 0


@pytest.mark.parametrize(
    ("use", "left"), [("redis.call('sadd', 's', item)", [[], [b"a"]]), ("", [[b"a"], []])]
)
@pytest.mark.site(**PATIENT)
async def test_an_item_is_in_one_place_after_the_client_of_its_script_has_left(
    site, monkeypatch, use, left
):
    redis, caller = site.connect(), site.connect()
    await redis("RPUSH", "k", "a")
    delay(monkeypatch, scripts, "run_alone", 0.05)
    monkeypatch.setattr(runs, "LONG_SCRIPT_MS", 60_000)
    monkeypatch.setattr(connection, "_WAITS_S", 60)  # The client counts as leaving at once.
    caller.send(packed("EVAL", f"local item = redis.call('lpop', 'k') {use} return item", 0))
    await until(lambda: site.node.latches.holds)
    caller.close()
    await until(lambda: site.redis.is_idle)
    assert await redis.pipeline("LRANGE k 0 -1", "SMEMBERS s") == left


@pytest.mark.site(max_skew_ms=1_000, timeout_ms=500)
async def test_a_long_push_is_not_refused_as_late(site, monkeypatch):
    delay(monkeypatch, HomeList, "create", 0.2)
    redis, items = site.connect(), [b"%d" % each for each in range(2_500)]
    assert await redis("RPUSH", "k", *items) == len(items)
    assert await redis("LRANGE", "k", 0, -1) == items


@pytest.mark.site(**PATIENT)
async def test_a_script_that_begins_with_a_typed_command_makes_no_conditional_read(
    site, monkeypatch
):
    monkeypatch.delattr("kvnode.redis.isolation.string_runs.read_latest")
    assert await site.connect()("EVAL", "return redis.call('hset', KEYS[1], 1, 1)", 1, "k") == 1
