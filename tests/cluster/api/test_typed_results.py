"""What typed calls return, and what they leave after a cancellation or a restart."""

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import kvclient
from kvclient._transport.command_streams import CommandStream
from kvclient._transport.loop_thread import LoopThread
from kvclient.testing import Cluster
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

POPS = {
    "set": ("SADD", [b"m"], lambda db: db.set("k").pop()),
    "pop_min": ("ZADD", [0.1, b"m"], lambda db: db.sorted_set("k").pop_min()),
    "pop_max waiting": ("ZADD", [math.inf, b"m"], lambda db: db.sorted_set("k").pop_max(wait=30)),
    "sorted set by name": ("ZADD", [2, b"m"], lambda db: db.sorted_set("k").pop("m")),
    "hash": ("HSET", [b"m", b""], lambda db: db.hash("k").pop("m")),
    "counting field": ("HINCRBY", [b"m", 7], lambda db: db.hash("k").pop("m")),
    "list": ("RPUSH", [b"m", b"n"], lambda db: db.list("k").popleft()),
}
READS = {
    "S": ("SMEMBERS", "k"),
    "Z": ("ZRANGE", "k", 0, -1, "WITHSCORES"),
    "H": ("HGETALL", "k"),
    "R": ("LRANGE", "k", 0, -1),
}


@pytest.fixture(scope="module")
def kit():
    with Cluster(3, memory=True) as started:
        yield started


@pytest.fixture
def db(kit):
    with kit.client(timeout=30) as client:
        client.run_commands([("DEL", "k")])
        yield client


def fill(db, kind):
    """Fill the key for a pop. Return the pop, and a function that reads the key."""
    name, arguments, pop = POPS[kind]
    db.run_commands([(name, "k", *arguments)])
    return pop, lambda: db.run_commands([READS[name[0]]])[0]


def cancel(kit, monkeypatch, pop, moment, meanwhile=lambda: None):
    """Cancel a pop once its request is "sent" or "answered", and close the client at once."""
    attempt, on_message, writes = CommandStream.attempt, CommandStream._on_message, []

    async def main():
        def act():
            monkeypatch.undo()
            meanwhile()
            task.cancel()
            is_cancelled.set()

        def sending(stream, request, *arguments, **options):
            answer = attempt(stream, request, *arguments, **options)
            if options.get("may_write") and request.commands:
                writes.append((stream, request.id))
                if moment == "sent":
                    stream.flush()
                    act()
            return answer

        def receiving(stream, response):
            if (stream, response.id) in writes:
                act()
            on_message(stream, response)

        monkeypatch.setattr(CommandStream, "attempt", sending)
        monkeypatch.setattr(CommandStream, "_on_message", receiving)
        async with kit.async_client(timeout=30) as client:
            task, is_cancelled = asyncio.create_task(pop(client)), asyncio.Event()
            await is_cancelled.wait()
        assert task.cancelled()

    asyncio.run(main())


@pytest.mark.parametrize("moment", ["sent", "answered"])
@pytest.mark.parametrize("kind", POPS)
def test_a_cancelled_pop_leaves_its_member(kit, db, monkeypatch, kind, moment):
    pop, read = fill(db, kind)
    before, expires_ms = read(), 4_000_000_000_000
    db.run_commands([("PEXPIREAT", "k", expires_ms)])
    cancel(kit, monkeypatch, pop, moment)
    if kind == "list":  # Its node gives the item back after it has responded.
        until(lambda: read() == before)
    assert (read(), db.run_commands([("PEXPIRETIME", "k")])) == (before, [expires_ms])


@pytest.mark.parametrize(
    ("kind", "later", "left"),
    [
        ("set", ("SREM", "k", "m"), []),
        ("set", ("DEL", "k"), []),
        ("set", ("SADD", "k", "n"), [b"m", b"n"]),
        ("pop_min", ("ZADD", "k", 5, "m"), [[b"m", 5]]),
        ("pop_min", ("ZREM", "k", "m"), []),
        ("hash", ("HSET", "k", "m", "new"), [b"m"]),
        ("hash", ("DEL", "k"), []),
    ],
)
def test_a_member_that_is_given_back_yields_to_later_writes(
    kit, db, monkeypatch, kind, later, left
):
    pop, read = fill(db, kind)
    cancel(kit, monkeypatch, pop, "answered", lambda: db.run_commands([later]))
    assert sorted(found := read()) == left
    assert later[0] != "HSET" or found == {b"m": b"new"}


def test_a_cancelled_wait_ends_and_takes_no_later_member(kit, db):
    async def main():
        async with kit.async_client(timeout=30) as client:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.sorted_set("k").pop_min(wait=math.inf), 0.2)
            await client.sorted_set("k").put("m", 1)
            return await client.sorted_set("k").pop_min()

    assert asyncio.run(main()) == (b"m", 1)


