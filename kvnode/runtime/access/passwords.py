"""Verifies passwords. Hashing is slow by design, so checks are queued, cached and rate-limited.

One thread computes one Argon2 hash at a time (64 MiB, four lanes, about 50 ms). Hosts take turns,
so that one host's guesses do not delay another's login. Results are cached under a keyed digest.

Invariants:
- Concurrent checks of the same credentials share one hash.
- A guess counts from the moment it arrives. Once ten guesses for a name (or 100 for all names) from
  one host are wrong or undecided, the next one waits for them, and is refused if they were wrong.
- A name that does not exist costs as much as a wrong password, and gets the same answer.
- Repeating a wrong password, as a program with an outdated one does, uses up no further guess.

The parameters are the second recommended option of RFC 9106, which is argon2-cffi's default.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
from base64 import b64encode
from collections import OrderedDict, deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from hashlib import blake2b
from threading import Lock
from time import monotonic

from argon2 import PasswordHasher
from argon2.exceptions import InvalidHashError, VerificationError

from kvnode.core.ring.rights import User
from kvproto.formats.reasons import Reason
from kvproto.transport.status import Code, Status, StreamEnded

_TRIES, _TRIES_OF_HOST = 10, 100
"""The wrong passwords allowed per host within `_WINDOW_S`: for one user name, and for all names."""
_WINDOW_S = 60.0
_KNOWN_MAX = 10_000
_HOSTS_MAX = 10_000
_WAITING_MAX = 256
"""The most password checks that may be queued.

