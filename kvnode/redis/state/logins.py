"""Determines the user of a Redis connection, from its certificate or from AUTH.

Invariants:
- Passwords are checked only by the gate, so its limits on guessing cover all protocols together.
- A failed AUTH leaves the connection's user unchanged.
- A node's certificate identifies no user, and grants nothing here.
- All connections of one user from one host have the same `Caller`, so that their requests share
  batches (kvnode.redis.procedures.driver) and count as one client under overload.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final

from kvnode.redis.procedures.steps import Steps, wait
from kvnode.redis.protocol.replies import CommandError
from kvnode.runtime.access.gate import PASSWORD_CHARS_MAX, CallerConnection, Gate
from kvnode.runtime.access.principals import ANYBODY, Principal, login_failed
from kvnode.runtime.clients.requests import Caller
from kvproto.formats.reasons import Reason
from kvproto.transport.status import Code, StreamEnded

DEFAULT_USER: Final = "default"
"""The user whom AUTH means if it has only a password."""
EVERYBODY: Final = Caller(ANYBODY, share="redis")
"""The caller of every connection in a cluster without certificates."""
NOBODY: Final = Caller(Principal(""), share="redis, not authenticated")
_CACHED_CALLERS_MAX = 4_096
_WRONG_PASSWORD = "invalid username-password pair or user is disabled."


class Login:
    """The authentication state of one connection to a node that has a gate.

    Args:
        gate: Checks certificates and passwords.
        connection: The connection's certificate and host.
        callers: The node's shared callers.
    """

    def __init__(self, gate: Gate, connection: CallerConnection, callers: Callers) -> None:
        self._gate, self._connection, self._callers = gate, connection, callers
        self._check: asyncio.Task[Any] | None = None
        self._is_closed = False
        self._why_unknown = ""
        """The reason why the connection's certificate was not accepted."""

    @property
    def has_certificate(self) -> bool:
        """Whether the client has presented a certificate."""
        return bool(self._connection.certificate)

    def with_certificate(self) -> Steps[Caller]:
        """Return the caller that the certificate identifies, or NOBODY."""
        caller = NOBODY
        if self.has_certificate:
            try:
                holder = yield from wait(self._run(self._gate.authenticate(self._connection, "")))
            except StreamEnded as refused:
                self._why_unknown = refused.status.details
            else:
                caller = self._callers.of(holder)
                if holder.node:
                    self._why_unknown = f"the certificate of node {holder.node} is not a user's"
                elif holder.name:
                    self._why_unknown = login_failed(holder.name, "no such user")
        return caller

    def with_password(self, name: bytes, password: bytes) -> Steps[Caller]:
        """Return the caller with these credentials.

        Raises:
            CommandError: The credentials were rejected, or too many logins are waiting.
        """
        try:
            credentials = name.decode(), password.decode()
        except UnicodeDecodeError:
            raise wrong_password() from None
        if max(map(len, credentials)) > PASSWORD_CHARS_MAX:
            raise wrong_password()
        try:
            user = yield from wait(self._run(self._gate.log_in(self._connection, *credentials)))
        except StreamEnded as refused:
            code, text, reason = refused.status
            if code is not Code.UNAUTHENTICATED:
                raise CommandError(text, "TRYAGAIN") from None
            raise wrong_password("" if reason is Reason.WRONG_PASSWORD else text) from None
        if (caller := self._callers.of(user)) is NOBODY:  # The user was removed meanwhile.
            raise wrong_password()
        return caller

    def required(self) -> CommandError:
        """Return the error for a command that needs a user."""
        hint = f" ({self._why_unknown})" if self._why_unknown else ""
        return CommandError(f"Authentication required.{hint}", "NOAUTH")

    def note_denial(self, caller: Caller, name: str) -> None:
        """Count and log that the command with this name was denied."""
        principal = replace(caller.principal, address=self._connection.host)
        self._gate.note_denial(principal, f"Redis command {name}")

    def note_refusal(self, reason: str) -> None:
        """Count and log that the connection was closed before it authenticated."""
        self._gate.refuse(self._connection.host, reason)

    def close(self) -> None:
        """Stop waiting for a check, whose memory no limit would count after the disconnect."""
        self._is_closed = True
        if self._check is not None:
            self._check.cancel()

    async def _run(self, check: Coroutine[Any, Any, Principal]) -> Principal:
        if self._is_closed:
            check.close()
            raise asyncio.CancelledError
        self._check = asyncio.current_task()
        try:
            return await check
        finally:
            self._check = None


class Callers:
    """The `Caller` objects that the connections of one node share."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._cached = lru_cache(_CACHED_CALLERS_MAX)(self._create)

    def of(self, principal: Principal) -> Caller:
        """Return the shared caller for a principal, or NOBODY if it is not an existing user."""
        if (user := principal.find()) is None:
            return NOBODY
        return self._cached(user.name, user.since, principal.address)

    def _create(self, name: str, since: int, host: str) -> Caller:
        principal = Principal(name, address=host, find=self._gate.finder(name, since))
        return Caller(principal, share=("redis", name, host))


def wrong_password(detail: str = "") -> CommandError:
    """Return Redis's error for rejected credentials."""
    return CommandError(f"{_WRONG_PASSWORD} ({detail})" if detail else _WRONG_PASSWORD, "WRONGPASS")