@pytest.mark.parametrize("kind", POPS)
def test_ctrl_c_loses_nothing_that_has_just_reached_the_client(db, monkeypatch, kind):
    def interrupted(thread, work, *arguments, **options):
        is_write = work.cr_frame.f_locals["self"].written_keys
        result = call(thread, work, *arguments, **options)
        if is_write:
            monkeypatch.undo()
            raise KeyboardInterrupt
        return result

    (pop, read), call = fill(db, kind), LoopThread.call
    before = read()
    monkeypatch.setattr(LoopThread, "call", interrupted)
    with pytest.raises(KeyboardInterrupt):
        pop(db)
    assert read() == before


def test_writes_return_what_they_have_changed(db):
    tags, user, board, jobs = db.set("s"), db.hash("h"), db.sorted_set("z"), db.list("l")
    assert [tags.add("a"), tags.add("a"), tags.update(["a", "b", "c"])] == [True, False, 2]
    assert [tags.discard("a"), tags.discard("a"), tags.remove("b")] == [True, False, True]
    assert tags.difference_update(["c", "d"]) == 1
    for each, value in [(user, b"1"), (board, 1)]:
        assert [each.put("a", value), each.put("a", value)] == [True, False]
        assert each.update(dict.fromkeys("abc", value)) == 2
        assert [each.delete(), each.delete()] == [True, False]
    assert [jobs.append(b"a"), jobs.appendleft(b"b"), jobs.remove(b"a")] == [1, 2, True]
    assert jobs.extend(b"x" for _ in range(600)) == 601
    seen = db.hyperloglog("p")
    assert [seen.add("a"), seen.add("a"), seen.update(["a", "b"])] == [True, False, True]


@pytest.mark.parametrize("call", ["add", "discard"])
def test_one_of_the_clients_of_different_nodes_changes_a_member(kit, db, call):
    def change(client):
        return [getattr(client.set("k"), call)(each) for each in members]

    members = [*map(str, range(30))]
    db.set("k").update(members * (call == "discard"))
    with ExitStack() as stack, ThreadPoolExecutor(6) as pool:
        clients = []
        for node in kit.ids * 2:
            (route := kit.route(f"to-{node}")).reach(node)
            clients.append(stack.enter_context(kvclient.Client(route.url, timeout=30)))
        assert {*map(sum, zip(*pool.map(change, clients), strict=True))} == {1}


@pytest.mark.parametrize(
    "remove",
    [
        lambda db: db.sorted_set("k").clear(timeout=0.2),
        lambda db: db.sorted_set("k").discard_between(0, 9, timeout=0.2),
        lambda db: db.run_commands([("DEL", "k", "other")], timeout=0.2),
    ],
    ids=["clear", "discard_between", "two keys"],
)
def test_a_removal_that_is_resolved_leaves_later_writes(kit, db, remove):
    board = db.sorted_set("k")
    board.update({"old": 1, "again": 1})
    kit.pause(*kit.ids)
    try:
        with pytest.raises(kvclient.Uncertain) as caught:
            remove(db)
    finally:
        kit.resume(*kit.ids)
    board.update({"new": 2, "again": 2})
    caught.value.resolve()
    assert board.copy() == {b"new": 2, b"again": 2}


def test_ints_and_floats_are_added_to_one_field_at_the_same_time(kit, db):
    async def main():
        async with kit.async_client(timeout=30) as client:
            field = client.hash("k")
            await field.put("g", b"0.5")
            assert [await field.incr("g", by) for by in (2, 0.5, 2, 2)] == [2.5, 3, 5, 7]
            assert [await field.incr("f", by) for by in (0.5, 2, 0.5, 1)] == [0.5, 2.5, 3, 4]
            return await asyncio.gather(*(field.incr("f", by) for by in (2, 2.5, 2) * 41))

    sums = asyncio.run(main())
    assert (len({*sums}), max(sums), db.hash("k")["f"]) == (123, 270.5, b"270.5")
    with pytest.raises(kvclient.InvalidRequest, match="not an integer"):
        db.run_commands([("HINCRBY", "k", "f", 1)])


def test_an_open_client_counts_from_zero_after_each_restart_in_memory(kit, db):
    for _ in range(3):
        for count in (1, 2):
            assert (db.hash("k").incr("a"), db.incr("plain")) == (count, count)
            assert (db.hash("k").incr("b", 1.0), db.sorted_set("ranks").incr("a")) == (count, count)
        kit.kill(*kit.ids)
        kit.start(*kit.ids)
        kit.wait_linked()


def test_a_stop_of_minus_one_is_refused_except_in_a_slice(trio):
    with trio.client() as db:
        jobs, board = db.as_text().list("minus:list"), db.sorted_set("minus:board")
        jobs.extend(["a", "b", "c"])
        for call in (jobs.range, jobs.trim, board.range):
            with pytest.raises(kvclient.InvalidRequest):
                call(0, -1)
        assert (jobs.range(), jobs.range(None, -1), jobs[1:-1]) == ([*"abc"], [*"ab"], ["b"])
