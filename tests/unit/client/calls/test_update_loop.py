"""Concurrent updates of one key, on an in-memory store that keeps siblings."""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from functools import partial

import pytest

from kvclient import DELETE, ExpiresAt
from kvclient._calls import validation
from kvclient._calls.update_loop import Change, Steps, merged_value, put_keeping_ttl, updated
from kvclient._routing import kinds
from kvclient._routing.operation import GET_EXPLAIN, PUT_EXPLICIT, Operation
from kvclient.errors import (
    InvalidRequest,
    PermissionDenied,
    Timeout,
    Unavailable,
    Uncertain,
    with_reason,
)
from kvproto import kv_pb2 as pb
from kvproto.formats.mergeable import mergeable_id
from kvproto.formats.reasons import Reason


class Key:
    """The siblings of one key, by version number. None is a tombstone."""

    def __init__(self) -> None:
        self.versions: dict[int, bytes | None] = {}
        self.write_ids = {}
        self.expiries = {}
        self.count = 0

    def finish(self, operation: Operation) -> None:
        if operation.is_put:
            assert operation.flags & PUT_EXPLICIT
            for number in json.loads(operation.context or b"[]"):
                self.versions.pop(number, None)
            self.count += 1
            assert operation.kind.is_mergeable
            operation.write_id = self.write_ids[self.count] = b"%d" % self.count
            self.expiries[self.count] = getattr(operation.ttl_ms, "expires_ms", 0)
            is_deletion = operation.kind is kinds.MERGEABLE_DELETE
            self.versions[self.count] = None if is_deletion else operation.value
            return
        live = {number: value for number, value in self.versions.items() if value is not None}
        operation.value = live[min(live)] if live else None
        operation.seen = json.dumps([*self.versions]).encode() if self.versions else b""
        operation.shown = operation.seen
        if len(self.versions) > 1 or operation.flags & GET_EXPLAIN:
            operation.detail = pb.Detail(
                siblings=[
                    pb.Sibling(
                        counter=number,
                        value=value or b"",
                        tombstone=value is None,
                        write_id=self.write_ids.get(number),
                        expires_ms=self.expiries.get(number),
                    )
                    for number, value in self.versions.items()
                ]
            )


def adding(item: str) -> Change:
    return lambda value: b",".join(sorted({*(value or b"").split(b","), item.encode()} - {b""}))


def union(values: Sequence[bytes]) -> bytes:
    return b",".join(sorted({item for value in values for item in value.split(b",") if item}))


def finished(key: Key, steps: Steps) -> bytes | None:
    try:
        while True:
            key.finish(next(steps))
    except StopIteration as done:
        return done.value


@pytest.mark.parametrize("seed", range(30))
def test_concurrent_updates_lose_no_change(seed: int) -> None:
    chance, key = random.Random(seed), Key()
    waiting = [updated("carts", "k", adding(f"i{i}"), merge=union) for i in range(5)]
    in_flight: list[tuple[Steps, Operation]] = []

    while waiting or in_flight:
        if waiting and chance.random() < 0.5:
            steps = waiting.pop()
        else:
            if not in_flight:
                continue
            steps, operation = in_flight.pop(chance.randrange(len(in_flight)))
            key.finish(operation)
        operation_after = next(steps, None)
        if operation_after is not None:
            in_flight.append((steps, operation_after))

    assert list(key.versions.values()) == [b"i0,i1,i2,i3,i4"] * len(key.versions)


def test_update_can_create_and_delete_a_key() -> None:
    key = Key()

    assert finished(key, updated("d", "k", adding("a"), merge=union)) == b"a"
    assert finished(key, updated("d", "k", lambda value: DELETE, merge=union)) is None
    assert list(key.versions.values()) == [None]


def test_update_keeps_a_value_that_is_concurrent_with_a_delete() -> None:
    key = Key()
    key.versions = {1: b"a", 2: None}
    key.count = 2

    assert finished(key, updated("d", "k", adding("b"), merge=union)) == b"a,b"
    assert list(key.versions.values()) == [b"a,b"]


def test_update_fails_if_the_siblings_are_too_large_to_be_returned() -> None:
    steps = updated("d", "k", adding("b"), merge=union)
    read = next(steps)
    read.detail = pb.Detail(siblings=[pb.Sibling(left_out=True), pb.Sibling()])

    with pytest.raises(InvalidRequest, match="2 concurrent values are together too large"):
        next(steps)


def result_of(steps):
    with pytest.raises(StopIteration) as done:
        next(steps)
    return done.value.value


def test_an_acknowledged_update_succeeds_if_the_read_after_its_write_fails():
    key, steps = Key(), updated("d", "k", adding("b"), merge=union)
    key.finish(next(steps))
    key.finish(next(steps))
    next(steps).error = Timeout("late")
    assert result_of(steps) == b"b"


