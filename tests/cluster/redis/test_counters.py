"""Redis counters whose clients are connected to different nodes."""

from __future__ import annotations

import itertools
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.support.clients.resp import RespClient, packed


def test_exactly_one_of_simultaneous_first_increments_returns_1(trio) -> None:
    """A rate limiter sets a counter's TTL only after the INCR that returns 1."""
    with ExitStack() as stack:
        clients = [stack.enter_context(RespClient(each)) for each in trio.local.addresses]
        for key in range(30):
            for client in clients:
                client.socket.sendall(packed("INCR", f"hits:{key}"))
            assert sorted(client.receive() for client in clients) == [1, 2, 3]


@pytest.mark.slow
def test_commands_wait_for_the_last_other_replica_and_are_applied_once(cluster) -> None:
    """The node suspects the frozen replica at once, but a Redis client has no other to try."""
    nodes = cluster(3)
    nodes.kill("n3")
    nodes.wait_linked()
    stop = threading.Event()

    def repeat(command) -> None:
        with RespClient(nodes.node("n1").address) as redis:
            for number in itertools.count(1):
                assert redis(*command) == (1 if command[0] == "EXISTS" else number)
                if stop.wait(0.001):
                    return

    commands = [each for key in "abc" for each in (("INCR", key), ("RPUSH", f"list {key}", "x"))]
    commands += [("EXISTS", "plain"), ("EXISTS", "hash")]
    with RespClient(nodes.node("n1").address) as redis:
        redis("SET", "plain", "v")
        redis("HSET", "hash", "f", "v")
    with ThreadPoolExecutor(len(commands)) as pool:
        jobs = [pool.submit(repeat, command) for command in commands]
        try:
            for number in (signal.SIGSTOP, signal.SIGCONT) * 3:
                time.sleep(0.6)
                nodes.local.signal("n2", number)
        finally:
            stop.set()
    for job in jobs:
        job.result()
