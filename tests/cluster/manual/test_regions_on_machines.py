"""The procedures of the scaling and region guides, on separate machines in named regions.

A rehearsal with `kvnode up` shares one cluster.toml and starts new nodes itself, so it cannot show
that these procedures work.
"""

from __future__ import annotations

import shutil
from contextlib import ExitStack

import pytest

from tests.support.examples import blocks
from tests.support.processes.cluster_state import are_alone
from tests.support.processes.nodes import until
from tests.support.processes.operator import DATA, REMOTE, Operator

pytestmark = pytest.mark.slow

CONFIG = """
node = [
  { id = "n1", address = "10.0.0.1:7001", region = "eu" },
  { id = "n2", address = "10.0.0.2:7001", region = "eu" },
  { id = "n3", address = "10.0.0.3:7001", region = "us" },
]
[cluster]
partitions = 8
[region.eu]
[region.us]
[keyspace.default]
consistency = "local"
resolve = "newest"
"""


@pytest.fixture
def operator(tmp_path):
    with ExitStack() as stack:
        made = Operator(tmp_path, stack)
        made.deploy(CONFIG)
        yield made


def prepare(operator, machine):
    """Start a new node with the manual's commands."""
    steps = blocks("operate/scaling.md")["Adding a node"].partition("kvnode add")[0]
    operator.run(steps.replace("n4", f"n{machine}").replace("10.0.0.4", f"10.0.0.{machine}"))


def check(operator, **regions):
    """Assert that the cluster has exactly these nodes, and that each region has all the data."""
    with operator.client() as db:
        assert {member.id: member.region for member in db.topology.members} == regions
    for region in {*regions.values()}:
        with operator.client(region=region) as db:
            assert db.get_many(DATA) == [*DATA.values()]


@pytest.mark.long
def test_a_node_is_added_replaced_removed_and_moved(operator):
    eu = {"n1": "eu", "n2": "eu"}
    prepare(operator, 4)
    operator.run("kvnode add n4 10.0.0.4:7001 --region us", flags=REMOTE)
    check(operator, **eu, n3="us", n4="us")

    prepare(operator, 5)
    operator.run("kvnode replace n3 n5 10.0.0.5:7001\nkvnode remove n4", flags=REMOTE)
    check(operator, **eu, n5="us")
    assert [operator.nodes[node].wait(60) for node in ("n3", "n4")] == [0, 0]

    operator.kill("n2")  # The node moves to another address.
    file = operator.root / "n2/cluster.toml"
    file.write_text(file.read_text().replace(operator.address(2), operator.address(9)))
    operator.restart("n2")
    operator.await_log("n2", "address_changed")
    check(operator, **eu, n5="us")


@pytest.mark.long
def test_a_region_is_added_and_removed_and_lost_nodes_are_replaced(operator):
    eu = {"n1": "eu", "n2": "eu"}
    prepare(operator, 4)
    operator.run("kvnode region add ap --node n4=10.0.0.4:7001", flags=REMOTE)
    check(operator, **eu, n3="us", n4="ap")

    with operator.client() as db:
        epoch = max(each.epoch for each in db.status(timeout=60).values())
    operator.kill("n4")  # The command that joined a node also restarts it, even without its data.
    shutil.rmtree(operator.root / "n4/data")
    operator.restart("n4")
    with operator.client() as db:  # The next epoch gives n4 its vote back.
        until(lambda: all(each and each.epoch > epoch for each in db.status().values()))
    check(operator, **eu, n3="us", n4="ap")

    operator.kill("n2")
    prepare(operator, 5)
    operator.run("kvnode replace n2 n5 10.0.0.5:7001 --lost --accept-loss", flags=REMOTE)
    operator.run("kvnode region remove ap", flags=REMOTE)
    check(operator, n1="eu", n5="eu", n3="us")

    operator.kill("n3")
    with operator.client() as db:
        until(lambda: are_alone(db, "n1", "n5"), what="noticing the loss")
    operator.run("kvnode region remove us --lost --accept-loss", flags=REMOTE)
    check(operator, n1="eu", n5="eu")


@pytest.mark.long
def test_a_node_that_is_listed_by_hand_joins_only_its_own_region(operator):
    file = operator.home / "cluster.toml"
    entry = '  { id = "n4", address = "10.0.0.4:7001", region = "us", rack = "b" },\n]\n[cluster]'
    file.write_text(file.read_text().replace("]\n[cluster]", operator.localize(entry)))
    operator.run("kvnode certs\nkvnode serve --node n4 --config cluster.toml --data data")
    operator.await_log("n4", "kvnode add")
    for change in ("add n4 10.0.0.4:7001 --region eu", "replace n2 n4 10.0.0.4:7001"):
        assert 'has region = "us"' in operator.run(f"kvnode {change}", flags=REMOTE, status=2)
    plan = operator.run("kvnode add n4 10.0.0.4:7001 --region us", flags=REMOTE)
    assert "`kvnode set n4 --rack b`" in plan
    check(operator, n1="eu", n2="eu", n3="us", n4="us")
    operator.await_log("n4", "`kvnode set n4 --rack b`")
