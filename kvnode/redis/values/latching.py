"""The steps by which commands take and release latches (kvnode.core.requests.latches).

The outermost wave of a session owns all latches that are taken during it, and releases them when it
ends. The commands inside a transaction or a script therefore find most of theirs taken already.

Invariants:
- No latch is held while the node waits for a client, or while a command is blocked.
- A session that holds latches waits only briefly for further ones, because that can deadlock.
- A command never goes on without a latch that it has requested.
- A command gets its first latches only while its caller still waits, and has time left for a reply.
  Otherwise it is refused, and has changed nothing.
"""

from __future__ import annotations

from typing import TypeVar

from kvnode.core.messages.events import ErrorCode
from kvnode.core.requests.latches.requester import Hold, Protection, Wanted
from kvnode.core.requests.latches.table import EXCLUSIVE, Modes
from kvnode.core.ring.topology import Consistency
from kvnode.redis.procedures.steps import LatchWait, Steps, sleep
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Host, Session
from kvnode.redis.values.leases import lease_ms
from kvnode.runtime.clock import now_us
from kvnode.runtime.watchdog import BACKLOG_S
from kvproto.formats.token import token

T = TypeVar("T")

LATE_WAIT_MS = 2_000
"""How long a command that has stored writes waits for a further key, which can be a deadlock."""
_RESTART_AFTER_MS = 50
"""How long any other command waits for a further key, before it starts again."""
_WAIT_SHARE = 0.9
"""The share of its time left that a command may wait for its keys. It needs the rest to run."""
_LAG_US = 500
"""In a burst, each command is assumed to delay the requests and replies of the others by this."""
_RECONNECT_S = 0.02
_BROKEN, _LOST = Protection.BROKEN, Protection.LOST  # Access to enum members is slow.
_NO_MAJORITY = "a script or a watched transaction needs a majority of the replicas of each key"


class StartAgain(Exception):
    """A command has stored nothing, and must run again after it has taken its latches again."""

    def __init__(self, wider: Wanted | None = None) -> None:
        super().__init__()
        self.wider = wider or {}
        """The latches that it needs in addition, or in another mode."""


class NotBegun(CommandError):
    """A command has waited for its keys in vain, or its caller has given up meanwhile."""

    def __init__(self) -> None:
        text = (
            "other commands kept the key busy, and nothing was changed: retry after a pause, "
            "use fewer concurrent callers, or spread the load over several keys"
        )
        super().__init__(text, "TRYAGAIN", ErrorCode.OVERLOADED)


def require_key_alone(session: Session, key: bytes) -> None:
    """Raise StartAgain if a command shares its key's latch, and can take the latch again."""
    if session.may_block and session.latches.is_alone:
        name, keyspace = token(session.keyspace, key), session.keyspace
        modes = [hold.wanted.get(keyspace, {}).get(name) for hold in session.latches.holds]
        if any(mode not in (None, EXCLUSIVE) for mode in modes):
            raise StartAgain({keyspace: {name: EXCLUSIVE}})


