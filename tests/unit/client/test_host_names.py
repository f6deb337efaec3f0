"""Clients and the CLI with members that have host names, and a resolver that is slow or hangs."""

import pytest

import kvclient
from kvnode.cli import admin_rpc
from kvproto.transport import resolver
from tests.support.fakes.cluster import FakeNode

pytestmark = pytest.mark.slow


@pytest.fixture
def named(cluster, dns, monkeypatch):
    """A cluster of n1.test, n2.test and n3.test. A wait for a hanging name would never end."""
    monkeypatch.setattr(FakeNode, "address", property(lambda node: f"{node.id}.test:{node.port}"))
    monkeypatch.setattr(resolver, "LOOKUP_S", 3_600)
    monkeypatch.setattr("kvproto.transport.stream.LOOKUP_S", 3_600)
    dns.hosts = {f"{name}.test": ["127.0.0.1"] for name in ("n1", "n2", "n3", "seed")}
    return cluster


def test_a_client_works_with_lookups_that_outlast_its_timeout_for_connecting(named, dns):
    dns.delay_s, seed = 0.7, f"seed.test:{named.nodes[0].port}"
    with kvclient.Client(seed, bounds=kvclient.Bounds(reset_ms=500)) as db:
        db.put("k", b"v")
        assert db.get("k") == b"v"


@pytest.mark.parametrize("working", ["n1.test", "n2.test", "n3.test"])
def test_a_client_uses_the_only_member_whose_name_does_not_hang(named, dns, working):
    dns.hanging = {"n1.test", "n2.test", "n3.test"} - {working}
    with kvclient.Client(f"seed.test:{named.nodes[0].port}") as db:
        db.put("k", b"v")
        assert db.get("k") == b"v"
        assert [f"{node}.test" for node, status in db.status().items() if status] == [working]


def test_a_client_keeps_its_timeout_if_all_names_hang(named, dns):
    dns.hanging = set(dns.hosts)
    with pytest.raises(kvclient.Unavailable):
        kvclient.Client(named.seeds, timeout=0.2)


def test_the_cli_does_not_mistake_a_slow_lookup_for_a_slow_node(named, dns):
    dns.delay_s = 1.2
    statuses = admin_rpc.statuses(named.seeds.split(","))
    assert [status.node for status in statuses.values()] == ["n1", "n2", "n3"]


def test_the_cli_gets_the_topology_although_the_name_of_one_seed_hangs(named, dns, monkeypatch):
    monkeypatch.setattr(admin_rpc, "_OTHER_NAMES_S", 0)
    dns.hanging = {"n1.test"}
    assert admin_rpc.topology(named.seeds.split(",")).cluster_id == named.cluster_id
