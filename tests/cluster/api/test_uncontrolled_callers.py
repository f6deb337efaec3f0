"""`races=True` finds a lost update however its callers are started, or fails and says why not."""

import asyncio
import contextvars
import multiprocessing
import subprocess
import sys
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from queue import SimpleQueue

import gevent
import pytest
import uvloop

from kvclient import KVError
from kvclient.testing import Cluster, KitError
from kvclient.testing.call_faults.reports import naming_the_fault
from tests.support.processes.nodes import environment
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

NAMES = b"a", b"b"
LOOPS = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


@pytest.fixture(scope="module")
def kit():
    with Cluster(1) as started:
        yield started


@pytest.fixture
def db(kit):
    with kit.client(timeout=30) as client:
        yield client


def append(db, name):
    with suppress(KVError):
        db.put("names", (db.get("names") or b"") + name)


async def async_append(db, name, pause_s=0):
    if pause_s:
        await asyncio.sleep(pause_s)
    with suppress(KVError):
        await db.put("names", (await db.get("names") or b"") + name)


def results(kit, db, run):
    found = set()
    with naming_the_fault(), closing(kit.each_fault(races=True)) as rounds:
        for fault in rounds:
            with fault:
                run()
            if fault.outcome in (None, "held back"):
                found.add(db.get("names"))
    return found


ALL_ORDERS = {b"ab", b"ba", b"a", b"b"}


# ---- callers that the kit controls ----


async def with_gather(other, _):
    await asyncio.gather(async_append(other, b"a"), async_append(other, b"b", 0.05))


async def with_a_task_group(other, _):
    async with asyncio.TaskGroup() as tasks:
        for name in NAMES:
            tasks.create_task(async_append(other, name))


async def with_to_thread(_, db):
    await asyncio.gather(*(asyncio.to_thread(append, db, name) for name in NAMES))


async def with_a_pool(_, db):
    loop = asyncio.get_running_loop()
    await asyncio.gather(*(loop.run_in_executor(None, append, db, name) for name in NAMES))


@LOOPS
@pytest.mark.parametrize(
    "start", long_except([with_gather, with_a_task_group, with_to_thread, with_a_pool], with_gather)
)
def test_the_callers_of_any_event_loop_race(kit, db, run, start):
    async def main():
        async with kit.async_client() as other:
            await start(other, db)

    assert results(kit, db, lambda: run(main())) == ALL_ORDERS


@pytest.mark.long
@pytest.mark.skipif(sys.version_info < (3, 12), reason="runs only from Python 3.12 on")
def test_eager_tasks_race(kit, db):
    async def main():
        async with kit.async_client() as other:
            asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
            await with_a_task_group(other, db)

    assert results(kit, db, lambda: asyncio.run(main())) == ALL_ORDERS


def test_tasks_race_in_an_async_test_under_uvloop(kit, db):
    async def main():
        async with kit.async_client() as other:
            async for fault in kit.async_each_fault(races=True):
                async with fault:
                    await with_a_task_group(other, db)
                if fault.outcome == "held back":
                    found.add(await other.get("names"))

    found = set()
    uvloop.run(main())
    assert found == ALL_ORDERS


@pytest.mark.long
@pytest.mark.parametrize("module", [asyncio, uvloop])
def test_tasks_race_in_a_loop_that_another_thread_already_runs(kit, db, module):
    def run(*coroutines):
        for future in [asyncio.run_coroutine_threadsafe(each, loop) for each in coroutines]:
            future.result()

    with closing(module.new_event_loop()) as loop:
        (thread := threading.Thread(target=loop.run_forever)).start()
        other = kit.async_client()
        try:
            found = results(kit, db, lambda: run(*(async_append(other, name) for name in NAMES)))
        finally:
            run(other.close())
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
    assert found == ALL_ORDERS


def test_jobs_race_in_a_pool_from_before_the_block(kit, db):
    with ThreadPoolExecutor(2) as pool:
        assert results(kit, db, lambda: [*pool.map(append, [db] * 2, NAMES)]) == ALL_ORDERS


def test_a_timeout_under_uvloop_does_not_run_out_while_another_task_sleeps(kit, db):
    async def main():
        async with kit.async_client() as other:
            sleeper = asyncio.create_task(asyncio.sleep(60))
            await asyncio.wait_for(asyncio.create_task(other.get("k")), 4)
            sleeper.cancel()

    with naming_the_fault(), closing(kit.each_fault(races=True)) as rounds, next(rounds):
        uvloop.run(main())


