"""Keyspace changes through the clients, against fake nodes that apply, refuse or lose them."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import grpc
import pytest

import kvclient
from kvclient._calls import scan_pages
from kvclient._transport import topology_change
from kvproto import kv_pb2 as pb
from kvproto.transport.status import Code, StreamEnded, Unanswered
from tests.support.fakes.closing import NEVER_CLOSED
from tests.support.fakes.cluster import Break, FakeCluster, Hold, Refuse

NO_MAJORITY = grpc.StatusCode.UNAVAILABLE, "1 of 3 members reached, 2 are needed"


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        topology_change, "STAGGER_S", 60.0
    )  # No node counts as unresponsive, however busy the machine is.
    monkeypatch.setattr(topology_change, "PAUSES_S", (0.01, 0.05))


@pytest.fixture
def _impatient(monkeypatch: pytest.MonkeyPatch, _quick: None) -> None:
    monkeypatch.setattr(topology_change, "STAGGER_S", 0.05)


def asked(cluster: FakeCluster) -> list[bytes]:
    """Return the ids of the change requests that all nodes received."""
    return [each.id for node in cluster.nodes for each in node.changes]


def refuse(cluster: FakeCluster, code: grpc.StatusCode, details: str) -> None:
    for node in cluster.nodes:
        node.on_change = lambda _: (code, details)


@pytest.mark.parametrize(
    "named",
    [
        {},
        {"n": 3, "ttl": 60, "max_bytes": 0, "evict": "none", "consistency": "global"},
        {"notify_keyspace_events": "EKAg", "home": "default"},
    ],
)
def test_exist_ok_accepts_the_named_settings_in_any_spelling(db, cluster, named):
    db.create_keyspace("carts", ttl=60)
    cluster.keyspaces["carts"].notify_keyspace_events = "AKE"
    db.create_keyspace("other")  # The client fetches only a newer topology.
    assert not db.create_keyspace("carts", **named, exist_ok=True).changes


@pytest.mark.parametrize(
    "named", [{"ttl": 5}, {"ttl": 0}, {"isolate_commands": False}, {"feed": 60}, {"evict": "lru"}]
)
def test_exist_ok_raises_if_a_named_setting_differs(db, named):
    db.create_keyspace("carts", ttl=60)
    with pytest.raises(kvclient.InvalidRequest) as raised:
        db.create_keyspace("carts", **named, exist_ok=True)
    assert raised.value.reason == "keyspace_exists"
    assert db.topology.keyspaces["carts"].ttl_ms == 60_000


def test_create_alter_and_drop_keyspace_update_the_clients_topology_at_once(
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


def test_async_client_creates_alters_and_drops_a_keyspace(cluster: FakeCluster) -> None:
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
def test_a_rejected_change_raises_the_nodes_message_without_retrying(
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


def test_a_change_is_retried_elsewhere_if_a_node_has_no_majority(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    for node in cluster.nodes[:2]:
        node.on_change = lambda _: NO_MAJORITY
    db.create_keyspace("carts")
    assert len(set(asked(cluster))) == 1
    assert len(cluster.made) == 1


@pytest.mark.slow
def test_a_change_is_unavailable_if_no_node_has_a_majority(
    db: kvclient.Client, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Leave time for responses on a busy machine.
    monkeypatch.setattr(topology_change, "LAST_S", 0.5)
    refuse(cluster, *NO_MAJORITY)
    cluster.nodes[2].kill()
    with pytest.raises(kvclient.Unavailable, match="nothing was changed") as caught:
        db.create_keyspace("carts", timeout=1.0)
    assert "n1: 1 of 3 members reached, 2 are needed" in str(caught.value)
    assert {reply.node for reply in caught.value.replies} == {"n1", "n2", "n3"}
    assert len(asked(cluster)) > 2  # The change was retried.


@pytest.mark.usefixtures("_impatient")
def test_a_change_is_also_sent_to_another_node_if_the_first_does_not_respond(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    for node in cluster.nodes[:2]:
        node.on_change = lambda _: Hold()
    db.create_keyspace("carts")
    assert len(set(asked(cluster))) == 1


def test_a_change_is_applied_once_when_connections_break_during_it(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    cluster.nodes[0].on_change = lambda _: Break()
    cluster.nodes[1].on_change = lambda _: Break()
    db.create_keyspace("carts")
    assert len(cluster.made) == 1
    assert "carts" in db.topology.keyspaces


def test_a_change_abandoned_with_a_request_outstanding_is_uncertain() -> None:
    """The client process may have stalled for longer than the request's timeout."""

    class Silent:
        def __init__(self) -> None:
            self.is_asked = asyncio.Event()

        async def call(self, _address: str, method: str, *_: object) -> pb.Status:
            if method != "GetStatus":
                self.is_asked.set()
                await asyncio.Event().wait()
            return pb.Status()

    async def give_up() -> tuple[kvclient.KVError, kvclient.KVError]:
        node = Silent()
        change = topology_change._ChangeAttempts(pb.ChangeTopologyRequest(), node)
        before = change.failure(())
        question = asyncio.create_task(change.send("a:1", 1.0))
        await node.is_asked.wait()
        question.cancel()
        await asyncio.gather(question, return_exceptions=True)
        return before, change.failure(())

    errors = asyncio.run(give_up())
    assert [type(error) for error in errors] == [kvclient.Unavailable, kvclient.Uncertain]