At 50 ms each, more could not finish before their connections' authentication deadline.
"""
WRONG = "wrong name or password"

_WRONG = Status(Code.UNAUTHENTICATED, WRONG, Reason.WRONG_PASSWORD)
_BUSY = Status(Code.RESOURCE_EXHAUSTED, "too many logins are waiting: try again")

FindUser = Callable[[str], User | None]
_Outcome = User | Status
"""The result of a password check: the authenticated user, or the reason for the rejection."""


@dataclass(slots=True)
class _Check:
    """A pending check of one name and password from one host, and the callers waiting for it."""

    host: str
    name: bytes
    """A digest of the user name, so that a very long name cannot use up memory."""
    mark: bytes
    password: str = field(repr=False)
    user: User | None
    waiters: set[Future[_Outcome]] = field(default_factory=set)


def _unmatchable(hasher: PasswordHasher) -> str:
    """Return a stored hash that is as slow to check as a real one, and matches no password."""
    salt, digest = (
        b64encode(secrets.token_bytes(size)).decode().rstrip("=")
        for size in (hasher.salt_len, hasher.hash_len)
    )
    costs = f"m={hasher.memory_cost},t={hasher.time_cost},p={hasher.parallelism}"
    return f"$argon2id$v=19${costs}${salt}${digest}"


class Passwords:
    """Checks the passwords of one node's callers. Any event loop in any thread may use it."""

    def __init__(self, find: FindUser, *, now: Callable[[], float] = monotonic) -> None:
        """`find` looks up a user by name."""
        self._find = find
        self._now = now
        self._hasher = PasswordHasher()
        self._nobody = _unmatchable(self._hasher)
        """A hash that matches no password.

        Unknown users are checked against it, so that timing does not reveal which users exist.
        """
        self._secret = secrets.token_bytes(32)
        self._known: OrderedDict[bytes, bool] = OrderedDict()
        self._wrong: OrderedDict[tuple[str, bytes], deque[float]] = OrderedDict()
        self._queues: dict[str, dict[bytes, _Check]] = {}
        """Pending password checks, by host and digest of the credentials.

        The first check of the first host runs next.
        """
        self._is_working = False
        self._lock = Lock()
        self._thread = ThreadPoolExecutor(1, "passwords")

    async def hash(self, password: str) -> str:
        """Return a password's Argon2 hash for storage, computed in the thread that checks
        logins.
        """
        return await asyncio.wrap_future(self._thread.submit(self._hasher.hash, password))

    async def check(self, name: str, password: str, host: str) -> User:
        """Return the user with these credentials.

        Raises:
            StreamEnded: UNAUTHENTICATED if they are wrong or `host` has guessed too often, and
                RESOURCE_EXHAUSTED if too many checks are queued.
        """
        user = self._find(name)
        mark = self._digest(name, "" if user is None else user.password, password)
        check = _Check(host, self._digest(name), mark, password, user)
        waiter = Future[_Outcome]()
        with self._lock:
            outcome = self._without_hashing(check, ahead=self._queues.get(host, {}))
            if outcome is None:
                check = self._enqueue(check, waiter)
        if outcome is None:
            try:
                outcome = await asyncio.wrap_future(waiter)
            finally:
                # Leave the check queued, so that the guess counts even if its caller disconnects.
                with self._lock:
                    check.waiters.discard(waiter)
        if isinstance(outcome, Status):
            raise StreamEnded(*outcome)
        return outcome

    def _digest(self, *parts: str) -> bytes:
        """Return a digest that reveals nothing without this process's secret."""
        return hmac.digest(self._secret, ascii(parts).encode(), blake2b)

    # ---- the hashing thread --------------------------------------------------------------

    def _decide_next(self) -> None:
        with self._lock:
            check = next(iter(next(iter(self._queues.values())).values()))
            outcome: _Outcome | Exception | None = self._without_hashing(check, ahead={})
        is_hashed = outcome is None
        if outcome is None:
            try:
                outcome = self._verify(check)
            except Exception as error:  # noqa: BLE001 (raised in every waiter)
                outcome, is_hashed = error, False
        with self._lock:
            if is_hashed:
                self._known[check.mark] = outcome is not _WRONG
                if len(self._known) > _KNOWN_MAX:
                    self._known.popitem(last=False)
                if outcome is _WRONG:
                    self._spend(check)
            self._finish(check, outcome)
            if check.host in self._queues:
                # round-robin: move this host to the back
                self._queues[check.host] = self._queues.pop(check.host)
            self._is_working = False
            self._work()

    def _verify(self, check: _Check) -> _Outcome:
        user = check.user if check.user is not None and check.user.password else None
        try:
            is_right = self._hasher.verify(user.password if user else self._nobody, check.password)
        except (VerificationError, InvalidHashError):
            return _WRONG
        return user if is_right and user is not None else _WRONG

    # ---- methods that require the lock ---------------------------------------------------

    def _without_hashing(self, check: _Check, *, ahead: dict[bytes, _Check]) -> _Outcome | None:
        """Return the result of a password check if the rate limit or the cache decides it, else
        None.

        `ahead` holds the checks from the same host that are queued before this one.
        """
        of_name = _TRIES - self._recently_wrong(check.host, check.name)
        of_host = _TRIES_OF_HOST - self._recently_wrong(check.host, b"")
        if of_name <= 0 or of_host <= 0:
            text = f"too many wrong passwords from {check.host}: wait a minute"
            return Status(Code.UNAUTHENTICATED, text, Reason.LOGIN_FAILED)
        is_right = self._known.get(check.mark)
        if is_right is None:
            return None
        # Do not answer from the cache while the guesses queued ahead could still use up the limit.
        if len(ahead) >= of_host or sum(c.name == check.name for c in ahead.values()) >= of_name:
            return None
        self._known.move_to_end(check.mark)
        return check.user if is_right and check.user is not None else _WRONG

    def _enqueue(self, check: _Check, waiter: Future[_Outcome]) -> _Check:
        """Queue a password check unless an identical one is queued. Return the one that is
        queued.
        """
        check = self._queues.setdefault(check.host, {}).setdefault(check.mark, check)
        check.waiters.add(waiter)
        if sum(map(len, self._queues.values())) > _WAITING_MAX:
            # Drop the newest check of the longest queue. Ties go to the last host, so the check
            # that is being hashed is never dropped.
            longest = max(reversed(self._queues.values()), key=len)
            dropped = next(reversed(longest.values()))
            # Count the dropped check as a wrong guess: its caller has learned that it is not
            # cached.
            self._spend(dropped)
            self._finish(dropped, _BUSY)
        self._work()
        return check

    def _work(self) -> None:
        if self._queues and not self._is_working:
            self._is_working = True
            self._thread.submit(self._decide_next)

    def _finish(self, check: _Check, outcome: _Outcome | Exception) -> None:
        queue = self._queues[check.host]
        del queue[check.mark]
        if not queue:
            del self._queues[check.host]
        for waiter in check.waiters:
            if not waiter.set_running_or_notify_cancel():
                continue
            if isinstance(outcome, Exception):
                waiter.set_exception(outcome)
            else:
                waiter.set_result(outcome)

    def _recently_wrong(self, host: str, name: bytes) -> int:
        since = self._now() - _WINDOW_S
        return sum(at > since for at in self._wrong.get((host, name), ()))

    def _spend(self, check: _Check) -> None:
        for name, most in ((check.name, _TRIES), (b"", _TRIES_OF_HOST)):
            self._wrong.setdefault((check.host, name), deque(maxlen=most)).append(self._now())
            self._wrong.move_to_end((check.host, name))
        while len(self._wrong) > _HOSTS_MAX:
            self._wrong.popitem(last=False)
