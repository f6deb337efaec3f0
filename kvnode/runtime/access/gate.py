"""Who is calling, and whether they may: asked once for each connection, and for each call.

    `authorization: Basic`, in the first headers -----> a user
    else a certificate -------------------------------> a node, or a user
    neither ------------------------------------------> unknown: may ask whether the node is up

Laws: nobody is served whose call does not stand in kvnode.runtime.access.route_permissions; what
was refused is told by name, to them and here, and counted. Tests:
tests/unit/runtime/access/test_gate.py, tests/cluster/test_secured.py. Source: docs/security.md.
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

from kvnode.core.ring.topology import Topology
from kvnode.core.users.rights import Role, User
from kvnode.runtime.access.audit import note
from kvnode.runtime.access.certificates import Certificates, holder_of, identities
from kvnode.runtime.access.principals import Principal, denial, login_failed
from kvnode.runtime.access.route_permissions import AUDITED, METHODS, Requirement
from kvnode.runtime.access.unauthenticated import Ticket
from kvproto.status import Code, StreamEnded

log = logging.getLogger(__name__)

Certificate = Mapping[str, Any] | None
"""As Python's ssl gives what was proven; None: there is none."""
Find = Callable[[str], User | None]


@dataclass(slots=True)
class Way:
    """A connection as the gate sees it. Keep one for as long as the connection lasts.

    Attributes:
        certificate: the one that the caller has proven to own.
        host: the caller's address.
        hang_up: closes the connection.
        ticket: its account as an unauthenticated connection, released when it authenticates.
        holder: the owner of the certificate, once a call has needed it.
        logins: by user name, the password that was accepted on it and the stored hash it matched.
    """

    certificate: Certificate
    host: str
    hang_up: Callable[[], None]
    ticket: Ticket | None = None
    holder: Principal | None = None
    logins: dict[str, tuple[bytes, str]] = field(default_factory=dict, repr=False)


PLAIN: Final = (
    "this node speaks TLS alone: give the client its certificates "
    "(kvclient: tls=, the command: --certs)"
)
UNKNOWN: Final = "authentication failed: a certificate, or a name and a password, is required"
STARTING: Final = "the node is starting and does not know the current users yet: try again"
_TELL_AGAIN_S = 60.0
_TOLD_MAX = 256
_LOGGED_CHARS_MAX = 300
"""A reason may quote the caller, who chooses its length."""
PASSWORD_CHARS_MAX = 1_024


class Follows(Protocol):
    """Who goes by a topology."""

    @property
    def topology(self) -> Topology:
        """The one in force."""


