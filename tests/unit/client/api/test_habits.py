"""What users of dict, redis-py and boto3 try first works, or the error says what to write."""

import asyncio
import itertools
import operator
import pickle
import re
import time
import warnings
from dataclasses import astuple, make_dataclass

import pytest

import kvclient
import kvnode
from kvclient._base import advice
from kvclient._calls.feed_pages import changes_request
from tests.support.certificates import Authority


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
    ],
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


def warned(attempt, *arguments):
    """Return a call's result and its warnings, which must not be raised even as errors."""
    with warnings.catch_warnings(action="error", record=True) as shown:
        result = attempt(*arguments)
    assert all((each.category, each.filename) == (RuntimeWarning, __file__) for each in shown)
    return result, "".join(str(each.message) for each in shown)


@pytest.mark.parametrize(
    ("attempt", "result", "instead"),
    [
        (lambda db: bool(db.delete("token")), True, "delete_if"),
        (lambda db: db.as_text().delete("token") == 1, False, "delete_if"),
        (lambda db: any(db.delete_many(["token"])), True, "delete_if"),
        (lambda db: bool(db.collection("c")), True, "count()"),
        (lambda db: bool(db.as_json().collection("c")), True, "count()"),
        (lambda db: bool(db.keys(prefix="user:")), True, "count()"),
        (lambda _: bool(kvclient.AsyncClient("127.0.0.1:1").collection("c")), True, "count()"),
        (lambda _: bool(kvclient.AsyncClient("127.0.0.1:1").hash("h")), True, "exists()"),
        (lambda db: db.put("k", b"v", ttl=time.time() + 60) is None, False, "ExpiresAt"),
        (lambda db: db.keys("user:*") is None, False, "prefix='user:'"),
        (lambda db: db.as_text().items("*") is None, False, "leave it out"),
        (lambda db: db.collection("c").keys("user:*") is None, False, "prefix='user:'"),
        (lambda db: db.collection("c").range(prefix=b"a*") is None, False, "prefix='a'"),
    ],
    ids=itertools.count(),
)
def test_a_habit_with_a_misleading_result_warns_at_the_callers_line(db, attempt, result, instead):
    found, text = warned(attempt, db)
    assert found is result and instead in text


def test_a_pattern_as_the_prefix_of_the_feed_warns(db):
    with pytest.warns(RuntimeWarning, match="prefix='user:'"):
        changes_request(
            "default", None, prefix="user:*", snapshot=False, shard=(0, 1), limit=1, wait=0
        )


def test_ordinary_uses_do_not_warn(db):
    def use():
        db.keys("a*b")
        return all([db, db.as_json(), db.put("k", b"v", ttl=1e8), db.delete("k").acked_by])

    assert warned(use) == (True, "")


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
