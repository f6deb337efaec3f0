"""Applies and validates the changes that create, alter and remove users.

User names are unique. The user `admin` always exists, and at least one user can always administer
the cluster.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple, assert_never

from kvnode.core.constants import KEY_BYTES_MAX, RIGHTS_MAX, USERS_MAX
from kvnode.core.ring.errors import InvalidChange, UnknownName
from kvnode.core.ring.rights import ADMINISTRATOR, Right, Role, User, users_by_name

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,63}")
"""A valid user name. It must be safe in certificates, file names and `name:password`."""


class CreateUser(NamedTuple):
    """Creates a user."""

    name: str
    password: str
    """The password's hash, as in `User`."""
    rights: tuple[Right, ...]


class AlterUser(NamedTuple):
    """Changes a user's password or replaces all its rights. None keeps the current value."""

    name: str
    password: str | None
    rights: tuple[Right, ...] | None


class RemoveUser(NamedTuple):
    """Removes a user."""

    name: str


UserChange = CreateUser | AlterUser | RemoveUser


def with_user(users: Sequence[User], change: UserChange, epoch: int) -> tuple[User, ...]:
    """Return the users after applying a change in this epoch.

    Raises:
        InvalidChange: The change is invalid.
    """
    known = users_by_name(users)
    match change:
        case CreateUser(name, password, rights):
            if name in known:
                raise InvalidChange(f"user {name} already exists")
            if not _NAME.fullmatch(name):
                text = (
                    "must begin with a letter or digit, and have up to 64 letters, digits and "
                    '"_.@-"'
                )
                raise InvalidChange(f"a user name {text}")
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
                text = "remove its rights instead, once another user has the admin right"
                raise InvalidChange(f"user {name} cannot be removed: {text}")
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
    """Check the limits on users and rights, and that an administrator remains."""
    if len(known) > USERS_MAX:
        raise InvalidChange(f"a cluster has at most {USERS_MAX:,} users")
    for user in known.values():
        if len(user.rights) > RIGHTS_MAX:
            raise InvalidChange(f"a user has at most {RIGHTS_MAX} rights")
        for right in user.rights:
            if right.prefix and not right.keyspace:
                raise InvalidChange("a right for a prefix must also name a keyspace")
            if right.prefix and right.role is Role.ADMIN:
                raise InvalidChange(
                    "the admin right applies to the cluster or to a keyspace, not to a prefix"
                )
            if len(right.prefix) > KEY_BYTES_MAX:
                raise InvalidChange(f"a prefix has at most {KEY_BYTES_MAX:,} bytes, like a key")
    if not any(user.may(Role.ADMIN) for user in known.values()):
        raise InvalidChange("no user would be left to administer the cluster")
