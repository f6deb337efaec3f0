"""The state of a key as a dotted version vector set: siblings under one causal context.

Each version has a dot, (actor, counter), which identifies one write. A context maps each actor to
its highest counter seen for this key, and can also list single dots. Nodes always exchange whole
states, with all siblings and their context. An entry (a, c) therefore means that every dot of `a`
up to `c` was seen for this key, and a dot that is covered but absent has been superseded. Single
dots let a writer refer to its own write when siblings exist. Without them, its next write would
supersede siblings that it never saw.

If a key has more actors than a context can hold, the oldest are pruned. Every replica prunes the
same entries, so repair terminates. The node clock (kvnode.core.replica.node_clock) still covers the
pruned writes, but a read can see one again from a node that was down during all the later
incarnations.

A counter version (kvnode.core.versions.counter_state) is superseded only when another version's
state includes it. A version created by a touch (kvnode.core.versions.touch_note) is superseded
together with the version that it renewed.

Invariants:
- `sync` is commutative, associative and idempotent.
- The set of covered dots never shrinks, apart from pruning.
- A dot that both sides cover and one side no longer holds does not come back.
- A put keeps the versions that it has not seen, except that a plain put also supersedes older
  timestamps.
- `sync` merges votes, but never creates one.

See Preguiça et al., "Dotted Version Vectors" (arXiv:1011.5808), section 5, and Gonçalves et al.,
"DottedDB" (SRDS 2017). kvnode.core.versions.record has the encoding, and
kvnode.core.versions.resolve chooses among siblings.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from itertools import chain
from typing import NamedTuple

from kvnode.core.constants import CONTEXT_ENTRIES_MAX
from kvnode.core.versions.counter_state import TYPE as COUNTER
from kvnode.core.versions.counter_state import outdone
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.touch_note import is_touched, leave_latest, note_of


class Dot(NamedTuple):
    """Identifies one write. `actor` is one incarnation of a node, and `counter` numbers its writes
    to the partition from 1.
    """

    actor: int
    counter: int


class Context(NamedTuple):
    """The immutable set of writes that have been seen for a key."""

    vector: Mapping[int, int]
    """Maps each actor to its highest counter seen. All lower counters have been seen too."""
    dots: frozenset[Dot] = frozenset()
    """Individual writes (dots) that have been seen but that `vector` does not cover."""


class Version(NamedTuple):
    """One write's value and metadata.

    This is a tuple because each operation creates two or three, and a frozen dataclass takes four
    times as long to build (2.1 against 0.5 microseconds).
    """

    dot: Dot
    timestamp: Timestamp
    write_id: bytes
    expires_ms: int
    """The expiry in milliseconds since 1970, in cluster time, or 0 for none."""
    is_tombstone: bool
    is_explicit: bool
    """Whether the client supplied a causal context with the write. Such a write supersedes exactly
    the versions that its context covers, and none by timestamp.
    """
    type_tag: int
    """0 for an ordinary value, and 1 for a counter state."""
    compression: int
    """Always 0, which means no compression."""
    extension: bytes
    """Optional encoded metadata: the note of a touch (a TTL update), and the ids of the writes that
    this version replaced. Unknown contents are preserved.
    """
    checksum: int
    """A checksum over the key and all other fields of the version. See
    kvnode.core.versions.record.seal.
    """
    value: bytes

    def is_absence(self, now_ms: int) -> bool:
        """Return whether the version is a tombstone, or has expired at cluster time `now_ms`."""
        return self.is_tombstone or 0 < self.expires_ms <= now_ms


class Vote(NamedTuple):
    """A replica's vote for a version, which reads use to choose among siblings.

    A replica votes for a write that it accepted directly from the coordinator before the deadline.
    """

    owner: int
    """The node number of the replica that cast the vote."""
    dot: Dot


class Record(NamedTuple):
    """The state of one key on one replica. Versions are sorted by dot, and votes are sorted too."""

    context: Context
    versions: tuple[Version, ...]
    votes: tuple[Vote, ...]


NOTHING_SEEN = Context({})
EMPTY = Record(NOTHING_SEEN, (), ())


def covers(context: Context, dot: Dot) -> bool:
    """Return whether a causal context includes the write with this id (dot)."""
    return context.vector.get(dot.actor, 0) >= dot.counter or dot in context.dots


def covers_all(context: Context, other: Context) -> bool:
    """Return whether `context` covers everything in `other`.

    A vector entry can be covered only by another entry, never by single dots, so that `join` keeps
    the entry whichever side has it.
    """
    vector = context.vector
    for actor, counter in other.vector.items():
        if vector.get(actor, 0) < counter:
            return False
    return not other.dots or all(covers(context, dot) for dot in other.dots)


def join(left: Context, right: Context) -> Context:
    """Return the least context that covers both."""
    if covers_all(left, right):
        return left
    vector = dict(left.vector)
    for actor, counter in right.vector.items():
        if counter > vector.get(actor, 0):
            vector[actor] = counter
    dots = left.dots | right.dots
    if dots:
        dots = frozenset(dot for dot in dots if vector.get(dot.actor, 0) < dot.counter)
    return Context(vector, dots)


def youngest(context: Context, live: Collection[Dot]) -> Context:
    """Drop the oldest actors from a causal context until it is within `CONTEXT_ENTRIES_MAX`.

    The result still covers the dots in `live`. Actor ids increase with time
    (kvnode.core.replica.dots), so the lowest are the oldest.
    """
    excess = len(context.vector) + len(context.dots) - CONTEXT_ENTRIES_MAX
    if excess <= 0:
        return context
    needed = {dot.actor for dot in live}
    spare = [Dot(*entry) for entry in context.vector.items() if entry[0] not in needed]
    gone = frozenset(sorted(chain(spare, context.dots.difference(live)))[:excess])
    vector = {entry[0]: entry[1] for entry in context.vector.items() if entry not in gone}
    return Context(vector, context.dots - gone)


def leave_out(context: Context, hidden: Collection[Dot], *, shown: Collection[Dot]) -> Context:
    """Return the context for a client that was shown only some of a record's siblings.

    The result covers the shown siblings and none of the hidden ones. Counters are shared by a whole
    partition, so it is unknown which counters after a hidden dot belong to this key. Each actor's
    entry therefore ends below its first hidden dot, and later shown siblings become single dots.
    The replicas' own contexts still cover the superseded writes that this omits.

    Args:
        context: The record's context, which covers all its siblings.
        hidden: The dots of the siblings that were not shown.
        shown: The dots of the other siblings.
    """
    vector = dict(context.vector)
    for actor, counter in hidden:
        vector[actor] = min(vector.get(actor, 0), counter - 1)
    named = (context.dots | frozenset(shown)).difference(hidden)
    return Context(
        {actor: counter for actor, counter in vector.items() if counter},
        frozenset(dot for dot in named if vector.get(dot.actor, 0) < dot.counter),
    )


def is_same_state(left: Record, right: Record) -> bool:
    """Return whether two replicas have the same state, ignoring votes, and so need no repair."""
    return left.context == right.context and _dots(left) == _dots(right)


def sync(left: Record, right: Record) -> Record:
    """Return the join of two states: the versions that neither has superseded, under the joined
    context.

    If one dot has two different payloads, which only corruption or a faulty peer can cause (see
    `clashes`), the greater payload is kept so that the order of merges does not matter.
    """
    kept = {version.dot: version for version in left.versions if _lives(version, right)}
    for version in right.versions:
        if _lives(version, left):
            duplicate = kept.get(version.dot)
            kept[version.dot] = version if duplicate is None else max(version, duplicate)
    held, votes = (*left.versions, *right.versions), (*left.votes, *right.votes)
    _keep_undominated_counters(kept, held)
    if heirs := leave_latest(kept, held):
        votes = tuple(Vote(owner, heirs.get(dot, dot)) for owner, dot in votes)
    return _assemble(join(left.context, right.context), kept, votes)


def clashes(left: Record, right: Record) -> tuple[Dot, ...]:
    """Return the version ids (dots) for which the two records hold different payloads.

    A non-empty result indicates corruption.
    """
    theirs = {version.dot: version.checksum for version in right.versions}
    return tuple(
        version.dot
        for version in left.versions
        if theirs.get(version.dot, version.checksum) != version.checksum
    )


def put(record: Record, version: Version, *, seen: Context, holds_all: bool = True) -> Record:
    """Return the coordinator's state after a client's write.

    Args:
        record: The coordinator's current state.
        version: The write, with a new dot from the coordinator.
        seen: The writer's session context or explicit context.
        holds_all: Whether every earlier write of this key by this actor is stored here or
            superseded. That is true on a replica, but a fallback node may have handed some off.
    """
    # A version vector entry implies all of this actor's earlier writes, so use one only if the
    # coordinator has seen them all. Otherwise list just this write's dot.
    dot = version.dot
    own = Context({dot.actor: dot.counter}) if holds_all else Context({}, frozenset((dot,)))
    context = join(join(record.context, seen), own)
    superseded = {
        old.write_id for old in record.versions if has_seen(seen, old) or _postdates(version, old)
    }
    kept = {old.dot: old for old in record.versions if old.write_id not in superseded}
    kept[version.dot] = version
    _keep_undominated_counters(kept, record.versions)
    return _assemble(context, kept, record.votes)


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
    version = standing(merged, find(theirs, written))
    if version is None or len(merged.versions) == 1:
        return merged
    kept = {old.dot: old for old in merged.versions if not _postdates(version, old)}
    _keep_undominated_counters(kept, merged.versions)
    return _assemble(merged.context, kept, merged.votes)


def take_over(mine: Record, theirs: Record) -> Record:
    """Merge a hint from a fallback node into a replica's record, or into the result of a read.

    A put without an explicit context in the hint supersedes versions with older timestamps, as it
    would have if it had arrived directly. Otherwise a write that reached only fallback nodes would
    lose to a value that was acknowledged long before it began.
    """
    merged = sync(mine, theirs)
    if len(merged.versions) < 2:
        return merged
    dots = _dots(theirs)
    hinted = [version for version in merged.versions if version.dot in dots]
    kept = {
        old.dot: old
        for old in merged.versions
        if not any(_postdates(version, old) for version in hinted)
    }
    _keep_undominated_counters(kept, merged.versions)
    return _assemble(merged.context, kept, merged.votes)


def prune(record: Record, losers: Container[Dot]) -> Record:
    """Remove the losing siblings of a conflict from a record.

    The record's context still covers them, so no hint, repair or delayed message can restore them.
    """
    kept = {version.dot: version for version in record.versions if version.dot not in losers}
    _keep_undominated_counters(kept, record.versions)
    assert kept, "settling keeps the winner"
    return _assemble(record.context, kept, record.votes)


def with_forgotten(merged: Record, theirs: Record) -> Record:
    """Return the merged record to send back to the node that sent `theirs`.

    Its context is extended to cover the versions in `theirs` that are superseded, so that the
    sender drops them too. This matters if their actor was pruned from the context, because only
    this node's clock then knows that they are superseded.
    """
    alive = _dots(merged)
    known = [version.dot for version in theirs.versions if version.dot not in alive]
    if all(covers(merged.context, dot) for dot in known):
        return merged
    context = join(merged.context, Context({}, frozenset(known)))
    return merged._replace(context=youngest(context, (*known, *alive)))


def with_vote(record: Record, vote: Vote) -> Record:
    """Add a vote to the record, if the record still has the version."""
    if vote in record.votes or find(record, vote.dot) is None:
        return record
    return record._replace(votes=tuple(sorted((*record.votes, vote))))


def find(record: Record, dot: Dot) -> Version | None:
    """Return the version with this dot, or None."""
    for version in record.versions:
        if version.dot == dot:
            return version
    return None


def find_write(record: Record, write_id: bytes) -> Version | None:
    """Return a version with this write id, such as an earlier attempt of a retried write."""
    for version in record.versions:
        if version.write_id == write_id:
            return version
    return None


def standing(record: Record, version: Version | None) -> Version | None:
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
    counter version that the put had not seen counts as such a write, whatever its timestamp.
    """
    return max(
        (
            max(other.timestamp, written.timestamp)
            for other in record.versions
            if other.write_id != written.write_id
            and (other.timestamp >= written.timestamp or other.type_tag == COUNTER)
        ),
        default=Timestamp(0),
    )


