"""The commands that set up, test and end a connection."""

from __future__ import annotations

from kvnode.runtime.redis.arguments import integer, syntax_error
from kvnode.runtime.redis.dispatch import wrong_arity
from kvnode.runtime.redis.replies import OK, CommandError, Reply, Status
from kvnode.runtime.redis.session import Session
from kvnode.runtime.redis.table import Allowed, command

REDIS_VERSION = "7.2.0"
"""The version of Redis whose commands kvnode follows. Clients choose features by it."""
_PONG = Status("PONG")
_ALWAYS = Allowed.BEFORE_AUTH | Allowed.IN_MULTI | Allowed.WHILE_SUBSCRIBED


@command("PING", -1, allowed=Allowed.WHILE_SUBSCRIBED)
def ping(session: Session, arguments: list[bytes]) -> Reply:
    """Return PONG, or the argument."""
    if len(arguments) > 2:
        raise wrong_arity("PING")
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


@command("HELLO", -1, allowed=Allowed.BEFORE_AUTH)
def hello(session: Session, arguments: list[bytes]) -> Reply:
    """Choose the protocol version, and describe the server."""
    protocol = session.protocol
    if len(arguments) > 1:
        protocol = integer(arguments[1], "Protocol version is not an integer or out of range")
        if protocol not in (2, 3):
            raise CommandError("unsupported protocol version", "NOPROTO")
    if len(arguments) > 2:
        raise syntax_error()
    session.protocol = protocol
    return {
        "server": "redis",
        "version": REDIS_VERSION,
        "proto": protocol,
        "id": session.id,
        "mode": "standalone",
        "role": "master",
        "modules": [],
    }
