"""Commits a run on one string key by a conditional write.

The Python client's `modify` and `put_if` take no latch, so only Paxos orders such a run with them.
The run reads the key by Paxos into a buffer of its own. The commit requires the version that it has
read, and after a conflict the run begins again.

Invariant: such a run is atomic and isolated even if it loses its latch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import TypeVar

from kvnode.core.messages.events import GetResult
from kvnode.core.requests.quorum.typed_results import NO_DETAIL
from kvnode.core.typed_keys import type_in
from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.record import make_version
from kvnode.redis.execution.table import Command
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.values.access import for_writer
from kvnode.redis.values.buffer import WriteBuffer, after_commit
from kvnode.redis.values.rewrites import Target, read_latest, rewrite_record
from kvnode.redis.values.stored import Update
from kvnode.runtime.clients.requests import Decision, Request, ScanRequest
from kvproto.formats.expiry import requested_expiry, stored_expiry

T = TypeVar("T")

_STRING_GROUPS = ("counters", "expiry", "keys", "strings")
_WITHOUT_EFFECT = ("ECHO", "PING", "TIME", "UNWATCH")
_STATE = attrgetter("value", "version", "expires_ms")


class NotOneString(Exception):
    """A run has changed its string key, and then used another key. It has had no effect."""


def fits(key: bytes | None, command: Command, keys: Sequence[bytes]) -> bool:
    """Return whether a command with these keys can be part of a run on the string `key`."""
    if not keys:
        return command.name in _WITHOUT_EFFECT
    is_string_command = command.group in _STRING_GROUPS and command.database is None
    return is_string_command and all(each == key for each in keys)


def require_several_keys_allowed(session: Session) -> None:
    """Refuse a run that is not on one string key, if the node is configured to do so."""
    if not session.host.limits.multi_key_scripts:
        raise CommandError(
            "a script or a watched transaction must use one string key only, because "
            "multi_key_scripts is false",
            "CROSSSLOT",
        )


class StringBuffer(WriteBuffer):
    """The buffer of one attempt on a string key. It decides all requests for that key."""

    def __init__(self, session: Session, key: bytes, seen: Decision | None) -> None:
        super().__init__(session, is_run=True)
        self.key, self.seen, self._address = key, seen, (session.keyspace, b"", key)
        if seen is not None:
            self._fill(seen)

    def load(self) -> Steps[bool]:
        """Read the key unless that was done, and return whether it is a string or absent.

        Raises:
            CommandError: The read failed.
        """
        if self.seen is None:
            read = read_latest(self.session, Target(self.key))
            seen = yield from for_writer(self.session, [self.key], read)
            if type_in(seen.value) is not None:
                return False
            self.seen = self._fill(seen)
        return True

    def run(self, steps: Steps[T]) -> Steps[T]:
        """Run commands with this buffer in the place of their whole's."""
        whole = self.session.whole
        assert whole is not None
        outer, whole.buffer = whole.buffer, self
        try:
            return (yield from self.around(steps))
        finally:
            whole.buffer = outer

    @property
    def is_changed(self) -> bool:
        """Whether a command has written the key."""
        return self.seen is not None and self._draft(self._address).is_changed

    def update(self) -> Update | None:
        """Return the write that commits the buffer, if it needs one."""
        if self.seen is None or not self.is_changed:
            return None
        draft = self._draft(self._address)
        shown = draft.shown(self.session.now_ms())
        self._manifests.discard((self._address, shown.value or b""))
        # A touch changes no version, so the condition would not notice it.
        keeps_ttl = shown.expires_ms == stored_expiry(self.seen.expires_ms)
        expires_ms = requested_expiry(shown.expires_ms)
        return Update(shown.value, expires_ms, keeps_ttl, draft.generation)

    def _fill(self, seen: Decision) -> Decision:
        versions = []
        if seen.value is not None:
            version = make_version(
                b"", dot=Dot(1, 1), timestamp=seen.version, write_id=bytes(16),  # type: ignore[arg-type]
                value=seen.value, expires_ms=stored_expiry(seen.expires_ms),
            )  # fmt: skip
            versions.append(version)
        detail = NO_DETAIL._replace(versions=tuple(versions))
        read = GetResult(0, seen.value, b"", seen.version, 0, detail)
        self._draft(self._address).load(read, self.session.now_ms())
        return seen

    def _waits(self, request: Request) -> bool:
        return not isinstance(request, ScanRequest) and request.key == self.key

    def _is_full(self) -> bool:
        return False


def run_on_string(
    session: Session, key: bytes, run: Callable[[StringBuffer], Steps[T]]
) -> Steps[T]:
    """Return the result of the last attempt of `run`, after storing its changes of the key.

    Raises:
        NotOneString: `run` raised it.
        CommandError: `run` raised it, the commit failed, or its outcome is unknown.
    """
    buffer = StringBuffer(session, key, None)
    result = yield from run(buffer)

    def plan(seen: Decision) -> Steps[Update | None]:
        nonlocal buffer, result
        if _STATE(seen) != _STATE(buffer.seen):
            yield from buffer.discard_parts()
            result = yield from run(buffer := StringBuffer(session, key, seen))
        return buffer.update()

    if buffer.seen is not None:
        commit = rewrite_record(session, Target(key), plan, seen=buffer.seen)
        yield from for_writer(session, [key], commit)
        yield from buffer.discard_parts()
    for steps in buffer.after_commit:
        yield from after_commit(session, steps)
    return result
