"""`get_or_set`: waiting, taking over and degrading, on the test's own clock."""

from __future__ import annotations

import math
from collections import deque
from contextvars import Context, copy_context
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import kvclient
from kvclient._api import cache_miss, caching, lease
from kvclient._routing.conditional import ConditionalOperation
from kvclient.bounds import KEY_BYTES, VALUE_BYTES
from kvnode.core.ring.rights import Right, Role, User
from kvproto.formats.reserved import LOCK_WRITE_MARK
from tests.support.fakes.registers import LOSE_RESPONSE, REFUSE, START_MS, Registers


class Nodes(Registers):
    """Adds plain reads and writes. A key's context is the number of its latest write."""

    max_skew_ms, topology = 60_000, SimpleNamespace(cluster_id=b"c", generations={"default": 1})

    def __init__(self):
        super().__init__()
        self.records, self.operations = {}, []
        self.answered = math.inf
        """How many requests get a response. The others time out."""
        self.before_get = deque()

    def local_region(self, _keyspace):
        return ""

    def wall_ms(self):
        return START_MS + round(self.now * 1000)

    def write(self, key, value):
        self.records[key] = value, b"%d" % next(self._stamps), self.wall_ms() << 16

    def finish(self, operation, timeout, session, *, as_stored=False):
        self.operations.append(operation)
        if len(self.operations) > self.answered:
            self.now += timeout or self.timeout_s
            operation.error = (kvclient.Uncertain if operation.is_put else kvclient.Timeout)("late")
        elif isinstance(operation, ConditionalOperation):
            super().finish(operation, timeout, session)
        elif operation.is_put:
            self.write(operation.key, operation.value)
        else:
            if self.before_get:
                self.before_get.popleft()()
            record = self.records.get(operation.key, (None, b"", 0))
            operation.value, operation.seen, operation.timestamp = record


@pytest.fixture
def nodes(monkeypatch):
    made = Nodes()
    for module in (lease, cache_miss):
        monkeypatch.setattr(module, "_now", lambda: made.now)
        monkeypatch.setattr(module, "Repeater", Mock())  # Nothing runs in the background.
    monkeypatch.setattr(caching, "monotonic", lambda: made.now)
    for module in (lease, caching):
        monkeypatch.setattr(module, "sleep", made.sleep)
    return made


@pytest.fixture
def cache(nodes):
    return kvclient.Keyspace(nodes, "default", None)


def watch(nodes, seconds):
    """Let time pass, and run the background reads of the latest miss."""
    (step, pause_s), until = cache_miss.Repeater.call_args.args, nodes.now + seconds
    while pause_s is not None and nodes.now + pause_s <= until:
        nodes.sleep(pause_s)
        pause_s = step()
    nodes.now = until


def test_a_hit_neither_computes_nor_locks(nodes, cache):
    nodes.write(b"k", b"")
    assert cache.get_or_set("k", pytest.fail) == b""
    assert len(nodes.operations) == 1


def test_a_value_stored_just_before_the_lock_was_taken_is_not_computed_again(nodes, cache):
    nodes.before_get.extend([lambda: None, lambda: nodes.write(b"k", b"theirs")])
    assert cache.get_or_set("k", pytest.fail) == b"theirs"


def test_the_lock_is_marked_as_one(nodes, cache):
    cache.get_or_set("k", lambda: b"v")
    assert nodes.operations[1].write_id.startswith(LOCK_WRITE_MARK)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_computation_that_outlasts_tombstones_is_stored_unless_deleted(nodes, cache, is_deleted):
    def compute():
        for _ in range(10):
            watch(nodes, 30)
            nodes.records.clear()
            if is_deleted and nodes.now == 30:
                nodes.write(b"k", None)
        return b"v"

    nodes.write(b"k", None)
    assert cache.get_or_set("k", compute) == b"v"
    assert cache.get("k") == (None if is_deleted else b"v")


def test_a_result_is_not_stored_if_a_tombstone_may_have_come_and_gone(nodes, cache):
    assert cache.get_or_set("k", lambda: nodes.sleep(30) or b"v") == b"v"
    assert cache.get("k") is None


def test_a_waiter_computes_once_two_other_callers_have_stored_nothing(nodes, cache, monkeypatch):
    cache.get_or_set("k", lambda: b"v")
    nodes.records.clear()
    (name,) = nodes.keys

    def hand_over(seconds=0):
        nodes.sleep(seconds)
        holder = b"caller %d waiters:" % nodes.now
        nodes.keys[name] = nodes.keys[name]._replace(value=holder)

    hand_over()
    monkeypatch.setattr(caching, "sleep", hand_over)
    assert cache.get_or_set("k", lambda: b"mine") == cache.get("k") == b"mine"
    assert nodes.now == pytest.approx(2.3, abs=0.3)


@pytest.mark.parametrize("answered", range(7))
def test_an_outage_at_any_step_costs_one_timeout(nodes, cache, answered):
    nodes.answered = answered
    assert cache.get_or_set("k", lambda: b"v", ttl=60, timeout=2) == b"v"
    assert nodes.now == pytest.approx(2)


