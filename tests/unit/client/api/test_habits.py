"""What users of dict, redis-py and boto3 try first works, or the error says what to write."""

import asyncio
import copy
import itertools
import operator
import pickle
import re
from dataclasses import astuple, make_dataclass

import pytest

import kvclient
import kvnode
from kvclient._base import advice
from kvclient._calls.one_pass import one_pass
from kvproto import kv_pb2 as pb
from tests.support.certificates import Authority
from tests.support.fakes.cluster import Hold


def test_get_returns_the_default_only_for_an_absent_key(db):
    db["empty"] = b""
    assert (db.get("empty", b"x"), db.get("no", b"x"), db.get("no", default=0)) == (b"", b"x", 0)
    assert db.as_text().get("no", "x") == "x"


def test_ping_needs_one_node(db, cluster):
    for name in ("n1", "n2"):
        cluster.node(name).kill()
    assert db.ping(timeout=60) is True
    cluster.node("n3").kill()
    with pytest.raises(kvclient.Unavailable):
        db.ping()


def test_exist_ok_does_not_rely_on_the_topology_of_an_unreachable_cluster(db, cluster):
    for name in ("n1", "n2", "n3"):
        cluster.node(name).kill()
    with pytest.raises((kvclient.Unavailable, kvclient.Uncertain)):
        db.create_keyspace("default", exist_ok=True, timeout=0.3)


def test_the_client_has_the_servers_version():
    assert kvclient.__version__ == kvnode.__version__


def test_repr_shows_the_cluster_and_the_state_but_no_password(db, cluster, tmp_path):
    Authority(tmp_path)
    secured = kvclient.AsyncClient(f"kvnode://shop:secret@127.0.0.1:1/carts?tls={tmp_path}")
    assert repr(secured) == "<AsyncClient keyspace='carts' seeds='127.0.0.1:1' tls user='shop'>"
    assert "collection=b'c'" in repr(db.collection("c"))
    assert "JSON" in repr(db.as_json()) and repr(db) in repr(db.as_json())
    db.close()
    assert repr(db) == f"<Client keyspace='default' seeds='{cluster.seeds}' closed>"


@pytest.mark.parametrize(
    ("attempt", "instead"),
    [
        (lambda db: db.set("k", b"v"), "put(key, value)"),
        (lambda db: db.as_text().set("k", "v", ex=1), "with ttl="),
        (lambda db: db.put("k", "text"), "as_text()"),
        (lambda db: db.put_many({"k": {}}), "as_json()"),
        (lambda db: db.put("k", make_dataclass("Order", [])()), "as_model(Order)"),
        (lambda db: db.put("k", b"v", ex=1), "ttl="),
        (lambda db: db.as_text().put("k", "v", ex=1), "use ttl="),
        (lambda db: db.put("k", b"v", 60), "ttl=seconds"),
        (lambda db: db.put("k", b"v", nx=True), "absent=True"),
        (lambda db: db.put("k", b"v", tll=1), "'tll'"),
        (len, "count()"),
        (lambda db: db.update("k", lambda _: b"v"), "modify("),
        (lambda db: db.as_text().update("k", lambda _: "v"), "use modify("),
        (lambda db: db.update({"k": b"v"}), "put_many("),
        (lambda db: db.as_text().update({"k": "v"}), "put_many("),
        (lambda db: db.get_or_set("k", lambda: b"v", 60), "ttl="),
        (lambda db: db.as_json().get_or_set("k", lambda: 1, 60), "ttl="),
        (lambda db: db.delete("a", "b"), "delete_many("),
        (lambda db: db.as_text().delete(["a", "b"]), "delete_many("),
        (lambda db: db.lock("k").acquire(False), "wait=0"),
        (lambda db: db.lock("k").acquire(blocking=False), "wait="),
        (lambda db: db.lock("k").acquire(timeout=1), "wait="),
        (lambda db: db.lock("k", blocking_timeout=1), "wait="),
        (lambda db: db.incr("k", 1.5), "hash(key).incr("),
        (lambda db: db.hash("k").update(mapping={"a": b"1"}), "first argument"),
        (lambda db: db.hash("k").update({"a": b"1"}, ex=60), "ttl="),
        (lambda db: db.sorted_set("k").update({"a": 1}, gt=True), "keep_highest("),
        (lambda db: db.keys(pattern="a*"), "prefix="),
        (lambda db: db.as_text().keys(match="a*"), "prefix="),
    ],
    ids=itertools.count(),
)
def test_a_wrong_call_says_what_to_write_and_writes_nothing(db, attempt, instead):
    with pytest.raises(TypeError, match=re.escape(instead)):
        attempt(db)
    assert db.get("k") is None


