"""Claims, the home's memory and the cost of list commands, on one node."""

import asyncio
from dataclasses import replace
from itertools import combinations, count, islice

import pytest

from kvnode.core.messages.events import ErrorCode, Failure, Outcome
from kvnode.core.ring.rights import Right, Role, User
from kvnode.core.settings import Limits
from kvnode.core.typed_keys import MEMBER_MARK, RETURNING, KeyType
from kvnode.redis.commands import lists
from kvnode.redis.procedures.steps import execute, sleep
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state import list_entries, list_memory
from kvnode.redis.state.list_entries import CLAIM_BYTES, FIRST, Claim, Destination
from kvnode.redis.state.list_memory import ListMemories
from kvnode.redis.state.session import node_session
from kvnode.redis.state.terms import Allowance, Attempt, Terms
from kvnode.redis.typed.keys import Span, TypedKey
from kvnode.redis.typed.lists import claims, passes, procedures, pushes, storing, takers
from kvnode.redis.typed.lists.home import HomeList
from kvnode.redis.values.headers import member_scan, retire_if_empty
from kvnode.runtime.clients.requests import ConditionalCall, ScanRequest, Write
from kvproto.formats.conditional import Verdict
from kvproto.formats.timestamps import LOGICAL_BITS
from kvproto.policy.command_retries import CALL_ID_BYTES
from tests.support.clients.resp import Error, packed
from tests.support.tiers import long_except
from tests.unit.redis.builders import certificate, lose_latches, on_a_node
from tests.unit.redis.typed.homes import at_home, record_requests, replace_home, session_of, stall
from tests.unit.runtime.builders import ALONE, until

HOUR_MS = 3_600_000
COMMAND = b"c" * list_entries.COMMAND_ID_BYTES


async def stored_names(site, key):
    await until(lambda: site.redis.is_idle)
    page = await site.execute(member_scan(session_of(site), key))
    return [name.removeprefix(MEMBER_MARK) for name in page.keys]


async def write_behind_the_home(site, key, members):
    """Store members as a hint or a restore does."""
    typed = TypedKey(session_of(site), key, KeyType.LIST, writes=True)
    await site.run_steps(typed.open())
    await site.run_steps(typed.write(members))


async def eventually(redis, expected, *command):
    async with asyncio.timeout(60):
        while await redis(*command) != expected:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def shorten_doubt(site, key, **limits):
    """Make the claims that exist now be in doubt soon. Until then the test may take any time."""
    host = site.redis.host
    host.limits = replace(host.limits, pop_in_doubt_ms=100, **limits)
    with host.lists.use("default", key) as memory:
        for name, known in list(memory.claims.items()):
            memory.note_claim(name, known.command, 0)


# ---- claims ----------------------------------------------------------------------------------


@pytest.mark.slow
async def test_concurrent_pops_take_each_item_once_and_leave_no_claim(site):
    items = [b"%d" % number for number in range(120)]
    assert await site.connect()("RPUSH", "k", *items) == len(items)

    async def work(command):
        redis, taken = site.connect(), []
        while (item := await redis(*command)) is not None:
            taken.append(item)
        return taken

    commands = [("LPOP", "k"), ("RPOP", "k"), ("LMOVE", "k", "moved", "LEFT", "RIGHT")] * 4
    taken = await asyncio.gather(*map(work, commands))
    assert sorted(item for each in taken for item in each) == sorted(items)
    moved = await site.connect()("LRANGE", "moved", 0, -1)
    assert sorted(moved) == sorted(item for each in taken[2::3] for item in each)
    assert await stored_names(site, b"k") == []


@pytest.fixture
def home_calls(monkeypatch):
    """Record the procedures that pops call."""
    names, call_home = [], takers.call_home

    def record(session, key, procedure, arguments):
        names.append(procedure.__name__)
        return call_home(session, key, procedure, arguments)

    monkeypatch.setattr(takers, "call_home", record)
    monkeypatch.setattr(claims, "call_home", record)
    return names


async def pop_at_once(site, count):
    """Begin some LPOPs in one pass of the event loop, and return their replies."""
    pops = [lists.lpop(session_of(site), [b"LPOP", b"k"]) for _ in range(count)]
    return await asyncio.gather(*map(site.run_steps, pops), return_exceptions=True)


@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_concurrent_pops_share_one_call_and_one_release(site, home_calls):
    await site.connect()("RPUSH", "k", "a", "b", "c")
    assert await pop_at_once(site, 5) == [b"a", b"b", b"c", None, None]
    assert await stored_names(site, b"k") == []
    assert home_calls == ["list_pop_each", "list_release"]


