"""The story of each key: every event that touched it, in order; and how a broken invariant is told.

What it decides: nothing. Events are kept as they came, and made into words only on failure.
What happens to machines and links (kills, wipes, cuts, starts) is kept once, and told among the
events of each key that those machines own or keep for others.
Laws: of a key the newest `KEPT` events are kept, and how many went before is said; telling changes
nothing. Its tests are tests/sim/test_story.py.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from heapq import merge
from operator import itemgetter

from kvnode.core.background_messages import LogLosers, Prune
from kvnode.core.keys import StorageKey, decode_key
from kvnode.core.messages import (
    ClientGet,
    ClientPut,
    DigestResult,
    Failure,
    GetResult,
    NodeNumber,
    PeerMessage,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Result,
)
from kvnode.core.versions.dvvset import Context, Dot, Record, Version
from kvnode.core.versions.record import DamagedRecord, decode, is_core

KEPT = 800
"""Events of one key. A failure of a long run is made shorter by shrinking, not by reading on."""
_ASKED = 10_000
"""Questions between nodes whose keys are known, for the answers to them: these name none."""

Event = tuple[int, str, tuple[object, ...]]
"""When, what, and the facts."""


class Broken(AssertionError):
    """An invariant does not hold. The text has the story of the key, if it is about one."""

    def __init__(self, invariant: str, message: str) -> None:
        super().__init__(f"{invariant}: {message}")
        self.invariant = invariant
        """Its name, as "1-acknowledged-kept"."""


class Stories:
    """What happened to each key."""

    def __init__(self) -> None:
        self._events: dict[StorageKey, deque[Event]] = {}
        self._count: dict[StorageKey, int] = {}
        self._machines: deque[tuple[Collection[NodeNumber], Event]] = deque(maxlen=KEPT)
        """What happened to which."""
        self._asked: dict[tuple[NodeNumber, int], StorageKey] = {}
        """By who asks, and the question's id."""

    def note(self, key: StorageKey, now_us: int, what: str, facts: tuple[object, ...]) -> None:
        """Take note of an event. Its facts must not change any more."""
        events = self._events.get(key)
        if events is None:
            events = self._events[key] = deque(maxlen=KEPT)
            self._count[key] = 0
        events.append((now_us, what, facts))
        self._count[key] += 1

    def note_message(
        self, now_us: int, source: NodeNumber, target: NodeNumber, message: PeerMessage
    ) -> None:
        """A node hears another one, or itself."""
        if isinstance(message, _ANSWERS):
            key = self._asked.get((target, message.id))
            if key is not None:
                self.note(key, now_us, "reply", (source, target, Answer(key, message)))
        elif (key := getattr(message, "key", None)) is not None:
            if len(self._asked) >= _ASKED:
                del self._asked[next(iter(self._asked))]
            self._asked[source, message.id] = key
            self.note(key, now_us, "message", (source, target, message))

    def note_machines(
        self, nodes: Collection[NodeNumber], now_us: int, what: str, facts: tuple[object, ...]
    ) -> None:
        """Something happens to these, whatever they hold."""
        if now_us:
            self._machines.append((nodes, (now_us, what, facts)))

    def keys(self) -> list[StorageKey]:
        """Return all keys to which something happened, in order of the first event."""
        return list(self._events)

    def tell(self, key: StorageKey, owners: Collection[NodeNumber] = ()) -> str:
        """Return the story of a key, a line an event."""
        events: Sequence[Event] = self._events.get(key, ())
        left_out = self._count.get(key, 0) - len(events)
        lines = [f"{left_out:,} earlier events are left out"] if left_out else []
        keepers = {facts[0] for _, what, facts in events if what == "hint"}
        concerned = keepers.union(owners)
        since_us = events[0][0] if left_out else 0
        around = [
            event
            for nodes, event in self._machines
            if event[0] >= since_us and not concerned.isdisjoint(nodes)
        ]
        for now_us, what, facts in merge(around, events, key=itemgetter(0)):
            lines.append(f"{now_us / 1_000_000:>10.6f} s  {what} {' '.join(map(brief, facts))}")
        return "\n".join(lines)


@dataclass(frozen=True, slots=True)
class Stored:
    """What one store held after a turn."""

    key: StorageKey
    record: Record

    def brief(self) -> str:
        """Return it on one line."""
        return f"holds {brief_record(self.record)}"


@dataclass(frozen=True, slots=True)
class Removed:
    """A record that a turn removed."""

    key: StorageKey

    def brief(self) -> str:
        """Return it on one line."""
        return "holds nothing any more"


