"""Redis connections of users with limited rights."""

from __future__ import annotations

from kvnode.core.ring.rights import Right, Role, User
from kvnode.runtime.access.principals import Principal
from kvnode.runtime.clients.requests import Caller
from kvnode.runtime.clients.rights.permits import AuthorizingValidator
from tests.unit.redis.builders import PASSWORD, PASSWORD_HASH, certificate, on_a_node


def connect_as_user(site, *rights):
    """Return a connection of a user with these rights."""
    db, user = site.connect(), User(name="ada", rights=rights)
    db.protocol.session.caller = Caller(Principal("ada", find=lambda: user), share="ada")
    return db


READ, WRITE = (Right(role, "default", b"a:") for role in (Role.READ, Role.WRITE))


def as_user(test, *rights):
    """Run a test with the connections of a user who has these rights, and of one who has all."""
    users = {
        "ada": User(name="ada", password=PASSWORD_HASH, rights=rights),
        "root": User(name="root", rights=tuple(Right(role) for role in Role)),
    }

    async def main(site):
        site.validator.__class__ = AuthorizingValidator
        redis = site.connect()
        assert await redis("AUTH", "ada", PASSWORD) == b"OK"
        await test(redis, site.connect(certificate("user", "root")))

    on_a_node(main, users=users, value_bytes=100)
