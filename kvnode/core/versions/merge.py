"""The changes to a key's record: merging two replicas' states, applying a write, and pruning.

Each change starts from the causal rules of kvnode.core.versions.dvvset, and adds five others:

- A plain put (one without an explicit context) also supersedes versions with older timestamps.
- A version created by a touch (kvnode.core.versions.touch_note) is superseded together with the
  version that it renewed.
- Of the proposals of conditional writes (kvnode.core.versions.paxos_note), only the one with the
  highest ballot survives.
- A computed value of a cache (kvnode.core.versions.fills) yields to a write since its miss.
- A value type (kvnode.core.versions.types) has the last word on which of its versions survive.

Invariants:
- `sync` is commutative, associative and idempotent.
- `sync` merges votes, but never creates one.
- A put keeps the versions that it has not seen, apart from the older ones that a plain put
  supersedes.
"""

from __future__ import annotations

from collections.abc import Container

from kvnode.core.versions.dvvset import (
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    Version,
    Vote,
    assemble,
    covers,
    covers_all,
    find,
    find_write,
    join,
    survivors,
    with_event,
)
from kvnode.core.versions.fills import drop_invalidated
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.paxos_note import keep_highest_ballot
from kvnode.core.versions.record import Single
from kvnode.core.versions.touch_note import is_touched, keep_latest_touch, note_of
from kvnode.core.versions.types.table import includes, is_convergent, supersede

_new = tuple.__new__  # Builds a named tuple in half the time that its constructor takes.


def sync(left: Record, right: Record) -> Record:
    """Merge two replicas' records of one key.

    The result has the versions that neither record has superseded, and the union of both causal
    contexts.
    """
    kept = survivors(left, right)
    for side, other in ((left, right), (right, left)):
        for version in side.versions:
            if is_touched(version.extension) and _has_dropped_write(other, version):
                kept.pop(version.dot, None)
    if len(kept) > 1:
        keep_highest_ballot(kept)
        drop_invalidated(kept)
    held, votes = (*left.versions, *right.versions), (*left.votes, *right.votes)
    # Only a replica that has purged the key reports a context without any versions. That is the one
    # case in which a context supersedes the versions of a CRDT.
    if left.versions and right.versions:
        supersede(kept, held)
    if heirs := keep_latest_touch(kept, held):
        votes = tuple(Vote(owner, heirs.get(dot, dot)) for owner, dot in votes)
    return assemble(join(left.context, right.context), kept, votes)


def put(record: Record, version: Version, *, seen: Context, holds_all: bool = True) -> Record:
    """Return the coordinator's record after a client's write.

    Args:
        record: The coordinator's current record.
        version: The written version, with a new id (dot) from the coordinator.
        seen: The causal context that the client sent, from its session or from an earlier read.
        holds_all: Whether every earlier write of this key by the version's actor is in
            `record` or superseded. That is true on a replica, but a fallback node may have
            delivered and deleted some of those writes.
    """
    context = with_event(join(record.context, seen), version.dot, holds_all=holds_all)
    stamp, is_explicit = version.timestamp, version.is_explicit
    superseded = {
        old.write_id for old in record.versions if is_overwritten(old, stamp, seen, is_explicit)
    }
    kept = {old.dot: old for old in record.versions if old.write_id not in superseded}
    kept[version.dot] = version
    if len(kept) > 1:
        drop_invalidated(kept)
    supersede(kept, record.versions)
    return assemble(context, kept, record.votes)


def replaced_at_put(
    record: Record, timestamp: Timestamp, *, seen: Context, is_explicit: bool
) -> list[Version]:
    """Return the versions that a client's write supersedes at its coordinator, newest first."""
    replaced = [old for old in record.versions if is_overwritten(old, timestamp, seen, is_explicit)]
    return sorted(replaced, key=lambda old: old.timestamp, reverse=True)


def is_overwritten(old: Version, timestamp: int, seen: Context, is_explicit: bool) -> bool:
    """Return whether a client's write with this timestamp and context supersedes a version.

    Only a write without a client-supplied causal context supersedes by timestamp.
    """
    return (not is_explicit and old.timestamp < timestamp) or has_seen(seen, old)


