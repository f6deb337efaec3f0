"""CLIENT, which describes and closes the connections of the node that was asked.

An administrator of the cluster sees and closes all connections, and any other user only their own.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from time import monotonic

from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.rights import Role
from kvnode.redis.cluster.broker import Kind
from kvnode.redis.execution.rights import Denied
from kvnode.redis.execution.table import command
from kvnode.redis.protocol.arguments import integer, syntax_error
from kvnode.redis.protocol.replies import OK, QUOTED, CommandError, Reply, Text
from kvnode.redis.state.logins import DEFAULT_USER
from kvnode.redis.state.session import Session
from kvproto.text.formatting import printable

log = logging.getLogger(__name__)

LABEL_BYTES_MAX = 1_024
"""The length limit of a connection's name, and of the name and version of its library."""
_PRINTABLE = re.compile(rb"[!-~]*")
_NUMBERED = re.compile(r"db([1-9]|1[0-5])")
_TYPES = (b"normal", b"pubsub", b"master", b"replica", b"slave")
_OWN_ONLY = (
    "It covers the Redis connections of one node. A user who is not an administrator of the "
    "cluster {} only that user's connections."
)

_Filter = Callable[[Session], bool]


@command("CLIENT ID", 2, differences="The id is unique only on its node, and until that restarts.")
def client_id(session: Session, _: list[bytes]) -> Reply:
    """Return the connection's id."""
    return session.id


@command("CLIENT SETNAME", 3, differences=f"A name has at most {LABEL_BYTES_MAX:,} bytes.")
def set_name(session: Session, arguments: list[bytes]) -> Reply:
    """Name the connection."""
    session.name = label(arguments[2], "Client names")
    return OK


@command("CLIENT GETNAME", 2)
def get_name(session: Session, _: list[bytes]) -> Reply:
    """Return the connection's name."""
    return session.name or None


@command("CLIENT SETINFO", 4, differences=f"A value has at most {LABEL_BYTES_MAX:,} bytes.")
def set_info(session: Session, arguments: list[bytes]) -> Reply:
    """Record the name or the version of the client library."""
    match arguments[2].lower():
        case b"lib-name":
            session.library = label(arguments[3], printable(arguments[2], QUOTED))
        case b"lib-ver":
            session.library_version = label(arguments[3], printable(arguments[2], QUOTED))
        case _:
            raise CommandError(f"Unrecognized option '{printable(arguments[2], QUOTED)}'")
    return OK


@command(
    "CLIENT INFO",
    2,
    differences="Fields about Redis's internals are left out. `keyspace` is added, and `db` is -1 "
    "if that keyspace has no number.",
)
def client_info(session: Session, _: list[bytes]) -> Reply:
    """Describe the connection."""
    return Text(_describe(session))


@command("CLIENT LIST", -2, differences=_OWN_ONLY.format("sees"))
def client_list(session: Session, arguments: list[bytes]) -> Reply:
    """Describe the connections, with the fields of CLIENT INFO."""
    sessions = _visible(session)
    option = arguments[2].upper() if len(arguments) > 2 else None
    if option == b"TYPE" and len(arguments) == 4:
        sessions = list(filter(_of_type(arguments[3]), sessions))
    elif option == b"ID" and len(arguments) > 3:
        by_id = {each.id: each for each in sessions}
        ids = dict.fromkeys(integer(each, "Invalid client ID") for each in arguments[3:])
        sessions = [by_id[each] for each in ids if each in by_id]
    elif option is not None:
        raise syntax_error()
    return Text("".join(map(_describe, sessions)))


def _require_own_user(session: Session, arguments: list[bytes]) -> None:
    """Deny any other name, because only an administrator may learn which users exist."""
    if not (user := session.user()).may(Role.ADMIN):
        for option, value in zip(arguments[2::2], arguments[3::2], strict=False):
            if option.upper() == b"USER" and printable(value, QUOTED) != user_name(session):
                raise Denied(user, "close the connections of other users")


@command(
    "CLIENT KILL",
    -3,
    check=_require_own_user,
    differences=_OWN_ONLY.format("closes") + " Commands that have begun are answered first, "
    "unless they are blocked.",
)
def kill(session: Session, arguments: list[bytes]) -> Reply:
    """Close the connections that match the filters."""
    is_old_form = len(arguments) == 3
    options = [b"ADDR", arguments[2], b"SKIPME", b"no"] if is_old_form else arguments[2:]
    if len(options) % 2:
        raise syntax_error()
    filters = {b"SKIPME": _filter(session, b"SKIPME", b"yes")}
    for option, value in zip(options[::2], options[1::2], strict=True):
        filters[option.upper()] = _filter(session, option.upper(), value)
    matching = [each for each in _visible(session) if all(test(each) for test in filters.values())]
    if is_old_form and not matching:
        raise CommandError("No such client")
    if matching:
        log.info("redis_clients_killed count=%d user=%s", len(matching), user_name(session))
    for each in matching:
        each.client.close()
    return OK if is_old_form else len(matching)


