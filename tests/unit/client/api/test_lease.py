"""Locks: waiting, renewal, loss, uncertain outcomes and cancellation, on the test's own clock."""

from __future__ import annotations

import asyncio
import gc
import math
import threading
import weakref
from datetime import timedelta
from unittest.mock import Mock

import pytest

import kvclient
from kvclient import InvalidRequest, LockLost, LockTimeout, Unavailable, Uncertain
from kvclient._api import async_lease, lease
from kvclient._calls.lock_state import WAITERS_MAX, LockState
from tests.support.fakes.registers import (
    FORGET,
    LOSE_REQUEST,
    LOSE_RESPONSE,
    REFUSE,
    AsyncRegisters,
    Registers,
)

UNCERTAIN = [
    [LOSE_REQUEST],
    [LOSE_RESPONSE],
    [FORGET],
    [LOSE_RESPONSE, REFUSE],
    [LOSE_REQUEST, REFUSE],
]


@pytest.fixture
def nodes(monkeypatch, rng):
    made = Registers()
    monkeypatch.setattr(lease, "RANDOM", rng)
    monkeypatch.setattr(lease, "_now", lambda: made.now)
    monkeypatch.setattr(lease, "sleep", made.sleep)
    return made


@pytest.fixture
def lock(nodes):
    keys = kvclient.Keyspace(nodes, "default", None)
    return lambda **options: keys.lock("door", **{"renew": False} | options)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        *(({"ttl": ttl}, InvalidRequest) for ttl in (0, -1, math.nan, math.inf)),
        *(({"ttl": ttl}, TypeError) for ttl in (True, None, "5", kvclient.ExpiresAt(5))),
        *(({"wait": wait}, InvalidRequest) for wait in (-1, math.nan, timedelta(seconds=-1))),
        *(({"wait": wait}, TypeError) for wait in (True, None)),
        ({"renew": 1}, TypeError),
        ({"timeout": 0}, InvalidRequest),
    ],
)
def test_invalid_arguments_are_rejected(lock, options, error):
    with pytest.raises(error):
        lock(**options)


def test_renewal_extends_the_lease_and_keeps_the_token(nodes, lock):
    with lock(ttl=timedelta(seconds=10)) as held:
        token = held.token
        nodes.now += 4
        assert held.remaining == 6
        held.renew()
        assert (held.remaining, held.token) == (10, token)
    assert (held.remaining, nodes.value(b"door")) == (0, None)
    assert all(request.is_exclusive for request in nodes.requests)
    assert lock().acquire().token > token


def test_remaining_is_counted_from_before_the_request(nodes, lock, monkeypatch):
    finish = nodes.finish
    monkeypatch.setattr(nodes, "finish", lambda *a, **k: (nodes.sleep(3), finish(*a, **k)))
    held = lock(ttl=10).acquire()
    assert held.remaining == 7
    held.renew()
    assert held.remaining == 7


def test_lease_must_be_acquired_exactly_once(lock):
    unused = lock()
    for misuse in (lambda: unused.token, unused.renew):
        with pytest.raises(RuntimeError):
            misuse()
    with unused:
        unused.release()
    with pytest.raises(RuntimeError, match="only once"):
        unused.acquire()


@pytest.mark.parametrize("wait", [0, 5])
def test_wait_runs_out_while_another_client_holds_the_lock(nodes, lock, wait):
    lock(ttl=10).acquire()
    with pytest.raises(LockTimeout, match=f"'door' is held by another client .waited {wait} s"):
        lock(wait=wait).acquire()
    assert nodes.now == pytest.approx(wait)


def test_waiter_gets_an_expired_lock_and_the_old_holder_learns_of_the_loss(nodes, lock):
    first = lock(ttl=10).acquire()
    second = lock(wait=math.inf).acquire()
    assert second.token > first.token
    assert first.remaining == 0
    for call in (first.renew, first.release):
        with pytest.raises(LockLost):
            call()
    second.release()


def test_leaving_the_block_reports_a_lost_lease_unless_the_block_raised(nodes, lock):
    with pytest.raises(LockLost), lock(ttl=1):
        nodes.now += 2
    with pytest.raises(KeyError), lock(ttl=1):
        nodes.now += 2
        raise KeyError