def test_an_acknowledged_update_succeeds_if_the_write_of_its_merge_fails():
    key, steps = Key(), updated("carts", "k", adding("milk"), merge=union)
    key.finish(next(steps))
    key.finish(next(steps))
    key.versions[99] = b"eggs"
    key.finish(next(steps))
    next(steps).error = Unavailable("too few replicas")
    assert result_of(steps) == b"eggs,milk"


def crowded(kind):
    return with_reason(kind("refused"), Reason.TOO_MANY_SIBLINGS)


@pytest.mark.parametrize("error", [InvalidRequest, Uncertain])
def test_an_update_that_meets_the_sibling_limit_merges_its_value_with_the_siblings(error):
    key, changes = Key(), []
    steps = updated("d", "k", lambda old: changes.append(old) or b"milk", merge=union)
    key.finish(next(steps))
    key.versions, key.count = {1: b"eggs", 2: b"figs"}, 2
    next(steps).error = crowded(error)
    assert finished(key, steps) == b"eggs,figs,milk"
    assert (list(key.versions.values()), changes) == ([b"eggs,figs,milk"], [None])


def test_an_update_stays_uncertain_if_its_second_write_is_refused():
    key, steps = Key(), updated("d", "k", adding("milk"), merge=union)
    for error in (crowded(Uncertain), Unavailable("too few replicas")):
        key.finish(next(steps))
        next(steps).error = error
    with pytest.raises(Uncertain):
        next(steps)


def test_an_update_leaves_the_merging_to_a_client_that_has_replaced_its_write():
    key, steps = Key(), updated("carts", "k", adding("milk"), merge=union)
    key.finish(next(steps))
    key.finish(next(steps))
    key.versions = {98: b"figs,milk", 99: b"eggs"}
    key.finish(next(steps))
    assert result_of(steps) == b"eggs,figs,milk"


@pytest.mark.parametrize("r", [None, 1])
def test_an_update_with_a_read_quorum_writes_nothing_if_its_read_fails(r):
    steps = updated("d", "k", adding("b"), merge=union, r=r)
    read = next(steps)
    assert read.quorum == (r or 0)
    read.error = Unavailable("too few replicas")
    with pytest.raises(Unavailable):
        next(steps)


@pytest.mark.parametrize(
    ("failed_reads", "siblings"), [(0, [b"a,b"]), (1, [b"a,b"]), (2, [b"a", b"b"])]
)
@pytest.mark.parametrize("keep_ttl", [False, True])
def test_an_update_with_r_0_changes_as_much_as_it_can_read(failed_reads, siblings, keep_ttl):
    key = Key()
    finished(key, updated("d", "k", adding("a"), merge=union))
    steps = updated("d", "k", adding("b"), merge=union, r=0, keep_ttl=keep_ttl)
    for _ in range(failed_reads):
        next(steps).error = Unavailable("too few replicas")
    assert finished(key, steps) == siblings[-1]
    assert list(key.versions.values()) == siblings


def test_every_request_of_an_update_has_its_consistency_level():
    key, levels = Key(), []
    for operation in updated("d", "k", adding("b"), merge=union, r=0, consistency="each"):
        levels.append(operation.consistency)
        key.finish(operation)
    assert levels == ["each"] * 3


@pytest.mark.parametrize("result", [None, DELETE])
def test_an_update_with_r_0_does_not_report_the_absence_of_a_key_that_it_could_not_read(result):
    steps = updated("d", "k", lambda _: result, merge=union, r=0)
    for _ in range(2):
        next(steps).error = Unavailable("too few replicas")
    with pytest.raises(Unavailable):
        next(steps)


def test_an_update_with_r_0_writes_nothing_if_it_may_not_read():
    steps = updated("d", "k", adding("b"), merge=union, r=0)
    next(steps).error = PermissionDenied("no read right")
    with pytest.raises(PermissionDenied):
        next(steps)


@pytest.mark.parametrize(
    ("r", "error"), [(-1, InvalidRequest), (False, TypeError), (0.0, TypeError)]
)
def test_an_update_rejects_an_invalid_r(r, error):
    with pytest.raises(error):
        updated("d", "k", adding("b"), merge=union, r=r)


def test_siblings_too_large_to_merge_after_the_change_are_uncertain_and_not_unapplied():
    key, steps = Key(), updated("carts", "k", adding("milk"), merge=union)
    key.finish(next(steps))
    key.finish(next(steps))
    next(steps).detail = pb.Detail(siblings=[pb.Sibling(left_out=True), pb.Sibling()])
    with pytest.raises(Uncertain, match="too large"):
        next(steps)


def test_a_put_that_keeps_the_ttl_writes_nothing_if_its_read_fails():
    steps = put_keeping_ttl(validation.put("carts", "k", b"v", None))
    next(steps).error = Timeout("late")
    with pytest.raises(Timeout):
        next(steps)


