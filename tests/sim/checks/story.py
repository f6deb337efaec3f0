"""A per-key event log (its story), which is printed when an invariant breaks.

Events are stored raw and formatted only on failure. Events of machines and links (kills, wipes,
cuts, starts) are stored once, and merged into the log of each key that those machines replicate or
hold hints for.

The newest `KEPT` events of each key are kept, and the output says how many were dropped. Formatting
has no side effects.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from heapq import merge
from operator import itemgetter

from kvnode.core.keys import StorageKey, decode_key
from kvnode.core.messages.background import LogLosers, Prune
from kvnode.core.messages.events import (
    ClientGet,
    ClientWrite,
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
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.dvvset import Context, Dot, Record, Version
from kvnode.core.versions.paxos_note import ballot_of, is_proposal, split_ballot
from kvnode.core.versions.record import DamagedRecord, decode, is_metadata_only
from kvnode.core.versions.types.counter import COUNTER, CounterState, WriterTotals
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.put import Delete

KEPT = 800
"""The number of events kept per key. For a longer failure, shrink the plan instead."""
_REQUESTS_MAX = 10_000
"""The number of peer requests whose key is remembered, because replies do not name a key."""

Event = tuple[int, str, tuple[object, ...]]
"""The time, the kind of event, and its details."""


class Broken(AssertionError):
    """A broken invariant. The message includes the key's event log if it concerns a key."""

    def __init__(self, invariant: str, message: str) -> None:
        super().__init__(f"{invariant}: {message}")
        self.invariant = invariant
        """The invariant's name, such as "1-acknowledged-kept"."""


class Stories:
    """The event logs of all keys."""

    def __init__(self) -> None:
        self._events: dict[StorageKey, deque[Event]] = {}
        self._count: dict[StorageKey, int] = {}
        self._machines: deque[tuple[Collection[NodeNumber], Event]] = deque(maxlen=KEPT)
        """Machine and link events, each with the nodes that it affects."""
        self._request_keys: dict[tuple[NodeNumber, int], StorageKey] = {}
        """The key of each request, by sender and request id."""

    def note(self, key: StorageKey, now_us: int, what: str, facts: tuple[object, ...]) -> None:
        """Record an event. The caller must not mutate `facts` afterwards."""
        events = self._events.get(key)
        if events is None:
            events = self._events[key] = deque(maxlen=KEPT)
            self._count[key] = 0
        events.append((now_us, what, facts))
        self._count[key] += 1

    def note_message(
        self, now_us: int, source: NodeNumber, target: NodeNumber, message: PeerMessage
    ) -> None:
        """Record a message that a node receives from a peer or from itself."""
        if isinstance(message, _ANSWERS):
            key = self._request_keys.get((target, message.id))
            if key is not None:
                self.note(key, now_us, "reply", (source, target, Answer(key, message)))
        elif (key := getattr(message, "key", None)) is not None:
            if len(self._request_keys) >= _REQUESTS_MAX:
                del self._request_keys[next(iter(self._request_keys))]
            self._request_keys[source, message.id] = key
            self.note(key, now_us, "message", (source, target, message))

    def note_machines(
        self, nodes: Collection[NodeNumber], now_us: int, what: str, facts: tuple[object, ...]
    ) -> None:
        """Record an event that affects these machines rather than one key."""
        if now_us:
            self._machines.append((nodes, (now_us, what, facts)))

    def keys(self) -> list[StorageKey]:
        """Return all keys to which something happened, in order of the first event."""
        return list(self._events)

    def describe(self, key: StorageKey, owners: Collection[NodeNumber] = ()) -> str:
        """Return a key's event log, one event per line."""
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
        """Return a one-line description."""
        return f"holds {brief_record(self.record)}"


@dataclass(frozen=True, slots=True)
class Removed:
    """A record that a turn removed."""

    key: StorageKey

    def brief(self) -> str:
        """Return a one-line description."""
        return "holds nothing any more"


@dataclass(frozen=True, slots=True)
class Answer:
    """A node's response to a client or to another node."""

    key: StorageKey
    result: Result | ReplicaWriteReply | ReplicaReadReply

    def brief(self) -> str:
        """Return a one-line description."""
        match self.result:
            case PutResult():
                return f"ok, held by {', '.join(map(str, self.result.acked))}"
            case GetResult():
                verb = "holds" if self.result.digest else "reads"
                return f"{verb} {brief_value(self.result.value)}"
            case DigestResult():
                return f"holds what has the digest {self.result.digest:x}"
            case Failure():
                return f"{self.result.outcome.name}: {self.result.message}"
            case ReplicaWriteReply() | ReplicaReadReply():
                held = (
                    f", holds {_held(self.key, self.result.record)}" if self.result.record else ""
                )
                return f"{self.result.status.name} #{self.result.id & 0xFFFF_FFFF}{held}"


_ANSWERS = (ReplicaWriteReply, ReplicaReadReply, PutResult, Failure)


