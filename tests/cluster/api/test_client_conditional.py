"""The Python client's conditional calls, locks and queues on real nodes."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvclient
from tests.support.processes.nodes import Nodes

TIMEOUT_S = 60


@pytest.fixture
def db(trio: Nodes) -> Iterator[kvclient.Client]:
    with kvclient.Client(trio.seeds, timeout=TIMEOUT_S) as client:
        yield client


@pytest.mark.parametrize("collection", [None, "names"])
def test_each_condition_is_checked_on_keys_and_entries(db, collection) -> None:
    keys = db.collection(collection) if collection else db
    assert keys.get_latest("ada") is None
    first = keys.put_if("ada", b"1", absent=True)
    with pytest.raises(kvclient.ConditionFailed) as failed:
        keys.put_if("ada", b"2", absent=True)
    assert (failed.value.version, failed.value.value) == (first, b"1")
    second = keys.put_if("ada", b"2", version=first)
    third = keys.put_if("ada", b"3", equals=b"2", ttl=3_600)
    latest = keys.get_latest("ada")
    assert (latest.value, latest.version) == (b"3", third)
    assert latest.expires_ms > 0
    assert keys.get("ada") == b"3"
    assert first < second < third < keys.delete_if("ada", present=True)
    with pytest.raises(kvclient.ConditionFailed, match="does not exist"):
        keys.delete_if("ada", version=third)
    assert keys.get("ada") is None


def test_concurrent_callers_get_distinct_numbers(trio: Nodes) -> None:
    async def take() -> list[int]:
        async with kvclient.AsyncClient(trio.seeds, timeout=TIMEOUT_S) as db:
            return await asyncio.gather(*(db.next_number("invoices") for _ in range(50)))

    numbers = asyncio.run(take())
    assert len(set(numbers)) == 50
    assert min(numbers) >= 1


def test_plain_calls_see_and_replace_a_conditional_write(db) -> None:
    db.put("mixed", b"plain")
    db.put_if("mixed", b"conditional", equals=b"plain")
    assert db.get("mixed") == b"conditional"
    db.put("mixed", b"plain again")
    record = db.get_record("mixed", explain=True)
    assert [sibling.value for sibling in record.siblings] == [b"plain again"]


def test_value_above_the_limit_is_refused(db) -> None:
    with pytest.raises(kvclient.InvalidRequest, match="at most 1,048,576 bytes"):
        db.put_if("large", bytes(2 << 20), absent=True)


def test_lock_excludes_other_holders_and_its_tokens_grow(db) -> None:
    tokens, holders = [], []

    def work() -> None:
        for _ in range(3):
            with db.lock("door", ttl=600, wait=600) as lease:
                holders.append(lease)
                lease.renew()
                tokens.append(lease.token)
                assert holders == [lease]
                holders.remove(lease)

    with ThreadPoolExecutor(4) as pool:
        for done in [pool.submit(work) for _ in range(4)]:
            done.result()
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 12
    assert db.get_latest("door") is None


def test_workers_claim_each_job_once(trio: Nodes) -> None:
    jobs = {b"%04d" % number: b"job %d" % number for number in range(200)}

    async def work() -> list[tuple[bytes, bytes]]:
        taken = []
        async with kvclient.AsyncClient(trio.seeds, timeout=TIMEOUT_S) as db:
            while job := await db.collection("jobs").claim():
                taken.append(job)
        return taken

    async def drain() -> list[list[tuple[bytes, bytes]]]:
        async with kvclient.AsyncClient(trio.seeds, timeout=TIMEOUT_S) as db:
            await db.collection("jobs").put_many(jobs, w=3)
        return await asyncio.gather(*(work() for _ in range(4)))

    assert sorted(job for taken in asyncio.run(drain()) for job in taken) == sorted(jobs.items())


def test_close_waits_for_the_release_of_a_repeatedly_cancelled_holder(trio: Nodes, db) -> None:
    async def cancel_and_close() -> None:
        is_held = asyncio.Event()
        async with kvclient.AsyncClient(trio.seeds, timeout=TIMEOUT_S) as client:

            async def hold() -> None:
                async with client.lock("cancelled", ttl=600):
                    is_held.set()
                    await asyncio.Event().wait()

            holder = asyncio.create_task(hold())
            await asyncio.wait_for(is_held.wait(), TIMEOUT_S)
            while holder.cancel():  # noqa: ASYNC110
                await asyncio.sleep(0)

    asyncio.run(cancel_and_close())
    assert db.get_latest("cancelled") is None


def test_closing_the_client_leaves_a_held_lock_to_expire(trio: Nodes, db) -> None:
    with kvclient.Client(trio.seeds, timeout=TIMEOUT_S) as client:
        lease = client.lock("left behind", ttl=600).acquire()
    assert lease.remaining > 0
    with pytest.raises(RuntimeError, match="expires within 600 s: this client is closed"):
        lease.release()
    assert db.get_latest("left behind").expires_ms > 0


def test_lock_on_an_ordinary_key_reports_that_its_value_never_expires(db) -> None:
    db.put("not a lock", b"data", w=3)
    with pytest.raises(kvclient.LockTimeout, match="has a value that never expires"):
        db.lock("not a lock", wait=0).acquire()


@pytest.mark.slow
@pytest.mark.parametrize("history", ["RPUSH DEL", "RPUSH LPOP", "SADD SPOP", "INCRBY DEL"])
def test_absent_key_is_absent_whatever_it_was_before(db, history) -> None:
    create, remove = history.split()
    keys = read, put, sequence, lock = [f"{history} {number}" for number in range(4)]
    for key in keys:
        db.run_commands([(create, key, 7)])
        with pytest.raises(kvclient.InvalidRequest):
            db.put_if(key, b"1", absent=True)
        db.run_commands([(remove, key)])
    assert db.get_latest(read) is None
    version = db.put_if(put, b"1", absent=True)
    assert (db.get(put), db.run_commands([("SETNX", put, 2)])) == (b"1", [0])
    db.delete_if(put, version=version)
    assert db.get(put) is None
    assert db.run_commands([("RPUSH", put, "again")]) == [1]
    assert [db.next_number(sequence), db.next_number(sequence)] == [1, 2]
    with db.lock(lock, ttl=600, wait=0) as lease:
        lease.renew()


def test_a_lock_is_handed_to_another_process_once_and_keeps_its_queue(trio: Nodes, db) -> None:
    worker = f"""
