"""How blocked commands wait, are woken and end, with a command that pops from a Python list."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvnode.core.ring.rights import Right, Role, User
from kvnode.redis.execution import table
from kvnode.redis.procedures.steps import sleep
from kvnode.redis.protocol.replies import CommandError, WrongType
from kvnode.redis.server import receipts
from kvnode.redis.state.session import node_session
from kvnode.redis.state.waiters import INTEREST_MS, Waiter, Waiters, topic_of
from kvnode.redis.typed import blocking
from kvnode.redis.typed.blocking import announce, block, timeout_of
from tests.support.clients.resp import packed
from tests.unit.redis.builders import certificate, on_a_node
from tests.unit.runtime.builders import ALONE, until


@pytest.fixture
def queue(monkeypatch):
    """Serve `TAKE key timeout`, which waits for `queue.items`, and retries only when woken."""
    queue = SimpleNamespace(items=[], attempts=0, log=[], options={}, during_attempt=lambda: None)

    def note(what, item):
        queue.log.append((what, item))
        yield from ()

    def take(session, arguments):
        def attempt():
            queue.attempts += 1
            yield from sleep(0)
            queue.during_attempt()
            if not queue.items:
                return None
            if isinstance(item := queue.items.pop(0), Exception):
                raise item
            session.after_reply(note("sent", item), if_lost=note("lost", item))
            return item

        return block(session, arguments[1:2], timeout_of(arguments[2]), attempt, **queue.options)

    monkeypatch.setattr(blocking, "RETRY_MS", 3_600_000)
    table.command("TAKE", 3, keys=table.ONE_KEY, roles=table.READS_AND_WRITES)(take)
    yield queue
    del table.COMMANDS[b"TAKE"]


async def blocked(site, holder=None):
    redis, before = site.connect(holder), site.redis.host.waiters.blocked
    redis.send(packed("TAKE", "k", 0))
    await until(lambda: site.redis.host.waiters.blocked > before)
    return redis


def push(site, queue, *items):
    queue.items += items
    announce(node_session(site.redis.host, "default"), b"k")


async def test_waiters_are_served_in_order_and_one_item_costs_two_attempts(site, queue):
    waiting = [await blocked(site) for _ in range(100)]
    queue.attempts = 0
    push(site, queue, b"first")
    assert await waiting[0].receive() == b"first"
    await asyncio.sleep(0.02)
    assert queue.attempts <= 2
    push(site, queue, *[b"%d" % number for number in range(99)])
    assert [await each.receive() for each in waiting[1:]] == [b"%d" % n for n in range(99)]


async def test_an_announcement_wakes_all_commands_that_only_read(site, queue):
    queue.options["takes"] = False
    for _ in range(5):
        await blocked(site)
    push(site, queue)
    await until(lambda: queue.attempts == 10)


async def test_an_announcement_during_an_attempt_is_not_missed(site, queue):
    def announce_once():
        queue.during_attempt = lambda: queue.items.append(b"late")
        push(site, queue)

    queue.during_attempt = announce_once
    assert await site.connect()("TAKE", "k", 0) == b"late"


async def test_an_item_without_an_announcement_is_found_by_the_regular_attempt(
    site, queue, monkeypatch
):
    monkeypatch.setattr(blocking, "RETRY_MS", 5)
    first, _second = await blocked(site), await blocked(site)
    queue.items.append(b"quiet")
    assert await first.receive() == b"quiet"


async def test_a_stopping_node_leaves_no_task_of_a_command_that_was_just_woken(site, queue):
    before = asyncio.all_tasks()
    await blocked(site)
    (pause,) = asyncio.all_tasks() - before
    push(site, queue)
    await asyncio.sleep(0)
    assert pause.done()
    site.redis.close()
    for _ in range(20):
        await asyncio.sleep(0)
    assert asyncio.all_tasks() <= before


async def test_transient_errors_are_retried_and_reported_only_at_the_timeout(site, queue):
    redis = site.connect()
    queue.items += [CommandError("a", "NOREPLICAS"), CommandError("b", "TRYAGAIN"), b"item"]
    assert await redis("TAKE", "k", 0) == b"item"
    queue.items += [CommandError("c", "UNCERTAIN")]
    assert (await redis("TAKE", "k", 0)).text == "UNCERTAIN c"
    queue.items += [CommandError("d", "NOREPLICAS") for _ in range(9)]
    assert (await redis("TAKE", "k", 0.01)).text == "NOREPLICAS d"


async def test_a_command_that_meets_another_type_can_step_aside(site, queue):
    queue.options["outlasts_wrong_type"] = True
    _first, second = await blocked(site), await blocked(site)
    push(site, queue, WrongType(), b"item")
    assert await second.receive() == b"item"
    assert site.redis.host.waiters.blocked == 1


async def test_a_key_that_was_never_found_empty_fails_with_its_wrong_type(site, queue):
    queue.options["outlasts_wrong_type"] = True
    queue.items += [CommandError("busy", "TRYAGAIN"), WrongType(), WrongType()]
    assert (await site.connect()("TAKE", "k", 0)).text.startswith("WRONGTYPE")


@pytest.mark.parametrize("how", ["disconnect", "half-close", "kill", "drain"])
async def test_a_blocked_command_ends_without_a_reply_when_its_connection_does(site, queue, how):
    redis = await blocked(site)
    if how == "disconnect":
        redis.close()
    elif how == "half-close":
        redis.protocol.eof_received()
    elif how == "kill":
        assert await site.connect()("CLIENT", "KILL", "ID", 1) == 1
    else:
        await site.redis.drain(30)
    await until(lambda: redis.is_closed and site.redis.is_idle)
    assert (redis.written, queue.attempts, site.redis.host.waiters.blocked) == (b"", 1, 0)


async def test_client_commands_show_and_unblock_a_blocked_command(site, queue):
    redis, admin = await blocked(site), site.connect()
    assert b"blocked_clients:1" in await admin("INFO", "clients")
    assert b"flags=b" in await admin("CLIENT", "LIST", "ID", 1)
    assert await admin.pipeline("CLIENT UNBLOCK 2", "CLIENT UNBLOCK 1") == [0, 1]
    assert await redis.receive() is None
    redis.send(packed("TAKE", "k", 0))
    assert await admin("CLIENT", "UNBLOCK", 1, "error") == 1
    assert (await redis.receive()).text.startswith("UNBLOCKED")
    assert b"blocked_clients:0" in await admin("INFO", "clients")


def test_a_user_who_loses_a_right_while_blocked_leaves_the_item_to_the_next(queue):
    def user(name, role):
        return User(
            name=name,
            rights=(
                Right(role=Role.READ, keyspace="default"),
                Right(role=role, keyspace="default"),
            ),
        )

    users = {name: user(name, Role.WRITE) for name in ("ada", "bob")}

    async def test(site):
        ada = await blocked(site, certificate("user", "ada"))
        bob = await blocked(site, certificate("user", "bob"))
        users["ada"] = User(name="ada", rights=(Right(role=Role.READ, keyspace="default"),))
        push(site, queue, b"item")
        assert (await ada.receive()).text.startswith("NOPERM")
        assert await bob.receive() == b"item"

    on_a_node(test, ALONE, users)


async def test_time_spent_blocked_is_not_latency(site, queue, monkeypatch):
    clock = SimpleNamespace(ns=0)
    for module in ("execution.dispatch", "monitoring.stats", "typed.blocking"):
        monkeypatch.setattr(f"kvnode.redis.{module}.monotonic_ns", lambda: clock.ns)
    redis = await blocked(site)
    clock.ns = 10**9
    queue.during_attempt = lambda: setattr(clock, "ns", clock.ns + 7_000)
    push(site, queue, b"item")
    await redis.receive()
    assert dict(site.redis.host.stats)["take"].total_us == 7


async def test_follow_ups_run_after_the_reply_of_a_whole_transaction(site, queue):
    redis = site.connect()
    queue.items += [b"a", b"b"]
    queue.during_attempt = lambda: queue.log.append("attempt")
    replies = await redis.pipeline("MULTI", *["TAKE k 0"] * 3, "EXEC")
    assert replies[-1] == [b"a", b"b", None]
    assert queue.log == ["attempt"] * 3 + [("sent", b"a"), ("sent", b"b")]


@pytest.mark.parametrize("sign", ["next command", "disconnect", "drain", "time"])
@pytest.mark.site(pop_in_doubt_ms=3_600_000)
async def test_the_follow_up_of_a_blocking_command_waits_for_a_sign_of_receipt(
    site, queue, monkeypatch, sign
):
    monkeypatch.setattr(receipts, "RECEIPT_MS", 1 if sign == "time" else 3_600_000)
    redis = site.connect()
    queue.items.append(b"item")
    assert await redis("TAKE", "k", 0) == b"item"
    assert sign == "time" or queue.log == []
    if sign == "next command":
        await redis("PING")
    elif sign == "disconnect":
        redis.close()
    elif sign == "drain":
        await site.redis.drain(30)
    await until(lambda: queue.log)
    assert queue.log == [("sent", b"item")]


@pytest.mark.parametrize("how", ["disconnect", "half-close"])
async def test_a_follow_up_learns_that_the_client_left_during_the_attempt(site, queue, how):
    redis = await blocked(site)
    queue.during_attempt = redis.close if how == "disconnect" else redis.protocol.eof_received
    push(site, queue, b"item")
    await until(lambda: queue.log)
    assert (queue.log, redis.written) == ([("lost", b"item")], b"")


@pytest.mark.parametrize("why", ["half-close", "time"])
@pytest.mark.parametrize(
    ("end", "setting", "result"),
    [("arrives", "requeue", "sent"), ("breaks", "requeue", "lost"), ("breaks", "drop", "sent")],
)
async def test_a_follow_up_waits_until_the_reply_has_arrived(
    site, queue, monkeypatch, why, end, setting, result
):
    monkeypatch.setattr(receipts, "RECEIPT_MS", 1 if why == "time" else 3_600_000)
    site.redis.host.limits = replace(site.limits, pop_in_doubt=setting, pop_in_doubt_ms=3_600_000)
    redis = site.connect()
    queue.items.append(b"item")
    redis.unsent_bytes = 1
    if why == "half-close":
        queue.during_attempt = redis.protocol.eof_received
    assert await redis("TAKE", "k", 0) == b"item"
    await until(lambda: redis.protocol._receipts.awaits_acknowledgement)
    assert (queue.log, redis.is_closed) == ([], False)
    if end == "arrives":
        redis.unsent_bytes = 0
    else:
        redis.abort()
    await until(lambda: queue.log)
    assert queue.log == [(result, b"item")]
    assert redis.is_closed == (why == "half-close" or end == "breaks")


class TwoNodes:
    """Two nodes whose notices arrive at once."""

    def __init__(self):
        self.now_ms, self.notices = 10 * INTEREST_MS, 0
        topology = SimpleNamespace(members=[SimpleNamespace(number=number) for number in (0, 1)])
        self.hosts = [
            SimpleNamespace(
                node=SimpleNamespace(number=number, topology=topology),
                waiters=Waiters(),
                neighbours=self,
                wall_ms=lambda: self.now_ms,
            )
            for number in (0, 1)
        ]
        self.waiter = Waiter([topic_of("default", b"k")], takes=True)
        self.hosts[0].waiters.add(self.waiter)

    def notify(self, node, notice):
        self.notices += 1
        self.hosts[node].waiters.on_notice(self.hosts[node], 1 - node, notice)

    def declare(self):
        self.hosts[0].waiters.declare_interest(self.hosts[0], self.waiter)

    def announce(self, key=b"k"):
        self.hosts[1].waiters.announce(self.hosts[1], topic_of("default", key))


def test_an_announcement_is_sent_only_while_a_node_is_interested():
    nodes = TwoNodes()
    nodes.declare()
    nodes.declare()
    nodes.announce(b"other")
    assert (nodes.notices, nodes.waiter.is_woken) == (1, False)
    nodes.now_ms += INTEREST_MS
    nodes.announce()
    assert (nodes.notices, nodes.waiter.is_woken) == (2, True)
    nodes.now_ms += INTEREST_MS
    nodes.announce()
    assert nodes.notices == 2


def test_an_interest_that_arrives_just_after_the_announcement_still_wakes():
    nodes = TwoNodes()
    nodes.announce()
    assert nodes.notices == 0
    nodes.declare()
    assert nodes.waiter.is_woken
