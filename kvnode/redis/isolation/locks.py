"""Keeps runs apart from those of 0.8.0, which rely on a stored lock on each of their keys.

Runs take these locks only while a member has that release (`FeatureLevel.BUFFERED_RUNS`). A lock is
a lease (kvnode.redis.values.leases) with a name of its own, so the commands of the run can still
take the key's ordinary lease.

Invariants:

- A run that waits for a lock holds only locks that sort before it, so runs cannot deadlock.
- A run reports success only if it has held every lock until its commit has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from math import log2
from typing import TypeVar

from kvnode.core.ring.rights import Role
from kvnode.redis.procedures.steps import Steps, sleep
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.values import leases
from kvnode.redis.values.access import is_usable
from kvnode.redis.values.latching import NotBegun, compare_again, longest_wait_ms, without_latches
from kvnode.redis.values.leases import Lease, Name
from kvnode.runtime.clock import now_us
from kvproto.policy.backoff import backoff

T = TypeVar("T")

_LOCKS_PER_STEP = 32
_CHECKS_PER_LEASE = 10
_PURPOSE = b"lock"
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.003, 0.1
_GROWTH = log2(1.25)
"""The doublings that make a pause a quarter longer."""


def run_locked(session: Session, names: Iterable[Name], steps: Steps[T]) -> Steps[T]:
    """Lock keys, and return the result of a generator that has not been started.

    Raises:
        CommandError: The keys could not be locked, a lock was lost, or `steps` raised it.
    """
    wanted = sorted(name for name in dict.fromkeys(names) if _is_lockable(session, name))
    locks, matched = Locks(session), [*session.latches.matches]
    try:
        yield from locks.acquire(wanted, now_us() + 1_000 * longest_wait_ms(session))
        if wanted:
            yield from compare_again(session, matched)
        with locks.kept_in_background():
            result = yield from steps
    except Exception:
        yield from locks.release()
        raise
    if not (yield from locks.release()):
        text = "the commands ran, but a lock ended first, so another run may have overlapped"
        raise CommandError(text, "UNCERTAIN")
    return result


def _is_lockable(session: Session, name: Name) -> bool:
    """Return whether a key can exist, and the caller may write it and thus delay its writers."""
    if not is_usable(name.key) or session.host.node.topology.keyspace(name.keyspace) is None:
        return False
    return session.host.gate is None or session.user().may(Role.WRITE, name.keyspace, name.key)


class Locks:
    """The locks of one run."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._held: list[Lease] = []
        self._loop = asyncio.get_running_loop()
        self._renewal: asyncio.Future[None] | None = None
        """Set while the leases are being renewed, which changes their versions."""

    def acquire(self, wanted: list[Name], deadline_us: int) -> Steps[None]:
        """Take the locks of keys that are given in ascending order."""
        session, holder, growth = self._session, None, 0.0
        while rest := wanted[len(self._held) :]:
            yield from self.keep()
            # While it waits for one lock, a run must not keep taking later ones from others.
            some = rest[: _LOCKS_PER_STEP if holder is None else 1]
            results = yield from leases.acquire_all(session, some, _PURPOSE)
            while results and isinstance(results[0], Lease):
                self._held.append(results[0])
                del results[0]
            if not results:
                holder = None
                continue
            yield from leases.release_all([each for each in results if isinstance(each, Lease)])
            if isinstance(results[0], CommandError):
                raise results[0]
            if now_us() >= deadline_us:
                raise NotBegun
            # Only a slow holder lengthens the pause, so a run that has waited is not put behind.
            holder, growth = results[0], (growth + _GROWTH if results[0] == holder else 0)
            pause_s = backoff(session.host.random.uniform, _FIRST_PAUSE_S, _LONGEST_PAUSE_S, growth)
            yield from without_latches(session, sleep(pause_s))

    def keep(self) -> Steps[None]:
        """Renew the locks if half of their lifetime has passed.

        Raises:
            CommandError: A lock is lost. The code is TRYAGAIN, whatever the run has written.
        """
        while self._renewal is not None:
            yield self._renewal
        soon_us = now_us() + 500 * leases.lease_ms(self._session)
        if all(each.ends_us > soon_us for each in self._held):
            return
        self._renewal = self._loop.create_future()
        renewed = yield from leases.renew_all(self._session, self._held)
        self._renewal.set_result(None)
        self._renewal = None
        self._held = [new or old for new, old in zip(renewed, self._held, strict=True)]
        if None in renewed:
            raise CommandError("the lock of a key could not be renewed", "TRYAGAIN")

    @contextmanager
    def kept_in_background(self) -> Iterator[None]:
        """Run `keep` regularly during a block. `release` notices a failure."""
        interval_s = leases.lease_ms(self._session) / 1_000 / _CHECKS_PER_LEASE
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            timer = self._loop.call_later(interval_s, check)
            self._session.host.spawn(self.keep())

        timer = self._loop.call_later(interval_s, check)
        try:
            yield
        finally:
            timer.cancel()

    def release(self) -> Steps[bool]:
        """Release the locks, and return whether all of them have lasted until now."""
        while self._renewal is not None:
            yield self._renewal
        held, self._held = self._held, []
        is_in_time = all(now_us() < each.ends_us for each in held)
        return all((yield from leases.release_all(held))) or is_in_time
