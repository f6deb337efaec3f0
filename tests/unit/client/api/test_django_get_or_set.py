"""The Django backend's `get_or_set`, on an in-memory node."""

from __future__ import annotations

from functools import partial
from unittest.mock import MagicMock, Mock

import pytest

import kvclient
from kvclient import django as backend
from kvclient._api.cache_store import CacheClient
from kvclient._calls.keyspace_view import KeyspaceView
from tests.support.fakes.cache_nodes import CacheConnection, CacheNodes
from tests.unit.client.api.cache_sources import Source, fetch


@pytest.fixture
def nodes(monkeypatch):
    made = CacheNodes(monkeypatch)
    yield made
    made.loop.close()


@pytest.fixture
def cache(nodes, monkeypatch):
    monkeypatch.setattr(backend, "_stores", {})
    made, db = backend.KvnodeCache("127.0.0.1:1", {}), object.__new__(CacheClient)
    KeyspaceView.__init__(db, CacheConnection(nodes), "default", None)
    db.keys = Mock(return_value=MagicMock(cursor=""))  # No key exists when a test calls `clear`.
    made._store._client, made._store.keyspace = db, "django"
    return made


def run(nodes, function):
    return nodes.run(nodes.in_thread(function))


def test_workers_share_each_computation(nodes, cache):
    source = Source(nodes, invalidated=cache._key("k", None))
    source.run(partial(nodes.in_thread, lambda: cache.get_or_set("k", source.compute_blocking)))
    source.assert_shared()


@pytest.mark.parametrize(
    ("invalidate", "left"),
    [
        (lambda cache: cache.delete("k"), None),
        (lambda cache: cache.set("k", "new", timeout=0), None),
        (lambda cache: cache.clear(), None),
        (lambda cache: cache.set("k", "new"), "new"),
        (lambda cache: cache.add("k", "new"), "new"),
    ],
    ids=["delete", "expired set", "clear", "set", "add"],
)
def test_a_write_during_the_computation_stands(nodes, cache, invalidate, left):
    def main():
        for _ in range(2):
            assert cache.get_or_set("k", lambda: [invalidate(cache), "old"][1]) == (left or "old")
            assert cache.get("k") == left
            assert cache.delete("k") == bool(left)
        assert cache.get_or_set("k", lambda: "fresh") == cache.get("k") == "fresh"

    run(nodes, main)


def test_a_computed_value_behaves_like_any_other(nodes, cache):
    def main():
        assert cache.get_or_set("none", lambda: None, timeout=None) is None
        assert cache.get_or_set("none", pytest.fail) is None
        assert cache.get_or_set("k", lambda: 1, timeout=10) == 1
        assert (cache.add("k", 5), cache.incr("k"), cache.get("k")) == (False, 2, 2)
        nodes.sleep(11)
        assert cache.get_or_set("k", lambda: 3, timeout=0) == 3
        assert cache.get_or_set("k", lambda: 4) == 4
        assert (cache.delete("k"), cache.delete("k"), cache.add("k", 6)) == (True, False, True)
        assert (cache.get_or_set("k", 7), cache.get_or_set("plain", 7)) == (6, 7)

    run(nodes, main)


def test_an_error_of_the_function_is_raised_and_not_retried(nodes, cache):
    default = Mock(side_effect=kvclient.Unavailable("the source is down"))
    with pytest.raises(kvclient.Unavailable):
        run(nodes, lambda: cache.get_or_set("k", default))
    assert default.call_count == 1


@pytest.mark.parametrize("default", [fetch, lambda: fetch()])
def test_an_async_function_is_refused(nodes, cache, default):
    with pytest.raises(TypeError, match="AsyncClient"):
        run(nodes, lambda: cache.get_or_set("k", default))
