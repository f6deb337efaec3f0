"""The commands that find, delete, copy and rename keys."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from kvnode.core.typed_keys import KeyType
from kvnode.core.writes.put import Delete
from kvnode.redis.commands.databases import select
from kvnode.redis.commands.key_copies import read_copy, write_copy
from kvnode.redis.execution.latch_modes import modes_of_keys
from kvnode.redis.execution.table import (
    ALL_KEYS,
    COPIES,
    MOVES,
    ONE_KEY,
    READS,
    TWO_KEYS,
    WRITES,
    Availability,
    Handler,
    Order,
    command,
)
from kvnode.redis.procedures.steps import Steps, execute, write_all
from kvnode.redis.protocol.arguments import syntax_error
from kvnode.redis.protocol.replies import OK, CommandError, Reply, Status
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import Attempt
from kvnode.redis.typed.member_writes import STORED_MEMBERS_MAX, after_write
from kvnode.redis.values.access import checked, distinct, for_writer
from kvnode.redis.values.attempts import own_write
from kvnode.redis.values.buffer import keep_order
from kvnode.redis.values.headers import find_keys, header_read
from kvnode.redis.values.latching import widen_latches
from kvnode.runtime.clients.requests import Write

TYPE_NAMES: Final = {
    None: Status("string"),
    KeyType.HASH: Status("hash"),
    KeyType.HYPERLOGLOG: Status("string"),
    KeyType.LIST: Status("list"),
    KeyType.SET: Status("set"),
    KeyType.SORTED_SET: Status("zset"),
    KeyType.STREAM: Status("stream"),
}
"""Redis's name of each type."""
_NONE = Status("none")
_COPIES_MEMBERS = f"The members of a typed key are copied, and there can be {STORED_MEMBERS_MAX:,}."


def _deletes(name: str) -> Callable[[Handler], Handler]:
    return command(
        name, -2, keys=ALL_KEYS, roles=WRITES, order=Order.WRITE,
        availability=Availability.READ_AND_WRITE,
        differences="The right to write is enough, although the reply shows whether the "
        "keys existed.",
    )  # fmt: skip


@_deletes("UNLINK")
@_deletes("DEL")
def delete(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Delete keys, and return how many of them existed."""
    keys = distinct(arguments[1:])
    found = yield from find_keys(session, keys)
    # A key that seems absent gets a tombstone too, because its value may still be in a hint.
    writes = [Write(session.keyspace, key, Delete()) for key in keys]
    if (attempt := session.terms.attempt) is not None and attempt.failed_at:
        at, now_ms = attempt.failed_at, session.now_ms()  # What was written since then stays.
        writes = [each._replace(timestamp=at, began_ms=now_ms) for each in writes]
    if attempt is not None and attempt.call_id:
        return (yield from _delete_once(session, attempt, writes[0], exists=bool(found)))
    yield from write_all(writes)
    return len(found)


def _delete_once(session: Session, attempt: Attempt, write: Write, *, exists: bool) -> Steps[bool]:
    """Delete a key unless an earlier attempt has, and return whether it existed before that."""
    read = None
    if attempt.looks_back:
        request = header_read(session, write.key, is_use=False)._replace(with_versions=True)
        read = yield from for_writer(session, [write.key], execute(request))
    own = own_write(attempt, read, b"" if exists else None)
    if not own.is_replaced:
        yield from execute(own.apply_to(write, session.now_ms()))
    return own.digest != 0


@command(
    "TOUCH", -2, keys=ALL_KEYS, roles=READS, order=Order.READ, availability=Availability.READ,
    is_metadata=True,
)  # fmt: skip
def touch(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Mark keys as recently used, and return how many of them exist."""
    found = yield from find_keys(session, distinct(arguments[1:]), is_use=True)
    return sum([key in found for key in arguments[1:]])


@command(
    "EXISTS", -2, keys=ALL_KEYS, roles=READS, order=Order.READ, availability=Availability.READ,
    is_metadata=True,
)  # fmt: skip
def exists(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return how many of the given keys exist."""
    found = yield from find_keys(session, distinct(arguments[1:]))
    return sum([key in found for key in arguments[1:]])


@command(
    "TYPE", 2, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ,
    is_metadata=True, differences="Redis commands do not see kvnode's collections.",
)  # fmt: skip
def type_(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the type of a key's value."""
    found = (yield from find_keys(session, [checked(arguments[1])])).get(arguments[1])
    return _NONE if found is None else TYPE_NAMES[found.key_type]


@command(
    "RENAME", 3, keys=TWO_KEYS, roles=MOVES, order=Order.WRITE,
    availability=Availability.READ_AND_WRITE,
    differences=_COPIES_MEMBERS,
)  # fmt: skip
def rename(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Rename a key, and replace any key with the new name."""
    yield from _move(session, arguments[1], arguments[2], replaces=True)
    return OK


@command(
    "RENAMENX", 3, keys=TWO_KEYS, roles=MOVES, availability=Availability.MAJORITY,
    differences="If the source is a string, only one command can create the destination. For the "
    "other types, a read checks the destination. Otherwise the differences of RENAME apply.",
)  # fmt: skip
def renamenx(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Rename a key if no key has the new name."""
    return (yield from _move(session, arguments[1], arguments[2], replaces=False))


def _copy_options(arguments: list[bytes]) -> tuple[bool, bytes | None]:
    """Return whether COPY replaces its destination, and the argument of its option DB."""
    words, replaces, database = iter(arguments[3:]), False, None
    for word in words:
        if word.upper() == b"REPLACE":
            replaces = True
        elif word.upper() != b"DB" or (database := next(words, None)) is None:
            raise syntax_error()
    return replaces, database


def _database_of_copy(arguments: list[bytes]) -> bytes | None:
    try:
        return _copy_options(arguments)[1]
    except CommandError:
        return None


@command(
    "COPY", -3, keys=TWO_KEYS, roles=COPIES, database=_database_of_copy,
    availability=Availability.MAJORITY,
    differences="With REPLACE, the write is a plain one and needs no majority. "
    "DB takes what SELECT takes. "
    + _COPIES_MEMBERS,
)  # fmt: skip
def copy(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Copy a key's value and TTL to another key."""
    source, target = checked(arguments[1]), checked(arguments[2])
    replaces, database = _copy_options(arguments)
    destination = replace(session)
    if database is not None:
        yield from select(destination, [b"SELECT", database])
    if destination.keyspace != session.keyspace:
        modes = modes_of_keys(destination.keyspace, [target], is_read_only=False)
        yield from widen_latches(session, destination.keyspace, modes)
    elif source == target:
        raise CommandError("source and destination objects are the same")
    if (contents := (yield from read_copy(session, source))) is None:
        return 0
    return (yield from write_copy(destination, target, contents, replaces=replaces))


def _move(session: Session, source: bytes, target: bytes, *, replaces: bool) -> Steps[bool]:
    if checked(source) == checked(target) and (yield from find_keys(session, [source])):
        return False
    if source == target or (contents := (yield from read_copy(session, source))) is None:
        raise CommandError("no such key")
    if not (yield from write_copy(session, target, contents, replaces=replaces)):
        return False
    keep_order(session, source)
    with after_write(session, "the destination was written, but the source may still exist"):
        yield from execute(Write(session.keyspace, source, Delete()))
    return True
