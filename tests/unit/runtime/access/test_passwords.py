"""Password checks reveal nothing about users, and limit guessing."""

from __future__ import annotations

import asyncio
from threading import Event

import pytest
from argon2 import PasswordHasher
from argon2.exceptions import VerifyMismatchError

from kvnode.core.ring.rights import User
from kvnode.runtime.access import passwords as module
from kvnode.runtime.access.passwords import WRONG, Passwords
from kvproto.transport.status import Code, StreamEnded


class Desk:
    """A password checker with a fast fake hasher that counts its calls."""

    def __init__(self) -> None:
        self.now, self.verified = 0.0, 0
        self.may_hash = Event()
        self.may_hash.set()
        self.hashed: list[str] = []
        self.users = {"ada": User(name="ada", password="kept:secret")}
        self.passwords = Passwords(self.users.get, now=lambda: self.now)
        self.passwords._hasher = self  # type: ignore[assignment]

    def hash(self, password: str) -> str:
        return f"kept:{password}"

    def verify(self, kept: str, password: str) -> bool:
        assert self.may_hash.wait(20)
        self.verified += 1
        self.hashed.append(password)
        return kept == f"kept:{password}"

    def check(self, name: str, password: str, host: str = "h") -> str:
        return asyncio.run(self.attempt(name, password, host))

    def burst(self, attempts: list[tuple[str, ...]]) -> list[str]:
        """Start all attempts before the first hash finishes, and return their outcomes."""

        async def scenario() -> list[str]:
            self.may_hash.clear()
            tasks = [asyncio.create_task(self.attempt(*each)) for each in attempts]
            await asyncio.sleep(0)
            self.may_hash.set()
            return await asyncio.gather(*tasks)

        return asyncio.run(scenario())

    async def attempt(self, name: str, password: str, host: str = "h") -> str:
        try:
            return (await self.passwords.check(name, password, host)).name
        except StreamEnded as refused:
            code, why, _ = refused.status
            return why if code is Code.UNAUTHENTICATED else code.name


@pytest.fixture
def desk() -> Desk:
    return Desk()


def test_correct_password_is_hashed_only_once(desk):
    assert [desk.check("ada", "secret") for _ in range(5)] == ["ada"] * 5
    assert desk.verified == 1


def test_a_name_that_does_not_exist_costs_and_looks_like_a_wrong_password(desk):
    assert desk.check("ada", "wrong") == desk.check("eve", "secret") == WRONG
    assert desk.verified == 2
    desk.users["cert"] = User(name="cert")  # a user with only a certificate
    assert desk.check("cert", "") == WRONG
    assert desk.verified == 3


def test_password_change_takes_effect_immediately(desk):
    assert desk.check("ada", "secret") == "ada"
    desk.users["ada"] = User(name="ada", password="kept:new")
    assert (desk.check("ada", "secret"), desk.check("ada", "new")) == (WRONG, "ada")


def test_guesses_are_limited_per_name_and_per_host(desk):
    for number in range(10):
        assert desk.check("ada", f"try{number}") == WRONG
    assert "too many wrong passwords" in desk.check("ada", "secret")  # even the correct one
    assert desk.check("ada", "secret", "elsewhere") == "ada"
    desk.now = 61.0
    assert desk.check("ada", "secret") == "ada"
    for number in range(100):
        desk.check(f"user{number}", "x", "cycling")
    assert "too many wrong passwords" in desk.check("ada", "secret", "cycling")


def test_repeating_a_wrong_password_uses_up_no_further_guesses(desk):
    """A program with an outdated password must not lock out those that have the new one."""
    for _ in range(50):
        assert desk.check("ada", "old") == WRONG
    assert desk.verified == 1
    assert desk.check("ada", "secret") == "ada"


def test_concurrent_checks_of_the_same_credentials_share_one_hash(desk):
    assert desk.burst([("ada", "secret", f"host{n % 3}") for n in range(600)]) == ["ada"] * 600
    assert desk.verified == 1


@pytest.mark.parametrize("is_remembered", [False, True])
@pytest.mark.parametrize(("wrong", "gets_in"), [(9, True), (10, False), (24, False)])
def test_parallel_guesses_count_from_their_arrival(desk, is_remembered, wrong, gets_in):
    if is_remembered:
        assert desk.check("ada", "secret", "elsewhere") == "ada"
    *guesses, last = desk.burst([("ada", f"try{n}") for n in range(wrong)] + [("ada", "secret")])
    assert guesses.count(WRONG) == min(wrong, 10)
    assert last == "ada" if gets_in else "too many wrong passwords" in last


def test_a_guess_counts_although_its_caller_hangs_up(desk):
    assert desk.check("ada", "secret") == "ada"

    async def scenario() -> str:
        desk.may_hash.clear()
        tasks = [asyncio.create_task(desk.attempt("ada", f"try{n}")) for n in range(10)]
        await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        last = asyncio.create_task(desk.attempt("ada", "secret"))
        await asyncio.sleep(0)
        desk.may_hash.set()
        return await last

    assert "too many wrong passwords" in asyncio.run(scenario())


def test_more_right_passwords_at_once_than_the_limit_of_a_host_all_get_in(desk):
    names = [f"user{n}" for n in range(150)]
    desk.users.update({name: User(name=name, password=f"kept:{name}") for name in names})
    assert desk.burst([(name, name) for name in names]) == names


def test_a_host_that_fills_the_queue_neither_displaces_nor_delays_another(desk):
    flood = [(f"user{n}", "x", "flooding") for n in range(400)]
    *refused, last = desk.burst([*flood, ("ada", "secret")])
    assert last == "ada"
    assert "RESOURCE_EXHAUSTED" in refused
    assert desk.hashed.index("secret") <= 1


def test_a_failure_of_the_hash_reaches_the_caller_and_later_checks_go_on(desk, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(desk, "verify", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            desk.check("ada", "secret")
    assert desk.check("ada", "secret") == "ada"


def test_cached_results_and_tracked_hosts_are_bounded(desk, monkeypatch):
    monkeypatch.setattr(module, "_KNOWN_MAX", 5)
    monkeypatch.setattr(module, "_HOSTS_MAX", 5)
    for number in range(20):
        desk.check(f"user{number}", "x", f"host{number}")
    assert len(desk.passwords._known) <= 5
    assert len(desk.passwords._wrong) <= 5


@pytest.mark.slow
def test_passwords_are_hashed_with_argon2id():
    passwords = Passwords({}.get)
    kept = asyncio.run(passwords.hash("secret"))
    assert kept.startswith("$argon2id$")
    found = Passwords({"ada": User(name="ada", password=kept)}.get)
    assert asyncio.run(found.check("ada", "secret", "h")).name == "ada"


@pytest.mark.slow
def test_an_unknown_name_is_checked_against_a_valid_hash_with_the_usual_costs():
    stored = Passwords({}.get)._nobody
    assert not PasswordHasher().check_needs_rehash(stored)
    with pytest.raises(VerifyMismatchError):
        PasswordHasher().verify(stored, "secret")
