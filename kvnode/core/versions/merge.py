"""The changes to a key's record: merging two replicas' states, applying a write, and pruning.

Each change starts from the causal rules of kvnode.core.versions.dvvset, and adds three others:

- A plain put (one without an explicit context) also supersedes versions with older timestamps.
- A version created by a touch (kvnode.core.versions.touch_note) is superseded together with the
  version that it renewed.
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
    Context,
    Dot,
    Record,
    Version,
    Vote,
    assemble,
    covers,
    find,
    find_write,
    join,
    survivors,
    with_event,
)
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.touch_note import is_touched, keep_latest_touch, note_of
from kvnode.core.versions.types.table import is_convergent, supersede


def sync(left: Record, right: Record) -> Record:
    """Return the join of two states: the versions that neither has superseded, under the joined
    context.
    """
    kept = survivors(left, right)
    for side, other in ((left, right), (right, left)):
        for version in side.versions:
            if is_touched(version.extension) and _has_dropped_write(other, version):
                kept.pop(version.dot, None)
    held, votes = (*left.versions, *right.versions), (*left.votes, *right.votes)
    supersede(kept, held)
    if heirs := keep_latest_touch(kept, held):
        votes = tuple(Vote(owner, heirs.get(dot, dot)) for owner, dot in votes)
    return assemble(join(left.context, right.context), kept, votes)


def put(record: Record, version: Version, *, seen: Context, holds_all: bool = True) -> Record:
    """Return the coordinator's state after a client's write.

    Args:
        record: The coordinator's current state.
        version: The write, with a new dot from the coordinator.
        seen: The writer's session context or explicit context.
        holds_all: Whether every earlier write of this key by this actor is stored here or
            superseded. That is true on a replica, but a fallback node may have handed some off.
    """
    context = with_event(join(record.context, seen), version.dot, holds_all=holds_all)
    superseded = {
        old.write_id for old in record.versions if has_seen(seen, old) or _postdates(version, old)
    }
    kept = {old.dot: old for old in record.versions if old.write_id not in superseded}
    kept[version.dot] = version
    supersede(kept, record.versions)
    return assemble(context, kept, record.votes)


def replaced_at_put(
    record: Record, timestamp: Timestamp, *, seen: Context, is_explicit: bool
) -> list[Version]:
    """Return the versions that a client's write supersedes at its coordinator, newest first."""
    replaced = [
        old
        for old in record.versions
        if has_seen(seen, old) or (not is_explicit and old.timestamp < timestamp)
    ]
    return sorted(replaced, key=lambda old: old.timestamp, reverse=True)


def accept(mine: Record, theirs: Record, written: Dot) -> Record:
    """Return a replica's state after it receives a write directly from the coordinator.

    The two states are merged. A put without an explicit context also supersedes all versions with
    older timestamps on this replica. The merged context still covers them, so the state that is
    returned with the acknowledgement removes them on the coordinator too.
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

    A put without an explicit context in the hint supersedes versions with older timestamps, as it
    would have if it had arrived directly. Otherwise a write that reached only fallback nodes would
    lose to a value that was acknowledged long before it began.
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

    The record's context still covers them, so no hint, repair or delayed message can restore them.
    """
    kept = {version.dot: version for version in record.versions if version.dot not in losers}
    supersede(kept, record.versions)
    assert kept, "settling keeps the winner"
    return assemble(record.context, kept, record.votes)


def survivor(record: Record, version: Version | None) -> Version | None:
    """Return the version if the record still holds it, or its copy with a new expiry if a touch (a
    TTL update) has replaced it. Otherwise return None.
    """
    if version is None:
        return None
    same = (one for one in record.versions if one.write_id == version.write_id)
    return next((one for one in same if one.dot == version.dot or is_touched(one.extension)), None)


def newest_rival(record: Record, written: Version) -> Timestamp:
    """Return the highest timestamp among the record's other writes that are at least as new as
    `written`, or 0 if there are none.

    A nonzero result means that a write which was acknowledged earlier may win over this one. A
    convergent version that the put had not seen counts as such a write, whatever its timestamp.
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
    """Return whether `context` covers a version.

    A version that a touch (a TTL update) created also counts as covered if its original is.
    """
    return covers(context, version.dot) or (
        is_touched(version.extension) and covers(context, Dot(*note_of(version.extension)[:2]))
    )


def _postdates(version: Version, old: Version) -> bool:
    """Return whether `version` supersedes `old` by having a newer timestamp.

    Only a write without an explicit context does so.
    """
    return not version.is_explicit and old.timestamp < version.timestamp


def _has_dropped_write(record: Record, version: Version) -> bool:
    """Return whether a record has seen a version or its original, and no longer holds any version
    of that write.
    """
    is_held = find(record, version.dot) or find_write(record, version.write_id)
    return not is_held and has_seen(record.context, version)
