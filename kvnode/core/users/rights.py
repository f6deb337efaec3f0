"""Who may use a cluster, and what for: a part of what its members agree on.

Laws: a right holds where it was given, and nowhere else; a name that is given away again is another
user (`since`). Tests: tests/unit/core/ring/test_users.py. Source: docs/security.md. Left out: how
users change (kvnode.core.ring.user_changes), who is calling (kvnode.runtime.access).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple


class Role(StrEnum):
    """What somebody may do. The names are part of the wire."""

    READ = "read"
    WRITE = "write"
    ADMIN = "admin"
    """Change the cluster, or a keyspace; and read and write there, which he could allow himself."""


class Right(NamedTuple):
    """One role, and where it holds."""

    role: Role
    keyspace: str = ""
    """Empty: in all, also in those to come."""
    prefix: bytes = b""
    """How keys begin, and the names of collections."""

    def covers(self, role: Role, keyspace: str, prefix: bytes) -> bool:
        """Say whether it holds for all that begins so; without a keyspace: for all there is."""
        return (
            self.role in (role, Role.ADMIN)
            and self.keyspace in ("", keyspace)
            and prefix.startswith(self.prefix)
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class User:
    """Somebody who may use the cluster."""

    name: str
    password: str = ""
    """Its slow hash; empty: a certificate alone says who is calling."""
    rights: tuple[Right, ...] = ()
    since: int = 0
    """The epoch that made the user."""

    def may(self, role: Role, keyspace: str = "", prefix: bytes = b"") -> bool:
        """Say whether the user may do this with every key that begins so."""
        return any(right.covers(role, keyspace, prefix) for right in self.rights)

    def may_somewhere(self, role: Role, keyspace: str = "") -> bool:
        """Return whether the user has the role for any key of a keyspace, or of any keyspace."""
        return any(
            right.covers(role, keyspace or right.keyspace, right.prefix) for right in self.rights
        )


ADMINISTRATOR: Final = User(name="admin", rights=(Right(Role.ADMIN),))
"""There from the start, by certificate."""


def everybody(users: Sequence[User]) -> dict[str, User]:
    """Return all users by name, the administrator included."""
    return {ADMINISTRATOR.name: ADMINISTRATOR} | {user.name: user for user in users}
