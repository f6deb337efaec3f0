"""Who may use a cluster: rights, and how users change."""

from __future__ import annotations

import pytest

from kvnode.core.constants import RIGHTS_MAX, USERS_MAX
from kvnode.core.ring.changes import changed
from kvnode.core.ring.errors import InvalidChange, UnknownName
from kvnode.core.ring.user_changes import AlterUser, CreateUser, RemoveUser, with_user
from kvnode.core.users.rights import ADMINISTRATOR, Right, Role, User, everybody
from tests.unit.core.ring.test_changes import born

READ, WRITE, ADMIN = Role.READ, Role.WRITE, Role.ADMIN


def user(*rights: Right) -> User:
    return User(name="ada", rights=rights)


def test_a_right_holds_where_it_was_given_and_nowhere_else():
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


def test_one_for_all_keyspaces_counts_for_those_to_come():
    assert user(Right(WRITE)).may(WRITE, "any", b"k")
    assert user(Right(WRITE)).may(WRITE)
    assert not user(Right(WRITE, "carts")).may(WRITE)


def test_who_administers_a_place_may_read_and_write_there():
    ada = user(Right(ADMIN, "carts"))
    assert ada.may(READ, "carts", b"k")
    assert ada.may(WRITE, "carts")
    assert not ada.may(ADMIN)


def test_a_prefix_right_does_not_cover_parts_by_their_own_keys():
    reader = user(Right(READ, "carts", b"cart:"))
    assert not reader.may(READ, "carts", b"\0kvnode.part\0" + bytes(36))
    assert reader.may_somewhere(READ, "carts")
    assert reader.may_somewhere(READ)
    assert not reader.may_somewhere(READ, "orders")
    assert not reader.may_somewhere(Role.WRITE, "carts")


def test_users_come_change_and_go():
    users = with_user((), CreateUser("ada", "hash", (Right(READ),)), 7)
    assert users == (User(name="ada", password="hash", rights=(Right(READ),), since=7),)
    users = with_user(users, AlterUser("ada", None, (Right(WRITE),)), 8)
    assert users == (User(name="ada", password="hash", rights=(Right(WRITE),), since=7),)
    users = with_user(users, AlterUser("ada", "other", None), 9)
    assert (users[0].password, users[0].rights) == ("other", (Right(WRITE),))
    assert with_user(users, RemoveUser("ada"), 10) == ()


def test_a_name_that_is_given_away_again_is_another_user():
    first = with_user((), CreateUser("ada", "", ()), 7)
    again = with_user(with_user(first, RemoveUser("ada"), 8), CreateUser("ada", "", ()), 9)
    assert again != first


def test_the_administrator_is_there_from_the_start_and_stays():
    assert everybody(())["admin"] is ADMINISTRATOR
    with pytest.raises(InvalidChange, match="cannot be removed"):
        with_user((), RemoveUser("admin"), 2)
    with pytest.raises(InvalidChange, match="already exists"):
        with_user((), CreateUser("admin", "", ()), 2)


def test_somebody_always_administers_the_cluster():
    with pytest.raises(InvalidChange, match="no user would be left to administer"):
        with_user((), AlterUser("admin", None, ()), 2)
    users = with_user((), CreateUser("ada", "", (Right(ADMIN),)), 2)
    users = with_user(users, AlterUser("admin", None, ()), 3)
    assert not everybody(users)["admin"].may(ADMIN)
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
def test_what_cannot_be_is_refused_in_words(change, why):
    with pytest.raises(InvalidChange, match=why):
        with_user((), change, 2)


def test_there_are_not_more_than_all_nodes_can_keep():
    users = tuple(User(name=f"u{number}") for number in range(USERS_MAX - 1))
    with pytest.raises(InvalidChange, match="at most 1,000 users"):
        with_user(users, CreateUser("ada", "", ()), 2)


def test_a_topology_changes_its_users_and_nothing_else():
    before = born()
    after = changed(before, (CreateUser("ada", "", (Right(READ),)),), bytes(16))
    assert after.epoch == before.epoch + 1
    assert after.user("ada") is not None
    assert before.user("ada") is None
    assert (after.owner_numbers, after.keyspaces) == (before.owner_numbers, before.keyspaces)
    with pytest.raises(UnknownName):
        changed(before, (RemoveUser("ada"),), bytes(16))
