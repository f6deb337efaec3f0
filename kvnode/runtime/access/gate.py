"""Authenticates each connection and authorizes each call.

    an `authorization: Basic` header   -> a user
    otherwise a client certificate     -> a node or a user
    neither                            -> anonymous, which may only use the health checks

A node that forwards a client's call names the user whom it has authenticated.

Invariants:
- A method that kvnode.runtime.access.route_permissions does not list is denied to everyone.
- Every denial is reported to the caller and counted. It is also logged, except for repeats.

See docs/operate/security.md.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from base64 import b64decode
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from hmac import compare_digest
from time import monotonic
from typing import Any, Final, Protocol

from kvnode.core.ring.rights import Role, User
from kvnode.core.ring.topology import Topology
from kvnode.runtime.access.audit import note
from kvnode.runtime.access.certificates import Certificates, holder_of, identities
from kvnode.runtime.access.principals import Principal, decode_forwarded, denial, login_failed
from kvnode.runtime.access.route_permissions import AUDITED, METHODS, Requirement
from kvnode.runtime.access.unauthenticated import Ticket
from kvproto.formats.reasons import Reason
from kvproto.transport.status import Code, StreamEnded

log = logging.getLogger(__name__)

Certificate = Mapping[str, Any] | None
"""A verified peer certificate as the `ssl` module returns it, or None if there is none."""
Find = Callable[[str], User | None]


@dataclass(slots=True)
class CallerConnection:
    """The authentication state of one connection. Keep it for as long as the connection lasts.

    Attributes:
        certificate: The caller's verified certificate.
        host: The caller's address.
        hang_up: Closes the connection.
        ticket: Counts the connection towards the limits on unauthenticated callers, until it
            authenticates.
        holder: The node or user that the certificate identifies, cached on first use.
        logins: By user name, the password accepted on this connection and the hash that it matched.
    """

    certificate: Certificate
    host: str
    hang_up: Callable[[], None]
    ticket: Ticket | None = None
    holder: Principal | None = None
    logins: dict[str, tuple[bytes, str]] = field(default_factory=dict, repr=False)


PLAIN: Final = (
    "this node requires TLS: give the client its certificates (kvclient: tls=, CLI: --certs)"
)
UNKNOWN: Final = "authentication failed: a certificate, or a name and a password, is required"
STARTING: Final = "the node is starting and does not know the current users yet: try again"
_LOG_REPEAT_S = 60.0
_LOGGED_MAX = 256
_LOGGED_CHARS_MAX = 300
"""The length limit for a logged denial reason, which may quote text chosen by the caller."""
PASSWORD_CHARS_MAX = 1_024


class HasTopology(Protocol):
    """An object that has a current topology, such as the core's node."""

    @property
    def topology(self) -> Topology:
        """The current topology."""


