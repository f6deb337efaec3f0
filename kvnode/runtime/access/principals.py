"""Who is at the other end of a connection, and what they may do now.

Whoever serves a call finds its visitor in `HERE`: in a cluster without TLS it is `ANYBODY`, who may
do everything. Laws: what is allowed is judged by the users that the members agree on now, not by
those of when the visitor came. Tests: tests/unit/runtime/access/test_gate.py.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from kvnode.core.users.rights import Right, Role, User

_EVERYTHING: Final = User(name="anybody", rights=(Right(Role.ADMIN),))
# Every denied operation of a batch carries its own message, so messages must stay short.
_RIGHTS_SHOWN = 4
_NAME_CHARS_SHOWN = 64


@dataclass(frozen=True, slots=True)
class Principal:
    """Whoever calls.

    Attributes:
        name: of a user or a node; empty: unknown.
        node: the node's id, if it is one.
        address: where they are.
        find: returns the user as members know them now; None: they don't any more.
        hang_up: ends their connection.
    """

    name: str
    node: str = ""
    address: str = ""
    find: Callable[[], User | None] = field(default=lambda: None, repr=False)
    hang_up: Callable[[], None] = field(default=lambda: None, repr=False)

    @property
    def is_free(self) -> bool:
        """Whether nobody is asked who they are here."""
        return self is ANYBODY

    @property
    def is_known(self) -> bool:
        """Whether they have a name here, still."""
        return bool(self.node) or self.find() is not None

    def may(self, role: Role, keyspace: str = "", prefix: bytes = b"") -> bool:
        """Say whether they may do this with every key that begins so; no keyspace: in all."""
        user = self.find()
        return user is not None and user.may(role, keyspace, prefix)


ANYBODY: Final = Principal("anybody", find=lambda: _EVERYTHING)
HERE: ContextVar[Principal] = ContextVar("visitor", default=ANYBODY)
"""Whose call is being served."""


def login_failed(name: str, cause: str) -> str:
    """Return the message for a rejected login. The caller chooses the name, so it is shortened."""
    return f"authentication failed for {name[:_NAME_CHARS_SHOWN]!r}: {cause}"


def denial(user: User, action: str) -> str:
    """Return the message for a denied action, which also lists what the user may do."""
    rights = [_describe(right) for right in user.rights[:_RIGHTS_SHOWN]]
    if more := len(user.rights) - len(rights):
        rights.append(f"and has {more} more")
    allowed = f"may {', '.join(rights)}" if rights else "has no rights"
    return f"{user.name} may not {action}; {user.name} {allowed}"


def _describe(right: Right) -> str:
    if right.role is Role.ADMIN:
        return f"administer {f'keyspace {right.keyspace}' if right.keyspace else 'the cluster'}"
    where = f"keyspace {right.keyspace}" if right.keyspace else "all keyspaces"
    if not right.prefix:
        return f"{right.role} {where}"
    prefix = right.prefix[:_NAME_CHARS_SHOWN].decode(errors="replace")
    cut = "..." if len(right.prefix) > _NAME_CHARS_SHOWN else ""
    return f"{right.role} keys with prefix {prefix!r}{cut} in {where}"
