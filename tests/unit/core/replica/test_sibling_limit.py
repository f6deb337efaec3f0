"""Tests for evicting excess siblings on a write and moving them to the conflict log."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.constants import SIBLINGS_KEPT
from kvnode.core.replica import sibling_limit
from kvnode.core.replica.conflict_log import ConflictLog, decode_entry
from kvnode.core.replica.sibling_limit import crowded_out
from kvnode.core.versions.duplicates import WriteIdentity, encode_replaced, identity_of
from kvnode.core.versions.dvvset import Context, Record, covers
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import decode
from kvproto.formats.mergeable import mergeable_id
from tests.support.core.replica import ReplicaRig
from tests.unit.core.builders import (
    KEY,
    SIBLINGS,
    context,
    dots,
    names,
    record,
    topology,
    version,
    write_id,
)


def crowd(count: int = SIBLINGS_KEPT) -> Record:
    """Return a record with `count` siblings, of which b1 is the oldest."""
    return record(*(version(f"b{n}", ms=n, is_explicit=True) for n in range(1, count + 1)))


def logged(owner: ReplicaRig) -> list[str]:
    entries = [decode_entry(*pair) for pair in owner.changed(Family.CONFLICT_LOG) if pair[1]]
    assert all(entry.rule.startswith("newer; the key had more") for entry in entries)
    return [names(entry.loser)[0] for entry in entries]


def roomy(held: Record) -> ReplicaRig:
    owner = ReplicaRig().holding(held)
    owner.replica.conflicts = ConflictLog(bytes_max=1 << 20)
    return owner


def test_counter_versions_are_never_evicted() -> None:
    counted = tuple(one._replace(type_tag=1) for one in crowd(SIBLINGS_KEPT + 2).versions)
    assert crowded_out(record(*counted), *dots("b10")) == ()


def test_versions_from_update_are_neither_evicted_nor_counted():
    updates = [version(f"c{n}", write_id=mergeable_id(write_id(f"c{n}"))) for n in range(1, 20)]
    assert crowded_out(record(*updates, *crowd().versions), *dots("b8")) == ()
    crowded = record(*updates, *crowd(SIBLINGS_KEPT + 1).versions)
    assert crowded_out(crowded, *dots("b9")) == dots("b1")


def test_oldest_siblings_beyond_the_limit_are_evicted() -> None:
    assert crowded_out(crowd(), *dots("b8")) == ()
    assert crowded_out(crowd(SIBLINGS_KEPT + 2), *dots("b10")) == dots("b1", "b2")


def test_incoming_write_is_not_evicted_even_if_it_is_the_oldest() -> None:
    assert crowded_out(crowd(SIBLINGS_KEPT + 1), *dots("b1")) == dots("b2")


def test_byte_limit_evicts_siblings_but_never_the_write_or_the_newest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sibling_limit, "SIBLINGS_KEPT_BYTES", 5)
    assert crowded_out(crowd(4), *dots("b3")) == dots("b1", "b2")
    assert crowded_out(crowd(2), *dots("b1")) == ()


def test_evicted_sibling_is_logged_in_the_same_batch_and_stays_covered() -> None:
    owner = roomy(crowd())
    local = owner.coordinate(ms=99, is_explicit=True)
    assert logged(owner) == ["b1"]
    held = owner.held()
    assert names(held) == ["a1", *(f"b{n}" for n in range(2, SIBLINGS_KEPT + 1))]
    assert covers(held.context, *dots("b1"))
    # The other replicas are still sent the evicted sibling, because each logs it itself.
    assert names(decode(KEY, local.encoded)) == ["a1", *names(crowd())]


def test_replica_sent_too_many_siblings_logs_the_excess_and_returns_no_record() -> None:
    theirs = sync(crowd(), record(version("c1", ms=99, is_explicit=True)))
    owner = roomy(crowd(3))
    reply = owner.write(theirs, "c1")
    assert reply.record == b""
    assert logged(owner) == ["b1"]
    assert names(owner.held())[-1] == "c1"
    assert len(owner.held().versions) == SIBLINGS_KEPT


def test_repair_evicts_no_siblings() -> None:
    owner = roomy(crowd(3))
    owner.write(crowd(SIBLINGS_KEPT + 3))
    assert len(owner.held().versions) == SIBLINGS_KEPT + 3
    assert logged(owner) == []


def test_already_superseded_write_evicts_no_siblings() -> None:
    owner = roomy(record(version("c2", ms=99, is_explicit=True)))
    theirs = sync(crowd(SIBLINGS_KEPT + 1), record(version("c1", is_explicit=True)))
    owner.write(theirs, "c1")
    assert len(owner.held().versions) == SIBLINGS_KEPT + 2
    assert logged(owner) == []


def test_sibling_evicted_by_another_replica_is_logged_but_an_overwritten_one_is_not() -> None:
    replaced = version("a1", ms=5, is_explicit=True)
    memory = encode_replaced(
        WriteIdentity(write_id("b9"), is_explicit=True), [identity_of(replaced)], ()
    )
    heir = version("b9", ms=9, is_explicit=True, extension=memory)
    theirs = record(*crowd().versions[1:], heir, seen=context("a1", "b9"))
    owner = roomy(record(*crowd(2).versions, replaced))
    owner.write(theirs)
    assert owner.held().versions == theirs.versions
    assert logged(owner) == ["b1"]


def test_no_sibling_is_evicted_if_the_conflict_log_is_full() -> None:
    owner = ReplicaRig().holding(crowd())
    owner.coordinate(ms=99, is_explicit=True)
    assert len(owner.held().versions) == SIBLINGS_KEPT + 1


def test_no_sibling_is_evicted_in_a_keyspace_that_keeps_siblings() -> None:
    owner = roomy(crowd())
    owner.replica.follow(topology(keyspaces=[replace(SIBLINGS, name="default")]))
    owner.coordinate(ms=99, is_explicit=True)
    assert len(owner.held().versions) == SIBLINGS_KEPT + 1


def test_newest_sibling_survives_when_replicas_apply_writes_in_different_orders() -> None:
    writes = [
        record(version(f"{actor}1", ms=n, is_explicit=True))
        for n, actor in enumerate("cdefghijklm")
    ]
    states = []
    for order in (writes, writes[::-1]):
        owner = roomy(record(version("a1", ms=-1), seen=Context({1: 1})))
        for write in order:
            owner.write(write, names(write)[0])
        states.append(owner.held())
    assert "m1" in names(sync(*states))
    assert len(sync(*states).versions) >= SIBLINGS_KEPT - 1
