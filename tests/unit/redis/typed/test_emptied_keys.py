"""A node retires an empty typed key for the calls that are no Redis commands."""

from kvnode.redis.typed.emptied_keys import is_emptied
from kvnode.runtime.clients.requests import Read


async def test_only_a_key_without_members_is_retired(site):
    await site.connect().pipeline("SADD full x", "SADD empty x", "SREM empty x")
    assert not await is_emptied(site.redis.host, "default", b"full")
    for _ in range(2):
        assert await is_emptied(site.redis.host, "default", b"empty")
    assert (await site.execute(Read("default", b"empty"))).value is None
    assert await site.connect()("SCARD", "full") == 1