@pytest.mark.parametrize("error", [ValueError(), kvclient.Unavailable("a"), kvclient.LockLost("b")])
def test_an_error_of_compute_is_raised_and_frees_the_lock(nodes, cache, error):
    with pytest.raises(type(error)):
        cache.get_or_set("k", Mock(side_effect=error))
    assert [each.value for each in nodes.keys.values()] == [None]
    assert cache.get("k") is None


def test_a_waiter_takes_over_after_the_lease_and_the_late_caller_keeps_its_value(nodes, cache):
    def stalled():
        assert Context().run(cache.get_or_set, "k", lambda: b"new") == b"new"
        return b"stale"

    assert cache.get_or_set("k", stalled, lease=3) == cache.get("k") == b"new"
    assert nodes.now == pytest.approx(3, abs=0.3)


def test_a_value_that_outlasts_its_lease_is_stored_if_the_key_is_still_absent(nodes, cache):
    assert cache.get_or_set("k", lambda: nodes.sleep(20) or b"v") == cache.get("k") == b"v"


def test_a_waiter_computes_when_its_wait_runs_out(nodes, cache):
    def other_caller():
        return Context().run(cache.get_or_set, "k", lambda: b"v", wait=2)

    assert cache.get_or_set("k", other_caller) == b"v"
    assert nodes.now == pytest.approx(2)


@pytest.mark.parametrize(
    "faults", [[REFUSE], [LOSE_RESPONSE, REFUSE, REFUSE], [None, *[REFUSE] * 9]]
)
def test_the_value_is_computed_and_stored_without_a_majority(nodes, cache, faults, caplog):
    nodes.faults.extend(faults)
    assert cache.get_or_set("k", lambda: b"v") == cache.get("k") == b"v"
    (record,) = caplog.records
    assert record.message.startswith(f"get_or_set_degraded: {record.step} failed for 'k' in")
    assert record.message.endswith(record.reason)


def test_an_invalid_lease_is_named_in_the_error(cache):
    with pytest.raises(kvclient.InvalidRequest, match="lease must be a positive"):
        cache.get_or_set("k", lambda: b"v", lease=0)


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


def test_a_value_in_another_format_is_replaced_with_one_warning(nodes, cache, caplog):
    nodes.write(b"k", b"\x80pickle")
    assert cache.as_json().get_or_set("k", lambda: 1) == 1
    assert cache.get("k") == b"1"
    assert [each.step for each in caplog.records] == ["decode"]


@pytest.mark.parametrize(("written", "result"), [(None, 1), (b"2", 2), (b"\x80", 1)])
def test_replacing_a_value_in_another_format_undoes_no_write(nodes, cache, written, result):
    nodes.write(b"k", b"\x80")
    assert cache.as_json().get_or_set("k", lambda: nodes.write(b"k", written) or 1) == result
    assert cache.get("k") == written


@pytest.mark.parametrize("result", [{1, 2}, math.nan, "\ud800"], ids=ascii)
def test_a_result_that_cannot_be_encoded_raises_and_frees_the_lock(nodes, cache, result):
    for keys in (cache, cache.as_text(), cache.as_json()):
        with pytest.raises((TypeError, kvclient.InvalidRequest)):
            keys.get_or_set("k", lambda: result)
        assert [each.value for each in nodes.keys.values()] == [None]
    assert cache.get("k") is None


def test_a_result_of_none_raises_unless_the_view_can_cache_it(cache):
    for keys in (cache, cache.as_text()):
        with pytest.raises(TypeError, match="as_json"):
            keys.get_or_set("k", lambda: None)


def test_a_result_above_the_largest_value_is_returned_with_a_warning(cache, caplog):
    assert len(cache.get_or_set("k", lambda: bytes(VALUE_BYTES + 1))) == VALUE_BYTES + 1
    assert [each.step for each in caplog.records] == ["store"]


def test_a_computation_that_requests_its_own_key_does_not_wait(nodes, cache):
    view = kvclient.Keyspace(nodes, "default", None).as_text()
    result = cache.get_or_set("k", lambda: view.get_or_set("k", lambda: "in").encode() + b"-out")
    assert result == cache.get("k") == b"in-out"
    assert nodes.now == 0


def test_a_task_that_outlives_a_computation_stores_its_own_result(nodes, cache):
    contexts = []
    cache.get_or_set("k", lambda: contexts.append(copy_context()) or b"old")
    nodes.write(b"k", None)
    assert contexts[0].run(cache.get_or_set, "k", lambda: b"new") == cache.get("k") == b"new"


def test_a_lost_lock_is_logged_only_if_its_lease_ran_out(nodes, cache, caplog):
    cache.get_or_set("flushed", lambda: nodes.keys.clear() or b"v")
    assert not caplog.records
    cache.get_or_set("slow", lambda: nodes.sleep(20) or b"v")
    assert [each.step for each in caplog.records] == ["release"]


def test_an_async_codec_is_refused(nodes, cache):
    async def convert(value):
        return value

    with pytest.raises(TypeError, match="plain functions"):
        cache.as_codec(convert, bytes).get_or_set("k", lambda: b"v")
    nodes.write(b"k", b"v")
    with pytest.raises(TypeError, match="plain functions"):
        cache.as_codec(bytes, convert).get("k")