def test_one_caller_passes_also_if_it_runs_a_tool_or_restarts_a_node(kit, db):
    with naming_the_fault(), closing(kit.each_fault(races=True)) as rounds, next(rounds):
        subprocess.run(["true"], check=True)
        kit.restart("n1")
        append(db, b"a")
    assert db.get("names") == b"a"


LOOP_IMPORTED_IN_THE_BLOCK = """
import asyncio, sys
from kvclient.testing import Cluster

async def main():
    async with kit.async_client() as db:
        await asyncio.gather(db.get("a"), db.get("b"))

with Cluster(1) as kit:
    for fault in kit.each_fault(races=True, only=5):
        assert fault.number or "uvloop" not in sys.modules
        with fault:
            import uvloop
            uvloop.run(main())
assert fault.outcome == "held back"
"""
PATCHED_BY_GEVENT = """
from gevent import monkey
monkey.patch_all()
from contextlib import suppress
import pytest
from kvclient import KVError
from kvclient.testing import Cluster, KitError

with Cluster(1) as kit, kit.client() as db:
    for fault in kit.each_fault():
        with fault, suppress(KVError):
            db.get("k")
    assert fault.number == 2
    with pytest.raises(KitError, match="gevent"):
        next(kit.each_fault(races=True))
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "program",
    [LOOP_IMPORTED_IN_THE_BLOCK, PATCHED_BY_GEVENT],
    ids=["a loop that the block imports is controlled", "gevent allows faults but no races"],
)
def test_in_a_new_process(program):
    subprocess.run([sys.executable, "-c", program], env=environment(), check=True, timeout=120)


# ---- callers that the kit cannot control ----


@LOOPS
@pytest.mark.parametrize(
    ("create", "cause"),
    [
        (asyncio.Task, "create_task"),
        (lambda work: asyncio.create_task(work, context=contextvars.copy_context()), "one context"),
    ],
    ids=["Task", "context"],
)
def test_tasks_that_the_kit_cannot_distinguish_fail_the_test(kit, db, run, create, cause):
    async def main():
        async with kit.async_client() as other:
            tasks = create(async_append(other, b"a")), create(async_append(other, b"b", 0.05))
            await asyncio.gather(*tasks)

    with pytest.raises(KitError, match=cause):
        results(kit, db, lambda: run(main()))


def test_threads_in_copies_of_one_context_fail_the_test(kit, db):
    def run():
        with ThreadPoolExecutor(2) as pool:
            for name in NAMES:
                pool.submit(contextvars.copy_context().run, append, db, name)

    with pytest.raises(KitError, match="one context"):
        results(kit, db, run)


@contextmanager
def server():
    """Provide a function that has a running thread make a call, in a new context each time."""

    def serve():
        for work in iter(requests.get, None):
            responses.put(contextvars.Context().run(work))

    requests, responses = SimpleQueue(), SimpleQueue()
    (thread := threading.Thread(target=serve)).start()
    try:
        yield lambda work: requests.put(work) or responses.get()
    finally:
        requests.put(None)
        thread.join()


@pytest.mark.parametrize("rival", ["the test", "a scan", "another request"])
def test_a_thread_from_before_the_block_that_shares_a_key_fails_the_test(kit, db, rival):
    def run():
        request(lambda: append(db, b"a"))
        if rival == "another request":
            request(lambda: append(db, b"b"))
        [*db.keys("na")] if rival == "a scan" else db.get("names" if rival == "the test" else "k")

    with server() as request, pytest.raises(KitError, match=r"'names'.*before `with fault:`"):
        results(kit, db, run)


def test_greenlets_fail_the_test(kit, db):
    def run():
        db.get("k")
        gevent.joinall([gevent.spawn(append, db, name) for name in NAMES])

    try:
        with pytest.raises(KitError, match="greenlet"):
            results(kit, db, run)
    finally:
        gevent.get_hub().destroy(destroy_loop=True)


SPAWN = multiprocessing.get_context("spawn")


@contextmanager
def a_process():
    yield lambda: (child := SPAWN.Process(target=int)).start() or child.join()


@contextmanager
def a_python_program():
    yield lambda: subprocess.run([sys.executable, "-c", ""], check=True)


@contextmanager
def a_pool():
    with SPAWN.Pool(1) as pool:
        yield lambda: pool.apply(int)


@contextmanager
def an_executor():
    with ProcessPoolExecutor(1, SPAWN) as pool:
        pool.submit(int).result()
        yield lambda: pool.submit(int).result()


@pytest.mark.parametrize("worker", [a_process, a_python_program, a_pool, an_executor])
def test_work_in_another_process_fails_the_test(kit, db, worker):
    with worker() as work, pytest.raises(KitError, match=r"process .*uncontrolled_callers.py:"):
        results(kit, db, lambda: (append(db, b"a"), work()))
