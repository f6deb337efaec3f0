"""What `/ready`, `status --check` and `wait-converged` promise to a script."""

import itertools
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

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


@pytest.mark.slow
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
