"""Scans in a simulated cluster: a key that exists throughout is returned once, despite faults."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import Instant, SessionId
from kvnode.core.messages.scans import ListedKey, ListResult
from kvnode.core.requests.scan import coordinator, page, slices
from kvnode.core.requests.scan.merging import merge
from kvnode.core.ring.topology import Keyspace
from kvproto import kv_pb2
from tests.sim.checks.history import OK
from tests.sim.checks.story import Broken
from tests.sim.workloads import knobs
from tests.sim.workloads.listing import Listing
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.front import Front

pytestmark = pytest.mark.slow

STRICT = Keyspace(name="default", sloppy=False)
KEYS = [b"k%d" % number for number in range(30)]


def filled(seed: int, **settings: Any) -> tuple[Cluster, Client]:
    cluster = Cluster(seed, keyspace=replace(STRICT, **settings))
    client = Client(cluster, 1)
    cluster.run(200_000)
    for key in KEYS:
        assert client.put(key, b"value of " + key).outcome == OK
    return cluster, client


def listing(cluster: Cluster, *, for_us: int = 30_000_000, **requested: Any) -> Listing:
    return Listing(cluster, "test", kv_pb2.ListRequest(**requested), for_us=for_us)


def test_scan_returns_each_unchanged_key_once_while_nodes_are_killed_and_paused(seed: int) -> None:
    with knobs.tuned({"core SLICE_KEYS": 1, "core PAGE_KEYS": 2}):
        cluster, client = filled(seed)
        found = listing(cluster, what=kv_pb2.LIST_ITEMS)
        cluster.run(5_000)
        cluster.hosts[2].kill()
        cluster.hosts[3].pause()
        for number in range(5):
            client.put(b"new%d" % number, b"v", wait=False)
            client.put(KEYS[number], None, wait=False)
        cluster.run(3_000_000)
        cluster.hosts[3].resume()
        assert cluster.run(30_000_000, until=lambda: found.outcome is not None)
    assert found.outcome == OK
    assert {key: found.returned.get(key) for key in KEYS[5:]} == {
        key: b"value of " + key for key in KEYS[5:]
    }


def test_checker_detects_a_scan_page_that_misses_an_acknowledged_key(seed: int) -> None:
    cluster, _ = filled(seed)
    front = cluster.front(1)
    assert front is not None
    with pytest.raises(Broken) as broken:
        send_result(cluster, front, ListResult(1, (), 0, b""))
    assert broken.value.invariant == "11-listed-as-read"


def test_checker_detects_a_scan_page_with_keys_never_written_or_past_its_cursor(seed: int) -> None:
    cluster, _ = filled(seed)
    front = cluster.front(1)
    assert front is not None
    names = sorted(encode_key("default", key) for key in (*KEYS, b"never"))
    for reported in (
        ListResult(1, tuple(map(ListedKey, names)), len(names), b""),
        ListResult(1, (ListedKey(names[-1]),), 1, names[0]),
    ):
        with pytest.raises(Broken) as broken:
            send_result(cluster, front, reported)
        assert broken.value.invariant == "11-listed-once"


def send_result(cluster: Cluster, front: Front, reported: ListResult) -> None:
    """Make a node return a made-up page."""
    front.list_page(kv_pb2.ListRequest().SerializeToString(), lambda _: None)
    session = SessionId(front.service._last_session)
    assert cluster.now_us == Instant(cluster.now_us)
    front.on_page(session, reported)


@pytest.mark.parametrize("bug", ["", "one owner will do", "any digest will do"])
def test_checker_detects_a_scan_that_trusts_one_stale_replica(
    seed: int, monkeypatch: pytest.MonkeyPatch, bug: str
) -> None:
    cluster = Cluster(seed, nodes=3, keyspace=STRICT)
    client = Client(cluster, 1)
    cluster.run(200_000)
    cluster.hosts[3].end()
    cluster.run(100_000)
    for key in KEYS:
        assert client.put(key, b"value of " + key).outcome == OK
    cluster.hosts[3].start()
    assert cluster.run(5_000_000, until=lambda: cluster.is_linked(1, 3) and cluster.is_linked(2, 3))
    if bug == "one owner will do":
        monkeypatch.setattr(coordinator, "merge", lambda tells, **how: merge(tells[:1], **how))
    elif bug:
        monkeypatch.setattr(page, "digest_of", lambda states: 1)
        monkeypatch.setattr(slices, "digest_of", lambda states: 1)
    reported: list[bytes | None] = []
    front = cluster.front(3)
    assert front is not None
    front.list_page(kv_pb2.ListRequest().SerializeToString(), reported.append)
    if not bug:
        assert cluster.run(5_000_000, until=lambda: bool(reported))
        assert reported[0] is not None
        assert len(kv_pb2.ListResponse.FromString(reported[0]).entries) == len(KEYS)
    else:
        with pytest.raises(Broken) as broken:
            cluster.run(5_000_000, until=lambda: bool(reported))
        assert broken.value.invariant == "11-listed-as-read"


def test_checker_detects_a_scan_that_returns_a_key_twice(seed: int) -> None:
    cluster, _ = filled(seed)
    found = listing(cluster, what=kv_pb2.LIST_KEYS)
    assert cluster.run(5_000_000, until=lambda: found.outcome is not None)
    found.outcome = None
    again = kv_pb2.ListResponse(entries=[kv_pb2.ListEntry(key=KEYS[0])])
    with pytest.raises(Broken, match="told twice"):
        found._on_page(found._question, again.SerializeToString())
