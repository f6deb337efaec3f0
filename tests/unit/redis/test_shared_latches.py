"""Commands that may share a key's latch still get the replies of some order."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.redis.procedures.steps import wait
from kvnode.redis.typed.lists.home import HomeList
from kvnode.redis.values.hyperloglog import register_of
from tests.unit.redis.builders import on_a_node


@pytest.mark.parametrize(
    ("commands", "replies"),
    [
        (("INCR k", "INCR k", "INCR k"), [1, 2, 3]),
        (("HSET k a 1", "HSET k b 1", "HLEN k"), [1, 1, 2]),
        (("GET k", "ZCARD k", "LLEN k"), [None, 0, 0]),
    ],
)
async def test_an_emptied_set_is_absent_for_all_concurrent_commands(
    site, commands, replies
) -> None:
    client = site.connect()
    assert await client.pipeline("SADD k a", "SREM k a") == [1, 1]
    assert await client.pipeline(*commands) == replies


def test_only_one_of_two_elements_with_the_same_register_changes_a_hyperloglog() -> None:
    async def test(site) -> None:
        adds = [site.connect()("PFADD", "k", each) for each in elements]
        assert sorted(await asyncio.gather(*adds)) == [0, 1]

    elements = (b"269", b"309")
    assert register_of(elements[0]) == register_of(elements[1])
    on_a_node(test)


def test_a_push_that_overtakes_another_returns_the_position_of_its_item(monkeypatch) -> None:
    create, has_begun, may_end = HomeList.create, asyncio.Event(), asyncio.Event()

    def delayed(self):
        if not has_begun.is_set():
            has_begun.set()
            yield from wait(may_end.wait())
        yield from create(self)

    async def test(site) -> None:
        slow, client = asyncio.create_task(site.connect()("RPUSH k slow")), site.connect()
        await has_begun.wait()
        assert await client("RPUSH k fast") == 2
        may_end.set()
        assert await slow == 1
        assert await client("LRANGE k 0 -1") == [b"slow", b"fast"]

    monkeypatch.setattr(HomeList, "create", delayed)
    on_a_node(test)
