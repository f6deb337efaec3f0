"""Keyspace notifications across real nodes."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from tests.support.clients.resp import RespClient

pytestmark = pytest.mark.slow


def expect(subscribers: list[RespClient], event: str, keys: list[str]) -> None:
    """Check that the next messages of each subscriber are one event for each key."""
    expected = sorted([f"__keyevent@0__:{event}".encode(), key.encode()] for key in keys)
    for subscriber in subscribers:
        assert sorted(subscriber.receive()[-2:] for _ in keys) == expected


def test_subscribers_get_the_events_and_expiries_of_all_nodes_once(cluster):
    nodes = cluster(4)  # No node is a replica of every key.
    with ExitStack() as stack:
        addresses = [nodes.node(f"n{number}").address for number in range(1, 5)]
        writers = [stack.enter_context(RespClient(each)) for each in addresses]
        subscribers = [stack.enter_context(RespClient(each)) for each in addresses[:2]]
        subscribers[0]("PSUBSCRIBE __keyevent@0__:*")
        assert writers[2]("CONFIG SET notify-keyspace-events E$hx") == b"OK"
        subscribers[1]("PSUBSCRIBE __keyevent@0__:*")

        def write_and_expire(event: str, command: str, count: int, *arguments: str) -> None:
            keys = [f"{command}:{number}" for number in range(count)]
            for at, key in enumerate(keys):
                writers[at % len(writers)](command, key, *arguments)
            expect(subscribers, event, keys)
            assert [writers[0]("PEXPIRE", key, 500) for key in keys] == [1] * count
            expect(subscribers, "expired", keys)

        write_and_expire("set", "SET", 40, "first")
        write_and_expire("hset", "HSET", 8, "field", "value")
        write_and_expire("incrby", "INCR", 8)
        writers.pop()
        nodes.kill("n4")
        write_and_expire("set", "SET", 40, "second")
        write_and_expire("set", "SET", 1, "last")  # A repeat would arrive before these events.