def test_lease_is_lost_as_soon_as_a_renewal_finds_the_key_changed(nodes, lock):
    held = lock().acquire()
    kvclient.Keyspace(nodes, "default", None).put_if("door", b"thief", present=True)
    with pytest.raises(LockLost):
        held.renew()
    assert held.remaining == 0


def test_unreachable_cluster_is_retried_until_the_wait_runs_out(nodes, lock):
    nodes.faults += [REFUSE] * 3
    lock().acquire().release()
    nodes.faults.append(REFUSE)
    with pytest.raises(Unavailable):
        lock(wait=0).acquire()


@pytest.mark.parametrize("faults", [*UNCERTAIN, [LOSE_RESPONSE] + [REFUSE] * 7])
def test_uncertain_acquisition_is_resolved_without_waiting_for_the_ttl(nodes, lock, faults):
    nodes.faults += faults
    with lock(ttl=100, wait=10) as held:
        assert held.token == nodes.keys[b"door"].version
    assert nodes.value(b"door") is None


def test_acquisition_that_expired_during_an_outage_is_repeated(nodes, lock):
    nodes.faults += [LOSE_RESPONSE] + [REFUSE] * 300
    with lock(ttl=0.5, wait=math.inf) as held:
        assert held.remaining == pytest.approx(0.5)


def test_acquisition_that_stays_uncertain_says_so(nodes, lock):
    nodes.faults += [LOSE_RESPONSE, REFUSE, REFUSE]
    with pytest.raises(Uncertain, match="may stay taken for 10 s"):
        lock(wait=0).acquire()


@pytest.mark.parametrize("faults", [[FORGET], [LOSE_RESPONSE, REFUSE], [LOSE_REQUEST, REFUSE]])
def test_lock_is_released_after_an_uncertain_renewal(nodes, lock, faults):
    with lock() as held:
        nodes.now += 4
        nodes.faults += faults
        with pytest.raises(Uncertain):
            held.renew()
        assert held.remaining == 6
    assert nodes.value(b"door") is None


@pytest.mark.parametrize("faults", UNCERTAIN)
def test_uncertain_release_is_resolved(nodes, lock, faults):
    held = lock().acquire()
    nodes.faults += faults
    held.release()
    assert nodes.value(b"door") is None


def test_failed_release_is_an_error_only_if_the_lease_had_run_out(nodes, lock, caplog):
    with lock(ttl=1):
        nodes.faults.append(REFUSE)
    (message,) = caplog.messages
    assert message.startswith("lock_not_released") and "'door' in keyspace default" in message
    with pytest.raises(LockLost, match="not be renewed in time"), lock(ttl=1):
        nodes.now += 2
        nodes.faults.append(REFUSE)