def replaces(theirs: Single, mine: Single) -> bool:
    """Return whether `sync` keeps only the version and the context of `theirs`.

    If a touch has created that version, it must be a copy of the one in `mine`.
    """
    held = mine.context()
    if covers(held, _new(Dot, theirs[:2])) or not covers_all(theirs.context(), held):
        return False
    if theirs.type_tag or mine.type_tag:
        return theirs.type_tag == mine.type_tag and includes(theirs, mine)
    return True


def accept(mine: Record, theirs: Record, written: Dot) -> Record:
    """Return a replica's record after the replica receives a write directly from the coordinator.

    The two records are merged. A put without a client-supplied context also supersedes all versions
    with older timestamps on this replica. The merged context still covers those versions, so the
    record that is returned with the acknowledgement removes them on the coordinator too.
    """
    merged = sync(mine, theirs)
    version = survivor(merged, find(theirs, written))
    if version is None or len(merged.versions) == 1:
        return merged
    kept = {old.dot: old for old in merged.versions if not _postdates(version, old)}
    supersede(kept, merged.versions)
    return assemble(merged.context, kept, merged.votes)


def merge_hint(mine: Record, theirs: Record) -> Record:
    """Merge a hint from a fallback node into a replica's record, or into the result of a read.

    A hinted put without a client-supplied context supersedes versions with older timestamps, just
    as on direct delivery. Otherwise a write that reached only fallback nodes could lose to a value
    that was acknowledged long before that write began.
    """
    merged = sync(mine, theirs)
    if len(merged.versions) < 2:
        return merged
    dots = {version.dot for version in theirs.versions}
    hinted = [version for version in merged.versions if version.dot in dots]
    kept = {
        old.dot: old
        for old in merged.versions
        if not any(_postdates(version, old) for version in hinted)
    }
    supersede(kept, merged.versions)
    return assemble(merged.context, kept, merged.votes)


def prune(record: Record, losers: Container[Dot]) -> Record:
    """Remove the losing siblings of a conflict from a record.

    The record's context still covers the losers, so no hint, repair or delayed message can restore
    them.
    """
    kept = {version.dot: version for version in record.versions if version.dot not in losers}
    supersede(kept, record.versions)
    assert kept, "resolving a conflict must keep the winning version"
    return assemble(record.context, kept, record.votes)


def survivor(record: Record, version: Version | None) -> Version | None:
    """Return the record's current form of `version`, or None if the version has been superseded.

    The current form is the version itself, or a copy with a new expiry that a touch (a TTL update)
    has created.
    """
    if version is None:
        return None
    same = (one for one in record.versions if one.write_id == version.write_id)
    return next((one for one in same if one.dot == version.dot or is_touched(one.extension)), None)


def newest_rival(record: Record, written: Version) -> Timestamp:
    """Return the highest timestamp among the record's other writes that are at least as new as
    `written`, or 0 if there are none.

    A nonzero result means that a write which was acknowledged earlier may win over `written`. A
    surviving CRDT version, such as a counter's, counts as at least as new whatever its timestamp.
    """
    return max(
        (
            max(other.timestamp, written.timestamp)
            for other in record.versions
            if other.write_id != written.write_id
            and (other.timestamp >= written.timestamp or is_convergent(other))
        ),
        default=Timestamp(0),
    )


def has_seen(context: Context, version: Version) -> bool:
    """Return whether a causal context includes a version.

    A copy that a touch (a TTL update) created also counts as included if the context includes the
    original version.
    """
    return covers(context, version.dot) or (
        is_touched(version.extension) and covers(context, Dot(*note_of(version.extension)[:2]))
    )


def _postdates(version: Version, old: Version) -> bool:
    """Return whether `version` supersedes `old` by having a newer timestamp."""
    return is_overwritten(old, version.timestamp, NOTHING_SEEN, version.is_explicit)


def _has_dropped_write(record: Record, version: Version) -> bool:
    """Return whether a record has seen `version`, but no longer holds any version of the same
    write.

    If a touch (a TTL update) created `version`, having seen the original version counts too.
    """
    is_held = find(record, version.dot) or find_write(record, version.write_id)
    return not is_held and has_seen(record.context, version)
