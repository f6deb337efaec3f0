"""Mutants of version merging, votes and conflict resolution."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvnode.core.background_messages import Fence
from kvnode.core.conflicts.pruning import Pruner
from kvnode.core.conflicts.settlement import Settlement, SettlementStage
from kvnode.core.keys import StorageKey
from kvnode.core.messages import (
    Instant,
    NodeNumber,
    Outbox,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    WriteKind,
)
from kvnode.core.precompute import Precomputed
from kvnode.core.quorum import explain
from kvnode.core.quorum.read import Effects, ReadOp
from kvnode.core.replica import sibling_limit
from kvnode.core.replica.replica import Replica
from kvnode.core.versions import merge
from kvnode.core.versions.dvvset import EMPTY, Context, Dot, Record, Version, Vote, find, with_vote
from kvnode.core.versions.record import DamagedRecord, decode, encode
from kvnode.core.versions.resolve import Decision, SettlementDecision
from tests.sim.planted import Place, everywhere, mutant

# ---- versions and votes --------------------------------------------------------------------------


@mutant("repair overwrites", breaks="4-superseded-stays-so", seed=1)
def _repair_overwrites() -> Sequence[Place]:
    """A repair replaces what is held, instead of being merged with it."""
    merged = Replica._merged

    def broken(self: Replica, request: ReplicaWrite, mine: Record, theirs: Record) -> Record:
        if request.kind is WriteKind.REPAIR and theirs.versions:
            return theirs
        return merged(self, request, mine, theirs)

    return [(Replica, "_merged", broken)]


@mutant("what was foreseen is taken for what is", breaks="3-one-payload-a-dot", seed=9)
def _foreseen_taken() -> Sequence[Place]:
    """What a thread worked out of a record stands, though another write has come between."""
    call = Precomputed.call

    def broken(self: Precomputed, function: Any, about: Any, *arguments: Any) -> Any:
        for each in [*self.done]:
            if each.function is function and each.about == about:
                self.done.remove(each)
                return each.result
        return call(self, function, about, *arguments)

    return [(Precomputed, "call", broken)]


@mutant("a sibling dropped", breaks="1-nothing-vanishes", seed=1)
def _sibling_dropped() -> Sequence[Place]:
    """Of concurrent versions a merge keeps the newest alone."""
    sync = merge.sync

    def broken(left: Record, right: Record) -> Record:
        merged = sync(left, right)
        if len(merged.versions) < 2:
            return merged
        newest = max(merged.versions, key=_age)
        return merge.prune(merged, [v.dot for v in merged.versions if v is not newest])

    return everywhere(sync, broken)


@mutant("an explicit put buries what it has not seen", breaks="1-nothing-vanishes", seed=1)
def _explicit_buries() -> Sequence[Place]:
    """A put with a context supersedes whatever is older, as a plain one does."""
    return [(merge, "_postdates", lambda version, old: old.timestamp < version.timestamp)]


@mutant("repair votes", breaks="5-votes-are-facts", seed=1)
def _repair_votes() -> Sequence[Place]:
    """A repair casts its owner's vote for the newest that it brings."""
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
    """Each owner counts for the newest version that it holds, whatever it voted for."""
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
    """A value that has expired is read all the same."""
    return [(Version, "is_absence", lambda self, now_ms: self.is_tombstone)]


def _age(version: Version) -> tuple[int, Dot]:
    return version.timestamp, version.dot


# ---- conflict resolution -------------------------------------------------------------------


@mutant("settling before the log", breaks="1-nothing-vanishes", seed=3)
def _settles_unlogged() -> Sequence[Place]:
    """Losers are pruned without being in anybody's conflict log."""

    def broken(self: Settlement, verdict: SettlementDecision, time_ms: int, out: Outbox) -> None:
        self._verdict = verdict
        self._prune(out)
        assert self.stage is SettlementStage.PRUNING

    return [(Settlement, "log", broken)]


@mutant("settling without the fence", breaks="1-pruned-as-told", seed=175)
def _settles_unfenced() -> Sequence[Place]:
    """Losers are pruned from whatever is held meanwhile, in whatever life."""

    def broken(
        self: Pruner, key: StorageKey, fence: Fence, losers: tuple[Dot, ...]
    ) -> Record | None:
        held = self._replica.held(key)
        record = decode(key, held) if held else None
        return record if record and all(find(record, dot) for dot in losers) else None

    return [(Pruner, "_fenced", broken)]


# ---- siblings that a read does not return --------------------------------------------------


@mutant("a context covers what its reader was not shown", breaks="1-nothing-vanishes", seed=5)
def _context_too_large() -> Sequence[Place]:
    """Who puts back what it read buries the siblings that had lost to it."""
    contexts = explain.contexts

    def broken(op: ReadOp, decision: Decision, merged: Record) -> tuple[Context, Context]:
        heard, _ = contexts(op, decision, merged)
        return heard, heard

    return [(explain, "contexts", broken)]


@mutant("siblings that are too many leave no trace", breaks="1-nothing-vanishes", seed=5)
def _crowded_out_unlogged() -> Sequence[Place]:
    """The oldest siblings go for a new one, and no conflict log has them."""
    return [(sibling_limit, "_log", lambda *siblings: True)]