class Gate:
    """Authenticates and authorizes every caller of a node that uses TLS."""

    def __init__(self, certificates: Certificates, find: Find | None = None) -> None:
        """Create the authentication gate. `find` looks up a user by name.

        If `find` is None, no user is known until `follow` supplies a topology.
        """
        from kvnode.runtime.access.passwords import Passwords  # noqa: PLC0415  # noqa: PLC0415

        self.certificates = certificates
        self.passwords = Passwords(self._user)
        self._find = find
        self._fetch_newer_topology = _never
        self._is_open = asyncio.Event()
        """Set when the node starts accepting users. Other threads may only call `is_set` on it."""
        if find is not None:
            self.open()
        self.refused = 0
        """The number of connections that were rejected or failed before their first call."""
        self.denied = 0
        """The number of calls denied to unauthenticated or unauthorized callers."""
        self.relayed: dict[int, CallerConnection] = {}
        """Client connections that are proxied to the internal grpcio server, by the proxy's local
        port.
        """
        self._logged: dict[tuple[str, str], float] = {}

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for a new connection to the node's port."""
        return self.certificates.for_streams()

    def refuse(self, host: str, why: str) -> None:
        """Count and log a connection that was rejected or failed before its first call."""
        self.refused += 1
        self._log_denial("connection_refused", host, why)

    def follow(self, node: HasTopology, catch_up: Callable[[int], Awaitable[None]]) -> None:
        """Look up users in this node's current topology from now on.

        `catch_up(epoch)` waits briefly for the node to receive the topology with that epoch.
        """

        def find(name: str) -> User | None:
            return node.topology.user(name)

        async def fetch_newer_topology() -> bool:
            epoch = node.topology.epoch
            await catch_up(epoch + 1)
            return node.topology.epoch > epoch

        self._find, self._fetch_newer_topology = find, fetch_newer_topology

    def open(self) -> None:
        """Start accepting requests from users.

        A starting node knows only the users and permissions from before it stopped. It therefore
        calls this when it becomes ready: by then its reachable peers have sent the current
        topology.
        """
        self._is_open.set()

    def _must_wait(self, connection: CallerConnection, authorization: str) -> bool:
        """Return whether the caller claims to be a user while the node is still starting."""
        return not self._is_open.is_set() and bool(
            authorization or holder_of(connection.certificate)[1]
        )

    async def authenticate(self, connection: CallerConnection, authorization: str) -> Principal:
        """Return the caller's identity.

        An unknown user may just have been created through another node, so this waits briefly for a
        newer topology before giving up.

        Raises:
            StreamEnded: The user name or password is wrong.
        """
        if not authorization and connection.holder is not None and connection.holder.is_known:
            return connection.holder
        if self._must_wait(connection, authorization):
            await self._is_open.wait()
        try:
            caller = await self.identify(connection, authorization)
            if caller.is_known or not caller.name:
                return caller
        except StreamEnded:
            if not await self._fetch_newer_topology():
                raise
            return await self.identify(connection, authorization)
        return (
            await self.identify(connection, authorization)
            if await self._fetch_newer_topology()
            else caller
        )

    async def identify(self, connection: CallerConnection, authorization: str) -> Principal:
        """Like `authenticate`, but callable from any event loop, and without waiting for new
        users.
        """
        if self._must_wait(connection, authorization):
            raise StreamEnded(Code.UNAVAILABLE, STARTING)
        if authorization:
            caller = self._principal(
                await self._log_in(connection, *credentials(authorization)), connection
            )
        elif len(identities(connection.certificate)) > 1:
            text = "authentication failed: the certificate has more than one kvnode:// identity"
            self._log_denial("unknown_caller", connection.host, text)
            raise StreamEnded(Code.UNAUTHENTICATED, text, Reason.LOGIN_FAILED)
        else:
            caller = connection.holder = self.bearer(connection)
        if connection.ticket is not None and caller.is_known:
            connection.ticket.release()
            connection.ticket = None
        return caller

    async def forwarded_user(self, header: bytes) -> Principal:
        """Return the user on whose behalf a node has forwarded a call.

        Raises:
            StreamEnded: The header is malformed.
        """
        try:
            since, address, name = decode_forwarded(header)
        except ValueError as error:
            raise StreamEnded(Code.UNAUTHENTICATED, "malformed forwarded call") from error
        await self._is_open.wait()
        find = self.finder(name, since)
        if find() is None:
            await self._fetch_newer_topology()
        return Principal(name, address=address, find=find)

    async def log_in(self, connection: CallerConnection, name: str, password: str) -> Principal:
        """Return the user with these credentials, waiting for new users as `authenticate` does.

        Raises:
            StreamEnded: The credentials were rejected.
        """
        await self._is_open.wait()
        try:
            user = await self._log_in(connection, name, password)
        except StreamEnded:
            if not await self._fetch_newer_topology():
                raise
            user = await self._log_in(connection, name, password)
        return self._principal(user, connection)

    async def _log_in(self, connection: CallerConnection, name: str, password: str) -> User:
        """Check a password, unless it was already accepted on this connection.

        gRPC and HTTP repeat the credentials in every call. Remembering them here keeps guesses on
        other connections from locking this one out.

        Raises:
            StreamEnded: The credentials were rejected.
        """
        user, given = self._user(name), password.encode()
        if user is not None and name in connection.logins:
            accepted, stored = connection.logins[name]
            if stored == user.password and compare_digest(accepted, given):
                return user
        # Forget the cached password after a mismatch. Callers behind a proxy share one connection,
        # and could otherwise guess against the cache without any rate limit.
        connection.logins.pop(name, None)
        try:
            user = await self.passwords.check(name, password, connection.host)
        except StreamEnded as refused:
            code, cause, reason = refused.status
            if code is not Code.UNAUTHENTICATED:
                raise
            raise StreamEnded(code, login_failed(name, cause), reason) from None
        connection.logins[name] = given, user.password
        return user

    def bearer(self, connection: CallerConnection) -> Principal:
        """Return the node or user that the connection's certificate identifies."""
        node, name = holder_of(connection.certificate)
        if node:
            return Principal(node, node=node, address=connection.host)
        user = self._user(name)
        return (
            Principal(name, address=connection.host)
            if user is None
            else self._principal(user, connection)
        )

    def finder(self, name: str, since: int) -> Callable[[], User | None]:
        """Return the `find` of a principal. It never finds a later user with the same name."""

        def find() -> User | None:
            found = self._user(name)
            return found if found is not None and found.since == since else None

        return find

    def _principal(self, user: User, connection: CallerConnection) -> Principal:
        find = self.finder(user.name, user.since)
        return Principal(user.name, address=connection.host, find=find, hang_up=connection.hang_up)

    def metrics(self) -> Iterable[tuple[str, str, str, float]]:
        """Yield the authentication metrics. This runs outside the node's thread."""
        yield (
            "counter",
            "connections_refused",
            "Connections rejected before their first call, for example by TLS.",
            float(self.refused),
        )
        yield (
            "counter",
            "calls_denied",
            ("Calls denied because the caller was not authenticated or lacked permission."),
            float(self.denied),
        )
        yield from self.certificates.metrics()

    def admit(self, caller: Principal, path: str) -> None:
        """Check that the caller may call a gRPC method.

        Raises:
            StreamEnded: The call is denied.
        """
        self.require(caller, METHODS.get(path), path)

    def require(self, caller: Principal, need: Requirement | None, path: str) -> None:
        """Check that the caller meets a requirement. None means that `path` is not a known method.

        Raises:
            StreamEnded: The call is denied.
        """
        if need is not None and is_met(caller, need):
            return
        if need is None and caller.is_known:
            self.denied += 1
            raise StreamEnded(Code.UNIMPLEMENTED, f"unknown method or path {path!r}")
        self.note_denial(caller, path)
        if need is None or not caller.is_known:
            text = login_failed(caller.name, "no such user") if caller.name else UNKNOWN
            raise StreamEnded(Code.UNAUTHENTICATED, text, Reason.LOGIN_FAILED)
        if path in AUDITED:
            note(AUDITED[path], "denied", caller=caller)
        action, user = f"use {path}, which requires {need.value}", caller.find()
        text = f"node {caller.name} may not {action}" if user is None else denial(user, action)
        raise StreamEnded(Code.PERMISSION_DENIED, text)

    def note_denial(self, caller: Principal, what: str) -> None:
        """Count and log a denied call. `what` names the call, and must not hold a key."""
        self.denied += 1
        if caller.is_known:
            self._log_denial("denied", f"{caller.name}@{caller.address}", what)
        else:
            self._log_denial("unknown_caller", caller.address, what)

    def _user(self, name: str) -> User | None:
        return None if self._find is None else self._find(name)

    def _log_denial(self, what: str, who: str, why: str) -> None:
        """Log a denial, unless the same one was logged within the last minute."""
        now, why = monotonic(), why[:_LOGGED_CHARS_MAX]
        if now - self._logged.get((who, why), -_LOG_REPEAT_S) < _LOG_REPEAT_S:
            return
        if len(self._logged) >= _LOGGED_MAX:
            self._logged.clear()
        self._logged[who, why] = now
        log.warning("%s from=%s why=%s", what, who, why)


