"""Tests for user permissions, and for creating, altering and removing users."""

from __future__ import annotations

import pytest

from kvnode.core.constants import RIGHTS_MAX, USERS_MAX
from kvnode.core.ring.changes import changed
from kvnode.core.ring.errors import InvalidChange, UnknownName
from kvnode.core.ring.rights import ADMINISTRATOR, Right, Role, User, users_by_name
from kvnode.core.ring.user_changes import AlterUser, CreateUser, RemoveUser, with_user
from tests.support.core.topologies import born

READ, WRITE, ADMIN = Role.READ, Role.WRITE, Role.ADMIN


def user(*rights: Right) -> User:
    return User(name="ada", rights=rights)


def test_permission_applies_only_to_its_role_keyspace_and_prefix():
    ada = user(Right(READ, "carts", b"cart:"))
    assert ada.may(READ, "carts", b"cart:7")
    assert ada.may(READ, "carts", b"cart:")
    for role, keyspace, prefix in (
        (WRITE, "carts", b"cart:7"),
        (READ, "orders", b"cart:7"),
        (READ, "carts", b"car"),
        (READ, "carts", b""),
        (READ, "", b""),
        (ADMIN, "carts", b""),
    ):
        assert not ada.may(role, keyspace, prefix)


def test_permission_for_all_keyspaces_includes_future_ones():
    assert user(Right(WRITE)).may(WRITE, "any", b"k")
    assert user(Right(WRITE)).may(WRITE)
    assert not user(Right(WRITE, "carts")).may(WRITE)


def test_keyspace_admin_may_read_and_write_that_keyspace():
    ada = user(Right(ADMIN, "carts"))
    assert ada.may(READ, "carts", b"k")
    assert ada.may(WRITE, "carts")
    assert not ada.may(ADMIN)


def test_prefix_permission_does_not_cover_the_part_keys_of_large_values():
    reader = user(Right(READ, "carts", b"cart:"))
    assert not reader.may(READ, "carts", b"\0kvnode.part\0" + bytes(36))
    assert reader.may_somewhere(READ, "carts")
    assert reader.may_somewhere(READ)
    assert not reader.may_somewhere(READ, "orders")
    assert not reader.may_somewhere(Role.WRITE, "carts")


def test_users_can_be_created_altered_and_removed():
    users = with_user((), CreateUser("ada", "hash", (Right(READ),)), 7)
    assert users == (User(name="ada", password="hash", rights=(Right(READ),), since=7),)
    users = with_user(users, AlterUser("ada", None, (Right(WRITE),)), 8)
    assert users == (User(name="ada", password="hash", rights=(Right(WRITE),), since=7),)
    users = with_user(users, AlterUser("ada", "other", None), 9)
    assert (users[0].password, users[0].rights) == ("other", (Right(WRITE),))
    assert with_user(users, RemoveUser("ada"), 10) == ()


def test_user_recreated_with_the_same_name_is_a_different_user():
    first = with_user((), CreateUser("ada", "", ()), 7)
    again = with_user(with_user(first, RemoveUser("ada"), 8), CreateUser("ada", "", ()), 9)
    assert again != first


def test_built_in_admin_exists_and_cannot_be_removed():
    assert users_by_name(())["admin"] is ADMINISTRATOR
    with pytest.raises(InvalidChange, match="cannot be removed"):
        with_user((), RemoveUser("admin"), 2)
    with pytest.raises(InvalidChange, match="already exists"):
        with_user((), CreateUser("admin", "", ()), 2)


def test_last_administrator_cannot_be_removed_or_demoted():
    with pytest.raises(InvalidChange, match="no user would be left to administer"):
        with_user((), AlterUser("admin", None, ()), 2)
    users = with_user((), CreateUser("ada", "", (Right(ADMIN),)), 2)
    users = with_user(users, AlterUser("admin", None, ()), 3)
    assert not users_by_name(users)["admin"].may(ADMIN)
    with pytest.raises(InvalidChange, match="no user would be left to administer"):
        with_user(users, RemoveUser("ada"), 4)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (CreateUser("", "", ()), "must begin with a letter"),
        (CreateUser("a:b", "", ()), "must begin with a letter"),
        (CreateUser("ada", "", (Right(READ, "", b"x"),)), "must also name a keyspace"),
        (CreateUser("ada", "", (Right(ADMIN, "c", b"x"),)), "not to a prefix"),
        (CreateUser("ada", "", (Right(READ, "c", bytes(4_097)),)), "at most 4,096 bytes"),
        (CreateUser("ada", "", (Right(READ),) * (RIGHTS_MAX + 1)), "at most 64 rights"),
        (AlterUser("bob", None, None), "does not exist"),
    ],
)
def test_invalid_user_change_is_refused_with_a_reason(change, why):
    with pytest.raises(InvalidChange, match=why):
        with_user((), change, 2)


def test_number_of_users_is_limited():
    users = tuple(User(name=f"u{number}") for number in range(USERS_MAX - 1))
    with pytest.raises(InvalidChange, match="at most 1,000 users"):
        with_user(users, CreateUser("ada", "", ()), 2)


def test_user_change_affects_only_the_users_of_the_topology():
    before = born()
    after = changed(before, (CreateUser("ada", "", (Right(READ),)),), bytes(16))
    assert after.epoch == before.epoch + 1
    assert after.user("ada") is not None
    assert before.user("ada") is None
    assert (after.owner_numbers, after.keyspaces) == (before.owner_numbers, before.keyspaces)
    with pytest.raises(UnknownName):
        changed(before, (RemoveUser("ada"),), bytes(16))
