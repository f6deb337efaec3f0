"""A scan that comes between the writes which replace a key still returns that key."""

import asyncio

import pytest

from kvnode.core.messages.scans import ScanDetail
from kvnode.core.requests.latches.table import LatchTable
from kvnode.core.requests.scan import changing_keys, latched_reads
from kvnode.redis.commands.key_copies import run_handler
from kvnode.redis.state.session import node_session
from kvnode.runtime.clients.requests import ScanRequest
from tests.unit.redis.builders import hold, on_a_node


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


@pytest.mark.slow
def test_a_latch_that_stays_busy_does_not_fail_a_scan():
    async def test(site):
        redis = site.connect()
        await redis.pipeline("MSET j 1 k 1", "DEL k")
        held = hold(site, "DEL k")
        assert await redis("KEYS", "*") == [b"j"]
        site.node.latches.release(held)
        assert site.node.latches.table.is_empty

    on_a_node(test, timeout_ms=2_000)
