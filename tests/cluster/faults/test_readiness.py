"""What `/ready`, `/available`, `status --check` and `wait-converged` promise to a script."""

import itertools
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvclient.testing import Cluster
from tests.support.processes.nodes import until

DATA = {f"key:{number}": bytes([number]) * 10_000 for number in range(200)}


def await_ready(nodes, *names):
    until(lambda: all(nodes.page(name, "/ready")[0] == 200 for name in names or nodes.ids))


def test_a_node_with_an_empty_disk_serves_but_is_not_ready_before_its_refill(cluster):
    nodes = cluster()
    with nodes.client() as db:
        db.put_many(DATA, w=3)
    await_ready(nodes)
    assert nodes.run("status", "--can-stop", "n1")[0] == 0
    assert nodes.run("status", "--can-stop", "n1", "n2")[0] == 1
    assert nodes.run("status", "--can-stop", "n9")[0] == 2
    nodes.kill("n2")
    assert nodes.run("status", "--check")[0] == 0
    assert nodes.run("status", "--can-stop", "n2")[0] == 0
    assert nodes.run("status", "--can-stop", "n1", "--json")[0] == 1

    nodes.kill("n3")
    shutil.rmtree(nodes.node("n3").folder)
    nodes.start("n3")
    until(lambda: "n2 is down" in nodes.page("n3", "/ready")[1])
    assert [nodes.page(name, "/ready")[0] for name in ("n1", "n3")] == [200, 503]
    assert (nodes.metric("n3", "up"), nodes.metric("n3", "ready")) == (1, 0)
    assert nodes.run("status", "--check")[0] == 1
    with nodes.client("n3") as db:
        db.put("meanwhile", b"served")

    nodes.start("n2")
    await_ready(nodes)
    assert nodes.status("n3").records == len(DATA) + 1
    assert nodes.run("status", "--can-stop", "n1")[0] == 0


def await_available(cluster, *expected):
    def available():
        return tuple(name for name in cluster.running if cluster.metric(name, "available"))

    until(lambda: available() == expected, what=f"the availability of only {expected}")


def test_a_node_without_its_quorums_is_ready_but_not_available(cluster):
    nodes = cluster()
    await_ready(nodes)
    nodes.kill("n3")
    until(lambda: nodes.peers_up("n1") == {"n2"})
    assert nodes.page("n1", "/available") == (200, "ok\n")
    nodes.kill("n2")
    until(lambda: nodes.page("n1", "/available")[0] == 503)
    assert "n2 and n3" in nodes.page("n1", "/available")[1]
    assert nodes.page("n1", "/ready")[0] == 200
    nodes.start("n2")
    until(lambda: nodes.page("n1", "/available")[0] == 200)


@pytest.mark.slow
def test_the_larger_side_of_a_network_partition_stays_available():
    with Cluster(5) as cluster:
        cluster.partition([["n1", "n2"], ["n3", "n4", "n5"]])
        await_available(cluster, "n3", "n4", "n5")
        cluster.isolate("n5")
        await_available(cluster, "n1", "n2", "n3", "n4")


@pytest.mark.slow
@pytest.mark.long
def test_disks_that_are_replaced_as_soon_as_the_previous_node_is_ready_lose_nothing(cluster):
    nodes = cluster(settings="\n[limits]\ntransfer_bytes_per_s = 1048576\n")
    with nodes.client() as db:
        db.put_many(DATA)
    for name in nodes.ids:
        nodes.kill(name)
        shutil.rmtree(nodes.node(name).folder)
        nodes.start(name)
        await_ready(nodes, name)
    with nodes.client() as db:
        assert db.get_many(DATA) == [*DATA.values()]


@pytest.mark.slow
@pytest.mark.long
def test_wait_converged_covers_the_earlier_writes_while_clients_keep_writing(cluster):
    nodes, is_over = cluster(), threading.Event()

    def write(db):
        for number in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count()):
            db.put_many({f"busy:{each}": b"%d" % number for each in range(100)})

    nodes.kill("n3")
    with nodes.client() as db, ThreadPoolExecutor(1) as pool:
        db.put_many(DATA)
        writer = pool.submit(write, db)
        try:
            nodes.start("n3")
            db.wait_converged(120)
        finally:
            is_over.set()
        writer.result()
    nodes.kill("n1", "n2")
    with nodes.client("n3") as db:
        assert db.get_many(DATA, r=1) == [*DATA.values()]