@pytest.mark.slow
@pytest.mark.usefixtures("_impatient")
def test_a_change_that_no_node_confirms_is_uncertain(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    for node in cluster.nodes:
        node.on_change = lambda _: Hold()
    with pytest.raises(kvclient.Uncertain, match="may or may not have been changed"):
        db.create_keyspace("carts", timeout=1.0)
    refuse(cluster, *NO_MAJORITY)
    cluster.nodes[0].on_change = lambda _: Hold()  # Only this node may have applied the change.
    with pytest.raises(kvclient.Uncertain):
        db.create_keyspace("carts", timeout=1.0)


def test_a_put_is_retried_elsewhere_if_a_node_does_not_know_a_new_keyspace_yet(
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


def test_a_change_whose_reply_was_lost_is_uncertain_even_if_the_next_login_fails():
    async def call(address, method, *_):
        if (address, method) == ("first", "GetStatus"):
            return pb.Status()
        if address == "first":
            raise Unanswered(Code.UNAVAILABLE, "connection lost")
        raise StreamEnded(Code.UNAUTHENTICATED, "wrong name or password")

    cluster = SimpleNamespace(
        closed=NEVER_CLOSED,
        unary=SimpleNamespace(call=call),
        cluster_id=b"",
        seeds=("first", "second"),
        engine=SimpleNamespace(connections=[]),
        topology=SimpleNamespace(members=[], epoch=1),
    )
    with pytest.raises(kvclient.Uncertain):
        asyncio.run(topology_change.make(cluster, [pb.Change(remove_user="me")], 30.0))


FINAL_REFUSALS = {
    "invalid": (Code.INVALID_ARGUMENT, "keyspace carts already exists"),
    "unknown": (Code.NOT_FOUND, "no such keyspace"),
    "stale": (Code.ABORTED, "the cluster has changed"),
}
SLOW_ENDINGS = {
    "ok": None,
    "not applied": StreamEnded(Code.UNAVAILABLE, "no majority"),
    "uncertain": Unanswered(Code.UNAVAILABLE, "connection lost"),
}


@pytest.mark.parametrize("refusal", FINAL_REFUSALS)
@pytest.mark.parametrize("outcome", SLOW_ENDINGS)
@pytest.mark.parametrize("is_in_flight", [True, False])
def test_a_refusal_is_reported_only_if_the_request_to_another_node_was_refused_too(
    refusal, outcome, is_in_flight, monkeypatch
):
    monkeypatch.setattr(topology_change, "STAGGER_S", 0.001 if is_in_flight else 60)
    monkeypatch.setattr(topology_change, "PAUSES_S", None)
    has_refused = asyncio.Event()

    async def call(address, method, _request, response, _timeout_s):
        if method == "GetStatus":
            return response()
        if address == "refusing":
            has_refused.set()
            raise StreamEnded(*FINAL_REFUSALS[refusal])
        if is_in_flight and method == "ChangeTopology":
            await has_refused.wait()
            await asyncio.sleep(0.01)
        if SLOW_ENDINGS[outcome]:
            raise SLOW_ENDINGS[outcome]
        return response(epoch=2)

    cluster = SimpleNamespace(
        closed=NEVER_CLOSED,
        unary=SimpleNamespace(call=call, tls=None),
        cluster_id=b"",
        seeds=("slow", "refusing"),
        engine=SimpleNamespace(connections=[]),
        topology=SimpleNamespace(members=[], epoch=1),
        on_topology=lambda _: None,
    )
    change = pb.Change(set_feed=pb.KeyspaceFeed(name="carts"))
    making = topology_change.make(cluster, [change], 30.0)
    if outcome == "ok":
        asyncio.run(making)
        return
    with pytest.raises(kvclient.KVError) as caught:
        asyncio.run(making)
    assert caught.value.outcome == outcome
    assert "no majority" not in str(caught.value)


@pytest.mark.parametrize(
    ("first", "outcome"),
    [
        (StreamEnded(Code.NOT_FOUND, "no such keyspace"), "not applied"),
        (Unanswered(Code.UNAVAILABLE, "connection lost"), "uncertain"),
    ],
)
def test_a_refused_restore_is_uncertain_after_an_unanswered_request(first, outcome, monkeypatch):
    async def call(address, *_, **__):
        raise first if address == "first" else StreamEnded(Code.NOT_FOUND, "no such keyspace")

    monkeypatch.setattr(scan_pages, "addresses_for", lambda *_: ["first", "second"])
    engine = SimpleNamespace(router=SimpleNamespace(keyspace_epoch=lambda _: 0))
    cluster = SimpleNamespace(closed=NEVER_CLOSED, engine=engine, unary=SimpleNamespace(call=call))
    request = pb.RestoreRequest(entries=[pb.ListEntry(key=b"k")])
    with pytest.raises(kvclient.UnknownKeyspace) as caught:
        asyncio.run(scan_pages.restore_page(cluster, request, 30.0))
    assert caught.value.outcome == outcome
