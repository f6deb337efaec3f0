"""Lets a command wait until one of its keys has something to take.

A blocked command holds no item and no latch. It repeats its whole attempt when it is woken
(kvnode.redis.state.waiters), and the first command for each key also does so every second.

Invariants:
- No attempt begins after the client has stopped sending, or its user has lost a right.
- An attempt is never interrupted, and its result is never dropped because of a timeout.
- A command reports an empty key only if its last attempt has found it empty.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from time import monotonic_ns
from typing import TypeVar

from kvnode.core.requests.latches.requester import Wanted
from kvnode.core.ring.rights import Role
from kvnode.redis.execution.rights import require_role
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.arguments import real
from kvnode.redis.protocol.parser import ARGUMENT_COST
from kvnode.redis.protocol.replies import CommandError, WrongType
from kvnode.redis.state.session import Host, Session
from kvnode.redis.state.waiters import Waiter, topic_of
from kvnode.redis.values.buffer import buffer_of, store_now
from kvnode.redis.values.latching import suspend_latches, take_latches

T = TypeVar("T")

RETRY_MS = 1_000
"""The longest time between the attempts of a key's first waiter."""
_FIRST_BACKOFF_MS = 50
"""The pause after a failed attempt. It doubles with each further one, up to `RETRY_MS`."""
_TRANSIENT = ("NOREPLICAS", "TRYAGAIN")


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
    *,
    takes: bool = True,
    other_keys: Sequence[bytes] = (),
    outlasts_wrong_type: bool = False,
) -> Steps[T | None]:
    """Repeat `attempt` until it returns something, and return that, or None after the timeout.

    Inside a transaction or a script there is only one attempt. The command must run alone.

    Args:
        session: The command's session.
        keys: The keys whose announcements wake the command.
        timeout_s: The result of `timeout_of`.
        attempt: Looks for something, and takes it. It must have had no effect if it returns None,
            or raises NOREPLICAS or TRYAGAIN.
        takes: Whether the commands for a key compete. Otherwise an announcement wakes all of them.
        other_keys: Further keys for which the user must keep its rights, such as a destination.
        outlasts_wrong_type: Whether the command goes on waiting if a key gets another type.

    Raises:
        CommandError: The last attempt raised it, the user lost a right, or CLIENT UNBLOCK asked.
    """
    if not session.may_block:
        return (yield from attempt())
    waiters, wait = session.host.waiters, _Wait(session, [*keys, *other_keys], timeout_s)
    session.waiter = waiter = Waiter([topic_of(session.keyspace, key) for key in keys], takes=takes)
    waiters.add(waiter)  # This comes first, so that no announcement during an attempt is missed.
    may_have_more, was_empty = True, False
    suspended: Wanted = {}
    try:
        while True:
            waiter.is_woken, error = False, None
            try:
                yield from take_latches(session, suspended)
                session.begin_again()
                if suspended and not wait.goes_on(waiter):
                    return None
                if (result := (yield from attempt())) is not None:
                    _give_back_if_gone(session, waiter)
                    return result
                was_empty = True
            except WrongType:
                if not (outlasts_wrong_type and was_empty):
                    raise
                waiters.step_aside(waiter)
            except CommandError as failure:
                if session.client.fails_over or failure.code not in _TRANSIENT:
                    raise
                error = failure
            yield from store_now(session)
            session.client.hold(sum(map(len, keys)) + ARGUMENT_COST * len(keys))
            waiter.is_blocked, suspended = True, suspend_latches(session) or suspended
            if not (yield from wait.until_next_attempt(waiter, error)):
                may_have_more = waiter.is_woken
                return None
    finally:
        session.waiter = None
        waiters.remove(waiter, wakes_next=may_have_more)


def announce(session: Session, key: bytes) -> None:
    """Wake the commands on all nodes that wait for a key, because it has got a member."""
    topic = topic_of(session.keyspace, key)
    if (buffer := buffer_of(session)) is None:
        session.host.waiters.announce(session.host, topic)
    else:
        buffer.after_commit.append(_announce(session.host, topic))


def _announce(host: Host, topic: bytes) -> Steps[None]:
    host.waiters.announce(host, topic)
    yield from ()


def has_left(session: Session) -> bool:
    """Return whether a blocked command must end, because nobody may read its reply."""
    return session.client.is_closing or session.client.has_eof


def _give_back_if_gone(session: Session, waiter: Waiter) -> None:
    """Drop the reply if the client left during the attempt, and the command can undo its effect."""
    can_undo = any(each.if_lost is not None for each in session.follow_ups)
    if waiter.is_blocked and session.client.has_eof and can_undo:
        session.client.hang_up()


class _Wait:
    """Decides when one command makes its next attempt, and when it gives up."""

    def __init__(self, session: Session, keys: list[bytes], timeout_s: float) -> None:
        self._session, self._keys = session, keys
        now_ms = session.host.wall_ms()
        self._ends_ms = now_ms + math.ceil(1_000 * timeout_s) if timeout_s else math.inf
        self._backoff_ms = _FIRST_BACKOFF_MS
        self._user = None if session.host.gate is None else session.user()

    def until_next_attempt(self, waiter: Waiter, error: CommandError | None) -> Steps[bool]:
        """Wait after an attempt that failed with `error` or found nothing. Return False to end."""
        session, host, began_ns = self._session, self._session.host, monotonic_ns()
        pause_ms = RETRY_MS if error is None else self._backoff_ms
        self._backoff_ms = _FIRST_BACKOFF_MS if error is None else min(2 * pause_ms, RETRY_MS)
        due_ms = host.wall_ms() + pause_ms
        try:
            while self.goes_on(waiter):
                if (now_ms := host.wall_ms()) >= self._ends_ms:
                    if error is not None:
                        raise error
                    break
                host.waiters.declare_interest(host, waiter)
                # The second condition holds if the clock has been set back.
                is_due = now_ms >= due_ms or due_ms - now_ms > RETRY_MS
                if waiter.is_woken or (is_due and (error or host.waiters.has_turn(waiter))):
                    return True
                if is_due:
                    due_ms = now_ms + RETRY_MS
                yield from waiter.pause((min(due_ms, self._ends_ms) - now_ms) / 1_000)
            return False
        finally:
            session.blocked_ns += monotonic_ns() - began_ns

    def goes_on(self, waiter: Waiter) -> bool:
        """Return whether another attempt may begin, or raise the error that ends the wait."""
        session = self._session
        if has_left(session):
            session.client.hang_up()
            return False
        if why := session.host.why_closed():
            raise CommandError(why, "NOREPLICAS")
        if waiter.unblocked_with == b"ERROR":
            raise CommandError("client unblocked via CLIENT UNBLOCK", "UNBLOCKED")
        self._require_same_rights()
        return waiter.unblocked_with is None

    def _require_same_rights(self) -> None:
        """Raise CommandError if the user has lost a right that it had when the command began."""
        session, before = self._session, self._user
        if before is None or session.user() == before:
            return
        for key in self._keys:
            for role in (Role.READ, Role.WRITE):
                if before.may(role, session.keyspace, key):
                    require_role(session.user(), role, session.keyspace, key)
