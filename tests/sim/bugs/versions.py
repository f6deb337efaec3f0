"""Mutants of version merging, votes and conflict resolution."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from typing import Any

from kvnode.core.jobs.conflicts.pruning import Pruner
from kvnode.core.jobs.conflicts.settlement import Settlement
from kvnode.core.keys import StorageKey
from kvnode.core.messages.background import Fence
from kvnode.core.messages.events import (
    ClientWrite,
    Instant,
    NodeNumber,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    WriteKind,
)
from kvnode.core.replica import fast_path, sibling_limit
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum import explain
from kvnode.core.requests.quorum.optimistic_read import OptimisticRead
from kvnode.core.requests.quorum.read import Effects, ReadOp
from kvnode.core.tasks.steps import Steps
from kvnode.core.versions import merge, resolve
from kvnode.core.versions.dvvset import (
    EMPTY,
    Context,
    Dot,
    Record,
    Version,
    Vote,
    covers_all,
    find,
    with_vote,
)
from kvnode.core.versions.record import DamagedRecord, Single, decode, encode
from kvnode.core.versions.resolve import Decision
from kvnode.core.versions.touch_note import is_touched, touched_at
from kvnode.core.writes.touch import Touch
from tests.sim.bugs.planted import Place, everywhere, mutant

# ---- versions and votes --------------------------------------------------------------------------


@mutant("repair overwrites", breaks="4-superseded-stays-so", seed=1)
def _repair_overwrites() -> Sequence[Place]:
    """A repair overwrites the stored versions and context instead of being merged with them."""
    merged = Replica._merged

    def broken(self: Replica, request: ReplicaWrite, mine: Record, theirs: Record) -> Record:
        if request.kind is WriteKind.REPAIR and theirs.versions:
            # Keep the votes. Otherwise their loss is found before any version is lost or revived.
            return reduce(with_vote, mine.votes, theirs)
        return merged(self, request, mine, theirs)

    return [(Replica, "_merged", broken)]


@mutant("a sibling dropped", breaks="1-nothing-vanishes", seed=1)
def _sibling_dropped() -> Sequence[Place]:
    """A merge keeps only the newest of several concurrent versions."""
    sync = merge.sync

    def broken(left: Record, right: Record) -> Record:
        merged = sync(left, right)
        if len(merged.versions) < 2:
            return merged
        newest = max(merged.versions, key=_age)
        return merge.prune(merged, [v.dot for v in merged.versions if v is not newest])

    return everywhere(sync, broken)


@mutant("a put with a context overwrites unseen versions", breaks="1-nothing-vanishes", seed=1)
def _context_put_overwrites_unseen() -> Sequence[Place]:
    """A put with a context replaces all older versions, including those that its context does not
    cover.
    """
    return [(merge, "_postdates", lambda version, old: old.timestamp < version.timestamp)]


@mutant("repair votes", breaks="5-votes-are-facts", seed=1)
def _repair_votes() -> Sequence[Place]:
    """A replica votes for the newest version that a repair brings, although only writes from a
    coordinator may get its vote in conflict resolution.
    """
    on_write = Replica.on_write

    def broken(self: Replica, request: ReplicaWrite, now: Instant) -> ReplicaWriteReply:
        if request.kind is WriteKind.REPAIR:
            held = decode(request.key, request.record)
            if held.versions:
                held = with_vote(held, Vote(self.number, max(held.versions, key=_age).dot))
                request = request._replace(record=encode(request.key, held))
        return on_write(self, request, now)

    return [(Replica, "on_write", broken)]


@mutant("copies counted instead of votes", breaks="5-votes-are-facts", seed=2)
def _copies_counted() -> Sequence[Place]:
    """When a read resolves a conflict, each replica counts for its newest version instead of the
    version that it voted for.
    """
    on_reply = ReadOp.on_reply

    def broken(
        self: ReadOp, node: NodeNumber, reply: ReplicaReadReply, now: Instant, fx: Effects
    ) -> None:
        if reply.record:
            key = self.request.key
            try:
                held = decode(key, reply.record)._replace(votes=())
            except DamagedRecord:
                held = EMPTY
            if held.versions:
                held = with_vote(held, Vote(node, max(held.versions, key=_age).dot))
                reply = reply._replace(record=encode(key, held))
        on_reply(self, node, reply, now, fx)

    return [(ReadOp, "on_reply", broken)]


@mutant("expiry ignored", breaks="5-expired-is-gone", seed=6)
def _never_expires() -> Sequence[Place]:
    """Reads return values whose TTL has expired."""
    return [(Version, "is_absence", lambda self, now_ms: self.is_tombstone)]


def _age(version: Version) -> tuple[int, Dot]:
    return version.timestamp, version.dot


# ---- conflict resolution -------------------------------------------------------------------


@mutant("siblings pruned before they are logged", breaks="1-nothing-vanishes", seed=3)
def _pruned_without_logging() -> Sequence[Place]:
    """The losing siblings of a conflict are removed without first being written to a
    conflict log.
    """

    def broken(self: Settlement, *_: Any) -> Steps[bool]:
        yield from ()
        return True

    return [(Settlement, "_log", broken)]


@mutant("settling without the fence", breaks="1-pruned-as-told", seed=175)
def _pruned_without_fence() -> Sequence[Place]:
    """A replica removes the losing siblings of a conflict even if its record, incarnation or epoch
    has changed since the winner was chosen.
    """

    def broken(
        self: Pruner, key: StorageKey, fence: Fence, losers: tuple[Dot, ...]
    ) -> Record | None:
        held = self._replica.held(key)
        record = decode(key, held) if held else None
        return record if record and all(find(record, dot) for dot in losers) else None

    return [(Pruner, "_fenced", broken)]


@mutant("the siblings of an update are settled", breaks="1-update-never-loses")
def _updates_are_settled() -> Sequence[Place]:
    """A version that `update` wrote loses a conflict like that of any put."""
    return [(resolve, "is_mergeable", lambda write_id: False)]


# ---- siblings that a read does not return --------------------------------------------------


@mutant("a context covers siblings that were not returned", breaks="1-nothing-vanishes", seed=5)
def _context_too_large() -> Sequence[Place]:
    """A read returns a context that also covers the losing siblings, so the next put overwrites
    versions that the client never saw.
    """
    contexts = explain.contexts

    def broken(op: ReadOp, decision: Decision, merged: Record) -> tuple[Context, Context]:
        full, _ = contexts(op, decision, merged)
        return full, full

    return [(explain, "contexts", broken)]


@mutant("excess siblings dropped without logging", breaks="1-nothing-vanishes", seed=5)
def _excess_siblings_not_logged() -> Sequence[Place]:
    """When a key exceeds the sibling limit, its oldest siblings are removed without being written
    to the conflict log.
    """
    return [(sibling_limit, "_log", lambda *siblings: True)]


@mutant("a touch overlooks its earlier attempt", breaks="5-read-is-current")
def _touch_overlooks_itself() -> Sequence[Place]:
    """A repeated touch reports that the key does not exist once its own TTL has passed."""
    return [(Touch, "_time_ms", lambda self, write, record, now_ms: now_ms)]


# ---- the fast path of a touch ----------------------------------------------------------------


@mutant("a touch trusts the first response", breaks="5-read-is-current")
def _touch_trusts_first_response() -> Sequence[Place]:
    """The read before a touch uses one replica's record although another replica's differs."""

    def broken(self: OptimisticRead, last: ReplicaReadReply) -> Record:
        first = next((reply for reply, _ in self.replies.values()), last)
        return decode(self.request.key, first.record) if first.record else EMPTY

    return [(OptimisticRead, "agreed_record", broken)]


@mutant("a touch ignores a later one", breaks="5-read-is-current")
def _touch_ignores_later_one() -> Sequence[Place]:
    """The coordinator's fast path renews a version that has a later touch."""
    successor = Touch.successor

    def broken(self: Touch, write: ClientWrite, old: Version | None, *more: Any) -> Any:
        stamp = max(write.timestamp, touched_at(old) + 1 if old else 0)
        return successor(self, write._replace(timestamp=stamp), old, *more)

    return [(Touch, "successor", broken)]


@mutant("a touch replaces a concurrent write", breaks="4-superseded-stays-so")
def _touch_replaces_concurrent_write() -> Sequence[Place]:
    """A replica's fast path accepts a touch whose coordinator has not seen the stored version."""
    apply = fast_path.apply_repair

    def broken(key: StorageKey, mine: Single | None, theirs: Single) -> bytes | None:
        is_touch = mine is not None and is_touched(theirs.extension())
        is_concurrent = is_touch and not covers_all(theirs.context(), mine.context())
        return theirs.encoded if is_concurrent else apply(key, mine, theirs)

    return [(fast_path, "apply_repair", broken)]
