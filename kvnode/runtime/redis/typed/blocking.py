"""Lets a command wait until one of its keys has something to take."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from kvnode.runtime.redis.arguments import real
from kvnode.runtime.redis.replies import CommandError
from kvnode.runtime.redis.session import Session
from kvnode.runtime.redis.steps import Steps, sleep

T = TypeVar("T")

_RETRY_S = 0.05


def timeout_of(argument: bytes) -> float:
    """Parse the timeout of a blocking command, in seconds. 0 means none."""
    seconds = real(argument, "timeout is not a float or out of range")
    if seconds < 0:
        raise CommandError("timeout is negative")
    if seconds * 1_000 >= 1 << 63:
        raise CommandError("timeout is out of range")
    return seconds


def block(
    session: Session,
    keys: Sequence[bytes],
    timeout_s: float,
    attempt: Callable[[], Steps[T | None]],
) -> Steps[T | None]:
    """Repeat `attempt` until it returns something, and return that, or None after the timeout.

    Inside a transaction or a script there is only one attempt.
    """
    ends_ms = session.host.wall_ms() + 1_000 * timeout_s
    while (result := (yield from attempt())) is None and session.may_block:
        yield from sleep(_RETRY_S)
        if session.client.is_closing or (timeout_s and session.host.wall_ms() >= ends_ms):
            break
    return result


def announce(session: Session, key: bytes) -> None:
    """Wake the commands on all nodes that wait for a key, because it has got a member."""
