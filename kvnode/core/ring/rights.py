"""Users and their rights, which are stored in the agreed topology.

Invariants:
- A right applies only to the keyspace and key prefix for which it was granted.
- A user who is created with a deleted user's name is a different user (see `User.since`).

kvnode.core.ring.user_changes changes users, and kvnode.runtime.access authenticates callers. See
docs/operate/security.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple


class Role(StrEnum):
    """A kind of access. The names are part of the wire protocol."""

    READ = "read"
    WRITE = "write"
    ADMIN = "admin"
    """The right to change the cluster or a keyspace. It includes read and write access, which an
    administrator could grant to themselves anyway.
    """


class Right(NamedTuple):
    """A role, together with the keys that it applies to."""

    role: Role
    keyspace: str = ""
    """The keyspace that the right applies to. An empty name means all keyspaces, including future
    ones.
    """
    prefix: bytes = b""
    """The prefix of the keys and collection names that the right applies to."""

    def covers(self, role: Role, keyspace: str, prefix: bytes) -> bool:
        """Return whether the right grants `role` for all keys with this prefix. An empty keyspace
        means all keyspaces.
        """
        return (
            self.role in (role, Role.ADMIN)
            and self.keyspace in ("", keyspace)
            and prefix.startswith(self.prefix)
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class User:
    """A user of the cluster."""

    name: str
    password: str = ""
    """The password's hash. If it is empty, the user can authenticate only with a certificate."""
    rights: tuple[Right, ...] = ()
    since: int = 0
    """The topology epoch in which the user was created."""

    def may(self, role: Role, keyspace: str = "", prefix: bytes = b"") -> bool:
        """Return whether the user has `role` for every key with this prefix."""
        return any(right.covers(role, keyspace, prefix) for right in self.rights)

    def may_somewhere(self, role: Role, keyspace: str = "") -> bool:
        """Return whether the user has the role for at least some keys of a keyspace.

        With an empty `keyspace`, keys in any keyspace count.
        """
        return any(
            right.covers(role, keyspace or right.keyspace, right.prefix) for right in self.rights
        )


ADMINISTRATOR: Final = User(name="admin", rights=(Right(Role.ADMIN),))
"""The built-in administrator, who authenticates with a certificate."""


def users_by_name(users: Sequence[User]) -> dict[str, User]:
    """Return all users by name, the administrator included."""
    return {ADMINISTRATOR.name: ADMINISTRATOR} | {user.name: user for user in users}
