"""The identity of a caller, and its current permissions.

A handler finds its caller in the context variable `CALLER`. In a cluster without TLS the caller is
`ANYBODY`, who may do everything. Permissions are always checked against the users in the current
topology, not against those at the time the caller connected.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from kvnode.core.ring.rights import Right, Role, User
from kvproto.text.formatting import listed, printable

_EVERYTHING: Final = User(name="anybody", rights=(Right(Role.ADMIN),))
# Every denied operation of a batch carries its own message, so messages must stay short.
_RIGHTS_SHOWN = 4
_NAME_CHARS_SHOWN = 64


@dataclass(frozen=True, slots=True)
class Principal:
    """A user or node that makes a call.

    Attributes:
        name: The user name or node id. Empty for an anonymous caller.
        node: The node id, if the caller is a node.
        address: The caller's network address.
        find: Returns the user from the current topology, or None if there is no such user now.
        hang_up: Closes the caller's connection.
    """

    name: str
    node: str = ""
    address: str = ""
    find: Callable[[], User | None] = field(default=lambda: None, repr=False)
    hang_up: Callable[[], None] = field(default=lambda: None, repr=False)

    @property
    def is_unrestricted(self) -> bool:
        """Whether authentication is disabled, so that the caller may do everything."""
        return self is ANYBODY

    @property
    def is_known(self) -> bool:
        """Whether the caller is a node, or a user that still exists."""
        return bool(self.node) or self.find() is not None

    def may(self, role: Role, keyspace: str = "", prefix: bytes = b"") -> bool:
        """Return whether the caller has a role for all keys with a prefix.

        An empty `keyspace` means all keyspaces.
        """
        user = self.find()
        return user is not None and user.may(role, keyspace, prefix)


ANYBODY: Final = Principal("anybody", find=lambda: _EVERYTHING)
CALLER: ContextVar[Principal] = ContextVar("caller", default=ANYBODY)
"""The caller of the request that is being served."""

FORWARDED_HEADER: Final = "kvnode-forwarded-bin"
"""Marks a call that a node has forwarded, and names its caller. Only a node's is trusted."""


def encode_forwarded(caller: Principal) -> bytes:
    """Return the value of `FORWARDED_HEADER` for a caller. That of a removed user matches none."""
    user = caller.find()
    return f"{-1 if user is None else user.since} {caller.address} {caller.name}".encode()


def decode_forwarded(header: bytes) -> tuple[int, str, str]:
    """Return the `since`, the address and the name of a forwarded call's user.

    Raises:
        ValueError: The header is malformed.
    """
    since, address, name = header.decode().split(" ", 2)
    return int(since), address, name


def login_failed(name: str, cause: str) -> str:
    """Return the message for a rejected login. The caller chooses the name, so it is shortened."""
    return f"authentication failed for {name[:_NAME_CHARS_SHOWN]!r}: {cause}"


def denial(user: User, action: str) -> str:
    """Return the message for a denied action, which also lists what the user may do."""
    rights = listed(map(_describe, user.rights), _RIGHTS_SHOWN)
    allowed = f"may {rights}" if rights else "has no rights"
    return f"{user.name} may not {action}; {user.name} {allowed}"


def _describe(right: Right) -> str:
    if right.role is Role.ADMIN:
        return f"administer {f'keyspace {right.keyspace}' if right.keyspace else 'the cluster'}"
    where = f"keyspace {right.keyspace}" if right.keyspace else "all keyspaces"
    if not right.prefix:
        return f"{right.role} {where}"
    prefix = printable(right.prefix, _NAME_CHARS_SHOWN)
    cut = "..." if len(right.prefix) > _NAME_CHARS_SHOWN else ""
    return f"{right.role} keys with prefix '{prefix}'{cut} in {where}"
