"""Closing a client ends the calls that are waiting for a quorum."""

import asyncio

import pytest

import kvclient
from kvclient.testing import Cluster

pytestmark = pytest.mark.slow


def test_closing_a_client_ends_the_calls_that_it_is_retrying():
    async def errors_after_closing(seeds):
        async with kvclient.AsyncClient(seeds, timeout=600) as db:
            calls = asyncio.gather(
                db.wait_converged(600),
                db.create_keyspace("late"),
                anext(db.keys()),
                anext(db.collection("room").range()),
                db.count(),
                db.hash("user").get("name"),
                return_exceptions=True,
            )
            with pytest.raises(kvclient.Unavailable):  # The other calls are retried meanwhile.
                await db.get("k", timeout=1)
        errors = await asyncio.wait_for(calls, 20)
        assert not [each for each in asyncio.all_tasks() if "kvclient" in each.get_name()]
        return errors

    with Cluster(3, links=False) as cluster:
        cluster.kill("n2", "n3")
        cluster.wait_linked()
        wait, change, *reads = asyncio.run(errors_after_closing(cluster.seeds))

    assert type(wait) is RuntimeError
    assert isinstance(change, kvclient.Unavailable | kvclient.Uncertain)  # It may be in flight.
    assert [type(each) for each in reads] == [kvclient.Unavailable] * 4
