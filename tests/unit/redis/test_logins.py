"""Certificates, AUTH and rights on Redis connections."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from kvnode.core.ring.rights import Right, Role, User
from kvnode.runtime.access.unauthenticated import CONNECTION_BYTES_MAX
from tests.support.clients.resp import Error, packed
from tests.unit.redis.builders import PASSWORD, PASSWORD_HASH, certificate, on_a_node
from tests.unit.runtime.builders import turns

ADA = User(name="ada", password=PASSWORD_HASH, rights=(Right(Role.READ), Right(Role.WRITE)))
SHOP = User(name="shop", password=PASSWORD_HASH, rights=(Right(Role.WRITE, "default", b"cart:"),))
ROOT = User(name="root", rights=(Right(Role.ADMIN),))


def secured(test, **limits) -> None:
    on_a_node(test, users={each.name: each for each in (ADA, SHOP, ROOT)}, **limits)


def test_commands_need_a_login_which_lifts_the_limits_on_unauthenticated_callers() -> None:
    async def test(site) -> None:
        redis = site.connect()
        assert await redis("PING") == Error("NOAUTH Authentication required.")
        assert (await redis("HELLO 3")).code == "NOAUTH"
        assert site.unauthenticated.connections == 1
        replies = await redis.pipeline("SET a 1", ("AUTH", "ada", PASSWORD), "GET a", "ACL WHOAMI")
        assert (replies[0].code, *replies[1:]) == ("NOAUTH", b"OK", None, b"ada")
        assert site.unauthenticated.connections == 0

    secured(test)


def test_large_command_may_follow_the_login_without_waiting_for_its_reply() -> None:
    async def test(site) -> None:
        redis = site.connect()
        data = packed("HELLO", 3, "AUTH", "ada", PASSWORD) + packed("SET", "a", bytes(1 << 20))
        for start in range(0, len(data), 1 << 18):
            if redis.is_read_paused:
                assert (await redis.receive())[b"proto"] == 3
            redis.send(data[start : start + (1 << 18)])
        assert await redis.receive() == b"OK"

    secured(test)


def test_password_alone_means_the_user_default() -> None:
    async def test(site) -> None:
        redis = site.connect()
        assert (await redis("AUTH", PASSWORD)).code == "WRONGPASS"
        site.users["default"] = replace(ADA, name="default")
        assert await redis.pipeline(("AUTH", PASSWORD), "ACL WHOAMI") == [b"OK", b"default"]

    secured(test)


def test_failed_login_keeps_the_user_and_does_not_reveal_which_names_exist() -> None:
    async def test(site) -> None:
        redis = site.connect(certificate("user", "root"))
        attempts = [("ada", "wrong"), ("eve", PASSWORD), (b"\xff", "a"), ("ada", "a" * 2_000)]
        (error,) = {await redis("AUTH", *each) for each in attempts}
        assert (error.code, await redis("ACL WHOAMI")) == ("WRONGPASS", b"root")
        assert site.gate.denied == len(attempts)

    secured(test)


def test_guesses_are_limited_per_host_but_a_connection_that_has_logged_in_goes_on() -> None:
    async def test(site) -> None:
        known = site.connect()
        await known("AUTH", "ada", PASSWORD)
        for guess in range(10):
            assert (await site.connect()("AUTH", "ada", guess)).code == "WRONGPASS"
        assert "wait a minute" in (await site.connect()("AUTH", "ada", PASSWORD)).text
        assert await site.connect(host="127.0.0.2")("AUTH", "ada", PASSWORD) == b"OK"
        assert await known("GET a") is None

    secured(test)


def test_certificate_needs_no_auth_and_reset_returns_to_it() -> None:
    async def test(site) -> None:
        redis, who = site.connect(certificate("user", "root")), "ACL WHOAMI"
        replies = await redis.pipeline(who, ("AUTH", "ada", PASSWORD), who, "RESET", who)
        assert replies[::2] == [b"root", b"ada", b"root"]
        *_, denied = await site.connect().pipeline(("AUTH", "ada", PASSWORD), "RESET", "GET a")
        assert denied.code == "NOAUTH"

    secured(test)


@pytest.mark.parametrize(
    ("holder", "reason"),
    [
        (certificate("node", "n2"), "node n2 is not a user's"),
        (certificate("user", "eve"), "no such user"),
        (certificate("user", "root", "ada"), "more than one"),
    ],
)
def test_certificate_without_a_user_grants_nothing_and_the_error_says_why(holder, reason) -> None:
    async def test(site) -> None:
        redis = site.connect(holder)
        error = await redis("GET a")
        assert error.code == "NOAUTH" and reason in error.text
        assert site.unauthenticated.connections == 1
        assert await redis("AUTH", "ada", PASSWORD) == b"OK"

    secured(test)


def test_starting_node_answers_logins_only_once_it_knows_the_current_users() -> None:
    async def test(site) -> None:
        site.gate._is_open.clear()
        by_password, by_certificate = site.connect(), site.connect(certificate("user", "root"))
        by_password.send(packed("AUTH", "ada", PASSWORD))
        by_certificate.send(packed("GET a"))
        await turns()
        assert by_password.written == by_certificate.written == b""
        site.users.clear()
        site.gate.open()
        assert (await by_password.receive()).code == "WRONGPASS"
        assert (await by_certificate.receive()).code == "NOAUTH"

    secured(test)


@pytest.mark.parametrize("passes", [0, 5])
def test_disconnect_ends_a_login_that_is_waiting(passes) -> None:
    async def test(site) -> None:
        site.gate._is_open.clear()
        redis = site.connect()
        redis.send(packed("AUTH", "ada", PASSWORD))
        await turns(passes)
        redis.protocol.connection_lost(None)
        await turns()
        assert site.redis.is_idle and site.unauthenticated.connections == 0

    secured(test)


def test_changed_rights_apply_to_open_connections_and_to_queued_commands(caplog) -> None:
    async def test(site) -> None:
        redis = site.connect(certificate("user", "shop"))
        assert await redis.pipeline("MULTI", "SET cart:secret 1") == [b"OK", b"QUEUED"]
        site.users["shop"] = replace(SHOP, rights=(Right(Role.READ),))
        assert [each.code for each in await redis("EXEC")] == ["NOPERM"]
        assert await redis("GET cart:secret") is None
        assert (await redis("FLUSHDB")).code == "NOPERM"
        assert site.gate.denied == 2

    secured(test)
    assert "denied from=shop@127.0.0.1 why=Redis command SET" in caplog.text
    assert "secret" not in caplog.text


def test_removed_user_is_disconnected_even_if_the_name_is_used_again() -> None:
    async def test(site) -> None:
        active, idle = (site.connect(certificate("user", "ada")) for _ in range(2))
        other = site.connect(certificate("user", "root"))
        await asyncio.gather(active("PING"), idle("SUBSCRIBE news"), other("PING"))
        site.users["ada"] = replace(ADA, since=7)
        assert (await active("INFO")).code == "NOAUTH"
        assert (active.is_closed, idle.is_closed) == (True, False)
        site.redis.check()
        assert (idle.is_closed, other.is_closed) == (True, False)
        assert await site.connect(certificate("user", "ada"))("GET a") is None

    secured(test)


def test_connections_of_one_user_from_one_host_share_their_caller() -> None:
    async def test(site) -> None:
        clients = [site.connect(host=host) for host in ("127.0.0.1", "127.0.0.1", "127.0.0.2")]
        for redis in clients:
            await redis("AUTH", "ada", PASSWORD)
        first, second, third = (each.protocol.session.caller for each in clients)
        assert first is second and first.share != third.share

    secured(test)


def test_only_an_administrator_sees_and_closes_the_connections_of_others() -> None:
    async def test(site) -> None:
        names = ("ada", "ada", "shop", "root")
        ada, second, shop, root = (site.connect(certificate("user", name)) for name in names)
        ids = [await each("CLIENT ID") for each in (ada, second, shop, root)]
        assert (await ada("CLIENT LIST")).count(b"\n") == 2
        assert await ada("CLIENT", "LIST", "ID", ids[2]) == b""
        assert await ada("CLIENT", "KILL", "ID", ids[2]) == 0
        assert (await ada("CLIENT KILL USER nobody")).code == "NOPERM"
        assert await ada("CLIENT KILL TYPE normal") == 1
        assert (second.is_closed, shop.is_closed) == (True, False)
        assert (await root("CLIENT LIST")).count(b"\n") == 3
        assert await root("CLIENT", "KILL", "ID", ids[2]) == 1

    secured(test)


def test_unauthenticated_caller_is_closed_for_too_much_input_or_unread_output() -> None:
    async def test(site) -> None:
        sending, deaf = site.connect(), site.connect()
        sending.send(b"*2\r\n$4\r\nAUTH\r\n$%d\r\n" % CONNECTION_BYTES_MAX)
        assert "a command must be at most" in (await sending.receive()).text
        deaf.unsent_bytes = CONNECTION_BYTES_MAX + 1
        deaf.send(b"PING\r\n")
        await turns()
        assert sending.is_closed and deaf.is_closed
        assert (site.unauthenticated.evictions, site.gate.refused) == (1, 1)

    secured(test)


def test_unauthenticated_connections_do_not_count_towards_the_connection_limit() -> None:
    async def test(site) -> None:
        *_, last = (site.connect() for _ in range(3))
        assert await last("AUTH", "ada", PASSWORD) == b"OK"
        assert await site.connect().receive() == Error("ERR max number of clients reached")

    secured(test, redis_connections=1)
