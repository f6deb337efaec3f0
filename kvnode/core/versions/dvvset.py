"""What a key *is*: a set of siblings under one context (a dotted version vector set).

Each version has a dot, (actor, counter): the name of one write. A context maps an actor to the
highest of its counters that was seen of this key, and may name single dots beside. Every state
that travels is whole: all the siblings of its holder with the context they stand under. So an
entry (a, c) means that *every* dot of `a` up to `c` for this key was seen, and a dot that is
covered but absent is superseded. Single dots are what a writer knows of its own write when
siblings stand beside it: without them its next write would bury what it never saw.

A key that has been written in more lives of nodes than a context may name forgets the oldest. Every
holder forgets the same ones, so repairs end. What a forgotten entry covered is known by the floors
(kvnode.core.replica.node_clock); a reader may see it again from a node that was away for all those
lives.

Versions of a counter (kvnode.core.versions.counter_state) go by what they say and by nothing else:
one is superseded once another says all of it. What a touch makes (kvnode.core.versions.touch_note)
lives and dies with what it renewed.

Laws: `sync` is commutative, associative and idempotent; what is covered never shrinks; a dot
that both cover and one of them no longer holds does not come back; the survivors of a put are
those that it neither saw nor (plain put) postdates. Votes are facts that travel along: `sync`
joins them and nothing here makes one but `accept`.
Tests: tests/unit/core/versions/test_dvvset.py, tests/property/test_version_laws.py.
Sources: Preguiça et al., "Dotted Version Vectors" (arXiv:1011.5808), the set form of section 5;
Gonçalves et al., "DottedDB" (SRDS 2017).
Left out: encoding (kvnode.core.versions.record), which sibling wins (kvnode.core.versions.resolve).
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
    """The name of one write: `actor` is one life of a node, `counter` its n-th write (from 1)
    in the partition."""

    actor: int
    counter: int


class Context(NamedTuple):
    """What was seen of a key. Never mutated."""

    vector: Mapping[int, int]
    """actor -> highest counter; all below it are seen too."""
    dots: frozenset[Dot] = frozenset()
    """Single dots above the vector."""


class Version(NamedTuple):
    """One write's payload. A tuple, not a frozen dataclass: it is made twice or thrice for each
    operation, and a dataclass of ten fields takes four times as long (measured: 2.1 against 0.5
    microseconds)."""

    dot: Dot
    timestamp: Timestamp
    write_id: bytes
    expires_ms: int
    """Absolute, ms since 1970 in cluster time; 0: never."""
    is_tombstone: bool
    is_explicit: bool
    """Written with a context that its caller gave: it supersedes exactly what that covers."""
    type_tag: int
    """0: blob; 1: what a counter has come to."""
    compression: int
    """0: none."""
    extension: bytes
    """Fields of later formats, kept as they came."""
    checksum: int
    """Over the key and all of the above and below: see kvnode.core.versions.record.seal."""
    value: bytes

    def is_absence(self, now_ms: int) -> bool:
        """Say whether a reader sees nothing: deleted, or expired by cluster time `now_ms`."""
        return self.is_tombstone or 0 < self.expires_ms <= now_ms


class Vote(NamedTuple):
    """The fact that an owner accepted this dot directly from its coordinator, in time."""

    owner: int
    """The member's number in the topology."""
    dot: Dot


class Record(NamedTuple):
    """The state of one key at one holder: siblings in order of their dots, and sorted votes."""

    context: Context
    versions: tuple[Version, ...]
    votes: tuple[Vote, ...]


NOTHING_SEEN = Context({})
EMPTY = Record(NOTHING_SEEN, (), ())


def covers(context: Context, dot: Dot) -> bool:
    """Say whether `context` has seen `dot`."""
    return context.vector.get(dot.actor, 0) >= dot.counter or dot in context.dots


def covers_all(context: Context, other: Context) -> bool:
    """Say whether `context` has seen all that `other` has, and says so in no weaker form: an entry
    is covered by an entry alone, never by single dots, whatever they add up to (`join` keeps the
    stronger form, whichever side it is on)."""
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
    """Return the context with no more entries than one may have: without those of the oldest lives
    (actors grow with time, see kvnode.core.replica.dots), but with all that covers `live`."""
    excess = len(context.vector) + len(context.dots) - CONTEXT_ENTRIES_MAX
    if excess <= 0:
        return context
    needed = {dot.actor for dot in live}
    spare = [Dot(*entry) for entry in context.vector.items() if entry[0] not in needed]
    gone = frozenset(sorted(chain(spare, context.dots.difference(live)))[:excess])
    vector = {entry[0]: entry[1] for entry in context.vector.items() if entry not in gone}
    return Context(vector, context.dots - gone)


def leave_out(context: Context, hidden: Collection[Dot], *, shown: Collection[Dot]) -> Context:
    """Return what somebody has seen who was shown some siblings of a state, and not the others.

    It covers the shown ones and what is superseded, but none of the hidden. Counters run through a
    whole partition, so nobody knows which of those between a hidden dot and the end of its range
    are writes of this key: the range ends below the first hidden dot, and what is shown after it
    stands as single dots. What was superseded there and is not named is known by the records.

    Args:
        context: of the state, which covers all its siblings.
        hidden: the dots of siblings that were not shown; none of `shown`.
        shown: the dots of the others.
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
    """Say whether two holders need no repair of one another (votes do not matter)."""
    return left.context == right.context and _dots(left) == _dots(right)


def sync(left: Record, right: Record) -> Record:
    """Return the join of two states: what neither has superseded, under both contexts.

    Where both hold one dot with different payloads, which nothing but damage or a broken peer
    can bring about (see `clashes`), the greater one is kept, so that order never matters.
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
    """Return the dots that name two payloads: always empty, or the alarm of invariant 3."""
    theirs = {version.dot: version.checksum for version in right.versions}
    return tuple(
        version.dot
        for version in left.versions
        if theirs.get(version.dot, version.checksum) != version.checksum
    )


