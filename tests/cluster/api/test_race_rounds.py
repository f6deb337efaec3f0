"""`each_fault(races=True)` finds races, and neither hangs nor blames code that has none."""

import asyncio
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from fastapi import FastAPI

from kvclient import ConditionFailed, KVError
from kvclient.testing import Cluster
from kvclient.testing.call_faults import requests
from kvclient.testing.call_faults.reports import naming_the_fault
from tests.support.tiers import long_except
from tests.support.web_client import TestClient

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def kit():
    with Cluster(1) as started:
        yield started


@pytest.fixture
def db(kit):
    with kit.client(timeout=30) as client:
        yield client


def append(db, name):
    db.put("names", (db.get("names") or b"") + name)


def in_threads(work, pause_s=0):
    def run(name):
        with suppress(KVError):
            work(name)

    threads = [threading.Thread(target=run, args=[name]) for name in (b"a", b"b")]
    for thread in threads:
        thread.start()
        time.sleep(pause_s)
    for thread in threads:
        thread.join()


def in_a_pool(work):
    with ThreadPoolExecutor(2) as pool:
        for name in b"a", b"b":
            pool.submit(work, name)


def results(kit, db, run):
    """Return the value that each round without a failed call leaves."""
    found = []
    for fault in kit.each_fault(races=True):
        with fault:
            run()
        if fault.outcome in (None, "held back"):
            found.append(db.get("names"))
    return found


# No call is held; each caller's get is; each caller's put is; each caller runs first.
WITH_LOST_UPDATES = [b"ab", b"ba", b"ab", b"a", b"b", b"ab", b"ba"]


@pytest.mark.parametrize("start", long_except([in_threads, in_a_pool], in_threads))
def test_each_call_of_each_thread_is_held_back_in_a_fixed_order(kit, db, start):
    assert results(kit, db, lambda: start(lambda name: append(db, name))) == WITH_LOST_UPDATES


@pytest.mark.long
def test_a_call_is_held_back_for_a_thread_that_starts_later(kit, db):
    found = results(kit, db, lambda: in_threads(lambda name: append(db, name), pause_s=0.1))
    assert found == WITH_LOST_UPDATES


def test_tasks_are_held_back_also_for_one_that_sleeps(kit, db):
    async def add(other, name, pause_s):
        await asyncio.sleep(pause_s)
        await other.put("names", (await other.get("names") or b"") + name)

    async def run():
        async with kit.async_client() as other:
            await asyncio.gather(add(other, b"a", 0), add(other, b"b", 0.1), return_exceptions=True)

    assert results(kit, db, lambda: asyncio.run(run())) == WITH_LOST_UPDATES


@pytest.mark.long
def test_requests_of_a_test_client_race(kit, db):
    app = FastAPI()

    @app.post("/{name}")
    def add(name: str):
        append(db, name.encode())

    with TestClient(app) as browser:
        found = results(kit, db, lambda: in_a_pool(lambda name: browser.post(f"/{name.decode()}")))
    assert found == WITH_LOST_UPDATES


def test_a_failure_prints_the_order_of_the_calls_and_can_run_alone(kit, db):
    def run(only=None):
        for fault in kit.each_fault(races=True, only=only):
            rounds.append(fault.number)
            with fault:
                in_threads(lambda name: append(db, name))
            assert fault.outcome != "held back" or len(db.get("names")) == 2

    def report(only=None):
        with pytest.raises(AssertionError) as caught, naming_the_fault():
            run(only)
        return caught.value.__notes__[0]

    rounds, line = [], append.__code__.co_firstlineno + 1
    note = report()
    order = re.findall(rf"thread (\d): (\w+)\('names'\) at \S+:{line}", note)
    assert order == [("1", "get"), ("2", "get"), ("2", "put"), ("1", "put")]
    rounds.clear()
    number = int(re.search(r"only=(\d+)", note)[1])
    assert (report(number), rounds) == (note, [0, number])


def with_a_lock(db, lock):
    def work(name):
        with lock():
            append(db, name)

    return work


