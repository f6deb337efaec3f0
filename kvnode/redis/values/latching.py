"""The steps by which commands take and release latches (kvnode.core.requests.latches).

The outermost wave of a session owns all latches that are taken during it, and releases them when it
ends. The commands inside a transaction or a script therefore find most of theirs taken already.

Invariants:
- No latch is held while the node waits for a client, or while a command is blocked.
- A session that holds latches waits only briefly for further ones, because that can deadlock.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

from kvnode.core.base.leaf_match import PREFIX_SHIFT
from kvnode.core.requests.latches.requester import Hold, Wanted
from kvnode.core.requests.latches.table import EXCLUSIVE, READING, Modes
from kvnode.core.requests.scan.latched_reads import NESTED_WAIT_MS
from kvnode.redis.procedures.steps import LatchWait, Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.values.leases import lease_ms
from kvproto.formats.token import token

T = TypeVar("T")

LATE_WAIT_MS = 2_000
"""How long a script that has written waits for an undeclared key, before it assumes a deadlock and
goes on without the latch.
"""


class NeedsKeyAlone(CommandError):
    """A command must start again with an exclusive latch. It has written no member."""

    def __init__(self) -> None:
        super().__init__("the key was expiring, and nothing was changed", "TRYAGAIN")


def require_key_alone(session: Session, key: bytes) -> None:
    """Raise NeedsKeyAlone if a command shares its key's latch, and can take the latch again."""
    if session.may_block and session.latches.is_alone:
        name, keyspace = token(session.keyspace, key), session.keyspace
        modes = [hold.wanted.get(keyspace, {}).get(name) for hold in session.latches.holds]
        if any(mode not in (None, EXCLUSIVE) for mode in modes):
            raise NeedsKeyAlone


def take_latches(session: Session, wanted: Wanted, *, compares: bool = True) -> Steps[None]:
    """Take those of the latches that the session has not requested yet.

    `compares` says whether the command has a use for matches (kvnode.redis.values.matches).

    Raises:
        CommandError: The session's first latches stayed busy for too long.
    """
    if session.latches.holds:
        is_granted = yield from request_latches(session, wanted, LATE_WAIT_MS)
        session.host.totals.skipped_latches += not is_granted
    elif hold := _acquire(session, wanted, compares=compares):
        if not hold.is_granted:
            yield LatchWait(hold, longest_wait_ms(session))
        if not hold.is_granted:
            release_latches(session)
            raise contended()
        session.latches.matches.update(hold.matches)
        session.begin_again()


def request_latches(session: Session, wanted: Wanted, timeout_ms: int) -> Steps[bool]:
    """Add latches to those of the session, and return whether they were granted in time."""
    names, is_first = session.latches.names, not session.latches.holds
    wanted = {
        keyspace: {name: mode for name, mode in modes.items() if name not in names}
        for keyspace, modes in wanted.items()
    }
    if (hold := _acquire(session, wanted, compares=True)) is None:
        return True
    if not hold.is_granted:
        yield LatchWait(hold, timeout_ms)
    if hold.is_granted:
        session.latches.matches.update(hold.matches)
    if is_first:
        session.begin_again()
    return hold.is_granted


def compare_again(session: Session, keys: Iterable[tuple[str, int]]) -> Steps[None]:
    """Get new matches for keys that are latched already, given by keyspace and prefix."""
    wanted: Wanted = {}
    for keyspace, prefix in keys:  # No command uses such a latch, so it is granted at once.
        wanted.setdefault(keyspace, {})[prefix << PREFIX_SHIFT] = READING
    session.latches.names.difference_update(*wanted.values())
    yield from request_latches(session, wanted, LATE_WAIT_MS)


def _acquire(session: Session, wanted: Wanted, *, compares: bool) -> Hold | None:
    """Begin to take latches for the session, unless there are none."""
    if not any(wanted.values()):
        return None
    held = session.latches
    hold = session.host.node.latches.acquire(
        wanted,
        overtakes=bool(held.holds),
        needs_isolation=session.terms.is_named_pop and not _is_isolated(session),
        compares=compares,
    )
    held.holds.append(hold)
    held.names.update(*wanted.values())
    return hold


def _is_isolated(session: Session) -> bool:
    keyspace = session.host.node.replica.topology.keyspace(session.keyspace)
    return keyspace is None or keyspace.isolate_commands


def release_latches(session: Session) -> None:
    """Release all latches of the session."""
    held = session.latches
    while held.holds:
        session.host.node.latches.release(held.holds.pop())
    held.names.clear()
    held.matches.clear()


def suspend_latches(session: Session) -> Wanted:
    """Release the latches of a command that is about to wait, and return them for `take_latches`.

    The command must be alone in the outermost wave, and must afterwards rely on no earlier read.
    """
    wanted: Wanted = {}
    for hold in session.latches.holds:
        for keyspace, modes in hold.wanted.items():
            wanted.setdefault(keyspace, {}).update(modes)
    release_latches(session)
    return wanted


def widen_latches(session: Session, keyspace: str, modes: Modes) -> Steps[None]:
    """Add latches in another keyspace to those of a command that has not used its keys yet.

    Outside a transaction or a script, all latches are taken again at once, which cannot deadlock.

    Raises:
        CommandError: The latches stayed busy for too long.
    """
    yield from take_latches(session, {**_suspend_if_alone(session), keyspace: modes})


def without_latches(session: Session, pause: Steps[None]) -> Steps[None]:
    """Wait for a lease, and let other commands use the keys meanwhile if that is safe.

    The lease may be a dead node's, and commands that do not need it must not wait until it ends.

    Raises:
        CommandError: The latches could not be taken again.
    """
    wanted = _suspend_if_alone(session)
    yield from pause
    yield from take_latches(session, wanted)


def between_commands(session: Session, keys: Iterable[bytes], read: Steps[T]) -> Steps[T]:
    """Run a scan's read under the keys' latches, or raise CommandError if they stay busy."""
    latches, held = session.host.node.latches, session.latches.names
    names = (token(session.keyspace, key) for key in keys)
    modes = {name: READING for name in names if name not in held}
    hold = latches.acquire({session.keyspace: modes}, overtakes=bool(held))
    try:
        if not hold.is_granted:
            yield LatchWait(hold, NESTED_WAIT_MS if held else session.host.limits.timeout_ms // 2)
        if not hold.is_granted:
            raise contended()
        result = yield from read
    except Exception:  # A `finally` would also run when a stopped node's commands are discarded.
        latches.release(hold)
        raise
    latches.release(hold)
    return result


def longest_wait_ms(session: Session) -> int:
    """Return how long a command waits for its keys. It outlasts the lease of a dead node."""
    return lease_ms(session) + session.host.limits.timeout_ms


def contended() -> CommandError:
    """Return the error of a command that has waited for its key in vain."""
    return CommandError("other commands kept the key busy, and nothing was changed", "TRYAGAIN")


def _suspend_if_alone(session: Session) -> Wanted:
    return suspend_latches(session) if session.may_block and session.latches.is_alone else {}