@dataclass(frozen=True, slots=True)
class TypedRecord:
    """The header or a member of a typed key, as a node stores it. None means that it is removed."""

    key: StorageKey
    data: bytes | None
    is_hint: bool

    def brief(self) -> str:
        """Format the member's name and the record."""
        name = decode_key(self.key).sort_part.removeprefix(MEMBER_MARK)
        label = f"member {name[:1].decode()}{name[1:].hex()[-6:]}" if name else "key"
        if self.data is None or self.is_hint:
            return f"{label}: {'removed' if self.data is None else 'kept'}"
        return f"{label}: {_held(self.key, self.data)}"


def brief(fact: object) -> str:
    """Format one detail of an event. Messages are summarised without their raw bytes."""
    match fact:
        case Stored() | Removed() | Answer() | TypedRecord():
            return fact.brief()
        case ClientWrite(operation=Conditional(request=request)):
            which = "first attempt" if request.is_first else "retry"
            return (
                f"{request.action.name} {brief_value(request.value)} if {request.condition.name} "
                f"({which}) at {fact.timestamp} as {fact.write_id.hex()[-6:]}"
            )
        case ClientWrite():
            operation = fact.operation
            value = "delete" if isinstance(operation, Delete) else brief_value(operation.value)
            how = "explicitly" if operation.is_explicit else "plainly"
            return (
                f"put {value} {how} at {fact.timestamp} as {fact.write_id.hex()[:6]} "
                f"over {brief_context(fact.seen)}"
            )
        case ClientGet():
            return f"get with r={fact.r} beyond {brief_context(fact.seen)}"
        case ReplicaWrite():
            for_whom = f" for node {fact.fallback_for}" if fact.fallback_for else ""
            held = _held(fact.key, fact.record)
            return f"{fact.kind.name} #{fact.id & 0xFFFF_FFFF}{for_whom}: {held}"
        case ReplicaRead() if fact.ballot:
            return f"PREPARE #{fact.id & 0xFFFF_FFFF} under {brief_ballot(fact.ballot)}"
        case ReplicaRead():
            return f"READ #{fact.id & 0xFFFF_FFFF}"
        case LogLosers() | Prune():
            return f"{type(fact).__name__} {' '.join(map(brief_dot, fact.losers))}"
        case bytes():
            return brief_value(fact)
        case _:
            return str(fact) if isinstance(fact, str) else repr(fact)


def brief_record(record: Record) -> str:
    """Format a record's versions, their voters and its context."""
    reported = [f"{brief_version(v)}{_voters(record, v)}" for v in record.versions]
    return f"{'; '.join(reported) or 'nothing'} under {brief_context(record.context)}"


def brief_version(version: Version) -> str:
    """Format a version's dot, value, timestamp and expiry."""
    value = "deleted" if version.is_tombstone else brief_value(version.value)
    if version.type_tag == COUNTER.tag:
        state = COUNTER.decode(version.value)
        value = _brief_counter(state) + " closed" * version.is_tombstone
        value += "" if state.header is None else f" with {state.header}"
    expires = f" until {version.expires_ms}" if version.expires_ms else ""
    how = " explicitly" if version.is_explicit else ""
    if is_proposal(version.extension):
        how = f" under {brief_ballot(ballot_of(version))}"
    write = version.write_id.hex()[:6]
    return f"{brief_dot(version.dot)}={value}{how} at {version.timestamp}{expires} as {write}"


def _brief_counter(state: CounterState) -> str:
    """Format a counter's totals and base. Totals are in hexadecimal, to show each increment."""

    def totals(of: WriterTotals) -> str:
        each = [f"{writer % 0x1000:03x}:{one.total:x}" for writer, one in sorted(of.of.items())]
        return f"[{' '.join([*each, *[f'folded:{of.folded:x}'] * bool(of.horizon)])}]"

    if (base := state.base) is None:
        return totals(state.totals)
    cut = "" if base.cut is None else f" cut {totals(base.cut)}"
    expires = f" until {base.expires_ms}" if base.expires_ms else ""
    return f"{totals(state.totals)} on {base.value!r} of {base.stamp}{cut}{expires}"


def brief_ballot(ballot: bytes) -> str:
    """Format a ballot as its epoch, its round and the last four hex digits of its proposer."""
    epoch, number, actor = split_ballot(ballot)
    return f"ballot {epoch}.{number}.{actor & 0xFFFF:04x}"


def brief_value(value: bytes | None) -> str:
    """Format a value, truncating a long one."""
    if value is None:
        return "nothing"
    return repr(value) if len(value) <= 24 else f"{value[:20]!r}... ({len(value):,} bytes)"


def brief_dot(dot: Dot) -> str:
    """Format a dot, abbreviating its actor to the last four hex digits."""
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
    """Format several values."""
    return ", ".join(map(brief_value, values))


def _voters(record: Record, version: Version) -> str:
    voters = [str(vote.owner) for vote in record.votes if vote.dot == version.dot]
    return f" voted for by {','.join(voters)}" if voters else ""


def _held(key: StorageKey, data: bytes) -> str:
    if is_metadata_only(data):
        return "the same but for votes and values"
    try:
        return brief_record(decode(key, data))
    except DamagedRecord as exc:
        return f"damaged bytes ({exc})"
