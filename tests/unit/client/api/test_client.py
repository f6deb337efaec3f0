"""The behaviour of Client, against fake nodes."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvclient
from kvclient.bounds import Bounds
from kvproto import kv_pb2 as pb
from kvproto.formats.token import partition_of, token
from tests.support.fakes.cluster import (
    Break,
    FakeCluster,
    Hold,
    Newer,
    Refuse,
    Row,
    Siblings,
    context_of,
)


def test_a_put_can_be_read_back_and_deleted(db: kvclient.Client) -> None:
    written = db.put("user:1", b"ada")
    assert written.acked_by[1] == "n2"
    assert db.get("user:1") == b"ada"
    assert db.get(b"user:1") == b"ada"
    db.delete("user:1")
    assert db.get("user:1") is None


def test_a_client_supports_item_access(db: kvclient.Client) -> None:
    db["k"] = b""
    assert db["k"] == b""
    assert "k" in db
    assert 7 not in db
    del db["k"]
    assert "k" not in db
    with pytest.raises(KeyError):
        db["k"]


def test_a_put_sends_the_context_of_a_record(db: kvclient.Client, cluster: FakeCluster) -> None:
    db["k"] = b"v"
    record = db.get_record("k")
    assert record is not None
    db.put("k", b"w", context=record.context)
    assert cluster.received[-1].context == record.context
    assert cluster.received[-1].flags == pb.PUT_EXPLICIT
    assert db.get_record("absent") is None


def test_an_explained_read_reports_its_rule_even_for_an_absent_key(
    db: kvclient.Client,
) -> None:
    record = db.get_record("absent", explain=True)
    assert record is not None
    assert record.value is None
    assert record.explain is not None
    assert record.explain.rule == "agreed"


def test_batches_return_results_in_order(db: kvclient.Client) -> None:
    pairs = [(f"k{number}", b"%d" % number) for number in range(3000)]
    assert len(db.put_many(pairs)) == 3000
    keys = [key for key, _ in pairs]
    assert db.get_many([*keys, "absent"]) == [*(value for _, value in pairs), None]
    assert db.put_many({}) == []
    assert db.metrics.frames_sent < 600


@pytest.mark.slow
def test_a_batch_may_take_longer_than_the_timeout_of_one_key(cluster: FakeCluster) -> None:
    cluster.script(lambda row: time.sleep(0.04))
    keys = [f"k{number}" for number in range(60)]
    with kvclient.Client(cluster.seeds, timeout=1.6, bounds=Bounds(batch_in_flight=2)) as db:
        began = time.monotonic()
        db.put_many((key, key.encode()) for key in keys)
        assert db.get_many(iter(keys)) == [key.encode() for key in keys]
        assert time.monotonic() - began > 2 * 1.6
        with pytest.raises(kvclient.PartialFailure):
            db.put_many([(key, b"") for key in keys], timeout=0.1)


@pytest.mark.slow
def test_batches_wait_for_capacity_instead_of_raising_overloaded(cluster: FakeCluster) -> None:
    value = bytes(1_000)
    bounds = Bounds(bytes_in_flight=5_000, operations_in_flight=4)
    with kvclient.Client(cluster.seeds, bounds=bounds) as db, ThreadPoolExecutor(30) as threads:
        keys = [[f"{batch}-{number}" for number in range(10)] for batch in range(30)]
        putting = [threads.submit(db.put_many, [(key, value) for key in some]) for some in keys]
        assert [len(each.result(30)) for each in putting] == [10] * 30
        assert db.metrics.overloaded == 0


def test_a_batch_raises_the_error_of_its_input(db: kvclient.Client) -> None:
    def pairs() -> Iterator[tuple[str, bytes]]:
        yield "k", b"v"
        raise KeyError("no more")

    with pytest.raises(KeyError, match="no more"):
        db.put_many(pairs())
    with pytest.raises(TypeError, match="value must be bytes, got str"):
        db.put_many([("a", b"v"), ("b", "text")])  # type: ignore[list-item]
    assert db.get("a") is None


def test_a_partly_failed_batch_reports_the_result_of_each_key(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    cluster.script(lambda row: Refuse(pb.PERMISSION_DENIED) if row.key == b"b" else None)
    with pytest.raises(kvclient.PartialFailure) as caught:
        db.put_many({"a": b"1", "b": b"2"})
    results = caught.value.results
    assert isinstance(results["a"], kvclient.WriteResult)
    assert isinstance(results["b"], kvclient.PermissionDenied)
    assert list(caught.value.errors) == ["b"]
    assert caught.value.outcome == "not applied"


def test_another_keyspace_shares_connection_and_session(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    carts = db.keyspace("carts")
    carts["k"] = b"cart"
    assert db.get("k") is None
    assert carts["k"] == b"cart"
    assert {row.keyspace for row in cluster.received} == {"default", "carts"}


def connect_all(db: kvclient.Client, cluster: FakeCluster) -> None:
    """Make calls until every node has received one, because the client connects to nodes lazily.

    The calls are sequential, because simultaneous operations would all go to one node.
    """
    numbers = itertools.count()
    while not all(node.received for node in cluster.nodes):
        db.get(f"warm{next(numbers)}")


def test_operations_go_straight_to_the_first_replica(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    connect_all(db, cluster)
    cluster.received.clear()
    for number in range(64):
        db.put(f"k{number}", b"")
    for row in cluster.received:
        partition = partition_of(token("default", row.key), 4)
        assert row.node == f"n{db.topology.walks[partition][0]}"


def test_simultaneous_operations_go_to_one_replica(cluster: FakeCluster) -> None:
    # Disable hedging and suspicion, which on a busy machine would involve other nodes.
    patient = Bounds(silence_ms=10_000, hedge_share=0, hedge_burst=0)
    with kvclient.Client(cluster.seeds, bounds=patient) as db:
        for number in range(64):  # Sequential calls each go to their key's first replica.
            db.get(f"warm{number}")
        assert all(node.received for node in cluster.nodes)
        cluster.received.clear()
        db.put_many([(f"k{number}", b"") for number in range(64)])
    assert len({row.node for row in cluster.received}) == 1


def test_r_w_ttl_and_timeout_are_sent_to_the_node(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    db.put("k", b"v", w=3, ttl=1.5)
    put = cluster.received[-1]
    assert put.quorum == 3
    assert put.expires_ms == (put.timestamp >> 16) + 1500
    db.get("k", r=1, timeout=30)
    assert cluster.received[-1].quorum == 1
    assert 15_000 < cluster.received[-1].timeout_ms < 30_000
    db.keyspace("brief").put("k", b"v")
    put = cluster.received[-1]
    assert put.expires_ms == 0  # The node applies the default TTL, which may have changed.


def test_a_put_on_a_broken_stream_is_retried_with_the_same_write_id(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    broken = threading.Event()

    def break_once(row: Row) -> object:
        if row.key == b"k" and not broken.is_set():
            broken.set()
            return Break()
        return None

    cluster.script(break_once)
    db.put("k", b"v")
    first, second = (row for row in cluster.received if row.key == b"k")
    assert first.node != second.node
    assert (first.write_id, first.timestamp) == (second.write_id, second.timestamp)
    assert db["k"] == b"v"


def test_a_dead_node_fails_no_operation(db: kvclient.Client, cluster: FakeCluster) -> None:
    keys = [f"k{number}" for number in range(100)]
    connect_all(db, cluster)
    db.put_many([(key, b"v") for key in keys])
    cluster.nodes[0].kill()
    assert db.get_many(keys) == [b"v"] * 100
    assert db.put_many([(key, b"w") for key in keys])
    cluster.nodes[0].start()
    before = len(cluster.nodes[0].received)
    while len(cluster.nodes[0].received) == before:
        db.get_many(keys, timeout=10)


@pytest.mark.slow
def test_nothing_is_written_to_another_cluster_at_the_same_addresses(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    connect_all(db, cluster)
    for node in cluster.nodes:
        node.kill()
    cluster.cluster_id = b"d" * 16
    cluster.received.clear()
    for node in cluster.nodes:
        node.start()
    for value in (b"v", bytes(100_000)):
        with pytest.raises(kvclient.Unavailable, match="another cluster") as caught:
            db.put("k", value, timeout=1)
        assert caught.value.outcome == "not applied"
    assert cluster.received == []
    # Wait until every connection has detected the other cluster.
    while any(db.status(timeout=1).values()):
        pass


def test_requests_to_an_unresponsive_node_are_retried_on_others(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    connect_all(db, cluster)
    cluster.nodes[0].script = lambda row: Hold()
    keys = [f"k{number}" for number in range(50)]
    db.put_many([(key, b"v") for key in keys], timeout=10)
    assert db.get_many(keys, timeout=10) == [b"v"] * 50
    assert db.metrics.suspicions >= 1
    cluster.nodes[0].release()


def test_a_put_that_meets_a_newer_version_is_repeated_with_a_later_timestamp(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    newer = cluster.hlc + (7_000 << 16)
    first = threading.Event()

    def once(row: Row) -> object:
        if first.is_set():
            return None
        first.set()
        return Newer(newer)

    cluster.script(once)
    written = db.put("k", b"v")
    one, two = cluster.received
    assert two.timestamp > newer
    assert written.timestamp == two.timestamp
    assert one.write_id != two.write_id
    assert two.context == context_of((7, 1))
    assert db.metrics.restamps == 1


def test_a_refusal_is_retried_at_another_node(db: kvclient.Client, cluster: FakeCluster) -> None:
    nodes: list[str] = []

    def refuse_twice(row: Row) -> object:
        nodes.append(row.node)
        return Refuse(pb.UNAVAILABLE) if len(nodes) < 3 else None

    cluster.script(refuse_twice)
    db.put("k", b"v")
    assert len(set(nodes)) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("refusal", "error", "outcome"),
    [
        (Refuse(pb.UNAVAILABLE), kvclient.Unavailable, "not applied"),
        (Refuse(pb.UNCERTAIN, pb.UNCERTAIN_OUTCOME), kvclient.Uncertain, "uncertain"),
        (Refuse(pb.INVALID_REQUEST), kvclient.InvalidRequest, "not applied"),
        (Refuse(pb.UNKNOWN_KEYSPACE), kvclient.UnknownKeyspace, "not applied"),
        (Refuse(pb.STORAGE_FULL), kvclient.StorageFull, "not applied"),
        (Refuse(pb.UNAUTHENTICATED), kvclient.Unauthenticated, "not applied"),
        (Refuse(pb.OVERLOADED, retry_after_ms=9000), kvclient.Overloaded, "not applied"),
    ],
)
def test_a_write_that_every_node_refuses_raises_the_matching_error(
    db: kvclient.Client,
    cluster: FakeCluster,
    refusal: Refuse,
    error: type[kvclient.KVError],
    outcome: str,
) -> None:
    cluster.script(lambda row: refusal)
    with pytest.raises(error, match="refused by the script") as caught:
        db.put("k", b"v", timeout=1.0)
    assert type(caught.value) is error
    assert caught.value.outcome == outcome
    assert caught.value.replies


def test_a_read_that_no_node_answers_times_out(db: kvclient.Client, cluster: FakeCluster) -> None:
    cluster.script(lambda row: Hold())
    with pytest.raises(kvclient.Timeout):
        db.get("k", timeout=0.1)


def test_a_get_of_siblings_raises_multiple_values(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    cluster.script(lambda row: Siblings())
    with pytest.raises(kvclient.MultipleValues) as caught:
        db.get("k")
    assert caught.value.values == (b"new", b"old")
    assert caught.value.context == context_of((1, 1), (2, 1))
    record = db.get_record("k")
    assert record is not None
    assert len(record.siblings) == 2
    assert "k" in db


def test_a_session_can_be_resumed_by_another_client(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    db["k"] = b"v"
    with kvclient.Client(cluster.seeds, session=db.session.export()) as other:
        other.get("k")
    assert cluster.received[-1].context == context_of((7, 1))
    with kvclient.Client(cluster.seeds, session=False) as without:
        without.get("k")
        with pytest.raises(RuntimeError, match="has no session"):
            _ = without.session
    assert cluster.received[-1].context == b""


def test_a_separate_session_has_its_own_contexts_and_write_ids(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    db["k"] = b"v"
    ada = db.start_session()
    assert ada.get("k") == b"v"
    assert cluster.received[-1].context == b""
    assert ada.keyspace("carts").get("k") is None
    ada["k"] = b"w"
    assert cluster.received[-1].context == context_of((7, 1))
    names = {row.write_id[:8] for row in cluster.received if row.kind == "put"}
    assert len(names) == 2
    again = db.start_session(ada.session.export())
    again.get_many(["k"])
    assert cluster.received[-1].context != b""
    again.put_many({"k": b"x"})
    assert cluster.received[-1].write_id[:8] not in names
    assert ada.session is not db.session


def test_start_session_rejects_a_damaged_token_or_one_of_another_cluster(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    db["k"] = b"v"
    foreign = kvclient.Session()
    foreign.bind(b"x" * 16, 8)
    with pytest.raises(kvclient.InvalidRequest, match="another cluster"):
        db.start_session(foreign.export())
    with pytest.raises(kvclient.InvalidRequest, match="damaged"):
        db.start_session("nonsense")
    with kvclient.Client(cluster.seeds, session=False) as without:
        mine = without.start_session()
        mine["k"] = b"w"
        assert mine["k"] == b"w"
        assert cluster.received[-1].context != b""


def test_the_client_applies_a_newer_topology(db: kvclient.Client, cluster: FakeCluster) -> None:
    connect_all(db, cluster)
    cluster.members = cluster.nodes[:2]
    cluster.epoch = 2
    db.get("k1")
    assert db.topology.epoch == 2
    left = len(cluster.nodes[2].received)
    db.get_many([f"k{number}" for number in range(64)])
    assert len(cluster.nodes[2].received) == left


def test_the_client_learns_new_addresses_after_the_nodes_restart(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    """The addresses change in cluster.toml, so the epoch stays the same."""
    connect_all(db, cluster)
    for node in cluster.nodes:
        node.kill()
    cluster.nodes[2].move()
    for node in reversed(cluster.nodes):
        node.start()
    db.get("k")
    assert [member.address for member in db.topology.members] == cluster.seeds.split(",")


def test_many_threads_share_the_streams(db: kvclient.Client) -> None:
    def work(thread: int) -> None:
        for number in range(20):
            db[f"{thread}-{number}"] = b"%d" % thread

    threads = [threading.Thread(target=work, args=(thread,)) for thread in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert db.get_many([f"{thread}-19" for thread in range(16)]) == [
        b"%d" % thread for thread in range(16)
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "silent",
    [
        lambda db: [node for node, reported in db.status(timeout=5).items() if reported is None],
        lambda db: [node for node, reported in db.hints(timeout=5).items() if reported is None],
        lambda db: db.convergence(timeout=5).silent,
        lambda db: [] if db.conflicts(timeout=5) else db.topology.members,
    ],
    ids=["status", "hints", "convergence", "conflicts"],
)
def test_admin_calls_reach_members_whose_addresses_changed(
    db: kvclient.Client, cluster: FakeCluster, silent: Callable[[kvclient.Client], list[str]]
) -> None:
    for node in cluster.nodes:
        node.convergence = [pb.Convergence(node=node.id, epoch=1)]
        node.kill()
    for node in cluster.nodes[:2]:
        node.move()
    for node in cluster.nodes:
        node.start()
    assert not silent(db)
    assert [member.address for member in db.topology.members] == cluster.seeds.split(",")


def test_status_is_none_for_a_dead_node(db: kvclient.Client, cluster: FakeCluster) -> None:
    cluster.nodes[1].kill()
    status = db.status(timeout=10)
    assert list(status) == ["n1", "n2", "n3"]
    assert status["n2"] is None
    assert status["n1"] is not None
    assert status["n1"].state == "up"


@pytest.mark.parametrize(
    ("limits", "ahead_ms", "is_followed"),
    [
        ({}, 30_000, True),
        ({"max_skew_ms": 1_000}, 30_000, False),
        ({}, 600_000, False),
        ({"max_skew_ms": 3_600_000}, 600_000, True),
    ],
)
def test_the_client_adopts_a_later_clock_only_within_the_clusters_max_skew(
    cluster, limits, ahead_ms, is_followed
):
    cluster.limits, cluster.hlc_ahead_ms = limits, ahead_ms
    cluster.hlc += ahead_ms << 16
    with kvclient.Client(cluster.seeds) as db:
        db.get("k")
        db.put("k", b"v")
    assert (cluster.received[-1].timestamp > cluster.hlc) == is_followed


def test_conflicts_fails_if_every_node_returns_an_incomplete_list(db, cluster):
    for node in cluster.nodes:
        node.loses_conflict_pages = True
    with pytest.raises(kvclient.Unavailable):
        db.conflicts(timeout=0.3)


def test_conflicts_of_all_nodes_are_merged_by_key(db: kvclient.Client) -> None:
    conflicts = db.conflicts()
    assert [conflict.key for conflict in conflicts] == [b"k0", b"k1"]
    assert len(conflicts[0].siblings) == 3