@pytest.mark.slow
async def test_every_pop_of_a_shared_call_gets_its_error(site):
    await site.connect()("SET", "k", "string")
    assert [error.code for error in await pop_at_once(site, 2)] == ["WRONGTYPE"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("outcome", [Outcome.NOT_APPLIED, Outcome.UNCERTAIN])
@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_a_pop_whose_claim_fails_in_a_shared_call_goes_on_alone(site, monkeypatch, outcome):
    await site.connect()("RPUSH", "k", "a", "b", "c", "d")
    claiming, failing = claims.claiming, [b"b"]

    def fail_once(home, item, claim):
        if claim.item not in failing:
            return (yield from claiming(home, item, claim))
        failing.clear()
        if outcome is Outcome.UNCERTAIN:
            yield from claiming(home, item, claim)
        return Failure(0, ErrorCode.UNAVAILABLE, outcome, "a replica is down", 0, ())

    monkeypatch.setattr(claims, "claiming", fail_once)
    assert await pop_at_once(site, 3) == [b"a", b"b", b"c"]
    assert len(await stored_names(site, b"k")) == 1


@pytest.mark.slow
@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_a_silent_home_delays_only_its_own_pops_which_then_find_their_claims(
    site, monkeypatch
):
    await site.connect()("RPUSH", "k", "a", "b", "c", "d", "e")
    call_home, silence = takers.call_home, asyncio.get_running_loop().create_future()

    def lose_reply(*arguments):
        yield from call_home(*arguments)
        monkeypatch.setattr(takers, "call_home", call_home)
        yield silence
        raise CommandError("the home did not respond", "UNCERTAIN")

    monkeypatch.setattr(takers, "call_home", lose_reply)
    first = asyncio.create_task(pop_at_once(site, 2))
    await until(lambda: takers.call_home is call_home)
    assert await pop_at_once(site, 2) == [b"c", b"d"]
    site.redis.host.lists = ListMemories()
    silence.set_result(None)
    assert await first == [b"a", b"b"]


@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_a_list_with_only_a_claim_does_not_exist_until_the_item_is_requeued(site):
    redis = site.connect()
    await redis("RPUSH", "k", "job")
    assert (await at_home(site, procedures.list_pop, b"k", COMMAND, b"", b"1"))[0] == [b"job"]
    replies = await redis.pipeline("EXISTS k", "TYPE k", "LLEN k", "LPOP k", "KEYS *", "GET k")
    assert replies == [0, b"none", 0, None, [], None]
    shorten_doubt(site, b"k")
    await eventually(redis, [b"job"], "LRANGE", "k", 0, -1)
    assert await redis.pipeline("TYPE k", "LLEN k") == [b"list", 1]


@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_an_item_in_doubt_is_removed_if_the_setting_says_drop(site):
    redis = site.connect()
    await redis("RPUSH", "k", "first", "second")
    await at_home(site, procedures.list_pop, b"k", COMMAND, b"", b"1")
    shorten_doubt(site, b"k", pop_in_doubt="drop")
    while len(await stored_names(site, b"k")) > 1:
        assert await redis("LRANGE", "k", 0, -1) == [b"second"]
    assert await redis("LPOP", "k", 5) == [b"second"]


async def pop_and_give_back(site, count=b"1"):
    _, held = await at_home(site, procedures.list_pop, b"k", COMMAND, b"", count)
    await at_home(site, procedures.list_give_back, b"k", *held)


@pytest.mark.slow
@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_an_item_keeps_its_place_however_often_it_is_requeued(site, monkeypatch):
    monkeypatch.setattr(list_entries, "_GROWN_NAME_BYTES", 32)
    redis, inserted = site.connect(), [b"%d" % number for number in range(90)]
    await redis("RPUSH", "k", "job", "last")
    await redis.pipeline(*[("LINSERT", "k", "AFTER", "job", each) for each in inserted[::-1]])
    for _ in range(20):
        await pop_and_give_back(site, b"2")
    assert await redis("LRANGE", "k", 0, -1) == [b"job", *inserted, b"last"]
    names = await stored_names(site, b"k")
    assert (await redis("LLEN", "k"), len(names), len(names[0])) == (92, 92, 32)


@pytest.mark.parametrize("step", ["store_again", "list_release"])
@pytest.mark.parametrize("is_repeated", [False, True])
@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_an_interrupted_requeue_is_completed_once(site, monkeypatch, step, is_repeated):
    def fail(*_, **__):
        raise CommandError("a replica is out of reach", "NOREPLICAS")

    redis = site.connect()
    await redis("RPUSH", "k", "job")
    _, held = await at_home(site, procedures.list_pop, b"k", COMMAND, b"", b"1")
    with monkeypatch.context() as patch:
        patch.setattr(claims, step, fail)
        with pytest.raises(CommandError):
            await at_home(site, procedures.list_give_back, b"k", *held)
    await replace_home(site)
    if is_repeated:
        await at_home(site, procedures.list_give_back, b"k", *held)
    else:
        await redis("LLEN", "k")
        shorten_doubt(site, b"k", pop_in_doubt="drop")
        while held[0] in await stored_names(site, b"k"):
            await redis("LLEN", "k")
    assert await redis.pipeline("LRANGE k 0 -1", "LLEN k") == [[b"job"], 1]
    assert len(await stored_names(site, b"k")) == 1


@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_two_attempts_to_requeue_an_item_count_it_once(site, monkeypatch, no_passes):
    redis, opening = site.connect(), claims.HomeList.open
    await redis("RPUSH", "k", "job")
    _, held = await at_home(site, procedures.list_pop, b"k", COMMAND, b"", b"1")

    def overtaken(home, reads=(), **options):
        results = yield from opening(home, reads, **options)
        if reads:
            monkeypatch.setattr(claims.HomeList, "open", opening)
            yield from claims.give_back(home, held[0], int(held[1]))
        return results

    monkeypatch.setattr(claims.HomeList, "open", overtaken)
    await at_home(site, procedures.list_give_back, b"k", *held)
    assert await redis.pipeline("LLEN k", "LRANGE k 0 -1") == [1, [b"job"]]


@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_a_retry_gets_the_item_that_an_earlier_attempt_is_claiming_or_giving_back(site):
    def attempt(number):
        command = list_entries.command_id(b"the call", number)
        return at_home(site, procedures.list_pop, b"k", command, b"", b"1")

    redis = site.connect()
    await redis("RPUSH", "k", "a", "b", "c")
    _, (items, held) = await asyncio.gather(attempt(0), attempt(1))
    assert items == [b"a"]
    giving_back = at_home(site, procedures.list_give_back, b"k", *held)
    _, (items, _) = await asyncio.gather(giving_back, attempt(2))
    assert (items, await redis("LRANGE", "k", 0, -1)) == ([b"a"], [b"b", b"c"])


@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_a_pop_and_a_move_that_are_repeated_at_a_new_home_find_their_claims(site):
    redis = site.connect()
    await redis("RPUSH", "k", "a", "b", "c", "d")
    pop = procedures.list_pop, b"k", COMMAND, b"1", b"2"
    move = procedures.list_move, b"k", COMMAND[::-1].upper(), b"", b"other", b"1"
    for _ in range(2):
        assert (await at_home(site, *pop))[0] == [b"d", b"c"]
        assert (await at_home(site, *move))[0] == [b"a"]
        await replace_home(site)
    assert await redis.pipeline("LRANGE k 0 -1", "LRANGE other 0 -1") == [[b"b"], [b"a"]]


def changes_of_a_late_attempt(site, key, command, destination):
    """Yield the steps of each change with which another home claims and returns the first item."""
    session, typed = session_of(site), TypedKey(session_of(site), key, KeyType.LIST, writes=True)
    item, version = None, 0

    def find():
        nonlocal item, version
        item = (yield from typed.open_page(Span(FIRST), 1)).members[0]
        version = item.timestamp

    def replace_by(owner, destination=None):
        nonlocal version
        value = owner and Claim(owner, item.value, item.timestamp, destination).encoded()
        if version:
            seen = yield from execute(claims.replacing(session, key, item.name, version, value))
            version = seen.version if seen.verdict is Verdict.WON else 0

    def store_again():
        if version:
            name = list_entries.requeued(item.name)
            yield from execute(typed.writing(name, item.value, item.timestamp))

    yield from (find(), replace_by(command, destination))
    yield from (replace_by(RETURNING), store_again(), replace_by(None))


def interrupted(steps, at, others):
    """Run `others` before the step with this number. Return the result, and whether they ran."""
    response = None
    for number in count():
        try:
            step = steps.send(response)
        except StopIteration as done:
            return done.value, number > at
        if number == at:
            for other in others:
                yield from other
        response = yield step


@pytest.mark.slow
@pytest.mark.parametrize(
    "items", long_except([[b"a"], [b"a", b"b"]], [b"a", b"b"]), ids=["one item", "two items"]
)
@pytest.mark.parametrize("is_move", [False, True], ids=["pop", "move"])
@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_a_retry_gets_the_item_that_another_home_is_claiming_or_returning(
    site, is_move, items
):
    redis, call_id = site.connect(), COMMAND[:CALL_ID_BYTES]
    first, retry = (list_entries.command_id(call_id, number) for number in (0, 1))
    session = session_of(site)
    session.terms = Terms(Attempt(Allowance((site.redis.host.wall_ms() + HOUR_MS) << LOGICAL_BITS)))
    for before, until_then in combinations(range(1, 6), 2):
        for at in count():
            key = b"%d %d %d" % (before, until_then, at)
            await redis("RPUSH", key, *items)
            place = await at_home(site, claims.list_position, to := key + b" to", b"1")
            destination = Destination(to, *place) if is_move else None
            changes = changes_of_a_late_attempt(site, key, first, destination)
            for change in islice(changes, before):
                await site.run_steps(change)
            await replace_home(site)
            if is_move:
                steps = procedures.list_move(session, key, [retry, b"", to, b"1"])
            else:
                steps = procedures.list_pop(session, key, [retry, b"", b"1"])
            others = islice(changes, until_then - before)
            (taken, _), has_run = await site.run_steps(interrupted(steps, at, others))
            left = await redis("LRANGE", key, 0, -1), await redis("LLEN", key)
            assert (taken, left) == ([b"a"], (items[1:], len(items) - 1)), key
            assert await redis("LRANGE", to, 0, -1) == [b"a"] * is_move, key
            if not has_run:
                break


@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_a_move_whose_calling_node_leaves_during_the_claim_puts_the_item_back(site):
    redis, session = site.connect(), session_of(site)
    await redis("RPUSH", "k", "a", "b")
    with site.redis.host.lists.use("default", b"k") as memory:
        session.is_abandoned = lambda: bool(memory.claims)
    with pytest.raises(CommandError):
        await site.run_steps(procedures.list_move(session, b"k", [COMMAND, b"", b"to", b"1"]))
    await until(lambda: site.redis.is_idle)
    assert await redis.pipeline("LRANGE k 0 -1", "LRANGE to 0 -1") == [[b"a", b"b"], []]


@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_a_pop_whose_calling_node_has_left_keeps_away_from_the_claim_of_its_repeat(site):
    redis, session = site.connect(), session_of(site)
    await redis("RPUSH", "k", "a", "b")
    _, held = await at_home(site, procedures.list_pop, b"k", COMMAND, b"", b"1")
    session.is_abandoned = lambda: True
    with pytest.raises(CommandError):
        await site.run_steps(procedures.list_pop(session, b"k", [COMMAND, b"", b"1"]))
    await at_home(site, claims.list_release, b"k", *held)
    assert len(await stored_names(site, b"k")) == 1


@pytest.mark.parametrize("was_put", [False, True])
@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_an_old_claim_of_a_move_is_completed_once(site, monkeypatch, was_put):
    def fail(*_):
        raise CommandError("the destination is out of reach", "NOREPLICAS")

    redis = site.connect()
    await redis("RPUSH", "k", "job")
    if was_put:
        await at_home(site, procedures.list_move, b"k", COMMAND, b"", b"other", b"1")
        assert await redis("LPOP", "other") == b"job"
        assert await stored_names(site, b"other") == []
    else:
        with monkeypatch.context() as patch:
            patch.setattr(claims, "deliver", fail)
            assert (await redis("RPOPLPUSH", "k", "other")).text.startswith("UNCERTAIN")
    await replace_home(site)
    shorten_doubt(site, b"k", pop_in_doubt="drop")
    while await stored_names(site, b"k"):
        assert await redis("LLEN", "k") == 0
    assert await redis("LRANGE", "other", 0, -1) == ([] if was_put else [b"job"])


@pytest.mark.site(pop_in_doubt_ms=100)
async def test_restored_claims_are_requeued_or_moved_unless_their_item_was_deleted(site):
    redis, host = site.connect(), site.redis.host
    await redis("RPUSH", "k", "deleted")
    before = host.clock.last
    await redis.pipeline("DEL k", "RPUSH k kept")
    now = host.clock.last
    names = [list_entries.position(now + at, True, b"unique") for at in range(1, 5)]
    restored = [
        Claim(COMMAND, b"deleted", before),
        Claim(COMMAND, b"popped", now),
        Claim(COMMAND, b"moved", now, Destination(b"other", names[3], now)),
    ]
    members = {name: claim.encoded() for name, claim in zip(names, restored, strict=False)}
    await write_behind_the_home(site, b"k", members)
    await replace_home(site)
    while len(await stored_names(site, b"k")) > 3:  # The deleted item is not swept yet.
        await redis("LLEN", "k")
    await eventually(redis, [b"kept", b"popped"], "LRANGE", "k", 0, -1)
    assert await redis("LRANGE", "other", 0, -1) == [b"moved"]


@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_a_pop_that_keeps_losing_its_items_gives_up(site, monkeypatch):
    redis, host = site.connect(), site.redis.host
    await redis("RPUSH", "k", *range(10))
    claiming, limits = claims.claiming, host.limits

    def lose(home, item, claim):
        yield from claiming(home, item, claim._replace(command=COMMAND))
        seen = yield from claiming(home, item, claim)
        host.limits = replace(limits, timeout_ms=0)
        return seen

    with monkeypatch.context() as patch:
        patch.setattr(claims, "claiming", lose)
        assert (await redis("LPOP", "k")).text.startswith("TRYAGAIN")
    host.limits = limits
    assert await redis("LPOP", "k") == b"1"


@pytest.mark.slow
def test_a_pop_takes_a_limited_number_of_items_and_bytes(monkeypatch):
    monkeypatch.setattr(lists, "POP_ITEMS_MAX", 300)
    monkeypatch.setattr(list_memory, "CLAIMS_REMEMBERED_MAX", 10)

    async def test(site):
        redis, items = site.connect(), [b"%d" % number for number in range(600)]
        assert await redis("RPUSH", "k", *items) == 600
        assert await redis("LPOP", "k", 1 << 62) == items[:300]
        monkeypatch.setattr(claims, "POP_BYTES_MAX", 1)
        rest = await redis("LPOP", "k", 300)
        assert 0 < len(rest) < 300 and rest == items[300 : 300 + len(rest)]
        assert len(await stored_names(site, b"k")) == 300 - len(rest)

    on_a_node(test)


@pytest.mark.site(pop_in_doubt_ms=HOUR_MS)
async def test_a_client_that_has_left_takes_nothing(site):
    redis, waiter, popper = site.connect(), site.connect(), site.connect()
    waiter.send(packed("BLPOP", "k", 0))
    await until(lambda: site.redis.host.waiters.blocked)
    waiter.close()
    await until(lambda: not site.redis.host.waiters.blocked)
    await redis("RPUSH", "k", "job")
    popper.send(packed("LPOP", "k"))
    popper.close()  # The pop has begun, so its claim must be given back.
    await until(lambda: site.redis.is_idle)
    assert await redis("LRANGE", "k", 0, -1) == [b"job"]


async def test_a_push_wakes_a_chain_of_blocked_commands(site):
    mover, popper = site.connect(), site.connect()
    mover.send(packed("BLMOVE", "a", "b", "LEFT", "RIGHT", 0))
    popper.send(packed("BRPOP", "none", "b", 0))
    await until(lambda: site.redis.host.waiters.blocked == 2)
    await site.connect()("LPUSH", "a", "job")
    assert [await mover.receive(), await popper.receive()] == [b"job", [b"b", b"job"]]


# ---- the home's memory -----------------------------------------------------------------------


@pytest.mark.slow
async def test_a_pass_finds_an_item_that_arrives_behind_the_head(site):
    redis = site.connect()
    await redis("RPUSH", "k", "a", "b")
    early = (await stored_names(site, b"k"))[0]
    assert await redis("LPOP", "k") == b"a"
    await write_behind_the_home(site, b"k", {early[:9]: b"late"})
    await eventually(redis, 2, "LLEN", "k")
    assert await redis("LPOP", "k", 9) == [b"late", b"b"]


def stall_next_pass(monkeypatch, stall_s):
    stalls_s, count = [stall_s], passes.count

    def count_after_a_stall(*arguments):
        yield from sleep(stalls_s.pop() if stalls_s else 0)
        return (yield from count(*arguments))

    monkeypatch.setattr(passes, "count", count_after_a_stall)


@pytest.mark.site(timeout_ms=60_000)
async def test_a_slow_home_finds_the_new_item_of_an_idle_list_before_it_responds(site, monkeypatch):
    redis = site.connect()
    await redis("RPUSH", "k", "a")
    early = (await stored_names(site, b"k"))[0]
    await write_behind_the_home(site, b"k", {early[:9]: b"late"})
    with site.redis.host.lists.use("default", b"k") as memory:
        memory.passed_ms -= 10_000
    stall_next_pass(monkeypatch, 0.25)
    assert await redis("LRANGE", "k", 0, -1) == [b"late", b"a"]


@pytest.mark.parametrize("stall_s", [0, pytest.param(1.1, marks=pytest.mark.slow)])
def test_a_returning_home_notices_that_another_has_served_the_list(no_passes, monkeypatch, stall_s):
    """A stall during the home's last pass must not make it treat the list as a large one."""
    stall_next_pass(monkeypatch, stall_s)

    async def test(site):
        redis = site.connect()
        await redis("RPUSH", "k", "a", "b", "c")
        await eventually(redis, 3, "LLEN", "k")
        first = await replace_home(site)
        assert await redis.pipeline("LPOP k", "LPUSH k x y", "RPUSH k z") == [b"a", 4, 5]
        await replace_home(site)
        site.redis.host.lists = first
        assert await redis("LLEN", "k") == 5
        assert await redis("LRANGE", "k", 0, 9) == [b"y", b"x", b"b", b"c", b"z"]

    on_a_node(test)


async def test_a_home_whose_takeover_was_not_written_sees_the_old_homes_later_changes(
    site, no_passes, monkeypatch
):
    def refuse(_):
        raise CommandError("write quorum not met", "UNCERTAIN")

    redis, host = site.connect(), site.redis.host
    await redis("RPUSH", "k", "a", "b")
    old = await replace_home(site)
    with monkeypatch.context() as patch:
        patch.setattr("kvnode.redis.typed.lists.home.execute", refuse)
        assert await redis.pipeline("LLEN k", "LRANGE k 0 -1") == [2, [b"a", b"b"]]
    new, host.lists = await replace_home(site), old
    assert await redis.pipeline("LPOP k", "RPUSH k c d") == [b"a", 3]
    await replace_home(site)
    host.lists = new
    assert await redis.pipeline("LLEN k", "LRANGE k 0 -1") == [3, [b"b", b"c", b"d"]]


@pytest.mark.parametrize(
    ("command", "expected"), [("LLEN k", 3), ("LRANGE k 0 -1", [b"a", b"b", b"c"])]
)
async def test_a_new_home_finds_a_push_that_was_still_running_at_the_old_one(
    site, no_passes, command, expected
):
    redis = site.connect()
    await redis("RPUSH", "k", "a")
    old = await replace_home(site)
    with old.use("default", b"k") as memory:
        running = HomeList(session_of(site), b"k", memory, writes=True)
        await site.run_steps(running.open())
        name = running.next_name(is_right=True)
        assert await redis("RPUSH", "k", "c") == 2
        await site.run_steps(storing.store(running, name, running.key.stamp, [b"b"]))
    assert await redis.pipeline(command) == [expected]


async def test_an_expiry_that_passes_while_the_home_looks_for_items_is_not_cancelled(site):
    redis, host = site.connect(), site.redis.host
    await redis.pipeline("RPUSH k a", "PEXPIRE k 300")
    before_ms = await redis("PEXPIRETIME", "k") - 1
    await eventually(redis, 0, "EXISTS", "k")
    retired = retire_if_empty(node_session(host, "default"), b"k", max(0, before_ms))
    assert not await site.run_steps(retired)
    assert await redis("LLEN", "k") == 0


async def test_the_memory_follows_deletes_expiries_and_flushes(site, no_passes):
    redis = site.connect()
    for removal in ("DEL k", "PEXPIRE k 1", "FLUSHDB", "SET k v PX 1"):
        assert await redis("RPUSH", "k", "a", "b") == 2
        await redis(*removal.split())
        await eventually(redis, 0, "EXISTS", "k")
        assert await redis.pipeline("LLEN k", "LPOP k", "LPUSHX k a") == [0, None, 0]
    replies = await redis.pipeline("RPUSH k a", "EXPIRE k 900", "RPOPLPUSH k k", "PERSIST k")
    assert replies == [1, 1, b"a", 1]
    assert await redis.pipeline("EXPIRE k 900", "LPOP k", "RPUSH k b", "TTL k") == [
        1, b"a", 1, -1,
    ]  # fmt: skip


async def expiring_list(site):
    """Create the list k with one item, and return a function that lets it expire."""
    host, now_ms = site.redis.host, site.redis.host.wall_ms
    await site.connect().pipeline("RPUSH k old", "PEXPIRE k 2000")
    began_ms = now_ms()
    host.wall_ms = lambda: began_ms

    def expire():
        host.wall_ms = lambda: now_ms() + 2_500

    return expire


async def test_a_push_that_expires_with_its_list_does_not_count_in_the_next_one(site, no_passes):
    redis, expire = site.connect(), await expiring_list(site)
    resume = await stall(site, "RPUSH k doomed", lambda each: type(each) is Write)
    expire()
    assert await redis("RPUSH", "k", "a") == 1
    assert await resume() == 2
    assert await redis.pipeline("LLEN k", "LTRIM k -1 -1", "LRANGE k 0 -1") == [1, b"OK", [b"a"]]


async def test_a_push_that_reaches_its_list_after_a_later_one_joins_the_new_list(site, no_passes):
    redis, expire = site.connect(), await expiring_list(site)
    resume = await stall(site, "RPUSH k b", lambda each: True)
    expire()
    assert await redis("RPUSH", "k", "a") == 1
    assert await resume() == 2
    assert await redis.pipeline("LLEN k", "LRANGE k 0 -1") == [2, [b"a", b"b"]]


async def test_a_pop_sees_a_push_that_follows_its_first_read(site, no_passes, monkeypatch):
    lose_latches(monkeypatch)
    redis, opening = site.connect(), claims.HomeList.open
    await redis("RPUSH", "k", "a")

    def overtaken(home, reads=()):
        monkeypatch.setattr(claims.HomeList, "open", opening)
        results = yield from opening(home, reads)
        yield from pushes.push(session_of(site), b"k", b"1", [b"b"])
        return results

    monkeypatch.setattr(claims.HomeList, "open", overtaken)
    assert await redis.pipeline("RPOP k", "LLEN k", "RPOP k") == [b"b", 1, b"a"]


@pytest.mark.parametrize("is_busy", [False, True])
async def test_a_pop_from_an_expired_list_does_not_shorten_the_next(
    site, no_passes, monkeypatch, is_busy
):
    lose_latches(monkeypatch)
    redis, expire = site.connect(), await expiring_list(site)
    if is_busy:  # The pop then scans only after it has read the header.
        with site.redis.host.lists.use("default", b"k") as memory, memory.watch():
            resume = await stall(site, "LPOP k", lambda each: type(each) is ScanRequest)
    else:
        resume = await stall(site, "LPOP k", lambda each: type(each) is ConditionalCall)
    expire()
    assert await redis("RPUSH", "k", "a") == 1
    assert await resume() == b"old"
    assert await redis.pipeline("LLEN k", "LRANGE k 0 -1") == [1, [b"a"]]


@pytest.mark.parametrize("command", ["LPOP k", "LREM k 1 old", "LTRIM k 1 -1", "RPOPLPUSH k to"])
async def test_a_removal_does_not_revive_a_list_that_expires_meanwhile(
    site, no_passes, monkeypatch, command
):
    lose_latches(monkeypatch)
    redis, expire = site.connect(), await expiring_list(site)
    await redis("RPUSH", "k", "a", "b")
    resume = await stall(site, command, lambda each: type(each) is ScanRequest)
    expire()
    assert await redis("LLEN", "k") == 0
    assert not isinstance(await resume(), Error)
    assert await redis.pipeline("EXISTS k", "LRANGE k 0 -1") == [0, []]


async def test_a_pass_that_is_the_first_to_see_an_expiry_counts_no_expired_push(site, no_passes):
    redis, expire = site.connect(), await expiring_list(site)
    resume_push = await stall(site, "RPUSH k doomed", lambda each: type(each) is Write)
    expire()
    with site.redis.host.lists.use("default", b"k") as memory:
        passes.start_pass(session_of(site), b"k", memory)
        await memory.passing.wait()
    assert await resume_push() == 2
    assert await redis("LLEN", "k") == 0


@pytest.mark.slow
def test_the_length_stays_exact_while_passes_overlap_with_commands(monkeypatch, rng):
    monkeypatch.setattr(passes, "is_pass_due", lambda *_: True)
    monkeypatch.setattr(passes, "PAGE_ITEMS", 4)

    async def test(site):
        length = await site.connect()("RPUSH", "k", *range(150))

        async def work():
            nonlocal length
            redis = site.connect()
            for _ in range(25):
                name = rng.choice(["LPUSH", "RPUSH", "LPOP", "RPOP"])
                is_push = name.endswith("PUSH")
                assert not isinstance(await redis(name, "k", *["x"] * is_push), Error)
                length += 1 if is_push else -1

        await asyncio.gather(*[work() for _ in range(6)])
        await until(lambda: site.redis.is_idle)
        with site.redis.host.lists.use("default", b"k") as memory:
            assert (memory.length, memory.in_flight, memory.watches) == (length, {}, [])
        assert len(await site.connect()("LRANGE", "k", 0, -1)) == length

    on_a_node(test)


@pytest.mark.slow
async def test_trimming_and_removing_work_across_pages(site):
    redis, items = site.connect(), [b"%d" % (number % 3) for number in range(900)]
    await redis("RPUSH", "k", *items)
    assert await redis.pipeline("LTRIM k 300 -271", "LREM k -100 1") == [b"OK", 100]
    kept = items[300:330] + [each for each in items[330:630] if each != b"1"]
    assert await redis.pipeline("LLEN k", "LRANGE k 0 -1") == [len(kept), kept]
    assert await redis("LRANGE", "k", 140, 150) == kept[140:151]


def test_a_node_remembers_a_limited_number_of_lists(monkeypatch):
    monkeypatch.setattr(list_memory, "LISTS_REMEMBERED_MAX", 3)

    async def test(site):
        redis = site.connect()
        for length in (1, 2):
            assert await redis.pipeline(*[f"RPUSH k{n} a" for n in range(6)]) == [length] * 6
        await until(lambda: site.redis.is_idle)
        assert len(site.redis.host.lists) == 3

    on_a_node(test)


# ---- costs -----------------------------------------------------------------------------------

USES = {
    "queue": ("RPUSH k x", "LPOP k"),
    "queue from the left": ("LPUSH k x", "RPOP k"),
    "stack": ("RPUSH k x", "RPOP k"),
    "moving window": ("LPUSH k x", "LTRIM k 0 2"),
    "jobs in progress": ("RPUSH k x", "LREM k -1 x"),
}


@pytest.mark.slow
@pytest.mark.parametrize("use", USES)
async def test_commands_do_not_read_the_tombstones_that_a_list_has_left(site, no_passes, use):
    redis = site.connect()
    await redis("RPUSH", "k", "a", "b", "c")
    requests = record_requests(site)
    for _ in range(40):
        await redis.pipeline(*USES[use])
    written = {each.key for each in requests if each.collection and type(each) is not ScanRequest}
    requests.clear()
    await redis.pipeline(
        "EXISTS k", "TYPE k", "LLEN k", "LRANGE k 0 10", "LINDEX k -1", *USES[use], "LPOP k 9",
        "BRPOP k 0.001", "DEL k",
    )  # fmt: skip
    scans = [each for each in requests if type(each) is ScanRequest]
    assert len(written) >= 40 and scans
    for scan in scans:
        assert scan.start.startswith(MEMBER_MARK + FIRST) and scan.end
        assert sum(scan.start <= name < scan.end for name in written) <= 6


@pytest.mark.site(value_bytes=1_000)
async def test_consecutive_pushes_are_joined_and_get_their_own_replies(site):
    redis = site.connect()
    await redis("RPUSH", "k", "a")
    await until(lambda: site.redis.is_idle)
    requests = record_requests(site)
    assert await redis.pipeline("LPUSH k b", "LPUSH k c d", "LPUSH k e") == [2, 4, 5]
    assert sum(getattr(each, "with_header", False) for each in requests) <= 2
    too_large = ("RPUSH", "k", b"x" * (1_000 - CLAIM_BYTES + 1))
    first, refused, last = await redis.pipeline("RPUSH k f", too_large, "RPUSH k g")
    assert (first, last) == (6, 7) and "at most 936 bytes" in refused.text
    assert b"".join(await redis("LRANGE", "k", 0, -1)) == b"edcbafg"


# ---- limits and rights -----------------------------------------------------------------------


@pytest.mark.site(value_bytes=1_000)
async def test_the_largest_item_can_be_popped_and_is_moved_only_to_a_key_that_fits_its_claim(site):
    redis, item = site.connect(), b"\0" * (1_000 - CLAIM_BYTES)
    await redis("RPUSH", "k", item)
    assert "together" in (await redis("RPOPLPUSH", "k", "d" * 100)).text
    assert await redis("LPOP", "k") == item


async def test_a_move_to_another_type_leaves_the_source_as_it_is(site):
    redis = site.connect()
    _, _, refused, left = await redis.pipeline("SET s v", "RPUSH k a", "RPOPLPUSH k s", "LLEN k")
    assert refused.text.startswith("WRONGTYPE") and left == 1
    assert await redis("RPOPLPUSH", "none", "s") is None


def test_a_push_needs_the_write_right_and_a_pop_or_a_move_both_rights():
    def user(name, prefix, *roles):
        rights = [Right(role=role, keyspace="default", prefix=prefix) for role in roles]
        return User(name=name, rights=tuple(rights))

    users = {
        "writer": user("writer", b"", Role.WRITE),
        "worker": user("worker", b"k", Role.READ, Role.WRITE),
    }

    async def test(site):
        writer, worker = (site.connect(certificate("user", name)) for name in users)
        assert await writer("RPUSH", "k", "a") == 1
        for redis, line in ((writer, "LPOP k"), (writer, "LINDEX k 0"), (worker, "RPOPLPUSH k x")):
            assert (await redis(*line.split())).text.startswith("NOPERM"), line
        assert await worker("RPOPLPUSH", "k", "k2") == b"a"

    on_a_node(test, ALONE, users)


def test_the_setting_for_items_in_doubt_reaches_the_command_line_as_a_number():
    limits = Limits(pop_in_doubt="drop")
    assert limits.overrides() == {"pop_in_doubt": 1}
    assert Limits.from_overrides({"pop_in_doubt": 1.0}) == limits


@pytest.mark.usefixtures("no_passes")
async def test_a_refused_trim_leaves_the_list_whole(site, monkeypatch):
    def refuse(*_):
        raise CommandError("a replica is down", "TRYAGAIN")

    redis = site.connect()
    await redis("RPUSH", "k", "a", "b", "c")
    monkeypatch.setattr(TypedKey, "write", refuse)
    assert isinstance(await redis("LTRIM", "k", "1", "0"), Error)
    assert await redis("LLEN", "k") == 3
    assert await redis("LRANGE", "k", "0", "-1") == [b"a", b"b", b"c"]
