"""Names and passwords: who is wrong learns nothing, and cannot try for long."""

from __future__ import annotations

import pytest

from kvnode.core.ring.users.rights import User
from kvnode.runtime.access import passwords as module
from kvnode.runtime.access.passwords import WRONG, Passwords
from kvproto.status import Code, StreamEnded


class Desk:
    """Passwords, with a quick hash that counts what it is asked."""

    def __init__(self) -> None:
        self.now, self.verified = 0.0, 0
        self.users = {"ada": User(name="ada", password="kept:secret")}
        self.passwords = Passwords(self.users.get, now=lambda: self.now)
        self.passwords._hasher = self  # type: ignore[assignment]

    def hash(self, password: str) -> str:
        return f"kept:{password}"

    def verify(self, kept: str, password: str) -> bool:
        self.verified += 1
        return kept == f"kept:{password}"

    def check(self, name: str, password: str, host: str = "h") -> str:
        try:
            return self.passwords.check(name, password, host).result(10).name
        except StreamEnded as refused:
            code, why = refused.status
            return why if code is Code.UNAUTHENTICATED else code.name


@pytest.fixture
def desk() -> Desk:
    return Desk()


def test_a_right_password_is_checked_slowly_once(desk):
    assert [desk.check("ada", "secret") for _ in range(5)] == ["ada"] * 5
    assert desk.verified == 1


def test_a_name_that_does_not_exist_costs_and_looks_like_a_wrong_password(desk):
    assert desk.check("ada", "wrong") == desk.check("eve", "secret") == WRONG
    assert desk.verified == 2
    desk.users["cert"] = User(name="cert")  # known by certificate alone
    assert desk.check("cert", "") == WRONG
    assert desk.verified == 3


def test_a_new_password_counts_at_once_and_the_old_one_no_more(desk):
    assert desk.check("ada", "secret") == "ada"
    desk.users["ada"] = User(name="ada", password="kept:new")
    assert (desk.check("ada", "secret"), desk.check("ada", "new")) == (WRONG, "ada")


def test_tries_are_limited_for_a_name_and_for_a_host(desk):
    for number in range(10):
        assert desk.check("ada", f"try{number}") == WRONG
    assert "too many wrong passwords" in desk.check("ada", "secret")  # not even what is right
    assert desk.check("ada", "secret", "elsewhere") == "ada"
    desk.now = 61.0
    assert desk.check("ada", "secret") == "ada"
    for number in range(100):
        desk.check(f"user{number}", "x", "cycling")
    assert "too many wrong passwords" in desk.check("ada", "secret", "cycling")


def test_the_same_wrong_password_again_costs_nobody_anything(desk):
    """A program that was not told of a new one must not shut out those that were."""
    for _ in range(50):
        assert desk.check("ada", "old") == WRONG
    assert desk.verified == 1
    assert desk.check("ada", "secret") == "ada"


def test_what_is_kept_is_bounded(desk, monkeypatch):
    monkeypatch.setattr(module, "_KNOWN_MAX", 5)
    monkeypatch.setattr(module, "_HOSTS_MAX", 5)
    for number in range(20):
        desk.check(f"user{number}", "x", f"host{number}")
    assert len(desk.passwords._known) <= 5
    assert len(desk.passwords._wrong) <= 5


@pytest.mark.slow
def test_the_hash_is_argon2s():
    passwords = Passwords({}.get)
    kept = passwords.hash("secret")
    assert kept.startswith("$argon2id$")
    found = Passwords({"ada": User(name="ada", password=kept)}.get)
    assert found.check("ada", "secret", "h").result(20).name == "ada"