def test_a_method_of_another_object_is_pointed_out(db):
    with pytest.raises(AttributeError, match=re.escape("view.raw.as_model")):
        db.as_json().as_model(int)
    with pytest.raises(kvclient.InvalidRequest, match="one URL"):
        kvclient.AsyncClient(["kvnode://127.0.0.1:1/a", "kvnode://127.0.0.1:2/a"])


def test_advice_is_for_absent_methods_and_names_existing_ones(db):
    other = kvclient.AsyncClient("127.0.0.1:1")
    for handle in (db, db.as_json(), db.collection("c"), other, other.as_text()):
        is_collection = isinstance(handle, kvclient.Collection)
        for names, instead in advice._INSTEAD.items():
            for name in set(names.split()) - ({"clear"} if is_collection else set()):
                with pytest.raises(AttributeError, match=re.escape(instead)):
                    getattr(handle, name)
            assert all(hasattr(db, each) for each in re.findall(r"(?<![.\w])(\w+)\(", instead))
        assert not hasattr(handle, "nonsense")


@pytest.mark.parametrize(
    ("attempt", "instead"),
    [
        (list, "async for"),
        (lambda db: list(db.keys()), "async for"),
        (lambda db: db["k"], "await db.get"),
        (lambda db: "k" in db, "is not None"),
        (lambda db: operator.setitem(db, "k", b"v"), "await db.put"),
        (lambda db: operator.delitem(db, "k"), "await db.delete"),
    ],
)
def test_an_operator_on_the_async_client_names_its_replacement(attempt, instead):
    db = kvclient.AsyncClient("127.0.0.1:1")
    for handle in (db, db.as_text()):
        with pytest.raises(TypeError, match=instead):
            attempt(handle)


@pytest.mark.parametrize(
    "use",
    [bool, int, lambda x: x == 1, lambda x: x != 0, lambda x: x > 0, lambda x: sum([x])],
    ids=itertools.count(),
)
def test_the_result_of_a_delete_is_no_count(db, use):
    result = db.delete("token")
    others = db.as_text().delete("token"), db.collection("c").delete("k"), *db.delete_many(["k"])
    for each in (result, *others, copy.copy(result), pickle.loads(pickle.dumps(result))):
        with pytest.raises(TypeError, match="delete_if"):
            use(each)


@pytest.mark.parametrize("use", [bool, lambda x: x == 1, lambda x: x != 0], ids=itertools.count())
def test_the_result_of_delete_many_is_no_count(db, use):
    results = db.as_text().delete_many(["token"])
    with pytest.raises(TypeError, match="delete_if"):
        use(results)
    assert results == [results[0]] == pickle.loads(pickle.dumps(results))


def unconnected():
    return kvclient.AsyncClient("127.0.0.1:1")


def listings(db):
    room = db.collection("c")
    yield from (db.keys(), db.items(), db.rows(), db.key_types(), db.collections(), db.watch())
    yield from (db.collection_rows(), db.as_text().keys(), db.as_json().watch())
    yield from (db.set("s").members(), db.sorted_set("z").between(0, 1))
    yield from (room.keys(), room.range(), room.as_text().items())


def test_a_listing_refuses_a_truth_test_and_in(db):
    other = unconnected()
    fields = other.hash("h")
    for each in (*listings(db), *listings(other), fields.keys(), fields.items(), fields.values()):
        with pytest.raises(TypeError, match="count"):
            bool(each)
        with pytest.raises(TypeError, match="key in db"):
            operator.contains(each, "a")


