"""The state of a key as a dotted version vector set: siblings under one causal context.

Each version has a dot, (actor, counter), which identifies one write. A context maps each actor to
its highest counter seen for this key, and can also list single dots. Nodes always exchange whole
states, with all siblings and their context. An entry (a, c) therefore means that every dot of `a`
up to `c` was seen for this key, and a dot that is covered but absent has been superseded. Single
dots let a writer refer to its own write when siblings exist. Without them, its next write would
supersede siblings that it never saw.

If a key has more actors than a context can hold, the oldest are pruned. Every replica prunes the
same entries, so repair terminates. The node clock (kvnode.core.replica.node_clock) still covers the
pruned writes. However, a read can see a pruned write again from a node that was down while all the
later actors wrote.

This module knows only causality. kvnode.core.versions.merge adds the store's other reasons to
supersede a version: timestamps, touches and value types.

Invariants:
- `survivors` and `join` are commutative, associative and idempotent.
- The set of covered dots never shrinks, apart from pruning.
- A dot that both sides cover and one side no longer holds does not come back.

See Preguiça et al., "Dotted Version Vectors" (arXiv:1011.5808), section 5, and Gonçalves et al.,
"DottedDB" (SRDS 2017). kvnode.core.versions.record has the encoding, and
kvnode.core.versions.resolve chooses among siblings.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import chain
from typing import NamedTuple

from kvnode.core.constants import CONTEXT_ENTRIES_MAX
from kvnode.core.versions.hlc import Timestamp

_new = tuple.__new__  # Builds a named tuple in half the time that its constructor takes.


class Dot(NamedTuple):
    """The unique id of one version.

    `actor` identifies the process that coordinated the write (kvnode.core.replica.dots), and
    `counter` numbers that actor's writes to the partition from 1.
    """

    actor: int
    counter: int


class Context(NamedTuple):
    """A causal context: the immutable set of writes that have been seen for a key."""

    vector: Mapping[int, int]
    """A version vector, which maps each actor (writing node) to the highest write counter seen. All
    of that actor's lower counters have been seen too.
    """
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
    """The value's type, as a key of kvnode.core.versions.types.table.TYPES."""
    compression: int
    """Always 0, which means no compression."""
    extension: bytes
    """Optional encoded metadata: a note if a touch (a TTL update) or a conditional write created
    this version, and the ids of the writes that this version replaced.
    Unknown contents are preserved.
    """
    checksum: int
    """A checksum over the key and all other fields of the version. See
    kvnode.core.versions.record.make_version.
    """
    value: bytes

    def is_absence(self, now_ms: int) -> bool:
        """Return whether the version is a tombstone, or has expired at cluster time `now_ms`."""
        return self.is_tombstone or 0 < self.expires_ms <= now_ms


class Vote(NamedTuple):
    """A replica's vote for a version. Reads count these votes to choose among siblings.

    A replica votes for a write that it accepted directly from the coordinator before the deadline.
    """

    owner: int
    """The node number of the replica that cast the vote."""
    dot: Dot


class Record(NamedTuple):
    """The state of one key on one replica: its causal context, siblings and replicas' votes.

    Versions are sorted by their ids (dots), and votes are sorted too.
    """

    context: Context
    versions: tuple[Version, ...]
    votes: tuple[Vote, ...]


NOTHING_SEEN = Context({})
EMPTY = Record(NOTHING_SEEN, (), ())


def covers(context: Context, dot: Dot) -> bool:
    """Return whether a causal context includes the write with this id (dot)."""
    return context.vector.get(dot.actor, 0) >= dot.counter or dot in context.dots


def covers_all(context: Context, other: Context) -> bool:
    """Return whether `context` includes every write that the context `other` includes.

    An entry of `other.vector` must be covered by `context.vector`. Individually listed writes
    (`context.dots`) do not suffice, so that `join` keeps the entry whichever side has it.
    """
    vector = context.vector
    for actor, counter in other.vector.items():
        if vector.get(actor, 0) < counter:
            return False
    return not other.dots or all(covers(context, dot) for dot in other.dots)


def split_by_cover(context: Context, other: Context) -> tuple[Context, Context]:
    """Split `other` into the part that `context` includes, as in `covers_all`, and the rest."""
    vector = {a: c for a, c in other.vector.items() if context.vector.get(a, 0) >= c}
    dots = frozenset(dot for dot in other.dots if covers(context, dot))
    rest = {actor: counter for actor, counter in other.vector.items() if actor not in vector}
    return Context(vector, dots), Context(rest, other.dots - dots)


def join(left: Context, right: Context) -> Context:
    """Return the smallest causal context that includes all writes of `left` and `right`."""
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


def trim_context(context: Context, live: Collection[Dot]) -> Context:
    """Drop the oldest actors (writing nodes) from a causal context until it has at most
    `CONTEXT_ENTRIES_MAX` entries.

    The result still covers the versions whose ids are in `live`. Actor ids increase with time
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


def may_have_trimmed(record: Record, dot: Dot) -> bool:
    """Return whether the record's context may have covered `dot` before `trim_context` cut it."""
    context = record.context
    if len(context.vector) + len(context.dots) < CONTEXT_ENTRIES_MAX or covers(context, dot):
        return False
    live = {each.dot.actor for each in record.versions}
    return all(dot.actor < actor for actor in context.vector if actor not in live)