@dataclass(frozen=True, slots=True)
class Answer:
    """What a node answered to a client or another node."""

    key: StorageKey
    told: Result | ReplicaWriteReply | ReplicaReadReply

    def brief(self) -> str:
        """Return it on one line."""
        match self.told:
            case PutResult():
                return f"ok, held by {', '.join(map(str, self.told.acked))}"
            case GetResult():
                verb = "holds" if self.told.digest else "reads"
                return f"{verb} {brief_value(self.told.value)}"
            case DigestResult():
                return f"holds what has the digest {self.told.digest:x}"
            case Failure():
                return f"{self.told.outcome.name}: {self.told.message}"
            case ReplicaWriteReply() | ReplicaReadReply():
                held = f", holds {_held(self.key, self.told.record)}" if self.told.record else ""
                return f"{self.told.status.name} #{self.told.id & 0xFFFF_FFFF}{held}"


_ANSWERS = (ReplicaWriteReply, ReplicaReadReply, PutResult, Failure)


def brief(fact: object) -> str:
    """Return a fact as a story tells it: messages without the bytes that they carry."""
    match fact:
        case Stored() | Removed() | Answer():
            return fact.brief()
        case ClientPut():
            value = "delete" if fact.is_delete else brief_value(fact.value)
            how = "explicitly" if fact.is_explicit else "plainly"
            return (
                f"put {value} {how} at {fact.timestamp} as {fact.write_id.hex()[:6]} "
                f"over {brief_context(fact.seen)}"
            )
        case ClientGet():
            return f"get with r={fact.r} beyond {brief_context(fact.seen)}"
        case ReplicaWrite():
            for_whom = f" for node {fact.stand_in_for}" if fact.stand_in_for else ""
            held = _held(fact.key, fact.record)
            return f"{fact.kind.name} #{fact.id & 0xFFFF_FFFF}{for_whom}: {held}"
        case ReplicaRead():
            return f"READ #{fact.id & 0xFFFF_FFFF}"
        case LogLosers() | Prune():
            return f"{type(fact).__name__} {' '.join(map(brief_dot, fact.losers))}"
        case bytes():
            return brief_value(fact)
        case _:
            return str(fact) if isinstance(fact, str) else repr(fact)


def brief_record(record: Record) -> str:
    """Return versions, who voted for them, and the context."""
    told = [f"{brief_version(v)}{_voters(record, v)}" for v in record.versions]
    return f"{'; '.join(told) or 'nothing'} under {brief_context(record.context)}"


def brief_version(version: Version) -> str:
    """Return a version's dot, value, stamp and expiry."""
    value = "deleted" if version.is_tombstone else brief_value(version.value)
    expires = f" until {version.expires_ms}" if version.expires_ms else ""
    how = " explicitly" if version.is_explicit else ""
    write = version.write_id.hex()[:6]
    return f"{brief_dot(version.dot)}={value}{how} at {version.timestamp}{expires} as {write}"


def brief_value(value: bytes | None) -> str:
    """Return a value, or its beginning."""
    if value is None:
        return "nothing"
    return repr(value) if len(value) <= 24 else f"{value[:20]!r}... ({len(value):,} bytes)"


def brief_dot(dot: Dot) -> str:
    """Return a dot with the first digits of its actor."""
    return f"{dot.actor:016x}"[-4:] + f":{dot.counter}"


def brief_context(context: Context) -> str:
    """Return a context: ranges, then single dots."""
    ranges = [brief_dot(Dot(*entry)) for entry in sorted(context.vector.items())]
    return f"<{' '.join([*ranges, *('=' + brief_dot(dot) for dot in sorted(context.dots))])}>"


def brief_key(key: StorageKey) -> str:
    """Return a key as users name it."""
    name = decode_key(key)
    return f"{name.partition_part!r} of keyspace {name.keyspace}"


def brief_values(values: Iterable[bytes | None]) -> str:
    """Return several values."""
    return ", ".join(map(brief_value, values))


def _voters(record: Record, version: Version) -> str:
    voters = [str(vote.owner) for vote in record.votes if vote.dot == version.dot]
    return f" voted for by {','.join(voters)}" if voters else ""


def _held(key: StorageKey, data: bytes) -> str:
    if is_core(data):
        return "the same but for votes and values"
    try:
        return brief_record(decode(key, data))
    except DamagedRecord as exc:
        return f"damaged bytes ({exc})"
