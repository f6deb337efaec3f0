"""The Python client's conditional calls, locks and queues on real nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import kvclient
from tests.support.nodes import Nodes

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
