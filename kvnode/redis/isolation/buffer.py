"""Makes a run on one string key atomic.

The run's commands are the ordinary ones, but a buffer answers their reads and writes of the key.
One conditional write then commits the buffer. After a conflict, the run begins again.

Invariants:
- A run has no visible effect before its commit. Parts of large values are written at once, but
  nothing refers to them until then.
- A run that needs anything but its key is abandoned with `NeedsLocks`. The key is read only when
  the run needs it, so that costs no request if the run's first command shows it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Any, TypeVar

from kvnode.core.messages.events import ErrorCode, Failure, GetResult, Outcome
from kvnode.core.typed_keys import type_in
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import NO_SUCH_KEY, Touch
from kvnode.redis.execution.observation import publish_events
from kvnode.redis.execution.table import Command
from kvnode.redis.procedures.steps import AsNode, Step, Steps, Traced
from kvnode.redis.state.session import Session
from kvnode.redis.values.rewrites import Target, holds, read_latest, rewrite_record
from kvnode.redis.values.stored import Update, discard
from kvnode.runtime.clients.requests import (
    ConditionalCall,
    Decision,
    Read,
    Request,
    Response,
    Write,
    WriteResult,
)
from kvproto.formats.conditional import Action, Condition, Verdict
from kvproto.formats.expiry import requested_expiry, stored_expiry
from kvproto.formats.reserved import HIDDEN_KEY_MARK, MANIFEST_MARK

T = TypeVar("T")

_STRING_GROUPS = ("counters", "expiry", "keys", "strings")
_WITHOUT_EFFECT = ("ECHO", "PING", "TIME", "UNWATCH")
_COUNT = re.compile(rb"-?\d{1,30}")


Load = Callable[[], Steps[None]]
"""Fills the buffer. It must precede a command on the key, and may raise as `run_atomically`."""


class NeedsLocks(Exception):
    """The run uses more than one string key. It has had no effect."""


def fits(key: bytes | None, command: Command, keys: Sequence[bytes]) -> bool:
    """Return whether a command with these keys can be part of an atomic run on `key`."""
    if not keys:
        return command.name in _WITHOUT_EFFECT
    return command.group in _STRING_GROUPS and all(each == key for each in keys)


def run_atomically(
    session: Session, key: bytes, run: Callable[[Session, Load], Steps[T]]
) -> Steps[T]:
    """Return the result of the last attempt of `run`, whose writes have all taken effect at once.

    Raises:
        NeedsLocks: The key is a typed key, or the run has used another key.
        CommandError: `run` raised it, the commit failed, or its outcome is unknown.
    """
    inner = replace(session, may_block=False, watch=None)
    manifests: list[bytes] = []

    def attempt(seen: Decision | None) -> Steps[tuple[_Buffer, T]]:
        inner.uncommitted_events, buffer = [], _Buffer(session, key, seen, manifests)
        return buffer, (yield from buffer.around(run(inner, buffer.load)))

    buffer, result = yield from attempt(None)

    def plan(seen: Decision) -> Steps[Update | None]:
        nonlocal buffer, result
        if not buffer.began_with(seen):
            buffer, result = yield from attempt(seen)
        return buffer.update()

    if buffer.seen is not None:
        yield from rewrite_record(session, Target(key), plan, seen=buffer.seen)
        committed = buffer.update() or Update(None)
        for stored in manifests:
            if stored != committed.stored:
                yield from discard(session, key, stored)
    if inner.uncommitted_events:
        yield from publish_events(session, inner.uncommitted_events)
    return result


class _Buffer:
    """The state of a key as a run sees it. The key does not expire during the run."""

    def __init__(
        self, session: Session, key: bytes, seen: Decision | None, manifests: list[bytes]
    ) -> None:
        """`manifests` receives those of the large values that the run writes to the buffer."""
        self._session, self._key, self._manifests = session, key, manifests
        self.seen: Decision | None = None
        """The read with which the buffer was filled. Until then, all requests go to the store."""
        self._generation = 0
        self._is_changed, self._keeps_ttl = False, True
        if seen is not None:
            self._fill(seen)

    def load(self) -> Steps[None]:
        """Read the key, unless the buffer is filled already."""
        if self.seen is None:
            self._fill((yield from read_latest(self._session, Target(self._key))))

    def _fill(self, seen: Decision) -> None:
        if type_in(seen.value) is not None:
            raise NeedsLocks
        self.seen, self._value, self._version = seen, seen.value, seen.version
        self._expires_ms = 0 if seen.value is None else stored_expiry(seen.expires_ms)

    def began_with(self, seen: Decision) -> bool:
        """Return whether a read has found the state with which the buffer was filled."""
        state = attrgetter("value", "version", "expires_ms")
        return self.seen is not None and state(self.seen) == state(seen)

    def update(self) -> Update | None:
        """Return the write that commits the buffer, if it needs one."""
        if not self._is_changed:
            return None
        expires_ms = requested_expiry(self._expires_ms)
        return Update(self._value, expires_ms, self._keeps_ttl, self._generation)

    def around(self, run: Steps[T]) -> Steps[T]:
        """Perform a generator's steps, with the buffer in the place of the key."""
        resume: Callable[[Any], Step] = run.send
        value: Any = None
        try:
            while True:
                try:
                    step = resume(value)
                except StopIteration as done:
                    result: T = done.value
                    return result
                if self.seen is not None and isinstance(step, list | AsNode | Traced):
                    resume, value = run.send, (yield from self._perform(step))
                    continue
                try:
                    resume, value = run.send, (yield step)
                except Exception as error:  # noqa: BLE001 (passed on to the run)
                    resume, value = run.throw, error
        finally:
            run.close()

    def _perform(self, step: list[Request] | AsNode | Traced) -> Steps[list[Response]]:
        requests = step if isinstance(step, list) else step.requests
        if not requests or not all(map(self._is_part, requests)):
            return [self._answer(each) for each in requests]
        responses: list[Response] = yield step
        return responses

    def _is_part(self, request: Request) -> bool:
        return isinstance(request, Read | Write) and request.key.startswith(HIDDEN_KEY_MARK)

    def _answer(self, request: Request) -> Response:
        if not isinstance(request, Read | Write | ConditionalCall) or request.collection:
            raise NeedsLocks
        if (request.keyspace, request.key) != (self._session.keyspace, self._key):
            raise NeedsLocks
        if isinstance(request, Read):
            return GetResult(0, self._value, b"", self._version, 0, None, self._expires_ms)
        self._generation, before = request.generation or self._generation, self._value
        response = self._write(request) if isinstance(request, Write) else self._decide(request)
        if self._value and self._value != before and self._value.startswith(MANIFEST_MARK):
            self._manifests.append(self._value)
        return response

    def _write(self, write: Write) -> Response:
        operation, number = write.operation, b""
        if isinstance(operation, Delete):
            self._set(None, 0)
        elif isinstance(operation, Put):
            self._set(operation.value, operation.expires_ms)
        elif isinstance(operation, Touch) and self._value is None:
            number = NO_SUCH_KEY.number
        elif isinstance(operation, Touch):
            self._set(self._value, operation.expires_ms)
        elif not isinstance(operation, Increment):
            raise NeedsLocks
        elif self._value is None or _COUNT.fullmatch(self._value):
            number = b"%d" % (int(self._value or 0) + int(operation.value))
            self._set(number, 0, keeps_ttl=True)
        else:
            text = "the key's value is not an integer"
            return Failure(0, ErrorCode.INVALID_REQUEST, Outcome.NOT_APPLIED, text, 0, ())
        return WriteResult(b"", self._version, (), number)

    def _decide(self, call: ConditionalCall) -> Decision:
        request = call.request
        if request.condition is Condition.VERSION:
            is_met = self._value is not None and request.version == self._version
        else:
            is_met = holds(request.condition, self._value)
        if is_met and request.action is not Action.READ:
            value = request.value if request.action is Action.PUT else None
            self._set(value, request.ttl_ms, keeps_ttl=request.keep_ttl)
        verdict = Verdict.WON if is_met else Verdict.FAILED
        version = 0 if self._value is None else self._version
        return Decision(verdict, version, self._value, self._expires_ms, b"")

    def _set(self, value: bytes | None, expires_ms: int, *, keeps_ttl: bool = False) -> None:
        """Change the key. `expires_ms` is as in `Update`."""
        if not keeps_ttl or self._value is None:
            host = self._session.host
            settings = host.node.topology.keyspace(self._session.keyspace)
            if not expires_ms and settings is not None and settings.ttl_s:
                expires_ms = self._session.now_ms() + 1_000 * settings.ttl_s
            self._expires_ms = 0 if value is None else stored_expiry(expires_ms)
            self._keeps_ttl = False
        self._value, self._version, self._is_changed = value, self._version + 1, True