async def _never() -> bool:
    return False


def credentials(authorization: str) -> tuple[str, str]:
    """Return the user name and password in an HTTP `Authorization` header.

    Raises:
        StreamEnded: The header is malformed.
    """
    kind, _, coded = authorization.partition(" ")
    try:
        if kind.lower() != "basic":
            raise ValueError(kind)
        name, colon, password = b64decode(coded, validate=True).decode().partition(":")
    except ValueError as error:
        text = "the authorization header must be 'Basic' followed by name:password in base64"
        raise StreamEnded(Code.UNAUTHENTICATED, text) from error
    if not colon or len(password) > PASSWORD_CHARS_MAX:
        raise StreamEnded(
            Code.UNAUTHENTICATED,
            login_failed(name, "wrong name or password"),
            Reason.WRONG_PASSWORD,
        )
    return name, password


def is_met(caller: Principal, need: Requirement) -> bool:
    """Return whether the caller meets a requirement."""
    match need:
        case Requirement.ANYONE:
            return True
        case Requirement.KNOWN:
            return caller.is_known
        case Requirement.CHECKED_BY_HANDLER:
            return caller.find() is not None
        case Requirement.READER:
            return caller.may(Role.READ)
        case Requirement.ADMIN:
            return caller.may(Role.ADMIN)
        case Requirement.NODE:
            return bool(caller.node)


async def watch(gate: Gate | None) -> None:
    """Watch the certificates for renewal and expiry, for as long as the node runs."""
    if gate is not None:
        await gate.certificates.watch()
