"""The Django cache backend behaves as Django documents, on real nodes."""

from __future__ import annotations

import asyncio
import math
import os
import traceback
import warnings
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import pytest
from django.core.cache import CacheKeyWarning
from django.core.exceptions import ImproperlyConfigured

import kvclient
from kvclient import Right
from kvclient import django as backend
from kvclient._api import cache_store
from kvclient.django import KvnodeCache
from tests.support.processes.nodes import free_base, until, wait_for_topology


@pytest.fixture(scope="module", autouse=True)
def _disconnect():
    yield
    while backend._stores:
        if (client := backend._stores.popitem()[1]._client) is not None:
            client.close()


@pytest.fixture
def make(trio, request):
    """Provide a function that creates a backend, whose keys have the test's name as prefix."""

    def make(keyspace="", **params):
        url = f"kvnode://{trio.seeds}/{keyspace}?timeout=60"
        return KvnodeCache(url, {"KEY_PREFIX": request.node.name, **params})

    return make


@pytest.fixture
def cache(make):
    return make()


@pytest.fixture(scope="module")
def db(trio):
    with trio.client(timeout=60) as db:
        yield db


def stored(db, cache, key):
    return db.keyspace("django").get_latest(f"django:{cache.make_key(key)}")


@pytest.mark.slow
def test_a_value_that_is_too_large_is_a_miss_and_leaves_no_stale_value(cache, caplog):
    large = "x" * (2 << 20)
    cache.set_many({"one": "old", "many": "old"})
    cache.set("one", large)
    assert cache.set_many({"many": large, "small": 1}) == ["many"]
    assert not cache.add("added", large)
    assert cache.get_or_set("computed", large) == large
    assert cache.get_many(["one", "many", "small", "added", "computed"]) == {"small": 1}
    assert len(caplog.records) == 4


def test_a_session_is_never_dropped_and_its_cookie_is_not_stored(cache, db):
    key = "django.contrib.sessions.cache" + "secretcookie"
    cache.set(key, "old")
    for write in (cache.set, cache.add):
        with pytest.raises(kvclient.InvalidRequest):
            write(key, "x" * (2 << 20))
    assert cache.get(key) == "old"
    assert not any(b"secretcookie" in each for each in db.keyspace("django"))


def test_no_frame_of_a_failed_connection_holds_the_password(tmp_path):
    url = f"kvnode://web@127.0.0.1:1?tls={tmp_path}"
    cache = KvnodeCache(url, {"OPTIONS": {"password": "hidden"}})
    with pytest.raises(kvclient.InvalidRequest) as raised:
        cache.add("k", 1)
    report = traceback.TracebackException.from_exception(raised.value, capture_locals=True)
    assert "hidden" not in "".join(report.format())


def test_values_keep_their_type(cache):
    values = [None, True, 0, -7, 2**70, 1.5, "12", b"", b"12", Decimal(3), {"a": [1]}]
    assert cache.set_many(dict(enumerate(values))) == []
    found = cache.get_many([*range(len(values)), "absent"])
    assert repr(found) == repr(dict(enumerate(values)))
    assert (cache.get(0, "default"), cache.get("absent", "default")) == (None, "default")
    assert cache.get_or_set(0, "computed") is None
    assert cache.get_or_set("new", lambda: None) is None and "new" in cache
    cache.delete_many([0, 1, "absent"])
    assert cache.get_many([0, 1, 2]) == {2: 0}
    assert cache.get_many([]) == {} and cache.set_many({}) == []


def test_set_add_incr_and_delete_see_each_other(cache):
    cache.set("k", 1)
    assert cache.add("k", 9) is False
    assert (cache.incr("k", 4), cache.decr("k", 7), cache.get("k")) == (5, -2, -2)
    assert (cache.delete("k"), cache.delete("k"), cache.touch("k")) == (True, False, False)
    with pytest.raises(ValueError, match="not found"):
        cache.incr("k")
    assert cache.add("k", 9) is True
    for value in ("9", 2**63 - 1):
        cache.set("k", value)
        with pytest.raises(TypeError, match="64-bit"):
            cache.incr("k")
        assert cache.get("k") == value


def test_timeouts_are_stored_kept_by_incr_and_replaced_by_touch(cache, db):
    def ttl():
        return db.keyspace("django").ttl(f"django:{cache.make_key('k')}")

    cache.set("k", 1)
    assert 200 < ttl() < 302
    expires_ms = stored(db, cache, "k").expires_ms
    cache.incr("k")
    assert stored(db, cache, "k").expires_ms == expires_ms
    assert cache.touch("k", None) and ttl() == math.inf
    assert cache.touch("k", 1000) and 900 < ttl() < 1002
    cache.set("k", 1, 1e12)
    assert ttl() == math.inf
    cache.set("k", 1, 0.05)
    until(lambda: "k" not in cache, what="the expiry")


@pytest.mark.parametrize("timeout", [0, -1])
def test_a_timeout_that_has_passed_deletes_the_key(cache, timeout):
    cache.set_many(dict.fromkeys("abcd", 1))
    cache.set("a", 2, timeout)
    cache.set_many({"b": 2}, timeout)
    assert cache.touch("c", timeout) is True
    assert (cache.add("d", 2, timeout), cache.add("e", 2, timeout)) == (False, True)
    assert cache.get_many("abcde") == {"d": 1}