def put(record: Record, version: Version, *, seen: Context, holds_all: bool = True) -> Record:
    """Return the state after a client's write at its coordinator.

    Args:
        record: what the coordinator holds.
        version: the write, under a new dot of the coordinator.
        seen: what the writer had seen: its session's or an explicit context.
        holds_all: every earlier write of this key under that actor is held here or superseded by
            this one, as it is for owners; a stand-in may have handed some over.
    """
    # An entry for the whole range, where the issuer of an actor's dots has seen all of them.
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
    """Return what a client's write supersedes at its coordinator, newest first."""
    replaced = [
        old
        for old in record.versions
        if has_seen(seen, old) or (not is_explicit and old.timestamp < timestamp)
    ]
    return sorted(replaced, key=lambda old: old.timestamp, reverse=True)


def accept(mine: Record, theirs: Record, written: Dot) -> Record:
    """Return the state of an owner after it took a write straight from its coordinator.

    The join, and: a plain put supersedes whatever is older than it here. The dots of what it
    supersedes stay covered, so the state that the acknowledgement brings back spreads this.
    """
    merged = sync(mine, theirs)
    version = standing(merged, find(theirs, written))
    if version is None or len(merged.versions) == 1:
        return merged
    kept = {old.dot: old for old in merged.versions if not _postdates(version, old)}
    _keep_undominated_counters(kept, merged.versions)
    return _assemble(merged.context, kept, merged.votes)


def take_over(mine: Record, theirs: Record) -> Record:
    """Return the state of an owner, or of a reader, after a stand-in's hint came in.

    The join, and: a plain put among the hint supersedes whatever is older than it, as it would
    have done here had it come in time. Else a write that only stand-ins took would lose to a value
    that had been acknowledged long before it began.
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
    """Return the record without versions that lost a settled conflict. Their dots stay covered, so
    no hint, repair or late frame brings them back."""
    kept = {version.dot: version for version in record.versions if version.dot not in losers}
    _keep_undominated_counters(kept, record.versions)
    assert kept, "settling keeps the winner"
    return _assemble(record.context, kept, record.votes)


def with_forgotten(merged: Record, theirs: Record) -> Record:
    """Return a merge as who sent `theirs` is told of it: it covers besides what of that did not
    survive, which perhaps a floor alone still knows, as the context forgot that life."""
    alive = _dots(merged)
    known = [version.dot for version in theirs.versions if version.dot not in alive]
    if all(covers(merged.context, dot) for dot in known):
        return merged
    context = join(merged.context, Context({}, frozenset(known)))
    return merged._replace(context=youngest(context, (*known, *alive)))


def with_vote(record: Record, vote: Vote) -> Record:
    """Return the record with one more fact, if the voted version survives."""
    if vote in record.votes or find(record, vote.dot) is None:
        return record
    return record._replace(votes=tuple(sorted((*record.votes, vote))))


def find(record: Record, dot: Dot) -> Version | None:
    """Return the surviving version of that name."""
    for version in record.versions:
        if version.dot == dot:
            return version
    return None


def find_write(record: Record, write_id: bytes) -> Version | None:
    """Return a surviving version of that client's write: an earlier attempt of a retry."""
    for version in record.versions:
        if version.write_id == write_id:
            return version
    return None


def standing(record: Record, version: Version | None) -> Version | None:
    """Return a version as it survives: itself, or the touch that has its place."""
    if version is None:
        return None
    same = (one for one in record.versions if one.write_id == version.write_id)
    return next((one for one in same if one.dot == version.dot or is_touched(one.extension)), None)


def newest_rival(record: Record, written: Version) -> Timestamp:
    """Return the greatest timestamp of a survivor that is no older than `written` and is another
    write, or 0. Not 0: a write acknowledged before this one began may outlive it. So does a counter
    that a put had not heard of, whatever its stamp."""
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
    assert list(dots) == sorted(set(dots)), "versions are in order and each dot is held once"
    assert all(covers(record.context, dot) for dot in dots), "a holder has seen what it holds"
    assert all(counter > 0 for counter in record.context.vector.values())
    vector = Context(record.context.vector)
    assert not any(covers(vector, dot) for dot in record.context.dots), "nothing is said twice"
    assert list(record.votes) == sorted(set(record.votes))
    assert all(vote.dot in dots for vote in record.votes), "votes are for survivors only"


def _postdates(version: Version, old: Version) -> bool:
    """A plain put supersedes what is older by HLC; an explicit one only what it covers."""
    return not version.is_explicit and old.timestamp < version.timestamp


def has_seen(context: Context, version: Version) -> bool:
    """Say whether `context` has seen a version, or what that renewed."""
    return covers(context, version.dot) or (
        is_touched(version.extension) and covers(context, Dot(*note_of(version.extension)[:2]))
    )


def _lives(version: Version, other: Record) -> bool:
    # A dot that the other side covers but no longer holds was superseded there.
    if covers(other.context, version.dot):
        return find(other, version.dot) is not None
    # So was what this one renewed, unless that side holds it, or another touch of it.
    return not has_seen(other.context, version) or find_write(other, version.write_id) is not None


def _keep_undominated_counters(kept: dict[Dot, Version], held: tuple[Version, ...]) -> None:
    """Of a counter's versions keep those, and only those, that say what no other says."""
    counted = {one.dot: kept.get(one.dot, one) for one in held if one.type_tag == COUNTER}
    if not counted:
        return  # nearly always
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
