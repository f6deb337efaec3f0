"""Tests for restoring conflict log entries: atomically, and only for keys the node replicates."""

from __future__ import annotations

from kvnode.core.conflicts.restoring import restore
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages import ConflictsRestored, Outbox, Status
from kvnode.core.replica.conflict_log import ConflictLogEntry, alone, encode_entry
from kvnode.core.settings import Limits
from tests.support.settlers import Owner
from tests.unit.core.builders import WALL_MS, dot, owned_by, stamp, topology, version

ME = 1
MEMBERS = topology(5)
OWNED = owned_by(MEMBERS, ME, is_owner=True)


def entry(key: StorageKey = OWNED, ms: int = 0) -> ConflictLogEntry:
    loser = alone(version("b1", key=key))
    return ConflictLogEntry(WALL_MS + ms, key, dot("a1"), stamp(1), "most votes: 2 to 1", loser)


def said(owner: Owner, *entries: ConflictLogEntry) -> bool:
    """Restore the entries and return the result, which must be held until the log is durable."""
    event = ConflictsRestored([*map(encode_entry, entries)], 7)
    out = owner.turn(lambda out: restore(owner.replica, event, out), WALL_MS)
    assert out == Outbox(held_restored=out.held_restored)
    ((number, has_room),) = out.held_restored
    assert number == event.id
    return has_room


def test_entries_restored_repeatedly_are_logged_once() -> None:
    owner = Owner(ME, MEMBERS, Limits())
    assert said(owner, entry(), entry(ms=1), entry())
    assert said(owner, entry(ms=1))
    assert owner.log() == [entry(), entry(ms=1)]
    assert owner.replica.conflicts.entries == 2


def test_restore_skips_entries_of_other_replicas_and_dropped_keyspaces() -> None:
    owner = Owner(ME, MEMBERS, Limits())
    others = entry(owned_by(MEMBERS, ME, is_owner=False))
    assert said(owner, others, entry(encode_key("dropped", b"k")), entry())
    assert owner.log() == [entry()]


def test_restore_without_space_logs_nothing_and_reports_failure() -> None:
    small = Owner(ME, MEMBERS, Limits(conflict_log_bytes=300))
    assert not said(small, entry(), entry(ms=1))
    full = Owner(ME, MEMBERS, Limits())
    full.replica.refuses = Status.REFUSED_FULL
    assert not said(full, entry())
    assert small.log() == full.log() == []
