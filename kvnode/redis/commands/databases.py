"""SELECT, FLUSHDB and FLUSHALL. A Redis database is a keyspace."""

from __future__ import annotations

from typing import Final

from kvnode.core.ring.rights import Role
from kvnode.redis.cluster.keyspaces import DATABASES, keyspace_name
from kvnode.redis.execution.rights import FlushDenied, require_database
from kvnode.redis.execution.table import Availability, command
from kvnode.redis.procedures.steps import Steps, wait
from kvnode.redis.protocol.arguments import NOT_AN_INTEGER, syntax_error
from kvnode.redis.protocol.replies import OK, QUOTED, CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.values.buffer import unbuffered
from kvnode.runtime.access.audit import note
from kvproto import kv_pb2
from kvproto.text.formatting import printable

_MODES: Final = ((), (b"SYNC",), (b"ASYNC",))
_FLUSH_DIFFERENCES: Final = (
    "With users, it needs the admin right. SYNC and ASYNC are the same: the keys are gone at once, "
    "and their disk space is freed in the background."
)


@command(
    "SELECT",
    2,
    database=lambda arguments: arguments[1],
    differences="Database 0 is the keyspace `default`, and 1 to 15 are `db1` to `db15`. The first "
    "SELECT of one of those creates it, which needs a majority of the cluster's nodes and, with "
    "users, an administrator. The name of any keyspace can be given instead of a number.",
)
def select(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Choose the keyspace of this connection."""
    name = keyspace_name(arguments[1])
    if session.host.node.topology.keyspace(name) is None:
        yield from wait(_find_or_create(session, name, arguments[1]))
    session.keyspace = name
    return OK


@command(
    "FLUSHDB",
    -1,
    check=lambda session, _: _require_admin(session, (session.keyspace,)),
    availability=Availability.MEMBERS,
    differences=_FLUSH_DIFFERENCES,
)
def flushdb(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Delete all keys and collections of the selected keyspace."""
    _check_mode(arguments)
    yield from unbuffered(session, wait(_flush(session, (session.keyspace,))))
    return OK


@command(
    "FLUSHALL",
    -1,
    check=lambda session, _: _require_admin(session, DATABASES),
    availability=Availability.MEMBERS,
    differences="Keyspaces without a database number are not flushed, even if one is selected. "
    + _FLUSH_DIFFERENCES,
)
def flushall(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Delete all keys and collections of the databases 0 to 15."""
    _check_mode(arguments)
    yield from unbuffered(session, wait(_flush(session, DATABASES)))
    return OK


async def _find_or_create(session: Session, name: str, argument: bytes) -> None:
    """Return once this node's topology has the keyspace that SELECT was given."""
    keyspaces, user = session.host.keyspaces, session.user()
    if name in DATABASES and user.may(Role.ADMIN):
        change = kv_pb2.Change(create_keyspace=kv_pb2.KeyspaceSettings(name=name))
        request = kv_pb2.ChangeTopologyRequest(changes=[change])
        try:
            if await keyspaces.create(name):
                note("change", f"made, epoch {session.host.node.topology.epoch}", request)
        except CommandError as error:
            note("change", str(error), request)
            raise
    elif not await keyspaces.exists(name):
        require_database(session, name)
        raise CommandError(
            f"{NOT_AN_INTEGER}, and no keyspace is named '{printable(argument, QUOTED)}'"
        )


def _check_mode(arguments: list[bytes]) -> None:
    if tuple(each.upper() for each in arguments[1:]) not in _MODES:
        raise syntax_error()


def _existing(session: Session, names: tuple[str, ...]) -> list[str]:
    return [name for name in names if session.host.node.topology.keyspace(name)] or [names[0]]


def _require_admin(session: Session, names: tuple[str, ...]) -> None:
    for name in _existing(session, names):
        if not (user := session.user()).may(Role.ADMIN, name):
            raise FlushDenied(user, name)


async def _flush(session: Session, names: tuple[str, ...]) -> None:
    """Flush those of these keyspaces that exist."""
    _require_admin(session, names)  # A right may have been revoked during the previous wave.
    user = session.user()
    # The change may meet keyspaces that this node does not know yet.
    permitted = tuple(name for name in names if user.may(Role.ADMIN, name))
    outcome = "interrupted"
    try:
        outcome = f"made, epoch {await session.host.keyspaces.flush(permitted)}"
    except CommandError as error:
        outcome = str(error)
        raise
    finally:
        for name in _existing(session, names):
            if name in permitted:
                note("flush", outcome, kv_pb2.KeyspaceSettings(name=name))
