"""Checks the keys of commands, and reads keys on behalf of commands that write them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeVar

from kvnode.core.constants import KEY_BYTES_MAX
from kvnode.core.ring.rights import Role
from kvnode.redis.procedures.steps import Steps, as_node
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvproto.formats.reserved import HIDDEN_KEY_MARK

T = TypeVar("T")


def checked(key: bytes) -> bytes:
    """Return a key that commands may use.

    Raises:
        CommandError: The key is empty, too long or reserved.
    """
    if not 0 < len(key) <= KEY_BYTES_MAX:
        raise CommandError(f"key must be 1 to {KEY_BYTES_MAX:,} bytes, got {len(key):,}")
    if not key[0] and key.startswith(HIDDEN_KEY_MARK):
        raise CommandError(r"keys that begin with '\x00kvnode.part\x00' are reserved")
    return key


def is_usable(key: bytes) -> bool:
    """Return whether `checked` accepts a key."""
    return 0 < len(key) <= KEY_BYTES_MAX and not key.startswith(HIDDEN_KEY_MARK)


def distinct(keys: Iterable[bytes]) -> list[bytes]:
    """Check keys as `checked` does, and return them in their order without repetitions."""
    return [checked(key) for key in dict.fromkeys(keys)]


def for_writer(session: Session, keys: Sequence[bytes], reads: Steps[T]) -> Steps[T]:
    """Return steps that read keys for a command which needs only the right to write them.

    The command must not reveal the values that it reads.
    """
    if session.host.gate is None or (user := session.caller.principal.find()) is None:
        return reads  # The executor refuses a user that has been removed.
    may_read = all(user.may(Role.READ, session.keyspace, key) for key in keys)
    return reads if may_read else as_node(reads)
