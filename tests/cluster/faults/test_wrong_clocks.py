"""Half of the running nodes get a wrong clock. The others serve, and operators learn which."""

from __future__ import annotations

import time

import pytest

from kvclient import Bounds, LockTimeout, Unavailable
from kvclient.testing import Cluster
from kvnode.cli.main import main
from kvnode.core.ring.assignment.components import connected
from tests.support.processes.nodes import until
from tests.support.scale import is_soak
from tests.support.workloads.unique_keys import writing_unique_keys

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

PATIENCE_S = 30


def skew(cluster, names, offset_ms):
    """Set the clocks of some nodes, and wait until exactly the wrong ones refuse requests."""
    for name in names:
        cluster.skew(name, offset_ms)
    wrong = {*names} if offset_ms else set()
    until(
        lambda: {name for name in cluster.running if not cluster.metric(name, "up")} == wrong,
        what=f"refusals by {wrong}",
    )


def assert_serves(db, prefix):
    """The keys are many enough for each node to be the first replica of some."""
    keys = [f"{prefix}:{number}" for number in range(12)]
    for key in keys:
        db.put(key, b"v", ttl=600)
        assert db.get(key) == b"v"
        assert abs(db.get_record(key).written_ms / 1_000 - time.time()) < PATIENCE_S
        assert db.incr(f"count of {key}") == 1
    assert {*db.keys(prefix=f"{prefix}:")} == {key.encode() for key in keys}


def test_region_serves_while_the_clocks_of_the_other_are_wrong(capsys):
    bounds = Bounds(failover_ms=500, failover_check_ms=100)
    with (
        Cluster(regions={"eu": 2, "us": 2}) as cluster,
        cluster.client(region="us", consistency="local", timeout=PATIENCE_S) as us,
        cluster.client(region="eu", consistency="local", timeout=1) as eu,
        cluster.client(
            region="eu", failover=["us"], consistency="local", bounds=bounds, timeout=PATIENCE_S
        ) as moving,
    ):
        cluster.wait_linked()
        for offset_ms, words in ((120_000, "ahead of"), (-120_000, "behind")):
            skew(cluster, cluster.regions["eu"], offset_ms)
            assert_serves(us, offset_ms)
            with pytest.raises(Unavailable, match="clock differs"):
                eu.put("refused", b"v")
            moving.put("moved", b"v")
            assert main(["status", "--seeds", cluster.seeds]) == 0
            printed = "".join(capsys.readouterr())
            assert printed.count(f" s {words} n3 and n4") == 2
            skew(cluster, cluster.regions["eu"], 0)
        assert "clock_wrong node=n1" in cluster.log("n3")
        assert "clock_wrong node=n3" not in cluster.log("n3")
        assert us.get("refused") is None


def test_one_dead_node_and_one_wrong_clock_among_three_leave_a_quorum():
    with Cluster(3) as cluster, cluster.client(timeout=PATIENCE_S) as db:
        cluster.wait_linked()
        assert db.next_number("number") > 0  # The first conditional write needs all nodes.
        cluster.kill("n3")
        for offset_ms in (120_000, -120_000):
            skew(cluster, ["n2"], offset_ms)
            assert_serves(db, offset_ms)
            for number in range(8):
                queue = db.list(f"queue {offset_ms} {number}")
                queue.append(b"job")
                assert queue.popleft() == b"job"
                assert db.next_number(f"number {number}") > 0
            skew(cluster, ["n2"], 0)


@pytest.mark.skipif(not is_soak(), reason="runs only with KVNODE_SOAK=1")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("offset_ms", [120_000, -120_000])
@pytest.mark.parametrize("is_same_group", [True, False])
def test_a_node_dies_while_another_has_a_wrong_clock_among_two_groups(offset_ms, is_same_group):
    with Cluster(6, links=False) as cluster, cluster.client(timeout=PATIENCE_S) as db:
        names = {member.number: member.id for member in db.topology.members}
        groups = [[names[each] for each in group] for group in connected(db.topology.walks, names)]
        wrong, dead = groups[0][0], groups[0 if is_same_group else 1][1]
        with writing_unique_keys(db):
            skew(cluster, [wrong], offset_ms)
            cluster.kill(dead)
            assert_serves(db, "with both faults")
            cluster.start(dead)
            assert_serves(db, "after the restart")
            skew(cluster, [wrong], 0)
        db.wait_converged(timeout=120)
        for name in {*cluster.ids} - {wrong}:
            assert f"clock_wrong node={name}" not in cluster.log(name)


def test_a_clock_within_the_allowed_skew_ends_no_lease_and_hides_no_value():
    settings = "[limits]\nmax_skew_ms = 3600000\n"
    names = [f"key {number}" for number in range(12)]
    with (
        Cluster(3, settings=settings) as cluster,
        cluster.client(timeout=PATIENCE_S) as holder,
        cluster.client(timeout=PATIENCE_S) as rival,
    ):
        cluster.wait_linked()
        locks = [holder.lock(f"lock of {name}", ttl=600) for name in names]
        for name, lock in zip(names, locks, strict=True):
            lock.acquire()
            holder.put(name, b"v", ttl=600)
        cluster.skew("n2", 1_800_000)
        until(lambda: "faults clock_offset_ms=1.8e+06" in cluster.log("n2"), what="the jump")
        for name in names:
            assert rival.get(name) == b"v"
            with pytest.raises(LockTimeout):
                rival.lock(f"lock of {name}", wait=0).acquire()
        assert cluster.metric("n2", "up")
        for lock in locks:
            lock.release()
