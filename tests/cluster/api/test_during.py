"""`Cluster.during` injects the faults of a schedule while the test's own loop runs."""

import time

import pytest

from kvclient.testing import Cluster, KitError
from kvclient.testing.schedule import Fault

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def started():
    with Cluster(3) as cluster:
        yield cluster


@pytest.fixture
def kit(started):
    started.undo_faults()
    return started


def kill(name, for_s, at_s=0):
    return Fault(at_s=at_s, kind="kill", nodes=(name,), for_s=for_s)


def until_down(kit, name, counter):
    while name in kit.running:
        next(counter)
        time.sleep(0.01)


def test_requests_run_while_each_node_is_down_and_all_are_up_at_the_end(kit):
    down = set()
    with kit.client(timeout=30) as db:
        for n in kit.during([kill(name, 1, at_s) for at_s, name in enumerate(kit.ids)]):
            down |= {*kit.ids} - {*kit.running}
            assert db.incr("k") == n + 1
    assert down == {*kit.ids} == {*kit.running}


def test_an_error_in_the_loop_undoes_the_faults_at_once(kit):
    with pytest.raises(AssertionError):
        for _ in kit.during([kill("n2", 3_600)]):
            assert "n2" in kit.running
            time.sleep(0.01)
    assert kit.running == kit.ids


def test_an_unfinished_loop_starts_no_node_after_its_cluster_is_closed():
    with Cluster(1) as cluster:
        until_down(cluster, "n1", counter := cluster.during([kill("n1", 3_600)]))
    assert next(counter, None) is None and cluster.running == ()


def test_a_fault_that_does_not_happen_fails_the_loop(kit):
    kit.kill("n2")
    with pytest.raises(KitError, match="kill n2"):
        for _ in kit.during([kill("n2", 1)]):
            time.sleep(0.01)


@pytest.mark.parametrize("faults", [[], [Fault(at_s=0, kind="keyspace")]], ids=["empty", "change"])
def test_a_schedule_without_effect_or_with_a_topology_change_is_refused(kit, faults):
    with pytest.raises(KitError, match="schedule"):
        next(kit.during(faults))
