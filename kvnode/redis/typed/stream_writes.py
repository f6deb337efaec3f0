"""Adds entries to a stream and removes them, at the stream's home.

Invariants:
- A home runs one of these procedures at a time for a key. Its ids therefore rise, and an entry is
  acknowledged before the next id is chosen, so a reader that follows the stream skips none.
- The marker has the last id before an entry is removed, so that the id is not used again.
- The marker's head is raised only after the entries below it are deleted.
- For the id `*`, every home but the first replica begins the sequence numbers of a millisecond at
  its own multiple of `SEQUENCES_PER_HOME`. The two sides of a partition thus choose different ids.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvnode.redis.procedures.steps import REQUESTS_PER_STEP, Steps, write_all
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.redis.state.key_queues import await_turn
from kvnode.redis.state.session import Session
from kvnode.redis.typed.blocking import announce
from kvnode.redis.typed.homes import home_procedure, replicas_of
from kvnode.redis.typed.keys import Member
from kvnode.redis.typed.member_writes import after_write
from kvnode.redis.typed.stream_entries import (
    ID_MAX,
    MARKER,
    PART_BITS,
    PART_MAX,
    Marker,
    Stream,
    entry_name,
    id_of,
    id_text,
)
from kvnode.redis.values.buffer import in_one_commit

SEQUENCES_PER_HOME = 1_000_000
"""The distance between the sequence numbers of different homes of a stream."""
_TURN: Final = b"stream"
"""Names the queue in which the writes to one stream wait. It differs from every entry key."""


class Trim(NamedTuple):
    """Which of the oldest entries to remove. The default removes none."""

    keep: int | None = None
    """The number of entries that stay."""
    min_id: int = 0
    limit: int = 0
    """The most entries to remove, or 0 for any number."""


class NewId(NamedTuple):
    """The parts of an id that a client has given. The home chooses the others."""

    ms: int | None = None
    sequence: int | None = None


def packed(numbers: Sequence[int | None]) -> list[bytes]:
    """Return numbers as the arguments of a procedure."""
    return [b"" if each is None else b"%d" % each for each in numbers]


@home_procedure
def stream_add(session: Session, name: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Add an entry, trim, and return the id, or None if the stream must exist and does not.

    The arguments are the entry's value, whether it may create the stream, a `NewId` and a `Trim`.
    """
    value, may_create, ms, sequence, *trim = arguments

    def add(stream: Stream) -> Steps[Reply]:
        host, key = session.host, stream.key
        last_id = yield from stream.last_id()
        if not (int(may_create) or stream.has_marker or last_id):
            return None
        first = first_sequence(session, name)
        new_id = next_id(last_id, NewId(_number(ms), _number(sequence)), host.wall_ms(), first)
        marker = {} if stream.has_marker else {MARKER: Marker().encoded()}
        members = marker | {entry_name(new_id, host.node.number): value}
        yield from in_one_commit(session, key.write(members))
        announce(session, name)
        with after_write(
            session, f"entry {id_text(new_id).decode()} was added, but trimming failed"
        ):
            yield from _trim(stream, new_id, _trim_in(trim))
        return id_text(new_id)

    return _in_turn(session, name, add)


@home_procedure
def stream_trim(session: Session, name: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Remove the oldest entries, and return their number. The arguments are a `Trim`."""

    def trim(stream: Stream) -> Steps[Reply]:
        return (yield from _trim(stream, (yield from stream.last_id()), _trim_in(arguments)))

    return _in_turn(session, name, trim)


@home_procedure
def stream_delete(session: Session, name: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Remove the entries whose ids are the arguments, and return their number."""

    def delete(stream: Stream) -> Steps[Reply]:
        names: list[bytes] = []
        for entry_id in dict.fromkeys(map(int, arguments)):
            found = yield from stream.key.take(stream.span(entry_id, entry_id), None)
            names += [each.name for each in found]
        if names:
            yield from _write_marker(stream, last_id=(yield from stream.last_id()))
            yield from _delete(stream, names)
        return len(names)

    return _in_turn(session, name, delete)


def first_sequence(session: Session, name: bytes) -> int:
    """Return the sequence number that this node gives the first entry of a millisecond."""
    node = session.host.node
    is_first = replicas_of(node.topology, session.keyspace, name)[0] == node.number
    return 0 if is_first else (1 + node.number) * SEQUENCES_PER_HOME


def next_id(last_id: int, given: NewId, now_ms: int, first: int) -> int:
    """Return the id of a new entry. `first` is the result of `first_sequence`.

    Raises:
        CommandError: The id would not be higher than the last.
    """
    if last_id == ID_MAX:
        raise CommandError(
            "The stream has exhausted the last possible ID, unable to add more items"
        )
    if given.ms is None:
        return max(now_ms << PART_BITS | first, last_id + 1, last_id & ~PART_MAX | first)
    if given.sequence is None:
        new_id = max(given.ms << PART_BITS, last_id + 1)
    else:
        new_id = given.ms << PART_BITS | given.sequence
    if new_id <= last_id or new_id >> PART_BITS != given.ms:
        raise CommandError(
            "The ID specified in XADD is equal or smaller than the target stream top item"
        )
    return new_id


def _number(argument: bytes) -> int | None:
    return int(argument) if argument else None


def _trim_in(arguments: list[bytes]) -> Trim:
    return Trim(_number(arguments[0]), int(arguments[1]), int(arguments[2]))


def _in_turn(
    session: Session, name: bytes, change: Callable[[Stream], Steps[Reply]]
) -> Steps[Reply]:
    with session.host.key_queues.join((session.keyspace, name, _TURN)) as turn:
        yield from await_turn(turn)
        stream = Stream(session, name, writes=True)
        yield from stream.open()
        return (yield from change(stream))


def _trim(stream: Stream, last_id: int, trim: Trim) -> Steps[int]:
    """Remove the oldest entries, and return their number."""
    key, most = stream.key, trim.limit or ID_MAX
    if trim.keep is not None:
        span = stream.span()
        most = min(most, (yield from stream.length()) - trim.keep)
    elif trim.min_id > stream.head:
        span = stream.span(high=trim.min_id - 1)
    else:
        return 0
    removed, cursor, head = 0, b"", stream.head
    entries: list[Member]
    while removed < most:
        try:
            entries, cursor = yield from key.page(
                span, min(most - removed, REQUESTS_PER_STEP), cursor
            )
            if entries:
                head = id_of(entries[-1])
                if head > stream.marker.last_id:
                    yield from _write_marker(stream, last_id=last_id)
                yield from _delete(stream, [each.name for each in entries])
        except CommandError as error:
            if not removed:
                raise
            text = f"only the first {removed:,} removals are confirmed: {error}"
            raise CommandError(text, "UNCERTAIN") from None
        removed += len(entries)
        if not cursor:
            break
    if removed:
        verified_ms = stream.marker.verified_ms if stream.head else key.now_ms
        with after_write(
            key.session, "the entries were removed, but the stream's marker is not confirmed"
        ):
            yield from _write_marker(stream, last_id=last_id, head=head, verified_ms=verified_ms)
    return removed


def _write_marker(stream: Stream, **changes: int) -> Steps[None]:
    key, stream.marker = stream.key, stream.marker._replace(**changes)
    key.stamp_after(key.stamp)  # A long trim must not write with an old timestamp.
    yield from key.write({MARKER: stream.marker.encoded()})


def _delete(stream: Stream, names: list[bytes]) -> Steps[None]:
    key = stream.key
    yield from write_all([key.writing(each, None, key.stamp) for each in names])