def take_latches(
    session: Session, wanted: Wanted, *, compares: bool = True, until_us: int = 0
) -> Steps[None]:
    """Take those of the latches that the session has not requested yet.

    `compares` says whether the command has a use for matches (kvnode.redis.values.matches).
    `until_us` is the result of `end_of_wait_us`, if the wait has begun earlier.

    Raises:
        NotBegun: The latches stayed busy for too long, or the caller has given up.
        CommandError: The latches lack a majority that they need.
        StartAgain: The session has other latches, so it must take all of them at once.
    """
    if session.latches.holds:
        yield from _take_further(session, wanted)
        return
    until_us = until_us or end_of_wait_us(session)
    while True:
        if not may_wait(session, until_us):
            raise NotBegun
        if (hold := _acquire(session, wanted, compares=compares)) is None:
            return
        if not hold.is_granted:
            yield LatchWait(hold, (until_us - now_us()) // 1_000 + 1)
        if not hold.is_granted or session.client.has_given_up:
            release_latches(session)
            raise NotBegun
        # Peers close the links of a node that is paused, and accept new ones within a moment.
        is_rejoining = hold.lacks_majority and session.host.check_pause() < BACKLOG_S
        if not (is_rejoining or hold.protection is _LOST):
            break
        release_latches(session)
        yield from sleep(_RECONNECT_S)
    if hold.lacks_majority and session.latches.needs_majority:
        release_latches(session)
        raise CommandError(_NO_MAJORITY, "NOREPLICAS")
    _note_granted(session, hold)
    session.begin_again()


def _take_further(session: Session, wanted: Wanted) -> Steps[None]:
    buffer = session.whole and session.whole.buffer
    may_restart = bool(buffer and buffer.may_restart)
    wait_ms = _RESTART_AFTER_MS if may_restart else LATE_WAIT_MS
    if not (yield from request_latches(session, wanted, wait_ms)):
        raise StartAgain if may_restart else NotBegun
    if session.latches.needs_majority and not has_majority(session):
        raise CommandError(_NO_MAJORITY, "NOREPLICAS")


def request_latches(session: Session, wanted: Wanted, timeout_ms: int) -> Steps[bool]:
    """Add latches to those of the session, and return whether they were granted in time."""
    names = session.latches.names
    wanted = {
        keyspace: {name: mode for name, mode in modes.items() if name not in names}
        for keyspace, modes in wanted.items()
    }
    if (hold := _acquire(session, wanted, compares=True)) is None:
        return True
    if not hold.is_granted:
        yield LatchWait(hold, timeout_ms)
    if hold.is_granted:
        _note_granted(session, hold)
    else:  # The latches stay among those that a new start takes.
        session.latches.names.difference_update(*wanted.values())
    return hold.is_granted


def _acquire(session: Session, wanted: Wanted, *, compares: bool) -> Hold | None:
    """Begin to take latches for the session, unless there are none."""
    if not any(wanted.values()):
        return None
    held, host = session.latches, session.host
    is_strict = held.needs_majority or session.terms.is_named_pop
    hold = host.node.latches.acquire(
        wanted,
        overtakes=bool(held.holds),
        needs_isolation=is_strict and not all(isolates(host, each) for each in wanted),
        is_global=held.needs_majority,
        compares=compares,
    )
    hold.on_protection, held.silence_us = held.on_protection, 1_000 * host.limits.silence_ms
    held.holds.append(hold)
    held.names.update(*wanted.values())
    return hold


def _note_granted(session: Session, hold: Hold) -> None:
    session.latches.matches.update(hold.matches)
    session.latches.lacks_majority |= hold.lacks_majority


def isolates(host: Host, name: str) -> bool:
    """Return whether a keyspace's commands take their latches at a majority of all replicas."""
    topology = host.node.replica.topology
    if (keyspace := topology.keyspace(name)) is None:
        return True
    levels = [each.consistency for each in (keyspace.numbers, keyspace.other) if each]
    is_regional = topology.is_multi_region and Consistency.LOCAL in levels
    return keyspace.isolate_commands and not is_regional


def has_majority(session: Session) -> bool:
    """Return whether all of the session's latches were granted by the replicas that they need."""
    return not session.latches.lacks_majority


def has_lost_latch(session: Session) -> bool:
    """Return whether another command may have got one of the session's latches by now."""
    session.host.check_pause()
    ends_us = session.latches.lasts_until_us
    return bool(ends_us) and min(ends_us.values()) <= now_us()


def is_losing_latch(session: Session) -> bool:
    """Return whether a latch is lost, or may be before a write that begins now has ended."""
    return has_lost_latch(session) or any(
        hold.protection is _BROKEN for hold in session.latches.holds
    )


def take_latches_again(session: Session, wider: Wanted) -> Steps[None]:
    """Release all latches, and take them at once together with others, which cannot deadlock.

    Raises:
        CommandError: As in `take_latches`.
    """
    wanted = suspend_latches(session)
    for keyspace, modes in wider.items():
        wanted.setdefault(keyspace, {}).update(modes)
    yield from take_latches(session, wanted)
    session.begin_again()


def release_latches(session: Session) -> None:
    """Release all latches of the session."""
    held = session.latches
    while held.holds:
        session.host.node.latches.release(held.holds.pop())
    held.names.clear()
    held.lasts_until_us.clear()
    held.matches.clear()
    held.lacks_majority = False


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


def without_latches(session: Session, pause: Steps[T]) -> Steps[T]:
    """Wait for something, and let other commands use the keys meanwhile if that is safe.

    It may be a dead node's lease, and commands that do not need that must not wait until it ends.

    Raises:
        CommandError: The latches could not be taken again.
    """
    wanted = _suspend_if_alone(session)
    result = yield from pause
    yield from take_latches(session, wanted)
    return result


def longest_wait_ms(session: Session) -> int:
    """Return the longest wait for a key. It outlasts the lease of a dead node."""
    return lease_ms(session) + session.host.limits.timeout_ms


def end_of_wait_us(session: Session) -> int:
    """Return when a wait for keys that begins now must end, by the monotonic clock."""
    now = now_us()
    left_us, lag_us = (
        session.client.deadline_us - now,
        _LAG_US * len(session.host.node.latches.holds),
    )
    wait_us = max(_WAIT_SHARE * left_us - lag_us, left_us / 2)
    return now + int(min(wait_us, 1_000 * longest_wait_ms(session)))


def may_wait(session: Session, until_us: int) -> bool:
    """Return whether a command still has a caller, and time to wait for its keys."""
    return not session.client.has_given_up and now_us() < until_us


def _suspend_if_alone(session: Session) -> Wanted:
    return suspend_latches(session) if session.may_block and session.latches.is_alone else {}
