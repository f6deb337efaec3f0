"""How users come, change and go.

Laws: names are unique; `admin` is there from the start and stays, and somebody always administers
all. Tests: tests/unit/core/ring/test_users.py.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple, assert_never

from kvnode.core.constants import KEY_BYTES_MAX, RIGHTS_MAX, USERS_MAX
from kvnode.core.ring.errors import InvalidChange, UnknownName
from kvnode.core.users.rights import ADMINISTRATOR, Right, Role, User, everybody

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,63}")
"""It stands in certificates, files' names and `name:password`."""


class CreateUser(NamedTuple):
    """Make a user."""

    name: str
    password: str
    """As of `User`."""
    rights: tuple[Right, ...]


class AlterUser(NamedTuple):
    """Give a user another password, or other rights in place of all; None: they stay."""

    name: str
    password: str | None
    rights: tuple[Right, ...] | None


class RemoveUser(NamedTuple):
    """Have nobody of that name any more."""

    name: str


UserChange = CreateUser | AlterUser | RemoveUser


def with_user(users: Sequence[User], change: UserChange, epoch: int) -> tuple[User, ...]:
    """Return the users once this epoch has changed one. Raises: Impossible."""
    known = everybody(users)
    match change:
        case CreateUser(name, password, rights):
            if name in known:
                raise InvalidChange(f"user {name} exists already")
            if not _NAME.fullmatch(name):
                text = 'begins with a letter or digit, and has up to 64 of these and "_.@-"'
                raise InvalidChange(f"a user's name {text}")
            known[name] = User(name=name, password=password, rights=rights, since=epoch)
        case AlterUser(name, password, rights):
            old = _found(known, name)
            known[name] = replace(
                old,
                password=old.password if password is None else password,
                rights=old.rights if rights is None else rights,
            )
        case RemoveUser(name):
            if name == ADMINISTRATOR.name:
                text = "take away its rights instead, once somebody else has them"
                raise InvalidChange(f"user {name} always exists: {text}")
            del known[_found(known, name).name]
        case _:
            assert_never(change)
    _check(known)
    return tuple(known[name] for name in sorted(known) if known[name] is not ADMINISTRATOR)


def _found(known: dict[str, User], name: str) -> User:
    if name not in known:
        raise UnknownName(f"user {name!r} does not exist")
    return known[name]


def _check(known: dict[str, User]) -> None:
    """Raises: Impossible."""
    if len(known) > USERS_MAX:
        raise InvalidChange(f"a cluster has at most {USERS_MAX:,} users")
    for user in known.values():
        if len(user.rights) > RIGHTS_MAX:
            raise InvalidChange(f"a user has at most {RIGHTS_MAX} rights, each for one place")
        for right in user.rights:
            if right.prefix and not right.keyspace:
                raise InvalidChange("a right for a prefix needs the keyspace that it is in")
            if right.prefix and right.role is Role.ADMIN:
                raise InvalidChange(
                    "to administer is for all, or for a keyspace, and for no prefix"
                )
            if len(right.prefix) > KEY_BYTES_MAX:
                raise InvalidChange(f"a prefix has at most {KEY_BYTES_MAX:,} bytes, as a key has")
    if not any(user.may(Role.ADMIN) for user in known.values()):
        raise InvalidChange("nobody would administer the cluster any more")