@pytest.mark.parametrize(
    ("write_id", "timestamp", "winner", "merged"),
    [
        pytest.param(bytes(16), 1, None, None, id="an older put that lost"),
        pytest.param(bytes(16), 1, b"v", b"v", id="an older put that won"),
        pytest.param(bytes(16), 3, None, b"v", id="a newer put"),
        pytest.param(mergeable_id(bytes(16)), 1, None, b"v", id="an update"),
    ],
)
def test_a_merge_leaves_out_only_a_put_that_lost_to_a_newer_delete(
    write_id, timestamp, winner, merged
):
    read = Operation("d", b"k", kinds.GET)
    value = pb.Sibling(value=b"v", timestamp=timestamp, write_id=write_id)
    read.value = winner
    read.detail = pb.Detail(siblings=[value, pb.Sibling(tombstone=True, timestamp=2)])
    assert merged_value(read, union) == merged


def test_an_update_that_cannot_read_the_crowded_key_reports_why_the_read_failed():
    key, steps = Key(), updated("d", "k", adding("milk"), merge=union)
    key.finish(next(steps))
    next(steps).error = crowded(InvalidRequest)
    next(steps).error = Timeout("the deadline passed")
    with pytest.raises(Timeout):
        next(steps)


def test_the_error_for_a_full_value_recommends_a_hash():
    steps = updated("d", "k", lambda _: bytes(validation.VALUE_BYTES + 1), merge=union)
    with pytest.raises(InvalidRequest, match=r"hash\(key\)"):
        finished(Key(), steps)


SOON, LATER = 4_000_000_000_000, 4_100_000_000_000


def written_ttls(key, steps):
    ttls = []
    for operation in steps:
        key.finish(operation)
        ttls += [operation.ttl_ms] * operation.is_put
    return ttls


@pytest.mark.parametrize(
    ("options", "when_created", "when_changed"),
    [
        ({}, 0, ExpiresAt(SOON)),
        ({"r": 0}, 0, ExpiresAt(SOON)),
        ({"ttl": 60}, 60_000, 60_000),
        ({"ttl": 60, "keep_ttl": True}, 60_000, ExpiresAt(SOON)),
    ],
)
def test_an_update_keeps_the_expiry_unless_it_is_given_a_ttl(options, when_created, when_changed):
    key, update = Key(), partial(updated, "d", "k", adding("a"), merge=union, **options)
    assert written_ttls(key, update()) == [when_created]  # 0 is the keyspace's default.
    key.expiries[1] = SOON
    assert written_ttls(key, update()) == [when_changed]


def test_an_update_without_a_quorum_keeps_the_expiry_that_one_node_has():
    key = Key()
    finished(key, updated("d", "k", adding("a"), merge=union, ttl=ExpiresAt(SOON)))
    steps = updated("d", "k", adding("b"), merge=union, r=0)
    next(steps).error = Unavailable("too few replicas")
    assert written_ttls(key, steps) == [ExpiresAt(SOON)]


def test_the_write_that_merges_concurrent_updates_keeps_their_latest_expiry():
    key = Key()
    finished(key, updated("d", "k", adding("a"), merge=union, ttl=ExpiresAt(SOON)))
    steps = updated("d", "k", adding("b"), merge=union)
    key.finish(next(steps))
    finished(key, updated("d", "k", adding("c"), merge=union, ttl=ExpiresAt(LATER)))
    assert written_ttls(key, steps) == [ExpiresAt(SOON), ExpiresAt(LATER)]


def test_a_merge_that_returns_nothing_does_not_delete_a_crowded_key():
    key = Key()
    finished(key, updated("d", "k", adding("a"), merge=union))
    steps = updated("d", "k", adding("b"), merge=lambda _: None)
    key.finish(next(steps))
    next(steps).error = crowded(InvalidRequest)
    with pytest.raises(TypeError):
        finished(key, steps)
    assert [*key.versions.values()] == [b"a"]


def test_a_merge_that_returns_nothing_after_the_change_was_written_is_uncertain():
    key, steps = Key(), updated("d", "k", adding("b"), merge=lambda _: None)
    key.finish(next(steps))
    finished(key, updated("d", "k", adding("a"), merge=union))
    with pytest.raises(Uncertain):
        finished(key, steps)
    assert [*key.versions.values()] == [b"a", b"b"]


def test_a_put_asks_its_coordinator_to_keep_only_the_expiry_of_a_value_that_it_has_found():
    kept = []
    for value in (b"v", None):
        steps = put_keeping_ttl(validation.put("carts", "k", b"new", None, ttl=5))
        read = next(steps)
        read.value, read.detail = value, pb.Detail(siblings=[pb.Sibling(expires_ms=9, won=True)])
        kept.append(next(steps).kind.keeps_expiry)
    assert kept == [True, False]
