"""Reads a whole key of any type and writes it under another name, for RENAME and COPY.

Invariant: a source with too many members is refused before the destination changes.
"""

from __future__ import annotations

from types import GeneratorType
from typing import Any, NamedTuple

from kvnode.core.typed_keys import KeyType, type_in
from kvnode.core.writes.touch import Touch
from kvnode.redis.execution.admission import admit_result
from kvnode.redis.execution.dispatch import find_command
from kvnode.redis.procedures.steps import Steps, execute
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.typed import sketches
from kvnode.redis.typed.blocking import announce
from kvnode.redis.typed.keys import Span, TypedKey, in_order_of_writing
from kvnode.redis.typed.member_writes import (
    STORED_MEMBERS_MAX,
    replace_key,
    write_members,
)
from kvnode.redis.values.access import for_writer
from kvnode.redis.values.buffer import buffer_of
from kvnode.redis.values.headers import find_keys, header_read
from kvnode.redis.values.rewrites import write_if
from kvnode.redis.values.stored import content, discard, store
from kvnode.runtime.clients.requests import Write
from kvproto.formats.conditional import Condition
from kvproto.formats.expiry import requested_expiry

_LAST = b"%d" % STORED_MEMBERS_MAX
"""The rank of the first member beyond the limit."""


class Copy(NamedTuple):
    """The contents of a key."""

    expires_ms: int
    """The stored expiry, or 0 for none."""
    key_type: KeyType | None = None
    """None for a string. A HyperLogLog is copied as its string."""
    value: bytes = b""
    members: tuple[tuple[bytes, bytes], ...] = ()
    """A list's items, a sorted set's members after their scores, or else the stored members."""


def read_copy(session: Session, key: bytes) -> Steps[Copy | None]:
    """Return a key's contents, or None if it does not exist.

    Raises:
        CommandError: The key is too large, or a read failed.
    """
    found = yield from execute(header_read(session, key))
    if (key_type := type_in(found.value)) in (None, KeyType.HYPERLOGLOG):
        reading = sketches.export(session, key) if key_type else content(session, key, found.value)
        value = yield from reading
        return None if value is None else Copy(found.expires_ms, value=value)
    assert key_type is not None
    members = yield from _read_members(session, key, key_type)
    if len(members) > STORED_MEMBERS_MAX:
        limit = f"{STORED_MEMBERS_MAX:,} members"
        raise CommandError(
            f"a key that is renamed or copied has at most {limit}: copy it in batches"
        )
    return Copy(found.expires_ms, key_type, members=tuple(members)) if members else None


def write_copy(session: Session, key: bytes, copy: Copy, *, replaces: bool) -> Steps[bool]:
    """Store a key's contents and expiry under a name. Return whether the key was written.

    Raises:
        CommandError: A write failed.
    """
    if copy.key_type is None:
        # The parts of a large value belong to one key, so a copy needs its own.
        update = yield from store(session, key, copy.value, requested_expiry(copy.expires_ms))
        if not replaces:
            creation = write_if(session, key, Condition.ABSENT, update)
            if not (is_created := (yield from for_writer(session, [key], creation))):
                yield from discard(session, key, update.stored)
            return is_created
        yield from execute(update.as_write(session.keyspace, key))
        return True
    if not replaces and (yield from find_keys(session, [key])):
        return False
    if copy.key_type is KeyType.HASH:  # A longer name leaves less room for the fields' names.
        longest = max((name for name, _ in copy.members), key=len)
        TypedKey(session, key, copy.key_type).require_storable(longest, b"")
    admit_result(session, key, [each for pair in copy.members for each in pair])
    yield from replace_key(
        session, key, copy.key_type, len(copy.members), _fill(session, key, copy)
    )
    return True


def _read_members(
    session: Session, key: bytes, key_type: KeyType
) -> Steps[list[tuple[bytes, bytes]]]:
    if key_type is KeyType.LIST:
        return [
            (b"", item) for item in (yield from run_handler(session, b"LRANGE", key, b"0", _LAST))
        ]
    if key_type is KeyType.SORTED_SET:
        pairs = yield from run_handler(session, b"ZRANGE", key, b"0", _LAST, b"WITHSCORES")
        return [(repr(score).encode(), member) for member, score in pairs]
    typed, span = TypedKey(session, key, key_type), Span(key_type.letter)
    first = yield from typed.open_page(span)
    members = yield from typed.take(span, STORED_MEMBERS_MAX + 1, first=first)
    return [(member.name, member.value) for member in in_order_of_writing(members)]


def _fill(session: Session, key: bytes, copy: Copy) -> Steps[None]:
    assert copy.key_type is not None
    if copy.key_type is KeyType.LIST:
        if (buffer := buffer_of(session)) is not None:
            buffer.is_exclusive = True  # It may therefore borrow the list.
        yield from run_handler(session, b"RPUSH", key, *[item for _, item in copy.members])
    elif copy.key_type is KeyType.SORTED_SET:
        yield from run_handler(
            session, b"ZADD", key, *[each for pair in copy.members for each in pair]
        )
    else:
        yield from write_members(session, key, copy.key_type, dict(copy.members))
        announce(session, key)
    keyspace = session.host.node.topology.keyspace(session.keyspace)
    if copy.expires_ms or (keyspace is not None and keyspace.ttl_s):
        yield from execute(Write(session.keyspace, key, Touch(requested_expiry(copy.expires_ms))))


def run_handler(session: Session, *arguments: bytes) -> Steps[Any]:
    """Run the handler of another command, whose rights the caller has."""
    reply: Any = find_command([*arguments]).handler(session, [*arguments])
    return (yield from reply) if type(reply) is GeneratorType else reply
