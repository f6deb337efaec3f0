"""`each_fault(crashes=True)` ends a block as a SIGKILL would, and a release can fail."""

import asyncio
import gc
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from fastapi import FastAPI

from kvclient import KVError, LockTimeout
from kvclient.testing import Cluster, KitError
from kvclient.testing.call_faults.outcomes import Outcome
from kvclient.testing.call_faults.reports import naming_the_fault
from tests.support.processes.nodes import until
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


def retried(call, *arguments):
    while True:
        with suppress(Exception):
            return call(*arguments)


def stored(db):
    return b"".join(sorted(db.keys())).decode()


def after_crashes(kit, db, work):
    """Return the keys that each crash leaves behind."""
    found = []
    for fault in kit.each_fault(crashes=True):
        with fault, suppress(KVError):
            work()
        if fault.outcome == "crashed":
            found.append(stored(db))
    return found


def test_a_crash_between_a_delete_and_a_put_loses_the_mail(kit, db):
    def run(**options):
        for fault in kit.each_fault(**options):
            db.put("inbox", b"mail")
            with fault:
                retried(db.delete, "inbox")
                retried(db.put, "archive", b"mail")
            assert stored(db)

    run()
    with pytest.raises(AssertionError) as caught, naming_the_fault():
        run(crashes=True)
    (note,) = caught.value.__notes__
    assert "put('archive')" in note and "crashes=True, only=10" in note
    with pytest.raises(AssertionError):
        run(crashes=True, only=10)


def test_a_block_ends_before_each_write_within_a_batch_and_after_the_last(kit, db):
    def work():
        db.put("a", b"")
        db.get("a")
        db.put_many({"b": b"", "c": b""})
        db.hash("d").put("field", b"")

    assert after_crashes(kit, db, work) == ["", "a", "ab", "abc", "abcd"]


def test_no_handler_changes_the_store_after_a_crash(kit, db):
    def work():
        try:
            db.put("a", b"")
        except KVError:
            return
        except BaseException:  # noqa: BLE001
            db.put("handled", b"")
        finally:
            db.put("z", b"")

    assert after_crashes(kit, db, work) == ["", "a", "az"]


def test_a_retry_loop_that_catches_everything_ends(kit, db):
    def work():
        while True:
            try:
                return db.put("a", b"")
            except BaseException:  # noqa: BLE001, S112
                continue

    assert after_crashes(kit, db, work) == ["", "a"]


@pytest.mark.long
def test_the_lock_of_a_crashed_block_stays_until_it_expires(kit, db):
    is_taken = []
    for fault in kit.each_fault(crashes=True):
        with fault, suppress(KVError), db.lock("lock", ttl=600):
            db.put("a", b"")
        if fault.outcome in ("crashed", Outcome.NOT_RELEASED):
            is_taken.append(db.get_latest("lock") is not None)
            kit.advance(601)
            assert db.get_latest("lock") is None
    # The release fails; then the block ends at the lock, the put, the release, and after that.
    assert sorted(is_taken) == [False, False, True, True, True]


def test_the_lock_of_a_crashed_block_is_not_renewed(kit, db):
    for fault in kit.each_fault(crashes=True):
        with fault, suppress(KVError):
            lease = db.lock("lock", ttl=1).acquire()
            db.put("a", b"")
        if fault.outcome == "crashed":
            db.lock("lock", wait=30).acquire().release()
        with suppress(KVError):
            lease.release()


@pytest.mark.long
def test_a_block_that_waits_for_its_crashed_thread_ends(kit, db):
    def work():
        def put():
            retried(db.put, "a", b"")
            done.set()

        done = threading.Event()
        threading.Thread(target=put).start()
        done.wait()

    assert after_crashes(kit, db, work) == ["", "a"]


def test_a_pool_that_a_crashed_block_has_used_still_works(kit, db):
    with ThreadPoolExecutor(1) as pool:
        for fault in kit.each_fault(crashes=True, only=5):
            with ThreadPoolExecutor(1) as fresh:
                with fault:
                    fresh.submit(db.put, "a", b"").result()
                fresh.submit(db.put, "b", b"").result()
                pool.submit(db.put, "c", b"").result()
        assert stored(db) == "bc"


@pytest.mark.long
def test_a_batch_after_a_crashed_block_is_still_sent_while_its_input_is_read(kit, db):
    def items():
        yield from ((f"key{number}", b"v") for number in range(2_000))
        until(lambda: db.get("key0"), within_s=30, what="the batch's first write")

    assert after_crashes(kit, db, lambda: db.put("a", b"")) == ["", "a"]
    db.put_many(items())
    assert db.count("key") == 2_000


