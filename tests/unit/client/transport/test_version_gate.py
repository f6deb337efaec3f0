"""A client refuses a node older than 0.9.0, whether that is a seed or a member that it finds."""

import asyncio
import logging
from functools import partial

import pytest

import kvclient
from kvproto import kv_pb2 as pb
from kvproto.policy.node_versions import NodeTooOld, require_supported
from tests.support.processes.nodes import until

KEYS = [f"key {number}" for number in range(40)]
FOREVER = 3_600
"""A timeout with which only a prompt refusal ends a test."""


def is_untouched(node):
    return (node.frames, node.changes, node.kicks) == (0, [], [])


@pytest.mark.parametrize("version", ["0.9.0", "0.9.1", "0.10.0.dev1", "0.11.0", "1.0.0"])
def test_0_9_0_and_every_later_version_is_supported(version):
    require_supported(pb.Status(version=version), "h:1")


@pytest.mark.parametrize(
    ("reported", "named"), [("0.1.0", "0.2.0"), ("0.3.0", "0.3.0"), ("0.8.9", "0.8.9")]
)
def test_the_refusal_names_the_node_its_version_and_both_ways_to_upgrade(reported, named):
    with pytest.raises(NodeTooOld, match=rf"n2 at h:1 .*{named}.* 0\.9\.0 first.* stop all nodes"):
        require_supported(pb.Status(node="n2", version=reported), "h:1")


def test_both_clients_refuse_an_old_seed_without_waiting_for_a_dead_one(cluster):
    old, dead, _ = cluster.nodes
    old.version, seeds = "0.8.0", [dead.address, old.address]
    dead.kill()

    async def put():
        async with kvclient.AsyncClient(seeds, timeout=FOREVER) as db:
            await db.put("k", b"v")

    with pytest.raises(kvclient.Unavailable, match=r"n1 at .* 0\.8\.0"):
        asyncio.run(put())
    with (
        pytest.raises(kvclient.Unavailable, match=r"n1 at .* 0\.8\.0"),
        kvclient.Client(seeds, timeout=FOREVER) as db,
    ):
        db.put("k", b"v")
    assert is_untouched(old)


def test_a_seed_of_0_9_0_is_refused_if_it_is_linked_to_an_old_node(cluster):
    seed, _, old = cluster.nodes
    seed.version, seed.linked, old.version = "0.9.0", ["n2", "n3"], "0.8.0"
    with (
        pytest.raises(kvclient.Unavailable, match=r"n3 at .* 0\.8\.0"),
        kvclient.Client(seed.address, timeout=FOREVER) as db,
    ):
        db.put("k", b"v")
    assert all(map(is_untouched, cluster.nodes))


@pytest.mark.parametrize(("version", "requests"), [("0.9.0", [1, 1, 1]), ("0.10.0", [1, 0, 0])])
def test_only_the_peers_of_a_seed_of_0_9_0_are_asked_for_their_version(cluster, version, requests):
    seed = cluster.nodes[0]
    seed.version, seed.linked = version, ["n2", "n3"]
    with kvclient.Client(seed.address, timeout=30) as db:
        while not all(node.received for node in cluster.nodes):
            for key in KEYS:
                db.put(key, b"v")
    assert [node.statuses for node in cluster.nodes] == requests


def test_an_old_member_gets_no_request_and_is_logged_once(cluster, caplog):
    seed, other, old = cluster.nodes
    old.version, pages = "0.8.0", []
    old.on_list = lambda request: pages.append(request) or pb.ListResponse()
    with kvclient.Client(seed.address, timeout=30) as db:
        for key in KEYS:
            db.put(key, b"v")
            assert list(db.collection(key).keys()) == []
        assert db.status()["n3"] is None
        seed.kill()
        other.kill()
        with pytest.raises(kvclient.Unavailable, match=r"0\.8\.0"):
            db.create_keyspace("carts", timeout=1)
    assert (is_untouched(old), pages) == (True, [])
    (warning,) = (x for x in caplog.records if x.getMessage().startswith("node_too_old"))
    assert (warning.levelno, warning.node) == (logging.WARNING, "n3")


def test_calls_fail_promptly_while_all_nodes_are_downgraded_and_work_after_the_upgrade(db, cluster):
    def restart(version):
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.version, node.frames = version, 0
            node.start()

    for key in KEYS:
        db.put(key, b"v")
    restart("0.8.0")
    for call in (db.get, db.hash("h").get, partial(db.put, value=b"w", ttl=60)):
        with pytest.raises(kvclient.Unavailable, match=r"0\.8\.0"):
            call("k", timeout=FOREVER)
    assert all(map(is_untouched, cluster.nodes))
    restart("0.9.0")
    until(lambda: all(db.status().values()) and works(db), what="a call after the upgrade")


def works(db):
    try:
        return db.get(KEYS[0]) == b"v"
    except kvclient.Unavailable:
        return False
