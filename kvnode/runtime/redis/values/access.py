"""Checks the keys of commands, and reads keys on behalf of commands that write them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvnode.core.constants import KEY_BYTES_MAX
from kvnode.core.messages import Failure, GetResult
from kvnode.core.users.rights import Role
from kvnode.runtime.access.principals import denial
from kvnode.runtime.clients.requests import Read, Request
from kvnode.runtime.redis.replies import CommandError
from kvnode.runtime.redis.session import Session
from kvnode.runtime.redis.steps import REQUESTS_PER_STEP, AsNode, Steps, error_of
from kvproto.reserved import HIDDEN_KEY_MARK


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


def distinct(keys: Iterable[bytes]) -> list[bytes]:
    """Check keys as `checked` does, and return them in their order without repetitions."""
    return [checked(key) for key in dict.fromkeys(keys)]


def require(session: Session, role: Role, key: bytes) -> None:
    """Check a right that a command needs only with some of its options.

    Raises:
        CommandError: The caller lacks the role for the key.
    """
    if session.host.gate is None:
        return
    if (user := session.caller.principal.find()) is None:
        raise CommandError("the user was removed after this connection was opened", "NOAUTH")
    if not user.may(role, session.keyspace, key):
        action = f"{role} this data in keyspace {session.keyspace}"
        raise CommandError(denial(user, action), "NOPERM")


def expiries_of(session: Session, keys: Sequence[bytes]) -> Steps[dict[bytes, int]]:
    """Return the stored expiry (0 for none) of each of the keys that exists.

    A caller that may only write the keys can use this too. Like a touch, it learns no values.

    Raises:
        CommandError: A read failed.
    """
    found = {}
    for start in range(0, len(keys), REQUESTS_PER_STEP):
        some = keys[start : start + REQUESTS_PER_STEP]
        reads: list[Request] = [Read(session.keyspace, key) for key in some]
        results: list[GetResult | Failure]
        results = yield reads if _may_read(session, some) else AsNode(reads)
        for key, result in zip(some, results, strict=True):
            if isinstance(result, Failure):
                raise error_of(result)
            if result.value is not None:
                found[key] = result.expires_ms
    return found


def _may_read(session: Session, keys: Sequence[bytes]) -> bool:
    if session.host.gate is None or (user := session.caller.principal.find()) is None:
        return True  # The executor refuses a user that has been removed.
    return all(user.may(Role.READ, session.keyspace, key) for key in keys)
