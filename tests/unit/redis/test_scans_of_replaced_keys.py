"""A scan that comes between the writes which replace a key still returns that key."""

import asyncio

import pytest

from kvnode.core.messages.events import ErrorCode, Failure, Outcome
from kvnode.core.messages.scans import ScanDetail
from kvnode.core.requests.latches.table import LatchTable
from kvnode.core.requests.scan import changing_keys, latched_reads
from kvnode.core.requests.scan.latched_page import LatchedPage
from kvnode.redis.commands.key_copies import run_handler
from kvnode.redis.state.session import node_session
from kvnode.runtime.clients.requests import ScanRequest
from kvproto.formats.token import token
from tests.unit.redis.builders import PATIENT, fails, hold, on_a_node


@pytest.fixture(params=["latch", "time"])
def _one_sign(request, monkeypatch):
    """Leave only one of the two signs of a changing key."""
    monkeypatch.setattr(changing_keys, "RECENT_MS", 10**7 if request.param == "time" else -(10**7))
    if request.param == "time":
        monkeypatch.setattr(LatchTable, "exclusive_in", lambda *_: ())


async def interrupted(site, scan, fill, removal="DEL k"):
    """Return the result of a scan that begins while a transaction has removed the key."""
    latches = site.node.latches
    await site.connect().pipeline(fill, removal)
    held, task = hold(site, "DEL k"), asyncio.ensure_future(scan)
    while not task.done() and all(each.is_granted for each in latches.holds):
        await asyncio.wait([task], timeout=0.001)
    session = node_session(site.redis.host, "default")
    await site.run_steps(run_handler(session, *fill.encode().split()))
    latches.release(held)
    result = await task
    assert latches.table.is_empty
    return result


@pytest.mark.usefixtures("_one_sign")
@pytest.mark.parametrize(
    ("fill", "removal"),
    [("SET k v", "DEL k"), ("INCR k", "DEL k"), ("HSET k f v", "DEL k"), ("SADD k m", "SREM k m")],
)
async def test_keys_waits_for_a_key_that_is_being_replaced(site, fill, removal):
    assert await interrupted(site, site.connect()("KEYS", "*"), fill, removal) == [b"k"]


@pytest.mark.usefixtures("_one_sign")
@pytest.mark.parametrize("what", [ScanDetail.ITEMS, ScanDetail.COUNT, ScanDetail.RECORDS])
async def test_a_native_scan_waits_for_a_key_that_is_being_replaced(site, what):
    page = await interrupted(site, site.execute(ScanRequest("default", what)), "SET k value")
    assert page.total == 1
    assert all(row.value.endswith(b"value") for row in page.rows)


async def test_a_scan_in_a_transaction_does_not_wait_for_its_own_latches(site, monkeypatch):
    monkeypatch.setattr(latched_reads.LatchedReads, "add", lambda *_: pytest.fail("it waited"))
    replies = await site.connect().pipeline("MSET j 1 k 1", "MULTI", "DEL k", "KEYS *", "EXEC")
    assert replies[-1] == [1, [b"j"]]


def test_a_latch_that_stays_busy_fails_a_scan_with_a_retryable_error(monkeypatch):
    monkeypatch.setattr(latched_reads, "NESTED_WAIT_MS", 1)

    async def test(site):
        redis = site.connect()
        await redis.pipeline("SET k 1", "DEL k")
        held = hold(site, "DEL k")
        replies = await redis.pipeline("MULTI", "SET j 1", "KEYS *", "EXEC")
        assert fails(replies[-1][-1], "NOTAPPLIED")
        site.node.latches.release(held)
        assert await redis("KEYS", "*") == [b"j"]
        assert site.node.latches.table.is_empty

    on_a_node(test, **PATIENT)


def test_a_scan_fails_if_the_read_under_the_latch_fails(monkeypatch):
    def failed(page, **_):
        return Failure(page.request.id, ErrorCode.TIMEOUT, Outcome.NONE, "late", 0, ())

    monkeypatch.setattr(changing_keys, "RECENT_MS", 10**7)
    monkeypatch.setattr(LatchedPage, "result", failed)

    async def test(site):
        redis = site.connect()
        await redis.pipeline("SET k 1", "DEL k")
        assert fails(await redis("KEYS", "*"), "TRYAGAIN")

    on_a_node(test, **PATIENT)


def test_a_scan_of_records_passes_the_deleted_members_of_a_replaced_key_at_once(monkeypatch):
    monkeypatch.setattr(changing_keys, "_REPLACED_MS", 10**7)

    async def test(site):
        redis, first = site.connect(), token("default", b"k")
        await redis("SADD", "k", *range(50))
        await redis.pipeline("DEL k", "SADD k a b")
        scan = ScanRequest("default", ScanDetail.RECORDS, limit=10, first_token=first)
        assert (await site.execute(scan)).total == 1 + 2

    on_a_node(test, **PATIENT)


@pytest.mark.slow
def test_a_latched_page_has_all_members_of_a_key_and_no_deleted_ones():
    async def test(site):
        redis, first = site.connect(), token("default", b"k")
        await redis.pipeline("SADD k cleared", "DEL k", "SADD k removed")
        await redis("SADD", "k", *range(2_100))
        await redis("SREM", "k", "removed")
        scan = ScanRequest("default", ScanDetail.RECORDS, first_token=first, end_token=first + 1)
        page = await site.execute(scan)
        assert (page.total, page.is_at_end_token) == (1 + 2_100, True)

    on_a_node(test, **PATIENT)