def test_versions_prefixes_and_long_keys_stay_apart(cache, make):
    cache.set("k", "one")
    assert cache.incr_version("k") == 2
    assert (cache.get("k"), cache.get("k", version=2)) == (None, "one")
    assert make(KEY_PREFIX="other").get("k", version=2) is None
    assert make(KEY_FUNCTION=lambda key, prefix, _: f"{prefix}:2:{key}").get("k") == "one"
    values = {"é" * 5000 + "a": 1, "é" * 5000 + "b": 2, "\ud800": 3}
    with pytest.warns(CacheKeyWarning):
        assert (cache.set_many(values), cache.get_many(values)) == ([], values)


def test_concurrent_adds_have_one_winner_and_increments_are_unique(make):
    def work(_):
        cache = make()
        return cache.add("n", 0), [cache.incr("n") for _ in range(5)], cache.touch("n", None)

    with ThreadPoolExecutor(8) as pool:
        added, numbers, touched = zip(*pool.map(work, range(8)), strict=True)
    assert sum(added) == 1 and all(touched)
    assert sorted(each for some in numbers for each in some) == list(range(1, 41))


def test_async_increment_keeps_the_expiry(cache, db):
    async def main():
        await cache.aset_many({"n": 0, "gone": 0}, None)
        await asyncio.gather(*(cache.aincr("n", 2) for _ in range(5)), cache.adecr("n"))
        await cache.adelete_many(["gone"])
        return await cache.aget_many(["n", "gone"])

    assert asyncio.run(main()) == {"n": 9}
    assert stored(db, cache, "n").expires_ms == 0


def test_backends_share_one_client_which_survives_close_and_fork(cache, make):
    cache.set("n", 1)
    client = cache._store._client
    cache.close()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        child = os.fork()
    if not child:
        try:
            make().incr("n")
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    other = make()
    assert other.get("n") == 2
    assert other._store._client is client


def test_clear_deletes_only_djangos_keys_in_its_own_keyspace(cache, make, db, monkeypatch):
    monkeypatch.setattr(cache_store, "_KEYS_PER_STEP", 4)
    pages, default = make("pages"), make("default")
    for each in (cache, pages, default):
        each.set_many(dict.fromkeys(range(9), "v"))
    db.keyspace("pages").put("foreign", b"v")
    pages.clear()
    with pytest.raises(ImproperlyConfigured, match="refuses to clear"):
        default.clear()
    assert list(db.keyspace("pages").keys()) == [b"foreign"]
    assert len(cache.get_many(range(9))) == len(default.get_many(range(9))) == 9
    assert pages.add(0, "new")


@pytest.mark.parametrize("failure", ["refused", "unanswered"])
def test_increment_that_fails_early_is_counted_once(cache, monkeypatch, failure):
    cache.set("n", 0)
    connection = cache._store._client._connection
    finish = connection.finish

    def fail_once(operation, *arguments, **named):
        monkeypatch.undo()
        if failure == "refused":
            raise kvclient.Overloaded(failure)
        finish(operation, *arguments, **named)
        operation.result, operation.error = None, kvclient.Uncertain(failure)

    monkeypatch.setattr(connection, "finish", fail_once)
    assert (cache.incr("n"), cache.get("n")) == (1, 1)


@pytest.mark.parametrize("rival", ["touch", "set", "incr"])
def test_touch_succeeds_although_a_write_follows_each_of_its_reads(cache, db, monkeypatch, rival):
    cache.set("k", 1 if rival == "incr" else "old", None)
    client = cache._store._client
    get_latest = client.get_latest
    arguments, value = {"touch": ([1000], "old"), "set": (["new", 1000], "new"), "incr": ([], 2)}[
        rival
    ]

    def overtaken(*given, **named):
        found = get_latest(*given, **named)
        with monkeypatch.context() as patch:
            patch.setattr(client, "get_latest", get_latest)
            getattr(cache, rival)("k", *arguments)
        return found

    monkeypatch.setattr(client, "get_latest", overtaken)
    assert cache.touch("k", 1000)
    assert cache.get("k") == value and stored(db, cache, "k").expires_ms


def test_an_outage_is_an_error_and_not_a_miss():
    with pytest.raises(kvclient.KVError):
        KvnodeCache(f"kvnode://127.0.0.1:{free_base(1)}?timeout=0.1", {}).get("k")


def test_the_keyspace_in_the_environment_is_left_to_the_application(trio, db, monkeypatch):
    monkeypatch.setenv("KVNODE_URL", f"kvnode://{trio.seeds}/shop?timeout=60")
    cache = KvnodeCache("", {})
    cache.set("from-environment", 7)
    assert stored(db, cache, "from-environment").value == b"7"


@pytest.mark.parametrize(
    ("location", "options"), [("redis://127.0.0.1:1", {}), ("127.0.0.1:1", {"MAX_ENTRIES": 9})]
)
def test_invalid_settings_are_refused(location, options):
    with pytest.raises(ImproperlyConfigured):
        KvnodeCache(location, {"OPTIONS": options})


@pytest.mark.slow
def test_a_user_without_the_admin_right_needs_an_existing_keyspace(secured):
    url = f"kvnode://web@{secured.seeds}?timeout=60"
    cache = KvnodeCache(url, {"OPTIONS": {"password": "secret"}})
    with secured.client(timeout=60) as admin:
        rights = [Right("read", "django"), Right("write", "django")]
        admin.create_user("web", password="secret", rights=rights)
        wait_for_topology(admin)
        with pytest.raises(kvclient.PermissionDenied, match="kvnode keyspace create django"):
            cache.get("k")
        admin.create_keyspace("django")
    assert cache.add("k", 1)
    cache.clear()
    assert "k" not in cache