def test_what_cannot_read_its_truth_refuses_the_test():
    db = unconnected()
    handles = db.hash("k"), db.set("k"), db.list("k"), db.sorted_set("k"), db.hyperloglog("k")
    page = kvclient.ChangePage([], "cursor", caught_up=True, in_snapshot=False)
    for each in (*handles, db.collection("c"), db.as_json().collection("c"), page):
        with pytest.raises(TypeError):
            bool(each)


@pytest.mark.parametrize("keys", [[], [b"a"], [b"\xff"]])
def test_a_blocking_collection_is_true_if_it_has_an_entry(db, cluster, keys):
    limits = []

    def page(request):
        limits.append(request.limit)
        return pb.ListResponse(entries=[pb.ListEntry(key=key) for key in keys])

    for node in cluster.nodes:
        node.on_list = page
    assert bool(db.collection("c")) == bool(db.as_json().collection("c")) == bool(keys)
    assert set(limits) == {1}


def test_a_generated_listing_does_not_pretend_to_end_after_an_error_or_a_first_pass():
    @one_pass
    def rows(*divisors):
        yield from (6 // each for each in divisors)

    whole, broken = rows(1, 2), rows(1, 0, 2)
    assert (list(whole), next(whole, None)) == ([6, 3], None)
    with pytest.raises(ZeroDivisionError):
        list(broken)
    for each in (whole, broken):
        with pytest.raises(TypeError, match="request a new"):
            list(each)


def test_a_collection_refuses_a_single_unnamed_bound(db, cluster):
    room, other = db.collection("c"), unconnected().collection("c")
    for each in (room, room.as_text()):
        for call in (each.delete_range, each.keys, each.count):
            with pytest.raises(TypeError, match=r"prefix=.*start="):
                call("ada:")
    with pytest.raises(TypeError, match="prefix="):
        asyncio.run(other.delete_range("ada:"))
    assert not cluster.received
    assert room.count("a", "b") == room.count("a", end="b") == room.delete_range(start="a") == 0


@pytest.mark.parametrize("fails_at_once", [True, False])
def test_resolving_a_clear_keeps_later_entries(db, cluster, fails_at_once):
    room = db.collection("c")
    earlier = room.put("earlier", b"v")
    entries = [pb.ListEntry(key=b"earlier", timestamp=earlier.timestamp)]
    for node in cluster.nodes:
        node.on_list = lambda _: pb.ListResponse(entries=entries)
    cluster.script(lambda row: Hold() if fails_at_once or row.key == b"earlier" else None)
    with pytest.raises(kvclient.Uncertain) as raised:
        room.clear(timeout=0.2)
    with pytest.raises(kvclient.Uncertain) as again:
        raised.value.resolve(timeout=0.2)
    cluster.script(lambda _: None)
    entries.append(pb.ListEntry(key=b"later", timestamp=room.put("later", b"v").timestamp))
    again.value.resolve()
    assert room.get_many(["earlier", "later"]) == [None, b"v"]


def test_clients_and_the_results_of_puts_are_true(db):
    assert all([db, db.as_json(), unconnected(), db.put("k", b"v"), db.delete("k").acked_by])


def test_the_result_of_a_delete_is_otherwise_a_write_result(db):
    result = db.delete("k")
    plain = kvclient.WriteResult(*astuple(result))
    assert result == plain == result == pickle.loads(pickle.dumps(result)) != db.delete("k")
    assert (hash(result), repr(result)) == (hash(plain), repr(plain))
    assert isinstance(result, kvclient.WriteResult)


def test_a_result_that_was_not_awaited_is_recognized():
    db = kvclient.AsyncClient("127.0.0.1:1")
    forgotten = db.get("k")
    for arguments in (("k", forgotten), (forgotten, b"v")):
        with pytest.raises(TypeError, match="await"):
            asyncio.run(db.put(*arguments))
    forgotten.close()
