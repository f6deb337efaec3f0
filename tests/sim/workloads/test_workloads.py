"""Each kind of workload operation, and the check for lost set elements."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.ring.topology import Keyspace, Resolve
from tests.sim.checks.history import OK, Read, Write
from tests.sim.checks.story import Broken
from tests.sim.scenarios.clusters import sizes_of_bundles
from tests.sim.workloads.operations import KINDS, Workloads
from tests.sim.workloads.plan import Operation
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key

pytestmark = pytest.mark.slow

SETS = Keyspace(name="default", sloppy=False, resolve=Resolve.SIBLINGS)


def workloads_of(seed: int) -> tuple[Cluster, Workloads]:
    cluster = Cluster(seed, keyspace=SETS)
    clients = [Client(cluster, number) for number in range(2)]
    cluster.run(100_000)
    return cluster, Workloads(cluster, clients)


def item(name: str, kind: str, client: int = 0) -> Operation:
    return Operation(id=name, at_us=0, client=client, kind=kind, keyspace="default", key="k")


@pytest.mark.parametrize("kind", list(KINDS))
def test_every_kind_of_operation_succeeds_in_a_healthy_cluster(seed: int, kind: str) -> None:
    cluster, workloads = workloads_of(seed)
    if kind == "touch":  # needs an existing value
        workloads.begin(item("o1", "put"))
        cluster.run(1_000_000)
    workloads.begin(item("o0", kind))
    cluster.run(1_000_000)
    assert {call.outcome for _, call in workloads.calls} == {OK}
    assert workloads.outcomes().total() == len(workloads.calls) >= 1


def test_put_many_writes_the_keys_of_a_collection_as_one_batch(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = sizes_of_bundles(monkeypatch)
    cluster, workloads = workloads_of(seed)
    beside = tuple(f"room/{number}" for number in range(4))
    together = replace(item("o0", "put_many"), key="room/k", beside=beside)
    workloads.begin(together)
    cluster.run(1_000_000)
    workloads.begin(replace(together, id="o1", kind="get_many"))
    cluster.run(1_000_000)
    values = [call.value for _, call in workloads.calls if isinstance(call, Read)]
    assert values == [b"o0+%d" % number for number in range(5)]
    assert sizes == [5]


def test_concurrently_added_elements_are_all_in_the_set(seed: int) -> None:
    cluster, workloads = workloads_of(seed)
    for number in range(6):
        workloads.begin(item(f"o{number}", "add", number % 2))
    cluster.run(1_000_000)
    workloads.begin(item("o6", "add"))
    cluster.run(1_000_000)
    writes = [call for _, call in workloads.calls if isinstance(call, Write)]
    assert len(writes) == 7
    assert writes[-1].value == b"o0,o1,o2,o3,o4,o5,o6"
    workloads.check_sets(Client(cluster, 9))


@pytest.mark.parametrize("key", ["k", "room/k"])
def test_checker_detects_a_missing_acknowledged_set_element(seed: int, key: str) -> None:
    cluster, workloads = workloads_of(seed)
    workloads.begin(replace(item("o0", "add"), key=key))
    cluster.run(1_000_000)
    workloads.calls.append((replace(item("o1", "add"), key=key), workloads.calls[-1][1]))
    with pytest.raises(Broken, match=r"1-set-is-complete.*o1"):
        workloads.check_sets(Client(cluster, 9))
    # With periodic durability, a power loss may legitimately lose the element.
    history = cluster.watch.of(storage_key("default", key.encode()))
    history.unsynced_lost.update(history.writes)
    workloads.check_sets(Client(cluster, 10))
