"""The common calls of the Python client wait for a known number of round trips between nodes.

Every link between two nodes is slow, and everything else is fast. A call's latency therefore shows
how many round trips it makes one after another.
"""

from __future__ import annotations

import pytest

from kvclient._api.containers.async_hashes import AsyncRemoteHash
from kvclient._api.containers.async_lists import AsyncRemoteList
from kvclient._api.containers.async_sorted_sets import AsyncRemoteSortedSet
from kvclient._calls.members import RAW
from kvnode.core.ring.topology import Keyspace
from tests.sim.checks.history import OK
from tests.sim.scenarios.stage import Stage
from tests.sim.scenarios.typed_stage import KEY, NAME
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.event_loop import virtual_system
from tests.sim.world.touching import touch
from tests.sim.world.typed_client import TypedClient

ROUND_TRIP_US = 60_000
REPEATS = 5


@pytest.fixture
def stage():
    with virtual_system():
        stage = Stage(Cluster(1, nodes=3, keyspace=Keyspace(name="default")), NAME)
        stage.world.serve_redis()
        for (source, target), link in stage.world.network.links.items():
            if source != target:
                link.delay_us = (ROUND_TRIP_US // 2, ROUND_TRIP_US // 2)
        stage.run(2)
        yield stage


def round_trips(stage, call):
    """Return the usual number of round trips of a call, which gets the number of its repetition."""
    counts = []
    for number in range(REPEATS):
        began_us = stage.world.now_us
        call(number)
        counts.append(round((stage.world.now_us - began_us) / ROUND_TRIP_US))
        stage.run(0.2)
    return sorted(counts)[REPEATS // 2]


async def fill_hash(it):
    await it.update({f"field {number}": b"v" * 100 for number in range(5)})


async def fill_sorted_set(it):
    await it.update({f"member {number}": number for number in range(5)})


async def fill_list(it):
    await it.extend([b"job"] * 2 * REPEATS)


async def items(it):
    assert len([each async for each in it.items()]) == 5


HASH = AsyncRemoteHash, fill_hash
SORTED_SET = AsyncRemoteSortedSet, fill_sorted_set
LIST = AsyncRemoteList, fill_list
TYPED_CALLS = {
    "a hash's put": (HASH, lambda it, number: it.put("field 0", b"%d" % number), 2),
    "a hash's get": (HASH, lambda it, _: it.get("field 0"), 1),
    "a hash's items": (HASH, lambda it, _: items(it), 1),
    "a sorted set's put": (SORTED_SET, lambda it, number: it.put("member 0", 10 + number), 2),
    "a sorted set's incr": (SORTED_SET, lambda it, _: it.incr("member 0", 1), 5),
    "append": (LIST, lambda it, _: it.append(b"job"), 2),
    "popleft": (LIST, lambda it, _: it.popleft(), 3),
}


@pytest.mark.parametrize("name", TYPED_CALLS)
def test_round_trips_of_a_call_on_a_typed_key(stage, name):
    (handle_type, fill), call, expected = TYPED_CALLS[name]
    client = TypedClient(stage.world, 1)
    handle = handle_type(client.commands, KEY, RAW)

    def finish(work):
        stage.until(client.start(work).done)

    finish(fill(handle))
    stage.run(0.2)
    assert round_trips(stage, lambda number: finish(call(handle, number))) == expected


@pytest.mark.parametrize(("name", "expected"), [("put", 1), ("touch", 2)])
def test_round_trips_of_a_call_on_a_plain_key(stage, name, expected):
    client = Client(stage.world, 1)
    calls = {
        "put": lambda: client.put(b"k", b"v"),
        "touch": lambda: touch(client, b"k", 60_000),
    }

    def call(_):
        assert calls[name]().outcome == OK

    client.put(b"k", b"v")
    stage.run(0.2)
    assert round_trips(stage, call) == expected
