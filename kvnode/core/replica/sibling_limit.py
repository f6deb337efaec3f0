"""Limits the siblings of a key by moving the oldest to the conflict log.

A read-modify-write replaces only the versions that its read returned, and leaves the losing
siblings. A key that many clients update therefore keeps gaining siblings, and its replicas never
agree for long enough to resolve the conflict permanently. So each replica keeps only a few siblings
when it accepts a write, and moves the other siblings to the conflict log in the same batch. A
replica also logs a version that it drops because another replica has removed the version in this
way.

The versions of mergeable writes must stay, so their number is limited when they are written.

Invariants:
- The newest version and the write itself are always kept, so owners that receive writes in
  different orders never drop a version that the others rely on.
- Nothing is removed if the conflict log is full.
- Versions of a convergent type or of a mergeable write are never removed, and nothing is removed in
  a keyspace whose clients merge siblings.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from kvnode.core.base.batch import WriteBatch
from kvnode.core.constants import SIBLINGS_KEPT, SIBLINGS_KEPT_BYTES, SIBLINGS_MAX
from kvnode.core.keys import StorageKey, keyspace_of
from kvnode.core.replica.conflict_log import ConflictLog, entry_of
from kvnode.core.replica.record_store import RecordLimitExceeded
from kvnode.core.ring.topology import Keyspace, Resolve, Topology
from kvnode.core.versions.duplicates import has_replaced, identity_of
from kvnode.core.versions.dvvset import Dot, Record, Version, find, find_write
from kvnode.core.versions.hlc import wall_ms
from kvnode.core.versions.merge import prune
from kvnode.core.versions.paxos_note import is_proposal
from kvnode.core.versions.record_size import fits, measure
from kvnode.core.versions.resolve import losers_to, rule_for
from kvnode.core.versions.types.table import is_convergent
from kvproto.formats.mergeable import is_mergeable

CROWDED_OUT = "newer; the key had more concurrent versions than are kept"
REPLACED_CONDITIONALLY = "a conditional call took the winning value as the current one"


class Owner(Protocol):
    """The attributes of `Replica` that are needed to move siblings to the conflict log."""

    topology: Topology
    conflicts: ConflictLog
    batch: WriteBatch


def check_share(record: Record, written: Version, keyspace: Keyspace) -> None:
    """Refuse a mergeable put that leaves more siblings than this coordinator's share of the limit.

    Every replica may coordinate such puts at the same time, and so may a fallback node. The merge
    of all their records must still fit in one record, or the replicas would refuse each other's
    writes. The refused client merges the siblings, and writes again.

    Raises:
        RecordLimitExceeded: `record`, which includes `written`, has too many siblings.
    """
    share = max(SIBLINGS_KEPT, SIBLINGS_MAX // (keyspace.copies + 1))
    if len(record.versions) > share and is_mergeable(written.write_id) and not written.is_tombstone:
        raise RecordLimitExceeded(measure(record))


def limit_siblings(owner: Owner, key: StorageKey, record: Record, written: Version) -> Record:
    """Return the record to store for a write, after moving the siblings that exceed the per-key
    limit to the conflict log.

    Returns `record` itself if all siblings are kept.
    """
    if len(record.versions) < 2 or not (gone := crowded_out(record, written.dot)):
        return record
    if find(record, written.dot) is None:
        return record  # The write was already superseded, so it adds no sibling.
    if not _decides(owner, key) or not fits(record):
        return record
    is_logged = _log(owner, key, record, gone, written)
    return prune(record, gone) if is_logged else record


def log_given_up(owner: Owner, key: StorageKey, mine: Record, theirs: Record, left: Record) -> None:
    """Copy to the conflict log the local siblings that another replica has removed to stay within
    the sibling limit, and that a merge therefore drops here too.

    `left` is the result of merging `mine` and `theirs`. A version is not logged if `theirs` lists
    it as replaced by a later write.
    """
    if len(theirs.versions) < SIBLINGS_KEPT or not _decides(owner, key):
        return
    newest_plain = max((one.timestamp for one in theirs.versions if not one.is_explicit), default=0)
    gone = [
        one.dot
        for one in mine.versions
        if one.timestamp >= newest_plain
        and _may_be_crowded_out(one)
        and find(left, one.dot) is None
        and find_write(left, one.write_id) is None
        and not has_replaced(theirs, identity_of(one))
    ]
    if gone:
        winner = max(left.versions, key=_age)
        _log(owner, key, mine._replace(versions=(*mine.versions, winner)), gone, winner)


def log_losers(owner: Owner, key: StorageKey, record: Record, winner: Version, now_ms: int) -> None:
    """Copy to the conflict log the losing plain writes that a conditional write is replacing.

    The conditional write goes ahead even if the log is full.
    """
    plain = [one.dot for one in record.versions if not is_proposal(one.extension)]
    if gone := [dot for dot in losers_to(winner, record, now_ms) if dot in plain]:
        _log(owner, key, record, gone, winner, REPLACED_CONDITIONALLY)


def crowded_out(record: Record, written: Dot) -> tuple[Dot, ...]:
    """Return the ids (dots) of the oldest siblings that must be removed to bring a record within
    the limits on the number and total size of siblings.

    The newest version and the version `written` are never included. The versions of mergeable
    writes do not count towards the limits.
    """
    counted = [version for version in record.versions if not is_mergeable(version.write_id)]
    count, size = len(counted), sum(len(version.value) for version in counted)
    gone = []
    for version in sorted(record.versions, key=_age)[:-1]:
        if count <= SIBLINGS_KEPT and size <= SIBLINGS_KEPT_BYTES:
            break
        if version.dot != written and _may_be_crowded_out(version):
            gone.append(version.dot)
            count, size = count - 1, size - len(version.value)
    return tuple(gone)


def _may_be_crowded_out(version: Version) -> bool:
    return not (is_convergent(version) or is_mergeable(version.write_id))


def _log(
    owner: Owner,
    key: StorageKey,
    record: Record,
    gone: Sequence[Dot],
    winner: Version,
    rule: str = CROWDED_OUT,
) -> bool:
    """Add versions of a record to the conflict log. Return whether all of them fit."""
    # Use the winner's timestamp, so that all replicas give the conflict log entry the same time.
    time_ms = wall_ms(winner.timestamp)
    entries = [
        entry_of(record, key, time_ms=time_ms, winner=winner.dot, loser=dot, rule=rule)
        for dot in gone
    ]
    return owner.conflicts.add(owner.batch, entries)


def _decides(owner: Owner, key: StorageKey) -> bool:
    """Return whether the cluster picks the winner of this key's conflicts, instead of returning all
    siblings for clients to merge.
    """
    keyspace = owner.topology.stored(keyspace_of(key))
    return keyspace is not None and rule_for(keyspace, key) is not Resolve.SIBLINGS


def _age(version: Version) -> tuple[int, Dot]:
    return version.timestamp, version.dot
