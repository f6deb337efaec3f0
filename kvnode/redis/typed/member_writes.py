"""Writes of many members, and writes that replace a whole key.

Invariants:

- A command is checked against the limits before its first write.
- Once a command may have stored something, any failure is reported as UNCERTAIN.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final, TypeVar

from kvnode.core.typed_keys import KeyType
from kvnode.core.writes.put import Delete
from kvnode.redis.procedures.steps import Steps, execute
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import MEMBERS_PER_STEP, Attempts, TypedKey
from kvnode.redis.typed.shared_writes import write_shared
from kvnode.redis.values.buffer import buffer_of
from kvnode.runtime.clients.requests import Write

T = TypeVar("T")
R = TypeVar("R")

STORED_MEMBERS_MAX = 10_000
"""The most members that a command such as SUNIONSTORE stores."""

STORE_DIFFERENCES: Final = f"The result can have at most {STORED_MEMBERS_MAX:,} members."


@contextmanager
def after_write(session: Session, done: str) -> Iterator[None]:
    """Turn a CommandError into UNCERTAIN, unless the writes that `done` names are only buffered."""
    try:
        yield
    except CommandError as error:
        if (buffer := buffer_of(session)) is not None and not buffer.has_stored:
            raise
        raise CommandError(f"{done}: {error}", "UNCERTAIN") from None


def in_groups(
    session: Session, members: Sequence[T], write: Callable[[Sequence[T]], Steps[R]]
) -> Steps[list[R]]:
    """Call `write` for as many members at a time as one step takes, and return its results.

    `write` must open the key again for each group, so that its timestamp is recent.

    Raises:
        CommandError: `write` raised it.
    """
    results = [(yield from write(members[:MEMBERS_PER_STEP]))]
    for start in range(MEMBERS_PER_STEP, len(members), MEMBERS_PER_STEP):
        with after_write(session, "only some of the members are confirmed"):
            results.append((yield from write(members[start : start + MEMBERS_PER_STEP])))
    return results


def write_members(
    session: Session, name: bytes, key_type: KeyType, changes: Mapping[bytes, bytes | None]
) -> Steps[int]:
    """Store members by name, or remove those whose value is None. Return how many existed before.

    Raises:
        CommandError: A member is too large, the key has another type, or a request failed.
    """
    kind = name, key_type, None in changes.values()
    write = partial(_write_members, session, name, key_type)
    return sum((yield from write_shared(session, kind, changes, write, is_one_record=True)))


def _write_members(
    session: Session,
    name: bytes,
    key_type: KeyType,
    changes: Mapping[bytes, bytes | None],
    attempts: Attempts,
) -> Steps[list[bool]]:
    new_key = partial(TypedKey, session, name, key_type, writes=True, attempts=attempts)
    key, is_first = new_key(), True
    if len(changes) > MEMBERS_PER_STEP:
        for member, value in changes.items():
            key.require_storable(member, value or b"")

    def write(group: Sequence[bytes]) -> Steps[list[bool]]:
        nonlocal key, is_first
        key, is_first = key if is_first else new_key(), False
        found = yield from key.open(group)
        # A member that seems to need no change is written too, because a hint may hold another.
        yield from key.write({each: changes[each] for each in group})
        return [*map(key.existed, group, found)]

    present = [
        each for group in (yield from in_groups(session, list(changes), write)) for each in group
    ]
    # An earlier attempt may have removed the last member, and may retire the key at any time.
    may_be_empty = any(present) or session.terms.is_retry
    if may_be_empty and not any(value is not None for value in changes.values()):
        yield from key.after_removal()
    return present


def replace_key(
    session: Session, name: bytes, key_type: KeyType, count: int, fill: Steps[object]
) -> Steps[int]:
    """Replace a key of any type, and its expiry, by the result of a command. Return `count`.

    Args:
        session: The command's session.
        name: The destination.
        key_type: The type of the result.
        count: The number of members in the result. With 0, the key is only deleted.
        fill: A generator, not yet started, that opens the key and writes the members.

    Raises:
        CommandError: The result has too many members, or a request failed.
    """
    TypedKey(session, name, key_type)  # Checks the name.
    if count > STORED_MEMBERS_MAX:
        limit = f"{STORED_MEMBERS_MAX:,} members"
        raise CommandError(f"a stored result has at most {limit}: add the members in batches")
    yield from execute(Write(session.keyspace, name, Delete()))
    if count:
        with after_write(session, "the destination was deleted, but not all members are confirmed"):
            yield from fill
    return count