def test_interrupted_acquisition_frees_the_lock(nodes, lock):
    nodes.faults.append(KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        lock().acquire()
    assert nodes.value(b"door") is None


def test_forked_child_does_not_hold_or_release_the_lock_of_its_parent(nodes, lock, monkeypatch):
    with lock() as held:
        monkeypatch.setattr(lease.os, "getpid", lambda: -1)
        assert held.remaining == 0
        with pytest.raises(RuntimeError, match="not held"):
            held.renew()
    assert nodes.value(b"door") is not None


def test_thread_renews_the_lease_also_after_a_failure(nodes, lock, monkeypatch):
    finish, one_at_a_time, requests = nodes.finish, threading.Lock(), threading.Semaphore(0)

    def counted(*arguments, **options):
        with one_at_a_time:
            finish(*arguments, **options)
        requests.release()

    monkeypatch.setattr(nodes, "finish", counted)
    nodes.faults += [None, REFUSE]
    with lock(ttl=0.01, renew=True) as held:  # The test's clock stands still.
        assert all(requests.acquire(timeout=60) for _ in range(4))
        assert nodes.keys[b"door"].version > held.token
    assert nodes.value(b"door") is None


@pytest.mark.parametrize("steps", range(1, 10))
def test_cancellation_at_any_step_frees_the_lock_and_leaves_no_task(steps):
    async def hold(keys):
        async with keys.lock("door", ttl=600):
            await asyncio.sleep(0)

    async def cancel():
        nodes = AsyncRegisters()
        task = asyncio.create_task(hold(kvclient.AsyncKeyspace(nodes, "default", None)))
        for _ in range(steps):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert nodes.value(b"door") is None
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(cancel())


def test_task_renews_the_lease(monkeypatch):
    async def hold():
        nodes = AsyncRegisters()
        monkeypatch.setattr(async_lease, "_now", lambda: nodes.now)
        async with kvclient.AsyncKeyspace(nodes, "default", None).lock("door", ttl=0.01) as held:
            while nodes.keys[b"door"].version == held.token:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        assert nodes.value(b"door") is None

    asyncio.run(asyncio.wait_for(hold(), 60))


@pytest.mark.parametrize("is_close_cancelled", [False, True])
@pytest.mark.parametrize("steps", range(1, 8))
def test_repeated_cancellation_frees_the_lock_before_the_client_disconnects(
    steps, is_close_cancelled, caplog
):
    class SlowResponses(AsyncRegisters):
        async def finish(self, *arguments, **options):
            await super().finish(*arguments, **options)
            await asyncio.sleep(0)

    async def cancel_at_every_step(task):
        while task.cancel():  # noqa: ASYNC110
            await asyncio.sleep(0)

    async def run():
        nodes, at_disconnect = SlowResponses(), asyncio.Queue()

        async def hold():
            async with kvclient.AsyncKeyspace(nodes, "default", None).lock("door", ttl=600):
                await asyncio.sleep(0)

        async def disconnect():
            at_disconnect.put_nowait(nodes.value(b"door"))

        holder = asyncio.create_task(hold())
        for _ in range(steps):
            await asyncio.sleep(0)
        await cancel_at_every_step(holder)
        assert holder.cancelled()
        closer = asyncio.create_task(nodes.cleanups.close(disconnect, 600))
        await asyncio.sleep(0)
        await (cancel_at_every_step(closer) if is_close_cancelled else closer)
        assert await at_disconnect.get() is None

    asyncio.run(asyncio.wait_for(run(), 60))
    assert "lock_not_released" not in caplog.text


def test_close_disconnects_when_a_cleanup_outlasts_the_limit():
    async def run():
        cleanups, disconnected = AsyncRegisters().cleanups, asyncio.Event()

        async def disconnect():
            disconnected.set()

        caller = asyncio.create_task(cleanups.run(disconnected.wait))
        await asyncio.sleep(0)
        await cleanups.close(disconnect, 0)
        await caller
        assert disconnected.is_set()

    asyncio.run(asyncio.wait_for(run(), 60))


def test_failed_cleanup_after_an_interruption_is_logged(nodes, lock, caplog):
    nodes.faults += [KeyboardInterrupt(), REFUSE, REFUSE]
    with pytest.raises(KeyboardInterrupt):
        lock().acquire()
    (message,) = caplog.messages
    assert message.startswith("lock_not_released") and "'door' in keyspace default" in message


@pytest.mark.slow
def test_renewal_ends_when_the_lease_is_garbage_collected():
    async def abandon():
        nodes = AsyncRegisters()
        held = await kvclient.AsyncKeyspace(nodes, "default", None).lock("door", 0.01).acquire()
        (renewer,) = asyncio.all_tasks() - {asyncio.current_task()}
        reference = weakref.ref(held)
        del held
        gc.collect()
        assert reference() is None
        await asyncio.wait_for(renewer, 60)
        assert len(nodes.requests) == 1

    asyncio.run(abandon())


def test_timeout_on_a_key_without_a_ttl_says_that_the_value_never_expires(nodes, lock):
    kvclient.Keyspace(nodes, "default", None).put_if("door", b"data", absent=True)
    with pytest.raises(LockTimeout, match="has a value that never expires"):
        lock(wait=0).acquire()
    assert nodes.value(b"door") == b"data"


def after_next_request(nodes, action):
    def finish(*arguments, **options):
        del nodes.finish
        nodes.finish(*arguments, **options)
        action()

    nodes.finish = finish


def test_lock_that_passed_on_while_the_response_was_in_flight_is_not_acquired(nodes, lock):
    after_next_request(nodes, lock(ttl=100).acquire)
    with pytest.raises(LockTimeout):
        lock(ttl=1, wait=5).acquire()


def test_lock_that_passed_on_while_the_response_was_in_flight_is_not_renewed(nodes, lock):
    held = lock(ttl=1).acquire()
    after_next_request(nodes, lock().acquire)
    with pytest.raises(LockLost):
        held.renew()


def test_lease_that_ended_in_flight_is_taken_again(nodes, lock):
    after_next_request(nodes, lambda: nodes.sleep(2))
    assert lock(ttl=1).acquire().remaining == pytest.approx(1)


def test_refused_renewal_is_repeated_many_times_before_the_lease_ends(nodes, lock):
    held = lock(ttl=5).acquire()
    nodes.now += 2
    nodes.faults += [REFUSE] * 100
    for _ in range(101):
        nodes.sleep(held._renew_in_background())
    assert held.remaining > 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "hold_steps"), [(2, 0), (2, 1), (2, 2), (2, 9), (3, 3), (4, 9)]
)
def test_workers_that_take_the_lock_again_at_once_take_turns(monkeypatch, rng, workers, hold_steps):
    nodes, tokens, passed_over = AsyncRegisters(), [], []

    async def sleep(seconds):
        for _ in range(math.ceil(seconds * 1_000)):
            await asyncio.sleep(0)

    monkeypatch.setattr(async_lease, "async_sleep", sleep)
    monkeypatch.setattr(async_lease, "_now", lambda: nodes.now)
    monkeypatch.setattr(async_lease, "RANDOM", rng)

    async def work():
        for _ in range(10):
            before = len(tokens)
            async with kvclient.AsyncKeyspace(nodes, "default", None).lock(
                "door", renew=False
            ) as held:
                passed_over.append(len(tokens) - before)
                for _ in range(hold_steps):
                    await asyncio.sleep(0)
                tokens.append(held.token)

    async def run():
        working = asyncio.gather(*(work() for _ in range(workers)))
        while not working.done():
            nodes.now += 0.001  # One round trip.
            await asyncio.sleep(0)
        await working

    asyncio.run(run())
    assert max(passed_over) <= 3
    assert tokens == sorted(set(tokens))
    assert nodes.value(b"door") is None