def without_hidden(context: Context, hidden: Collection[Dot], *, shown: Collection[Dot]) -> Context:
    """Return the causal context for a client that was shown only some of a record's siblings.

    The result covers the shown siblings and none of the hidden ones, so the client's next write
    cannot replace a value that the client never saw. A vector entry covers all lower counters, so
    each actor's entry is cut off below that actor's first hidden sibling, and shown siblings with
    higher counters are listed individually. The replicas' own contexts still cover any superseded
    writes that the result omits.

    Args:
        context: The record's context, which covers all its siblings.
        hidden: The ids (dots) of the siblings that were not shown.
        shown: The ids (dots) of the other siblings.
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


def survivors(left: Record, right: Record) -> dict[Dot, Version]:
    """Return the versions that neither record has superseded, by id (dot).

    This is the `sync` operation of Preguiça et al., "Dotted Version Vectors". If the records hold
    different payloads under one id, which only corruption or a faulty peer can cause (see
    `clashes`), the greater payload is kept so that the order of merges does not matter.
    """
    theirs = {version.dot: version for version in right.versions}
    kept = {}
    for version in left.versions:
        if (duplicate := theirs.pop(version.dot, None)) is not None:
            kept[version.dot] = max(version, duplicate)
        elif not covers(right.context, version.dot):
            kept[version.dot] = version
    return kept | {dot: one for dot, one in theirs.items() if not covers(left.context, dot)}


def with_event(context: Context, dot: Dot, *, holds_all: bool) -> Context:
    """Return the causal context extended by a new write with this id (dot).

    A version vector entry implies all earlier writes of the same actor (writing node), so one is
    used only if the coordinator's record has seen all those writes (`holds_all`). Otherwise the new
    write is listed individually.
    """
    actor, counter = dot
    vector, dots = context
    if holds_all and not dots and vector.get(actor, 0) < counter:  # The usual case of `join`.
        vector = {**vector, actor: counter}
        return _new(Context, (vector, dots))
    return join(context, Context({actor: counter}) if holds_all else Context({}, frozenset((dot,))))


def assemble(context: Context, kept: dict[Dot, Version], votes: tuple[Vote, ...]) -> Record:
    """Build a record from the versions in `kept`.

    Votes for other versions are dropped, and the context is trimmed to its size limit.
    """
    versions = tuple(kept[dot] for dot in sorted(kept))
    context = trim_context(context, kept)
    if not votes:
        return Record(context, versions, ())
    live = {vote for vote in votes if vote.dot in kept}
    return Record(context, versions, tuple(sorted(live)))


def without_version(record: Record, version: Version | None) -> Record:
    """Return a record without one of its versions, or unchanged for None."""
    if version is None:
        return record
    kept = {one.dot: one for one in record.versions if one.dot != version.dot}
    return assemble(record.context, kept, record.votes)


def with_versions(record: Record, *versions: Version) -> Record:
    """Return a record with further versions, which its context already covers."""
    kept = {one.dot: one for one in (*record.versions, *versions)}
    return assemble(record.context, kept, record.votes)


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


def cover_superseded(merged: Record, theirs: Record) -> Record:
    """Return the merged record to send back to the node that sent `theirs`.

    The record's context is extended to cover the superseded versions in `theirs`, so that the
    sender drops those versions too. This matters if the actor that wrote such a version was pruned
    from the context, because only this node's clock then shows that the version is superseded.
    """
    alive = _dots(merged)
    known = [version.dot for version in theirs.versions if version.dot not in alive]
    if all(covers(merged.context, dot) for dot in known):
        return merged
    context = join(merged.context, Context({}, frozenset(known)))
    return merged._replace(context=trim_context(context, (*known, *alive)))


def with_vote(record: Record, vote: Vote) -> Record:
    """Return the record with a replica's vote added, unless the version voted for is gone."""
    if vote in record.votes or find(record, vote.dot) is None:
        return record
    return record._replace(votes=tuple(sorted((*record.votes, vote))))


def find(record: Record, dot: Dot) -> Version | None:
    """Return the record's version with this id (dot), or None."""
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


def check(record: Record) -> None:
    """Assert that a record's versions and votes are sorted and unique, that its context covers
    every version, and that every vote refers to a version.
    """
    dots = _dots(record)
    assert list(dots) == sorted(set(dots)), (
        "a record's versions must be sorted and have distinct ids (dots)"
    )
    assert all(covers(record.context, dot) for dot in dots), (
        "a record's causal context must cover every version in the record"
    )
    assert all(counter > 0 for counter in record.context.vector.values())
    vector = Context(record.context.vector)
    assert not any(covers(vector, dot) for dot in record.context.dots), (
        "version ids (dots) that a causal context lists singly must lie above its version vector"
    )
    assert list(record.votes) == sorted(set(record.votes))
    assert all(vote.dot in dots for vote in record.votes), (
        "every vote (a replica's mark that it accepted a write) must refer to a version in the "
        "record"
    )


def _dots(record: Record) -> tuple[Dot, ...]:
    return tuple(version.dot for version in record.versions)