def check(record: Record) -> None:
    """Assert every invariant of a record."""
    dots = _dots(record)
    assert list(dots) == sorted(set(dots)), "versions must be sorted and have distinct dots"
    assert all(covers(record.context, dot) for dot in dots), "the context must cover every version"
    assert all(counter > 0 for counter in record.context.vector.values())
    vector = Context(record.context.vector)
    assert not any(covers(vector, dot) for dot in record.context.dots), (
        "single dots must lie above the vector"
    )
    assert list(record.votes) == sorted(set(record.votes))
    assert all(vote.dot in dots for vote in record.votes), "every vote must refer to a version"


def _postdates(version: Version, old: Version) -> bool:
    """Return whether `version` supersedes `old` by having a newer timestamp.

    Only a write without an explicit context does so.
    """
    return not version.is_explicit and old.timestamp < version.timestamp


def has_seen(context: Context, version: Version) -> bool:
    """Return whether `context` covers a version.

    A version that a touch (a TTL update) created also counts as covered if its original is.
    """
    return covers(context, version.dot) or (
        is_touched(version.extension) and covers(context, Dot(*note_of(version.extension)[:2]))
    )


def _lives(version: Version, other: Record) -> bool:
    # If the other record has seen this version but no longer holds it, it was superseded there.
    if covers(other.context, version.dot):
        return find(other, version.dot) is not None
    # A version that a touch (a TTL update) created is superseded too if the other record has seen
    # its original and no longer holds any version of that write.
    return not has_seen(other.context, version) or find_write(other, version.write_id) is not None


def _keep_undominated_counters(kept: dict[Dot, Version], held: tuple[Version, ...]) -> None:
    """Keep each counter version unless another version's state includes it. Contexts and timestamps
    never supersede one.
    """
    counted = {one.dot: kept.get(one.dot, one) for one in held if one.type_tag == COUNTER}
    if not counted:
        return  # The common case: the key is not a counter.
    counted |= {one.dot: one for one in kept.values() if one.type_tag == COUNTER}
    kept.update(counted)
    for dot in outdone({dot: one.value for dot, one in counted.items()}):
        del kept[dot]


def _dots(record: Record) -> tuple[Dot, ...]:
    return tuple(version.dot for version in record.versions)


def _assemble(context: Context, kept: dict[Dot, Version], votes: tuple[Vote, ...]) -> Record:
    versions = tuple(kept[dot] for dot in sorted(kept))
    context = youngest(context, kept)
    if not votes:
        return Record(context, versions, ())
    live = {vote for vote in votes if vote.dot in kept}
    return Record(context, versions, tuple(sorted(live)))