def end_while_waiting(monkeypatch, waiter, error):
    with monkeypatch.context() as patched, pytest.raises(error):
        patched.setattr(lease, "sleep", Mock(side_effect=error))
        waiter.acquire()


def test_dead_waiters_delay_the_next_holder_by_one_reservation(nodes, lock, monkeypatch):
    with lock(ttl=100) as held:
        for _ in range(WAITERS_MAX + 1):
            end_while_waiting(monkeypatch, lock(), MemoryError)
        held.renew()
    assert len(LockState.decode(1, nodes.value(b"door")).waiters) == WAITERS_MAX
    lock().acquire()
    assert 0.99 <= nodes.now <= 1.25


def test_waiters_that_give_up_leave_the_queue_and_the_expiry_as_they_were(nodes, lock, monkeypatch):
    with lock(ttl=100):
        before = nodes.keys[b"door"]
        with pytest.raises(LockTimeout):
            lock(wait=5).acquire()
        end_while_waiting(monkeypatch, lock(), KeyboardInterrupt)
        after = nodes.keys[b"door"]
        assert (after.value, after.expires_ms) == (before.value, before.expires_ms)
    assert nodes.value(b"door") is None


def test_waiter_does_not_change_the_lock_of_a_client_of_release_0_3(nodes, lock):
    keys = kvclient.Keyspace(nodes, "default", None)
    version = keys.put_if("door", b"host:17:00ff", absent=True, ttl=10)
    with pytest.raises(LockTimeout):
        lock(wait=5).acquire()
    keys.delete_if("door", version=version)
    with lock(), pytest.raises(kvclient.ConditionFailed):
        keys.put_if("door", b"host:17:00ff", absent=True, ttl=10)
