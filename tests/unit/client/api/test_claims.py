"""claim: order, collisions between workers, the cost of tombstones, and uncertain outcomes."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

import kvclient
from kvclient import DecodeError, Uncertain
from kvclient._api import async_claims, claims
from kvclient._calls import claim_cursors
from tests.support.fakes.registers import (
    LOSE_REQUEST,
    LOSE_RESPONSE,
    START_MS,
    AsyncRegisters,
    Registers,
)


def numbered(count):
    return {b"%05d" % number: b"%d" % number for number in range(count)}


@pytest.fixture
def nodes(monkeypatch):
    made, rng = Registers(), Random(1)
    monkeypatch.setattr(claim_cursors, "RANDOM", rng)
    for module in (claims, async_claims):
        monkeypatch.setattr(module, "monotonic", lambda: made.now)
    return made


def jobs(nodes):
    return kvclient.Keyspace(nodes, "default", None).collection("jobs")


def test_single_worker_gets_the_entries_in_order_and_reads_tombstones_once(nodes):
    nodes.fill(b"jobs", numbered(500))
    assert list(iter(lambda: jobs(nodes).claim(), None)) == list(numbered(500).items())
    assert len(nodes.requests) == 500
    assert nodes.scanned < 1_100


def test_entry_before_the_position_is_found_before_none_is_returned(nodes):
    nodes.fill(b"jobs", {b"b": b"1"})
    jobs(nodes).claim()
    nodes.fill(b"jobs", {b"a": b"2"})
    assert jobs(nodes).claim() == (b"a", b"2")
    assert jobs(nodes).claim() is None


def test_entry_before_the_position_does_not_wait_for_the_whole_backlog(nodes):
    nodes.fill(b"jobs", numbered(100))
    jobs(nodes).claim()
    nodes.fill(b"jobs", {b"!urgent": b""})
    nodes.now += 2
    assert jobs(nodes).claim().key == b"!urgent"


def test_eight_workers_claim_each_entry_once_and_rarely_collide(nodes):
    shared = AsyncRegisters()
    shared.fill(b"jobs", numbered(1_000))

    async def work():
        queue, taken = kvclient.AsyncKeyspace(shared, "default", None).collection("jobs"), []
        while entry := await queue.claim():
            taken.append(entry)
        return taken

    async def drain():
        return await asyncio.gather(*(work() for _ in range(8)))

    claimed = [entry for taken in asyncio.run(drain()) for entry in taken]
    assert sorted(claimed) == list(numbered(1_000).items())
    assert len(shared.requests) < 1_200


def test_entry_that_changed_after_the_listing_is_returned_with_its_new_value(nodes):
    nodes.fill(b"jobs", numbered(2))
    jobs(nodes).claim()
    jobs(nodes).put_if(b"00001", b"changed", present=True)
    assert jobs(nodes).claim() == (b"00001", b"changed")


def test_large_entry_is_deleted_by_its_version(nodes):
    nodes.fill(b"jobs", {b"a": bytes(1 << 20)})
    assert jobs(nodes).claim() == (b"a", bytes(1 << 20))
    assert not any(request.expected for request in nodes.requests)


def test_stale_listing_does_not_keep_the_call_from_ending(nodes, monkeypatch):
    stale = Registers()
    stale.fill(b"jobs", numbered(40))
    monkeypatch.setattr(nodes, "page", stale.page)
    assert jobs(nodes).claim() is None


@pytest.mark.parametrize("fault", [LOSE_REQUEST, LOSE_RESPONSE])
def test_uncertain_claim_carries_its_entry_and_can_be_resolved(nodes, fault):
    nodes.fill(b"jobs", numbered(2))
    nodes.faults.append(fault)
    with pytest.raises(Uncertain) as caught:
        jobs(nodes).as_json().claim()
    assert caught.value.entry == caught.value.resolve() == ("00000", 0)
    assert jobs(nodes).claim().key == b"00001"


def test_resolve_claims_another_entry_if_the_first_went_to_another_worker(nodes):
    nodes.fill(b"jobs", numbered(2))
    nodes.faults.append(LOSE_REQUEST)
    with pytest.raises(Uncertain) as caught:
        jobs(nodes).claim()
    jobs(nodes).delete_if(b"00000", present=True)
    assert caught.value.resolve().key == b"00001"


def test_undecodable_entry_stays_and_does_not_block_the_others(nodes):
    nodes.fill(b"jobs", {b"a": b"not JSON", b"b": b"2"})
    with pytest.raises(DecodeError):
        jobs(nodes).as_json().claim()
    assert jobs(nodes).as_json().claim() == ("b", 2)
    assert jobs(nodes).claim() == (b"a", b"not JSON")


@pytest.mark.parametrize("value", [b"job", bytes(1 << 20)], ids=["small", "large"])
def test_interrupted_claim_puts_its_entry_back_with_its_expiry(nodes, value):
    jobs(nodes).put_if(b"a", value, absent=True, ttl=60)
    nodes.faults.extend([None] * (len(value) > 3) + [KeyboardInterrupt()])
    with pytest.raises(KeyboardInterrupt):
        jobs(nodes).claim()
    latest = jobs(nodes).get_latest(b"a")
    assert (latest.value, latest.expires_ms) == (value, START_MS + 60_000)


def test_cancelled_claim_does_not_overwrite_a_later_entry(monkeypatch):
    async def finish(*arguments, **options):
        monkeypatch.undo()
        await shared.finish(*arguments, **options)
        await queue.put_if(b"a", b"later", absent=True)
        raise asyncio.CancelledError

    async def test():
        with pytest.raises(asyncio.CancelledError):
            await queue.claim()
        return await queue.claim()

    shared = AsyncRegisters()
    shared.fill(b"jobs", {b"a": b"first"})
    queue = kvclient.AsyncKeyspace(shared, "default", None).collection("jobs")
    monkeypatch.setattr(shared, "finish", finish)
    assert asyncio.run(test()) == (b"a", b"later")
