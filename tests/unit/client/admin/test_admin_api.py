"""Changes as users of the clients see them, against fake nodes that make, refuse or lose them."""

from __future__ import annotations

import asyncio

import grpc
import pytest

import kvclient
from kvclient._transport import topology_change
from kvproto import kv_pb2 as pb
from tests.unit.client.fakes import Break, FakeCluster, Hold, Refuse

NO_MAJORITY = grpc.StatusCode.UNAVAILABLE, "1 of 3 members reached, 2 are needed"


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        topology_change, "SILENT_S", 60.0
    )  # nobody is silent, however busy the machine
    monkeypatch.setattr(topology_change, "PAUSES_S", (0.01, 0.05))


@pytest.fixture
def _impatient(monkeypatch: pytest.MonkeyPatch, _quick: None) -> None:
    monkeypatch.setattr(topology_change, "SILENT_S", 0.05)


def asked(cluster: FakeCluster) -> list[bytes]:
    """Return the ids of the changes that were asked for, at all nodes."""
    return [each.id for node in cluster.nodes for each in node.changes]


def refuse(cluster: FakeCluster, code: grpc.StatusCode, details: str) -> None:
    for node in cluster.nodes:
        node.on_change = lambda _: (code, details)


def test_a_keyspace_is_made_altered_and_dropped_and_this_client_knows_at_once(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    db.create_keyspace("carts", n=3, resolve="siblings", ttl=60)
    made = db.topology.keyspaces["carts"]
    assert (made.n, made.resolve, made.ttl_ms, made.is_sloppy) == (3, "siblings", 60_000, True)
    db.keyspace("carts").put("k", b"v")
    db.alter_keyspace("carts", sloppy=False)
    assert not db.topology.keyspaces["carts"].is_sloppy
    db.drop_keyspace("carts")
    assert "carts" not in db.topology.keyspaces
    assert len(set(asked(cluster))) == 3 == len(asked(cluster))
    (wanted, *_) = next(node.changes for node in cluster.nodes if node.changes)
    assert (len(wanted.id), wanted.epoch, wanted.cluster_id) == (16, 0, cluster.cluster_id)


def test_coroutines_do_the_same(cluster: FakeCluster) -> None:
    async def change() -> None:
        async with kvclient.AsyncClient(cluster.seeds) as db:
            await db.create_keyspace("carts", w=1)
            assert db.topology.keyspaces["carts"].w == 1
            await db.alter_keyspace("carts", w=2)
            assert db.topology.keyspaces["carts"].w == 2
            await db.drop_keyspace("carts")
            assert "carts" not in db.topology.keyspaces

    asyncio.run(change())


@pytest.mark.parametrize(
    ("code", "error"),
    [
        (grpc.StatusCode.INVALID_ARGUMENT, kvclient.InvalidRequest),
        (grpc.StatusCode.NOT_FOUND, kvclient.UnknownKeyspace),
        (grpc.StatusCode.ABORTED, kvclient.StalePlan),
    ],
)
def test_what_cannot_be_is_told_at_once_in_the_nodes_words(
    db: kvclient.Client,
    cluster: FakeCluster,
    code: grpc.StatusCode,
    error: type[kvclient.KVError],
) -> None:
    refuse(cluster, code, "it cannot be")
    with pytest.raises(error, match="it cannot be") as caught:
        db.drop_keyspace("carts")
    assert caught.value.outcome == "not applied"
    assert len(asked(cluster)) == 1


def test_a_node_without_a_majority_is_not_the_last_word(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    for node in cluster.nodes[:2]:
        node.on_change = lambda _: NO_MAJORITY
    db.create_keyspace("carts")
    assert len(set(asked(cluster))) == 1
    assert len(cluster.made) == 1


def test_without_a_majority_anywhere_nothing_was_changed(
    db: kvclient.Client, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topology_change, "LAST_S", 0.5)  # for answers, however busy the machine
    refuse(cluster, *NO_MAJORITY)
    cluster.nodes[2].kill()
    with pytest.raises(kvclient.Unavailable, match="nothing was changed") as caught:
        db.create_keyspace("carts", timeout=1.0)
    assert "n1: 1 of 3 members reached, 2 are needed" in str(caught.value)
    assert {reply.node for reply in caught.value.replies} == {"n1", "n2", "n3"}
    assert len(asked(cluster)) > 2  # again and again


@pytest.mark.usefixtures("_impatient")
def test_a_node_that_is_silent_gets_company(db: kvclient.Client, cluster: FakeCluster) -> None:
    for node in cluster.nodes[:2]:
        node.on_change = lambda _: Hold()
    db.create_keyspace("carts")
    assert len(set(asked(cluster))) == 1


def test_one_that_dies_of_it_may_have_made_it_and_others_say_so(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    cluster.nodes[0].on_change = lambda _: Break()
    cluster.nodes[1].on_change = lambda _: Break()
    db.create_keyspace("carts")
    assert len(cluster.made) == 1
    assert "carts" in db.topology.keyspaces


def test_what_is_given_up_while_a_node_has_yet_to_answer_is_uncertain() -> None:
    """The program may have been held up for longer than the node was given."""

    class Silent:
        def __init__(self) -> None:
            self.is_asked = asyncio.Event()

        async def ask(self, *_: object) -> None:
            self.is_asked.set()
            await asyncio.Event().wait()

    async def give_up() -> tuple[kvclient.KVError, kvclient.KVError]:
        node = Silent()
        change = topology_change._Asked(pb.ChangeTopologyRequest(), node)
        before = change.failure(())
        question = asyncio.create_task(change.of("a:1", 1.0))
        await node.is_asked.wait()
        question.cancel()
        await asyncio.gather(question, return_exceptions=True)
        return before, change.failure(())

    errors = asyncio.run(give_up())
    assert [type(error) for error in errors] == [kvclient.Unavailable, kvclient.Uncertain]


@pytest.mark.usefixtures("_impatient")
def test_what_nobody_confirms_is_uncertain(db: kvclient.Client, cluster: FakeCluster) -> None:
    for node in cluster.nodes:
        node.on_change = lambda _: Hold()
    with pytest.raises(kvclient.Uncertain, match="may or may not have been changed"):
        db.create_keyspace("carts", timeout=1.0)
    refuse(cluster, *NO_MAJORITY)
    cluster.nodes[0].on_change = lambda _: Hold()  # it alone may have made it
    with pytest.raises(kvclient.Uncertain):
        db.create_keyspace("carts", timeout=1.0)


def test_nodes_of_an_older_version_say_that_they_cannot(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    refuse(cluster, grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
    with pytest.raises(kvclient.Unavailable, match="n1: its version cannot change a cluster"):
        db.create_keyspace("carts", timeout=1)


def test_a_node_that_has_not_heard_of_a_keyspace_is_not_the_last_word(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    db.create_keyspace("carts")
    for node in cluster.nodes:
        node.is_behind = True
    cluster.script(lambda _: Refuse(pb.UNKNOWN_KEYSPACE) if len(cluster.received) < 2 else None)
    db.keyspace("carts").put("k", b"v")
    assert len(cluster.received) == 3
    for node in cluster.nodes:
        node.is_behind = False
    cluster.script(lambda _: Refuse(pb.UNKNOWN_KEYSPACE))
    with pytest.raises(kvclient.UnknownKeyspace):
        db.keyspace("crats").get("k")