def with_a_python_lock(db):
    lock = threading.Lock()
    return with_a_lock(db, lambda: lock)


def with_a_retry_loop(db):
    def work(name):
        for _ in range(3):
            latest = db.get_latest("names")
            with suppress(ConditionFailed):
                if latest is None:
                    return db.put_if("names", name, absent=True)
                return db.put_if("names", latest.value + name, version=latest.version)
        raise AssertionError("too many conflicts")

    return work


def with_a_spin_lock(db):
    def work(name):
        for _ in range(5):
            with suppress(ConditionFailed):
                version = db.put_if("lock", name, absent=True)
                append(db, name)
                return db.delete_if("lock", version=version)
            time.sleep(0.001)
        return None

    return work


@pytest.mark.parametrize(
    "make",
    long_except(
        [
            with_a_python_lock,
            lambda db: with_a_lock(db, lambda: db.lock("lock", wait=0.01)),
            with_a_retry_loop,
            with_a_spin_lock,
        ],
        with_a_python_lock,
        with_a_retry_loop,
    ),
    ids=["threading.Lock", "lock", "retry loop", "spin lock"],
)
def test_code_that_excludes_the_race_passes(kit, db, make):
    found = results(kit, db, lambda: in_threads(make(db)))
    assert len(found) > 4 and {*found} <= {b"ab", b"ba"}


@pytest.mark.long
def test_tasks_with_a_lock_pass_also_if_they_use_the_sync_client(kit, db):
    async def add(other, lock, name):
        async with lock:
            names = await other.get("names") or b""
            db.put("names", names + name)

    async def run():
        lock = asyncio.Lock()
        async with kit.async_client() as other:
            calls = add(other, lock, b"a"), add(other, lock, b"b"), other.get("third")
            await asyncio.gather(*calls, return_exceptions=True)

    assert {*results(kit, db, lambda: asyncio.run(run()))} == {b"ab"}


@pytest.mark.parametrize("how", long_except(["polls", "blocks", "sleeps"], "polls"))
def test_a_caller_that_waits_for_the_held_call_lets_it_go_on(kit, db, how):
    def run():
        def work(name):
            if name == b"b":
                while not is_done:
                    with suppress(KVError):
                        db.list("jobs").append(b"job") if how == "blocks" else db.put("job", b"1")
                        is_done.append(True)
                return
            if how == "blocks":
                db.run_commands([["BLPOP", "jobs", 20]])
            while not (db.get("job") if how == "polls" else is_done):
                time.sleep(0.001)
            db.put("names", b"done")

        is_done = []
        in_threads(work)

    assert {*results(kit, db, run)} == {b"done"}


def test_the_order_does_not_depend_on_how_long_the_client_takes(kit, db, monkeypatch):
    async def slowly(*arguments):
        await asyncio.sleep(delays.pop() if delays else 0)
        return await real(*arguments)

    def run():
        delays[:] = [0.03]  # Only the first caller is delayed, before its call reaches the kit.
        in_threads(lambda name: append(db, name))

    real, delays = requests.cluster_id, []
    monkeypatch.setattr(requests, "cluster_id", slowly)
    assert results(kit, db, run) == WITH_LOST_UPDATES


def test_a_sleeping_caller_does_not_make_the_applications_timeouts_run_out(kit, db):
    async def in_tasks():
        async with kit.async_client() as other:
            sleeper = asyncio.create_task(asyncio.sleep(60))
            await asyncio.wait_for(other.get("k"), 4)
            sleeper.cancel()

    def in_threads():
        (sleeper := threading.Timer(4.5, db.get, ["late"])).start()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(db.get, "k").result(timeout=4)
        sleeper.cancel()

    for run in (lambda: asyncio.run(in_tasks()), in_threads):
        with naming_the_fault(), closing(kit.each_fault(races=True)) as rounds, next(rounds):
            run()


def test_one_caller_has_no_further_rounds(kit, db):
    assert results(kit, db, lambda: in_threads(lambda name: name == b"a" and db.get("k"))) == [None]