@pytest.mark.long
def test_tasks_that_outlive_a_crashed_block_stay_dead(kit, db):
    async def run():
        async def late():
            await may_go_on.wait()
            await other.put("late", b"")

        async with kit.async_client() as other:
            async for fault in kit.async_each_fault(crashes=True):
                may_go_on = asyncio.Event()
                async with fault:
                    task = asyncio.create_task(late())
                    with suppress(KVError):
                        await other.put("a", b"")
                may_go_on.set()
                await asyncio.wait([task])
                assert bool(task.exception()) == (fault.outcome == "crashed")
                assert ("late" in stored(db)) != (fault.outcome == "crashed")

    asyncio.run(run())


def test_a_crashed_task_that_nobody_awaits_logs_nothing(kit, caplog):
    async def run():
        async with kit.async_client() as other:
            async for fault in kit.async_each_fault(crashes=True, only=5):
                async with fault:
                    await asyncio.wait([asyncio.create_task(other.put("a", b""))])
        assert fault.outcome == "crashed"

    asyncio.run(run())
    gc.collect()
    assert not caplog.records


def test_a_task_that_waits_for_its_crashed_task_ends(kit, db):
    async def run():
        async def put():
            await other.put("a", b"")
            done.set()

        async with kit.async_client() as other:
            async for fault in kit.async_each_fault(crashes=True, only=5):
                done = asyncio.Event()
                async with fault:
                    task = asyncio.create_task(put())
                    await done.wait()
                assert bool(task.exception()) == bool(fault.number)
        assert not asyncio.current_task().cancelling()

    asyncio.run(run())


@pytest.mark.parametrize("path", long_except(["/sync", "/async"], "/async"))
def test_fastapi_crashes_and_then_runs_again(kit, db, path):
    app, other = FastAPI(), kit.async_client()

    @app.middleware("http")
    async def answer_errors(request, respond):
        return await respond(request)

    @app.post("/sync")
    def in_a_thread():
        for key in "ab":
            retried(db.put, key, b"")

    @app.post("/async")
    async def in_a_task():
        for key in "ab":
            with suppress(Exception):
                await other.put(key, b"")

    with TestClient(app) as browser:
        assert after_crashes(kit, db, lambda: browser.post(path)) == ["", "a", "ab"]
        kit.empty()
        assert browser.post(path).is_success and stored(db) == "ab"


DJANGO_SITE = """
import django
from django.conf import settings
from django.http import HttpResponse
from django.test import Client
from django.urls import path

from kvclient.testing import Cluster

def view(request):
    try:
        db.put("a", b"")
        db.put("b", b"")
    except Exception:
        db.put("failed", b"")
    return HttpResponse()

async def async_view(request):
    return view(request)

urlpatterns = [path("sync", view), path("async", async_view)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="secret")
django.setup()
with Cluster(1) as kit, kit.client() as db:
    for url in "/sync", "/async":
        found = []
        for fault in kit.each_fault(crashes=True):
            with fault:
                assert Client().post(url).status_code == 200
            if fault.outcome == "crashed":
                found.append(b"".join(sorted(db.keys())))
        assert found == [b"", b"a", b"ab"], found
"""


@pytest.mark.long
def test_django_crashes_and_then_runs_again(tmp_path):
    (script := tmp_path / "site_of_django.py").write_text(DJANGO_SITE)
    subprocess.run([sys.executable, script], check=True, timeout=120)


def test_a_failed_release_leaves_the_lock_taken_until_it_expires(kit, db):
    rounds = 0
    for fault in kit.each_fault():
        with fault:
            with suppress(KVError), db.lock("lock", ttl=600):
                pass
            if fault.outcome == Outcome.NOT_RELEASED:
                rounds += 1
                assert db.get_latest("lock") is not None
                with pytest.raises(LockTimeout):
                    db.lock("lock", wait=400).acquire()
                db.lock("lock", wait=400).acquire().release()
        assert db.get_latest("lock") is None
    assert rounds == 1


@pytest.mark.parametrize("options", [{}, {"crashes": True, "races": True}])
def test_a_heartbeat_from_before_the_block_does_not_fail_the_test(kit, db, options):
    def beat():
        may_beat.wait()
        db.put("heartbeat", b"")

    may_beat, heartbeat = threading.Event(), threading.Thread(target=beat)
    heartbeat.start()
    for fault in kit.each_fault(**options):
        with fault:
            may_beat.set()
            heartbeat.join()
            retried(db.put, "a", b"")
        assert fault.outcome == "crashed" or db.get("a") == b""


def test_options_that_reach_no_call_are_refused(kit, db):
    def work():
        may_work.wait()
        db.put("a", b"")

    may_work, worker = threading.Event(), threading.Thread(target=work)
    worker.start()
    with pytest.raises(KitError, match="before `with fault:`"):
        for fault in kit.each_fault(crashes=True):
            with fault:
                may_work.set()
                worker.join()


def test_a_failure_in_the_first_round_mentions_the_emptied_data(kit, db):
    db.put("fixture", b"v")
    with pytest.raises(AssertionError) as caught, naming_the_fault():
        for fault in kit.each_fault():
            with fault:
                assert db.get("fixture")
    assert "before the loop" in caught.value.__notes__[0]
