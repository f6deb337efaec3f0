"""`get_or_set`: waiting, taking over and degrading, on the test's own clock."""

from __future__ import annotations

import math
from unittest.mock import Mock

import pytest

import kvclient
from kvclient._api import caching, lease
from kvclient.bounds import KEY_BYTES
from kvnode.core.users.rights import Right, Role, User
from tests.support.fakes.registers import LOSE_RESPONSE, REFUSE, Registers


@pytest.fixture
def nodes(monkeypatch):
    made = Registers()
    monkeypatch.setattr(lease, "_now", lambda: made.now)
    monkeypatch.setattr(lease, "Repeater", Mock())  # No lease is renewed.
    monkeypatch.setattr(caching, "monotonic", lambda: made.now)
    for module in (lease, caching):
        monkeypatch.setattr(module, "sleep", made.sleep)
    return made


@pytest.fixture
def cache(nodes):
    keys, values = kvclient.Keyspace(nodes, "default", None), {}
    keys.get = Mock(side_effect=lambda key, **_: values.get(key))
    keys.put = Mock(side_effect=lambda key, value, **_: values.update({key: value}))
    return keys


def test_a_hit_neither_computes_nor_locks(nodes, cache):
    cache.put("k", b"")
    assert cache.get_or_set("k", pytest.fail) == b""
    assert not nodes.requests


def test_a_value_stored_just_before_the_lock_was_taken_is_not_computed_again(cache):
    cache.get.side_effect = [None, b"theirs"]
    assert cache.get_or_set("k", pytest.fail) == b"theirs"


@pytest.mark.parametrize("error", [ValueError(), kvclient.Unavailable("a"), kvclient.LockLost("b")])
def test_an_error_of_compute_is_raised_and_frees_the_lock(nodes, cache, error):
    with pytest.raises(type(error)):
        cache.get_or_set("k", Mock(side_effect=error))
    assert [each.value for each in nodes.keys.values()] == [None]
    assert cache.get("k") is None


def test_a_waiter_takes_over_after_the_lease_and_the_late_caller_keeps_its_value(nodes, cache):
    def stalled():
        assert cache.get_or_set("k", lambda: b"new") == b"new"
        return b"stale"

    assert cache.get_or_set("k", stalled, lease=3) == cache.get("k") == b"new"
    assert nodes.now == pytest.approx(3, abs=0.3)


def test_a_value_that_outlasts_its_lease_is_stored_if_the_key_is_still_absent(nodes, cache):
    assert cache.get_or_set("k", lambda: nodes.sleep(60) or b"v") == cache.get("k") == b"v"


def test_a_waiter_computes_when_its_wait_runs_out(nodes, cache):
    assert cache.get_or_set("k", lambda: cache.get_or_set("k", lambda: b"v", wait=2)) == b"v"
    assert nodes.now == pytest.approx(2)


@pytest.mark.parametrize(
    "faults", [[REFUSE], [LOSE_RESPONSE, REFUSE, REFUSE], [None, *[REFUSE] * 9]]
)
def test_the_value_is_computed_and_stored_without_a_majority(nodes, cache, faults, caplog):
    nodes.faults.extend(faults)
    assert cache.get_or_set("k", lambda: b"v") == cache.get("k") == b"v"
    (record,) = caplog.records
    assert record.message == f"get_or_set_degraded: {record.step} failed: {record.reason}"


def test_an_invalid_lease_is_named_in_the_error(cache):
    with pytest.raises(kvclient.InvalidRequest, match="lease must be a positive"):
        cache.get_or_set("k", lambda: b"v", lease=0)


def test_the_value_is_returned_if_the_cluster_is_unreachable(nodes, cache):
    nodes.faults.append(REFUSE)
    cache.get.side_effect = cache.put.side_effect = kvclient.Unavailable("no node")
    assert cache.get_or_set("k", lambda: b"v") == b"v"


@pytest.mark.parametrize("key", [b"shop:", b"shop:".ljust(KEY_BYTES, b"k")], ids=len)
def test_a_right_for_the_prefix_of_a_key_covers_its_lock(nodes, cache, key):
    cache.get_or_set(key, lambda: b"v")
    (lock,) = nodes.keys
    user = User(name="shop", rights=(Right(Role.WRITE, "default", b"shop:"),))
    assert user.may(Role.WRITE, "default", lock.collection)
    assert len(lock.collection + lock.key) <= KEY_BYTES


def test_views_return_what_a_get_would_decode(cache):
    assert cache.as_text().get_or_set("text", lambda: "é") == "é"
    assert cache.as_json().get_or_set("pair", lambda: (1, 2)) == [1, 2]
    for compute in (lambda: None, pytest.fail):
        assert cache.as_json().get_or_set("null", compute) is None


@pytest.mark.parametrize("options", [{"ttl": -1}, {"lease": math.inf}, {"wait": -1}])
def test_invalid_arguments_are_rejected_before_anything_is_computed(cache, options):
    with pytest.raises(kvclient.InvalidRequest):
        cache.get_or_set("k", pytest.fail, **options)


def test_compute_must_be_a_function(cache):
    for keys in (cache, cache.as_text()):
        with pytest.raises(TypeError, match="compute must be a function"):
            keys.get_or_set("k", "value")