import sys, kvclient
with kvclient.Client({trio.seeds!r}, timeout={TIMEOUT_S}) as db:
    with db.lock("handed", ttl=600, ticket=sys.argv[1]) as lease:
        lease.renew()
        print(lease.token)
"""
    with ThreadPoolExecutor(1) as pool:
        with db.lock("handed", ttl=600) as first:
            waiter = pool.submit(db.lock("handed", wait=TIMEOUT_S).acquire)
            ticket = first.hand_over()
        assert (first.remaining, waiter.done()) == (0, False)
        with pytest.raises(kvclient.LockLost):
            db.lock("another", ticket=ticket).acquire()
        token = int(subprocess.check_output([sys.executable, "-c", worker, ticket]))
        last = waiter.result()
    assert first.token < token < last.token
    with pytest.raises(kvclient.LockLost, match="ticket"):
        db.lock("handed", ticket=ticket).acquire()
    last.release()


def test_only_one_of_the_workers_with_the_same_ticket_gets_the_lock(trio: Nodes) -> None:
    async def check() -> None:
        async with kvclient.AsyncClient(trio.seeds, timeout=TIMEOUT_S) as db:
            ticket = await (await db.lock("contested", ttl=600).acquire()).hand_over()
            takers = [db.lock("contested", ttl=600, ticket=ticket).acquire() for _ in range(5)]
            results = await asyncio.gather(*takers, return_exceptions=True)
            (winner,) = (each for each in results if not isinstance(each, kvclient.LockLost))
            await winner.release()

    asyncio.run(check())
