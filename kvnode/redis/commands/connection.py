"""The commands that set up, test and end a connection."""

from __future__ import annotations

from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.redis.commands.client import label, user_name
from kvnode.redis.execution.table import Allowed, command
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.arguments import integer, syntax_error
from kvnode.redis.protocol.replies import OK, QUOTED, CommandError, Reply, Status, WrongArity
from kvnode.redis.state.logins import DEFAULT_USER, wrong_password
from kvnode.redis.state.session import Session
from kvproto.text.formatting import printable

REDIS_VERSION = "7.2.0"
"""The version of Redis whose commands kvnode follows. Clients choose features by it."""
_NOT_IN_MULTI = "It is refused after MULTI."
_PONG = Status("PONG")
_ALWAYS = Allowed.BEFORE_AUTH | Allowed.IN_MULTI | Allowed.WHILE_SUBSCRIBED


@command("PING", -1, allowed=Allowed.WHILE_SUBSCRIBED)
def ping(session: Session, arguments: list[bytes]) -> Reply:
    """Return PONG, or the argument."""
    if len(arguments) > 2:
        raise WrongArity("PING")
    if session.is_subscribed and session.protocol == 2:
        return [b"pong", arguments[1] if len(arguments) == 2 else b""]
    return arguments[1] if len(arguments) == 2 else _PONG


@command("ECHO", 2)
def echo(_: Session, arguments: list[bytes]) -> Reply:
    """Return the argument."""
    return arguments[1]


@command("QUIT", -1, allowed=_ALWAYS)
def quit_(session: Session, _: list[bytes]) -> Reply:
    """Close the connection."""
    session.client.close()
    return OK


@command(
    "HELLO",
    -1,
    allowed=Allowed.BEFORE_AUTH | Allowed.IN_MULTI,
    differences=f"It reports a standalone master of Redis {REDIS_VERSION}. {_NOT_IN_MULTI}",
)
def hello(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Choose the protocol version, optionally log in, and describe the server."""
    _require_no_transaction(session)
    protocol, name, credentials = session.protocol, session.name, None
    if len(arguments) > 1:
        protocol = integer(arguments[1], "Protocol version is not an integer or out of range")
        if protocol not in (2, 3):
            raise CommandError("unsupported protocol version", "NOPROTO")
    place = 2
    while place < len(arguments):
        option, *values = arguments[place : place + 3]
        if option.upper() == b"AUTH" and len(values) == 2:
            credentials, place = values, place + 3
        elif option.upper() == b"SETNAME" and values:
            name, place = label(values[0], "Client names"), place + 2
        else:
            raise CommandError(f"Syntax error in HELLO option '{printable(option, QUOTED)}'")
    if credentials is not None:
        yield from _log_in(session, *credentials)
    if not session.is_authenticated:
        raise CommandError(
            "HELLO must be called with the client already authenticated, or with the option "
            "AUTH <user> <password>",
            "NOAUTH",
        )
    session.protocol, session.name = protocol, name
    return {
        "server": "redis",
        "version": REDIS_VERSION,
        "proto": protocol,
        "id": session.id,
        "mode": "standalone",
        "role": "master",
        "modules": [],
    }


@command(
    "AUTH",
    -2,
    allowed=Allowed.BEFORE_AUTH | Allowed.IN_MULTI,
    differences="The users are kvnode's, and a password alone means the user `default`. A client "
    "certificate needs no AUTH. After ten wrong passwords for a name, a host must wait a minute. "
    + _NOT_IN_MULTI,
)
def auth(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Log in as a user."""
    _require_no_transaction(session)
    if len(arguments) > 3:
        raise syntax_error()
    if len(arguments) == 2 and session.login is None:
        raise CommandError(  # redis-py compares the whole text.
            "AUTH <password> called without any password configured for the default user. "
            "Are you sure your configuration is correct?"
        )
    name = arguments[1] if len(arguments) == 3 else DEFAULT_USER.encode()
    yield from _log_in(session, name, arguments[-1])
    return OK


@command(
    "RESET",
    1,
    allowed=_ALWAYS,
    differences="A connection with a client certificate returns to that certificate's user.",
)
def reset(session: Session, _: list[bytes]) -> Steps[Reply]:
    """Return the connection to the state of a new one."""
    session.host.broker.unsubscribe_all(session)
    session.transaction, session.keyspace = None, DEFAULT_KEYSPACE
    session.end_watch()
    session.protocol, session.name = 2, ""
    if session.login is not None:
        session.become((yield from session.login.with_certificate()))
    return Status("RESET")


@command("ACL WHOAMI", 2, differences="In a cluster without certificates, the name is `default`.")
def who_am_i(session: Session, _: list[bytes]) -> Reply:
    """Return the name of the connection's user."""
    return user_name(session)


def _log_in(session: Session, name: bytes, password: bytes) -> Steps[None]:
    if session.login is not None:
        session.become((yield from session.login.with_password(name, password)))
    elif name != DEFAULT_USER.encode():  # Redis's default user accepts any password, too.
        raise wrong_password()


def _require_no_transaction(session: Session) -> None:
    """Refuse a command that would change the user or the protocol in the middle of an EXEC."""
    if session.transaction is not None:
        session.transaction.has_error = True
        raise CommandError("Command not allowed inside a transaction")
