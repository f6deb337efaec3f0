"""Applies the writes that replace a key's only version, which nearly all writes do.

The general path merges sets of siblings and votes, and takes several times as long. The functions
here only recognize the case in which one version remains. They have no rules of their own: the new
version, the context and the encoding come from the functions that the general path uses.

Invariant: each function returns the bytes that the general path would store, or None to leave the
write to that path. See docs/decisions/0017-fast-path-for-single-versions.md.
"""

from __future__ import annotations

from kvnode.core.constants import CONTEXT_ENTRIES_MAX
from kvnode.core.keys import StorageKey
from kvnode.core.versions.dvvset import (
    NOTHING_SEEN,
    Dot,
    Record,
    covers,
    covers_all,
    join,
    with_event,
)
from kvnode.core.versions.merge import replaces
from kvnode.core.versions.record import Single, encode_single, encode_vote, with_votes
from kvnode.core.versions.touch_note import is_touched, renews
from kvnode.core.writes.operation import ClientWrite


def apply_at_coordinator(
    write: ClientWrite, mine: Single | None, dot: Dot, vote: bytes, now_ms: int
) -> Single | None:
    """Return the coordinator's record after a client's write. `mine` is None for a new key.

    Raises:
        InvalidWrite: The operation cannot be applied to this record.
    """
    operation = write.operation
    old, context = (None, NOTHING_SEEN) if mine is None else (mine.version, mine.context)
    if write.seen is not NOTHING_SEEN and not covers_all(context, write.seen):
        # The client gets the new record's context, which must cover what the client has seen. Only
        # a put or a delete may supersede those writes.
        if not operation.is_plain:
            return None
        context = join(context, write.seen)
    context = with_event(context, dot, holds_all=True)
    if context.dots or len(context.vector) > CONTEXT_ENTRIES_MAX:
        return None
    if (version := operation.successor(write, old, dot, now_ms)) is None:
        return None
    votes = vote if mine is None or operation.casts_vote else mine.votes
    return encode_single(write.key, version, context, votes)


def with_read(key: StorageKey, mine: Single, read: Record) -> Single | None:
    """Merge the record that a read has returned, if that adds nothing but votes."""
    if len(read.versions) != 1 or not covers_all(mine.context, read.context):
        return None
    if mine.version != read.versions[0] and not _is_renewal(mine, read):
        return None
    return with_votes(key, mine, b"".join([encode_vote(vote.owner) for vote in read.votes]))


def _is_renewal(mine: Single, read: Record) -> bool:
    is_later = not covers(read.context, mine.version.dot)
    return is_later and renews(mine.version, read.versions[0])


def apply_at_replica(
    key: StorageKey, mine: Single | None, theirs: Single, vote: bytes
) -> Single | None:
    """Return a replica's record after a coordinator's write, to which it adds `vote`."""
    if (extension := theirs.version.extension) and is_touched(extension):
        return None
    return with_votes(key, theirs, vote) if mine is None or replaces(theirs, mine) else None


def apply_repair(key: StorageKey, mine: Single | None, theirs: Single) -> Single | None:
    """Return a replica's record after a repair that renews its version, as a touch does."""
    if mine is None or not renews(theirs.version, mine.version) or not replaces(theirs, mine):
        return None
    return with_votes(key, theirs, mine.votes)
