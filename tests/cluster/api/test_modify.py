"""modify, clear and touch on real nodes: concurrent clients, a dead node, faults and TTLs."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import kvclient
from kvclient.testing import Cluster
from kvproto.formats.reserved import MANIFEST_MARK, MARK

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_clients_of_different_nodes_lose_no_change_while_a_node_dies(cluster):
    nodes, halfway = cluster(), threading.Event()

    def count(db):
        places = db.as_json(), db.as_json().collection("counts")
        results = []
        for number in range(40):
            results.append([each.modify("k", lambda old: old + 1, timeout=60) for each in places])
            if number == 10:
                halfway.set()
        return results

    with ExitStack() as stack, ThreadPoolExecutor(6) as threads:
        clients = [stack.enter_context(kvclient.Client(each)) for each in nodes.local.addresses]
        for each in (clients[0], clients[0].collection("counts")):
            each.put("k", b"0", ttl=3_600, w=3)
        counting = threads.map(count, clients * 2)
        assert halfway.wait(120)
        nodes.kill("n2")
        for results in zip(*(row for rows in counting for row in rows), strict=True):
            assert sorted(results) == [*range(1, 241)]
        assert 3_000 < clients[0].ttl("k") <= 3_600


@pytest.mark.parametrize("old", [b"x" * 1_000_000, MARK + b"x", MANIFEST_MARK + b"x"], ids=len)
def test_large_and_escaped_values_are_changed_by_one_call_of_the_function(trio, old):
    seen = []
    with trio.client() as db:
        db.modify("unusual", lambda _: old)
        assert db.modify("unusual", lambda value: seen.append(value) or value + b"!") == old + b"!"
        assert seen == [old] and db.get_latest("unusual").value == old + b"!"
        with pytest.raises(kvclient.InvalidRequest):
            db.modify("unusual", lambda _: bytes(2_000_000))


@pytest.mark.parametrize("new", [None, b"0", kvclient.DELETE])
def test_counters_and_typed_keys_are_refused(trio, new):
    with trio.client() as db:
        count = db.incr("a counter")
        db.hash("a hash").put("field", b"1")
        for key in ("a counter", "a hash"):
            with pytest.raises(kvclient.InvalidRequest):
                db.modify(key, lambda old: new or old)
        assert (db.get_count("a counter"), db.hash("a hash").get("field")) == (count, b"1")


def test_clear_empties_one_collection_and_modify_starts_again(trio):
    with trio.client() as db:
        room, other = db.as_json().collection("room"), db.collection("room2")
        room.put_many((f"{number}", number) for number in range(2_500))
        room.modify("seat", lambda _: 7)
        other.put("k", b"stays")
        db.put("room", b"stays")
        assert room.clear() is None
        assert (room.count(), other.get("k"), db.get("room")) == (0, b"stays", b"stays")
        assert room.modify("seat", lambda old: [old]) == [None]


@pytest.fixture(scope="module")
def kit():
    with Cluster(1) as started:
        yield started


@pytest.mark.parametrize("resolves", [True, False])
def test_the_kit_finds_a_blind_retry_of_modify(kit, resolves):
    wrong, uncertain = [], []
    with kit.client() as db:
        add = lambda: db.as_json().modify("k", lambda old: (old or 0) + 1)  # noqa: E731
        for fault in kit.each_fault():
            with fault:
                try:
                    add()
                except kvclient.Uncertain as error:
                    uncertain.append(fault.outcome)
                    (error.resolve if resolves else add)()
                except kvclient.KVError:
                    add()
            wrong += [fault.outcome] * (db.get("k") != b"1")
    assert len(uncertain) == 2 and all("until the timeout" in each for each in uncertain)
    assert wrong == ([] if resolves else ["uncertain until the timeout, and applied"])


@pytest.mark.long
def test_a_clear_that_fails_halfway_does_not_claim_that_it_had_no_effect(kit):
    outcomes, left = set(), set()
    with kit.client() as db:
        room = db.collection("room")
        for fault in kit.each_fault():
            room.put_many((f"{number}", b"") for number in range(1_001))
            try:
                with fault:
                    room.clear()
            except kvclient.KVError as error:
                if room.count() == 1:
                    outcomes.add(error.outcome)
                if isinstance(error, kvclient.Uncertain):
                    room.put_many({"later": b"", "7": b"put again"})
                    left.add((error.resolve(), *room.keys()))
    assert (outcomes, left) == ({"uncertain"}, {(None, b"7", b"later")})


def test_a_touch_without_a_ttl_needs_a_default_ttl(trio):
    with trio.client() as db:
        db.create_keyspace("logins", ttl=60)
        logins = db.keyspace("logins")
        for each in (db, logins):
            each.put("login", b"ada", ttl=10)
        with pytest.raises(kvclient.InvalidRequest):
            db.touch("login")
        assert logins.touch("login") and not logins.touch("absent")
        assert (db.ttl("login") or 0) <= 10 < logins.ttl("login")