class Gate:
    """The one way into a node that speaks TLS."""

    def __init__(self, certificates: Certificates, find: Find | None = None) -> None:
        """Args: `find` returns a user by name; None: the node does not know any yet."""
        from kvnode.runtime.access.passwords import Passwords  # noqa: PLC0415 (only here needed)

        self.certificates = certificates
        self.passwords = Passwords(self._user)
        self._find = find
        self._has_news = _never
        self._is_open = asyncio.Event()
        """Set once users are served. Other event loops may only call `is_set`."""
        if find is not None:
            self.open()
        self.refused = 0
        """Connections that did not meet by TLS."""
        self.denied = 0
        """Calls of who is unknown, or may not."""
        self.ways: dict[int, Way] = {}
        """Those that there are, by the port from which they come there."""
        self._told: dict[tuple[str, str], float] = {}

    def context(self) -> ssl.SSLContext:
        """Return what a connection to the node's port begins with."""
        return self.certificates.for_streams()

    def refuse(self, host: str, why: str) -> None:
        """Take note of a connection that came to nothing."""
        self.refused += 1
        self._tell("connection_refused", host, why)

    def follow(self, node: Follows, catch_up: Callable[[int], Awaitable[None]]) -> None:
        """Go by the users of a node's topology; `catch_up` waits a moment for a newer one."""

        def find(name: str) -> User | None:
            return node.topology.user(name)

        async def has_news() -> bool:
            epoch = node.topology.epoch
            await catch_up(epoch + 1)
            return node.topology.epoch > epoch

        self._find, self._has_news = find, has_news

    def open(self) -> None:
        """Begin to serve users.

        A starting node has the users and rights from before it stopped, so it calls this when it
        becomes ready: its peers have sent their topology by then, unless they are unreachable.
        """
        self._is_open.set()

    def _must_wait(self, way: Way, authorization: str) -> bool:
        """Return whether the caller claims to be a user while the node is still starting."""
        return not self._is_open.is_set() and bool(authorization or holder_of(way.certificate)[1])

    async def meet(self, way: Way, authorization: str) -> Principal:
        """Return who is calling. Raises: StreamEnded, if a name or password is wrong.

        Who is not known may have been made a moment ago, elsewhere: that is waited for.
        """
        if not authorization and way.holder is not None and way.holder.is_known:
            return way.holder
        if self._must_wait(way, authorization):
            await self._is_open.wait()
        try:
            visitor = await self.identify(way, authorization)
            if visitor.is_known or not visitor.name:
                return visitor
        except StreamEnded:
            if not await self._has_news():
                raise
            return await self.identify(way, authorization)
        return await self.identify(way, authorization) if await self._has_news() else visitor

    async def identify(self, way: Way, authorization: str) -> Principal:
        """Do the same as `meet` on any event loop, without waiting for a newer topology."""
        if self._must_wait(way, authorization):
            raise StreamEnded(Code.UNAVAILABLE, STARTING)
        if authorization:
            visitor = self._visitor(await self._log_in(way, *credentials(authorization)), way)
        elif len(identities(way.certificate)) > 1:
            text = "authentication failed: the certificate has more than one kvnode:// identity"
            self._tell("unknown_caller", way.host, text)
            raise StreamEnded(Code.UNAUTHENTICATED, text)
        else:
            visitor = way.holder = self.bearer(way)
        if way.ticket is not None and visitor.is_known:
            way.ticket.release()
            way.ticket = None
        return visitor

    async def _log_in(self, way: Way, name: str, password: str) -> User:
        """Check a password, unless this connection has proven it already. Raises: StreamEnded.

        gRPC and HTTP repeat the credentials in every call. Remembering them here keeps guesses on
        other connections from locking this one out.
        """
        user, given = self._user(name), password.encode()
        if user is not None and name in way.logins:
            accepted, stored = way.logins[name]
            if stored == user.password and compare_digest(accepted, given):
                return user
        # A proxy's connection is shared. Its callers must not guess against `logins` without limit.
        way.logins.pop(name, None)
        try:
            user = await self.passwords.check(name, password, way.host)
        except StreamEnded as refused:
            code, cause = refused.status
            if code is not Code.UNAUTHENTICATED:
                raise
            raise StreamEnded(code, login_failed(name, cause)) from None
        way.logins[name] = given, user.password
        return user

    def bearer(self, way: Way) -> Principal:
        """Return whose a certificate is."""
        node, name = holder_of(way.certificate)
        if node:
            return Principal(node, node=node, address=way.host)
        user = self._user(name)
        return Principal(name, address=way.host) if user is None else self._visitor(user, way)

    def _visitor(self, user: User, way: Way) -> Principal:
        def find() -> User | None:
            found = self._user(user.name)
            return found if found is not None and found.since == user.since else None

        return Principal(user.name, address=way.host, find=find, hang_up=way.hang_up)

    def figures(self) -> Iterable[tuple[str, str, str, float]]:
        """Yield its figures; called by another thread than the node's."""
        yield "counter", "connections_refused", "That did not meet by TLS.", float(self.refused)
        yield "counter", "calls_denied", "Of who is unknown, or may not.", float(self.denied)
        yield from self.certificates.figures()

    def admit(self, visitor: Principal, path: str) -> None:
        """See that somebody may call this. Raises: StreamEnded."""
        self.require(visitor, METHODS.get(path), path)

    def require(self, visitor: Principal, need: Requirement | None, path: str) -> None:
        """See that somebody is what is needed; None: nobody may. Raises: StreamEnded."""
        if need is not None and is_met(visitor, need):
            return
        self.denied += 1
        if not visitor.is_known:
            self._tell("unknown_caller", visitor.address, path)
            text = login_failed(visitor.name, "no such user") if visitor.name else UNKNOWN
            raise StreamEnded(Code.UNAUTHENTICATED, text)
        if need is None:
            raise StreamEnded(Code.UNIMPLEMENTED, f"nothing is called {path!r} here")
        self._tell("denied", f"{visitor.name}@{visitor.address}", path)
        if path in AUDITED:
            note(AUDITED[path], "denied", caller=visitor)
        action, user = f"use {path}, which is for {need.value}", visitor.find()
        text = f"node {visitor.name} may not {action}" if user is None else denial(user, action)
        raise StreamEnded(Code.PERMISSION_DENIED, text)

    def _user(self, name: str) -> User | None:
        return None if self._find is None else self._find(name)

    def _tell(self, what: str, who: str, why: str) -> None:
        """Log it; the same again says nothing new for a while."""
        now, why = monotonic(), why[:_LOGGED_CHARS_MAX]
        if now - self._told.get((who, why), -_TELL_AGAIN_S) < _TELL_AGAIN_S:
            return
        if len(self._told) >= _TOLD_MAX:
            self._told.clear()
        self._told[who, why] = now
        log.warning("%s from=%s why=%s", what, who, why)


async def _never() -> bool:
    return False


def credentials(authorization: str) -> tuple[str, str]:
    """Return the name and the password of HTTP's `Authorization`. Raises: StreamEnded."""
    kind, _, coded = authorization.partition(" ")
    try:
        if kind.lower() != "basic":
            raise ValueError(kind)
        name, colon, password = b64decode(coded, validate=True).decode().partition(":")
    except ValueError as error:
        text = "authorization must be: Basic, and name:password in base64"
        raise StreamEnded(Code.UNAUTHENTICATED, text) from error
    if not colon or len(password) > PASSWORD_CHARS_MAX:
        raise StreamEnded(Code.UNAUTHENTICATED, login_failed(name, "wrong name or password"))
    return name, password


def is_met(visitor: Principal, need: Requirement) -> bool:
    """Say whether somebody is what is needed."""
    match need:
        case Requirement.ANYONE:
            return True
        case Requirement.KNOWN:
            return visitor.is_known
        case Requirement.JUDGED:
            return visitor.find() is not None
        case Requirement.READER:
            return visitor.may(Role.READ)
        case Requirement.ADMIN:
            return visitor.may(Role.ADMIN)
        case Requirement.NODE:
            return bool(visitor.node)


async def watch(gate: Gate | None) -> None:
    """Tell of a certificate that ends, for as long as the node runs."""
    if gate is not None:
        await gate.certificates.watch()