@command("CLIENT UNBLOCK", -3, differences=_OWN_ONLY.format("unblocks"))
def unblock(session: Session, arguments: list[bytes]) -> Reply:
    """End the wait of a blocked command, as if it had timed out or with an error."""
    if len(arguments) > 4:
        name = printable(arguments[1], QUOTED)
        raise CommandError(
            f"unknown subcommand or wrong number of arguments for '{name}'. Try CLIENT HELP."
        )
    reason = arguments[3].upper() if len(arguments) == 4 else b"TIMEOUT"
    if reason not in (b"TIMEOUT", b"ERROR"):
        raise CommandError("CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    wanted = integer(arguments[2])
    for each in _visible(session):
        if each.id == wanted and each.waiter is not None and each.waiter.unblocked_with is None:
            each.waiter.unblocked_with = reason
            each.interrupt()
            return 1
    return 0


@command(
    "CLIENT NO-EVICT",
    3,
    differences="ON is refused, because a node may close any connection that holds too much "
    "memory.",
)
def no_evict(_: Session, arguments: list[bytes]) -> Reply:
    """Confirm that the connection may be closed to free memory."""
    if _is_on(arguments[2]):
        raise CommandError("kvnode exempts no connection from its limits on memory")
    return OK


@command(
    "CLIENT NO-TOUCH",
    3,
    differences="It has no effect, so a cache still counts these commands as accesses.",
)
def no_touch(_: Session, arguments: list[bytes]) -> Reply:
    """Choose whether the connection's commands count as accesses to keys."""
    _is_on(arguments[2])
    return OK


@command("CLIENT GETREDIR", 2)
def get_redirection(_: Session, __: list[bytes]) -> Reply:
    """Return -1, which means that client-side caching is off."""
    return -1


def label(argument: bytes, what: str) -> str:
    """Return a name that a client has chosen, if it fits into a line of CLIENT LIST.

    Raises:
        CommandError: It does not. The message begins with `what`.
    """
    if len(argument) > LABEL_BYTES_MAX:
        raise CommandError(f"{what} cannot be longer than {LABEL_BYTES_MAX:,} bytes.")
    if not _PRINTABLE.fullmatch(argument):
        raise CommandError(f"{what} cannot contain spaces, newlines or special characters.")
    return argument.decode()


def user_name(session: Session) -> str:
    """Return the name of a session's user, or "" if the session has not authenticated."""
    return DEFAULT_USER if session.login is None else session.caller.principal.name


def _is_on(argument: bytes) -> bool:
    if argument.upper() not in (b"ON", b"OFF"):
        raise syntax_error()
    return argument.upper() == b"ON"


def _visible(session: Session) -> list[Session]:
    """Return the open connections that the session's user may see and close."""
    user = session.user()
    is_admin = user.may(Role.ADMIN)
    return [
        each
        for each in session.host.sessions.values()
        if not each.client.is_closing and (is_admin or each.caller.principal.name == user.name)
    ]


def _filter(session: Session, option: bytes, value: bytes) -> _Filter:
    """Return the test for one option of CLIENT KILL."""
    match option:
        case b"ID":
            error = "client-id should be greater than 0"
            if (wanted := integer(value, error)) < 1:
                raise CommandError(error)
            return lambda each: each.id == wanted
        case b"TYPE":
            return _of_type(value)
        case b"ADDR":
            return lambda each: each.client.address.encode() == value
        case b"LADDR":
            return lambda each: each.client.local_address.encode() == value
        case b"USER":
            return _of_user(session, printable(value, QUOTED))
        case b"SKIPME" if value.lower() in (b"yes", b"no"):
            spared = session if value.lower() == b"yes" else None
            return lambda each: each is not spared
    raise syntax_error()


def _of_user(session: Session, name: str) -> _Filter:
    exists = session.login is not None and session.host.node.topology.user(name) is not None
    if name != user_name(session) and not exists:
        raise CommandError(f"No such user '{name}'")
    return lambda each: user_name(each) == name


def _of_type(name: bytes) -> _Filter:
    if (wanted := name.lower()) not in _TYPES:
        raise CommandError(f"Unknown client type '{printable(name, QUOTED)}'")
    return lambda each: wanted == (b"pubsub" if each.is_subscribed else b"normal")


def _describe(session: Session) -> str:
    client, transaction, now = session.client, session.transaction, monotonic()
    broker = session.host.broker
    numbered = _NUMBERED.fullmatch(session.keyspace)
    is_blocked = session.waiter is not None and session.waiter.is_blocked
    flags = "P" * session.is_subscribed + "x" * (transaction is not None) + "b" * is_blocked
    fields = {
        "id": session.id,
        "addr": client.address,
        "laddr": client.local_address,
        "name": session.name,
        "age": int(now - client.opened_at),
        "idle": int(now - client.active_at),
        "flags": flags or "N",
        "db": numbered[1] if numbered else 0 if session.keyspace == DEFAULT_KEYSPACE else -1,
        "keyspace": session.keyspace,
        "sub": len(broker.names_of(session, Kind.CHANNEL)),
        "psub": len(broker.names_of(session, Kind.PATTERN)),
        "ssub": len(broker.names_of(session, Kind.SHARD_CHANNEL)),
        "multi": -1 if transaction is None else len(transaction.commands),
        "qbuf": client.input_bytes,
        "multi-mem": 0 if transaction is None else transaction.size,
        "omem": client.unsent_bytes,
        "cmd": session.last_command.lower().replace(" ", "|") or "NULL",
        "user": user_name(session),
        "redir": -1,
        "resp": session.protocol,
        "lib-name": session.library,
        "lib-ver": session.library_version,
    }
    return " ".join(f"{name}={value}" for name, value in fields.items()) + "\n"
