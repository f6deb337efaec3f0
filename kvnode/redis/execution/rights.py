"""Decides whether a caller may run a command, from the command's row in the table.

Dispatch, transactions, scripts and `redis.acl_check_cmd` all get their answer here.

Invariants:
- A command is checked before it takes a latch or has any effect.
- The decision depends on the command's arguments, never on stored values.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from kvnode.core.ring.rights import Role, User
from kvnode.redis.cluster.keyspaces import DATABASES, keyspace_name
from kvnode.redis.execution.table import Allowed, Command, Roles
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.runtime.access import audit
from kvnode.runtime.access.principals import denial
from kvproto import kv_pb2

_DENIALS = ("NOAUTH", "NOPERM", "WRONGPASS")


class Denied(CommandError):
    """A user lacks the right for an action."""

    def __init__(self, user: User, action: str) -> None:
        super().__init__(denial(user, action), "NOPERM")


class FlushDenied(Denied):
    """A user may not flush a keyspace. The audit log records the attempt."""

    def __init__(self, user: User, keyspace: str) -> None:
        super().__init__(user, f"administer keyspace {keyspace}")
        self.keyspace = keyspace


class KeyUse(NamedTuple):
    """Keys of a command that are in the same keyspace and need the same roles."""

    keyspace: str
    keys: list[bytes]
    roles: Roles


def key_uses(session: Session, command: Command, arguments: list[bytes]) -> Iterator[KeyUse]:
    """Yield a command's first key, and then its other keys."""
    keys, roles = command.keys.of(arguments), command.roles_with(arguments)
    if keys:
        yield KeyUse(session.keyspace, keys[:1], roles.first)
    if len(keys) > 1:
        yield KeyUse(named_keyspace(command, arguments) or session.keyspace, keys[1:], roles.others)


def selected_keys(session: Session, command: Command, arguments: list[bytes]) -> list[bytes]:
    """Return a command's keys in the selected keyspace. It latches any others itself."""
    keys = command.keys.of(arguments)
    if command.database is None or named_keyspace(command, arguments) in (None, session.keyspace):
        return keys
    return keys[:1]


def named_keyspace(command: Command, arguments: list[bytes]) -> str | None:
    """Return the keyspace that a command's arguments name, unless there can be no such keyspace."""
    if command.database is not None and (argument := command.database(arguments)):
        with suppress(CommandError):  # The command itself reports a malformed argument.
            return name if (name := keyspace_name(argument)).isprintable() else None
    return None


def keyspace_after(session: Session, command: Command, arguments: list[bytes]) -> str:
    """Return the keyspace that will be selected once a permitted command has run."""
    name = named_keyspace(command, arguments) if command.name == "SELECT" else None
    return name if name is not None and is_selectable(session, name) else session.keyspace


def is_selectable(session: Session, name: str) -> bool:
    """Return whether a keyspace exists, or is created by its first use."""
    return name in DATABASES or session.host.node.topology.keyspace(name) is not None


def require_rights(
    session: Session, command: Command, arguments: list[bytes], *, in_advance: bool = False
) -> None:
    """Check all rights that a command needs with these arguments.

    A command that names an unknown database first asks the other nodes for it, and only then needs
    the right to create it. `in_advance` is for a command that does not run now, and cannot ask.

    Raises:
        CommandError: The caller has not logged in, has been removed, or lacks a right.
    """
    if session.login is None and session.caller.principal.is_unrestricted:
        return
    if Allowed.BEFORE_AUTH in command.allowed:
        return
    if session.login is not None and not session.is_authenticated:
        raise session.login.required()
    try:
        user = session.user()
    except CommandError:  # The user has been removed.
        session.client.close()
        raise
    for keyspace, keys, roles in key_uses(session, command, arguments):
        for role in roles:
            for key in keys:
                if not (command.is_metadata and user.may(Role.WRITE, keyspace, key)):
                    require_role(user, role, keyspace, key)
    if command.check is not None:
        command.check(session, arguments)
    if in_advance and (name := named_keyspace(command, arguments)) is not None:
        require_database(session, name)


def is_permitted(
    session: Session, command: Command, arguments: list[bytes], *, in_advance: bool = False
) -> bool:
    """Return whether `require_rights` passes."""
    try:
        require_rights(session, command, arguments, in_advance=in_advance)
    except CommandError:
        return False
    return True


def require_role(user: User, role: Role, keyspace: str, key: bytes) -> None:
    """Raise `Denied` unless a user has a role for a key."""
    if not user.may(role, keyspace, key):
        raise Denied(user, f"{role} this data in keyspace {keyspace}")


def require_database(session: Session, name: str) -> None:
    """Raise `Denied` if using a keyspace would create it, and the caller may not do that."""
    is_new = name in DATABASES and session.host.node.topology.keyspace(name) is None
    if is_new and not (user := session.user()).may(Role.ADMIN):
        raise Denied(user, f"create keyspace {name}, which does not exist yet")


def note_denial(session: Session, name: str, error: CommandError) -> None:
    """Count and log the error of the command with this name, if it is a denial."""
    if isinstance(error, FlushDenied):
        request = kv_pb2.KeyspaceSettings(name=error.keyspace)
        audit.note("flush", "denied", request, caller=session.caller.principal)
    if session.login is not None and error.code in _DENIALS:
        session.login.note_denial(session.caller, name)
