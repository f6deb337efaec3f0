"""`kvnode user`: parsing its options."""

from __future__ import annotations

import io

import pytest

from kvclient import Right
from kvnode.cli.access import users
from kvnode.cli.arguments import parse
from kvnode.cli.commands import COMMANDS
from kvnode.cli.errors import CommandError, UsageError


def rights(*words: str) -> list[Right]:
    return users._rights(parse("user add", COMMANDS["user add"], ["ada", *words]))


def test_a_right_covers_all_keyspaces_one_keyspace_or_a_prefix():
    assert rights("--read") == [Right("read")]
    assert rights("--write", "carts") == [Right("write", "carts")]
    assert rights("--read", "--write", "carts", "cart:", "--write", "logs") == [
        Right("read"), Right("write", "carts", b"cart:"), Right("write", "logs"),
    ]  # fmt: skip
    with pytest.raises(UsageError, match="at most a keyspace and a prefix"):
        rights("--read", "a", "b", "c")


def test_a_user_name_that_is_invalid_in_a_certificate_is_refused():
    with pytest.raises(UsageError, match="a name of letters, digits and"):
        parse("user add", COMMANDS["user add"], ["a b", "--read"])


def test_a_password_is_read_from_a_pipe(monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO("secret word\nmore\n"))
    assert users._password("ada") == "secret word"
    monkeypatch.setattr("sys.stdin", io.StringIO("\n"))
    with pytest.raises(CommandError, match="no password given"):
        users._password("ada")


def test_user_add_and_alter_without_options_are_usage_errors():
    with pytest.raises(UsageError, match="specify the permissions of ada"):
        users.add(parse("user add", COMMANDS["user add"], ["ada"]))
    with pytest.raises(UsageError, match="nothing to change: pass"):
        users.alter(parse("user alter", COMMANDS["user alter"], ["ada"]))


@pytest.mark.parametrize(
    "words", [("--admin", ""), ("--read", ""), ("--write", "", "p"), ("--write", "carts", "")]
)
def test_an_empty_keyspace_name_or_prefix_is_refused_instead_of_widening_the_right(words):
    with pytest.raises(UsageError, match="is empty"):
        rights(*words)


def test_admin_takes_a_keyspace_but_no_prefix():
    assert rights("--admin", "--admin", "carts") == [Right("admin"), Right("admin", "carts")]
    with pytest.raises(UsageError):
        rights("--admin", "carts", "cart:")


def test_a_right_without_a_keyspace_is_described_as_covering_everything():
    assert users.right_text(Right("admin")) == "admin in the whole cluster"
    assert users.right_text(Right("read", "")) == "read in all keyspaces"
