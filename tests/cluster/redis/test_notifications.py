"""Keyspace notifications across real nodes."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from tests.support.clients.resp import RespClient
from tests.support.processes.nodes import until, wait_for_topology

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


@pytest.mark.long
def test_evictions_and_the_expiries_of_rewritten_keys_arrive_once_with_a_node_down(cluster):
    nodes = cluster(3)
    addresses = [nodes.node(f"n{number}").address for number in (1, 2)]
    with nodes.client(timeout=30) as db, ExitStack() as stack:
        writer, *subscribers = [
            stack.enter_context(RespClient(each)) for each in (addresses[0], *addresses)
        ]
        assert writer("CONFIG SET notify-keyspace-events Exe") == b"OK"
        wait_for_topology(db)
        for each in subscribers:
            each("PSUBSCRIBE __keyevent@0__:*")
        writer("SET", "first", 1, "PX", 2_000)
        expect(subscribers, "expired", ["first"])
        nodes.kill("n3")

        for _ in range(20):
            writer("SET", "brief", 1, "PX", 200)
            until(lambda: not writer("EXISTS", "brief"), what="the expiry")
        writer("SET", "brief", 1)
        expect(subscribers, "expired", ["brief"] * 20)

        for command in ("SET lock 1 NX", "INCR counter", "HSET hash field 1", "RPUSH list 1"):
            writer(command)
        db.alter_keyspace("default", max_bytes=1, evict="lru")
        expect(subscribers, "evicted", ["brief", "lock", "counter", "hash", "list"])
        writer("SET", "last", 1)
        expect(subscribers, "evicted", ["last"])  # A repeat would arrive before this event.
