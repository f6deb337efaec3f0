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
    Version,
    covers,
    covers_all,
    join,
    with_event,
)
from kvnode.core.versions.merge import replaces
from kvnode.core.versions.record import (
    Encoded,
    Single,
    encode_single,
    encode_vote,
    merge_votes,
    with_votes,
)
from kvnode.core.versions.touch_note import is_touched, renews
from kvnode.core.writes.operation import ClientWrite


def apply_at_coordinator(
    write: ClientWrite, mine: Single | None, dot: Dot, votes: bytes, now_ms: int
) -> tuple[Version, Encoded] | None:
    """Return a client's version, and the coordinator's record with that version and these votes.

    `mine` is None for a new key.

    Raises:
        InvalidWrite: The operation cannot be applied to this record.
    """
    operation = write.operation
    old, context = (None, NOTHING_SEEN) if mine is None else (mine.version(), mine.context())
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
    return version, encode_single(write.key, version, context, votes)


def votes_after_read(mine: Single, read: Record) -> bytes | None:
    """Return the local votes merged with those of a read, if the read adds nothing else."""
    if len(read.versions) != 1 or not covers_all(mine.context(), read.context):
        return None
    version, found = mine.version(), read.versions[0]
    if version != found and (covers(read.context, version.dot) or not renews(version, found)):
        return None
    return merge_votes(mine.votes, b"".join([encode_vote(vote.owner) for vote in read.votes]))


def apply_at_replica(
    key: StorageKey, mine: Single | None, theirs: Single, vote: bytes
) -> Encoded | None:
    """Return a replica's record after a coordinator's write, to which it adds `vote`."""
    if theirs.extension_bytes and is_touched(theirs.extension()):
        return None
    if mine is not None and not replaces(theirs, mine):
        return None
    votes = merge_votes(theirs.votes, vote)
    return None if votes is None else with_votes(key, theirs, votes)


def apply_repair(key: StorageKey, mine: Single | None, theirs: Single) -> Encoded | None:
    """Return a replica's record after a repair that renews its version, as a touch does."""
    if mine is None or not renews(theirs.version(), mine.version()) or not replaces(theirs, mine):
        return None
    votes = merge_votes(theirs.votes, mine.votes)
    return None if votes is None else with_votes(key, theirs, votes)
