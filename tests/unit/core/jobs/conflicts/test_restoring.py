"""Tests for restoring conflict log entries: atomically, and only for keys the node replicates."""

from __future__ import annotations

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ConflictsRestored, Status
from kvnode.core.replica.conflict_log import ConflictLogEntry, encode_entry
from kvnode.core.settings import Limits
from tests.support.core.conflicts import entry
from tests.support.core.host import Host
from tests.unit.core.builders import owned_by, topology

ME = 1
MEMBERS = topology(5)
OWNED = owned_by(MEMBERS, ME, is_owner=True)


def said(owner: Host, *entries: ConflictLogEntry) -> bool:
    """Restore the entries and return the result, which must be held until the log is durable."""
    event = ConflictsRestored([*map(encode_entry, entries)], 7)
    out = owner.turn(event).out
    assert not (out.peers or out.held_peers or out.clients or out.held_clients)
    ((number, has_room),) = out.held_restored
    assert number == event.id
    return has_room


def test_entries_restored_repeatedly_are_logged_once() -> None:
    owner = Host(ME, MEMBERS, Limits())
    assert said(owner, entry(OWNED), entry(OWNED, ms=1), entry(OWNED))
    assert said(owner, entry(OWNED, ms=1))
    assert owner.conflict_log() == [entry(OWNED), entry(OWNED, ms=1)]
    assert owner.replica.conflicts.entries == 2


def test_restore_skips_entries_of_other_replicas_and_dropped_keyspaces() -> None:
    owner = Host(ME, MEMBERS, Limits())
    others = entry(owned_by(MEMBERS, ME, is_owner=False))
    assert said(owner, others, entry(encode_key("dropped", b"k")), entry(OWNED))
    assert owner.conflict_log() == [entry(OWNED)]


def test_restore_without_space_logs_nothing_and_reports_failure() -> None:
    small = Host(ME, MEMBERS, Limits(conflict_log_bytes=300))
    assert not said(small, entry(OWNED), entry(OWNED, ms=1))
    full = Host(ME, MEMBERS, Limits())
    full.replica.refuses = Status.REFUSED_FULL
    assert not said(full, entry(OWNED))
    assert small.conflict_log() == full.conflict_log() == []
