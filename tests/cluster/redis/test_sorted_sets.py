"""Sorted sets and streams on three real nodes, of which one is killed while clients write."""

from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Barrier

import pytest

from tests.support.clients.resp import Error, RespClient
from tests.support.processes.nodes import Nodes
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

STREAMS = [f"log:{number}" for number in range(6)]
"""There are several, so that the killed node is probably the home of one."""


def is_failure(reply) -> bool:
    if isinstance(reply, Error):
        assert reply.text.startswith(("UNCERTAIN", "TRYAGAIN", "NOTAPPLIED", "NOREPLICAS")), (
            reply.text
        )
    return isinstance(reply, Error)


def until_answered(redis, *command):
    while is_failure(reply := redis(*command)):
        pass
    return reply


def as_numbers(entry_id):
    return [*map(int, entry_id.split(b"-"))]


def test_nothing_is_lost_or_taken_twice_when_a_node_is_killed(tmp_path) -> None:
    rounds = scaled(12, soak=600)
    jobs = [b"job:%d" % number for number in range(3 * rounds)]
    halfway = Barrier(3, timeout=240)

    def work(name):
        """Return the replies of each kind of command, in the order in which they were sent."""
        replies = []
        with RespClient(nodes.node(name).address) as redis:
            for number, stream in zip(range(rounds), itertools.cycle(STREAMS)):
                if number == rounds // 2:
                    halfway.wait()
                commands = [
                    ("ZADD", "board", number, f"{name}:{number}"),
                    ("ZADD", "board", -number, "contended"),
                    ("ZINCRBY", "board", 1, "total"),
                    ("ZPOPMIN", "queue"),
                    ("XADD", stream, "*", "from", f"{name}:{number}"),
                ]
                replies.append([redis(*each) for each in commands])
        return [*zip(*replies, strict=True)]

    with closing(Nodes(tmp_path / "cluster", 3)) as nodes:
        nodes.start()
        nodes.wait_linked()
        with RespClient(nodes.node("n3").address) as redis:
            until_answered(redis, "ZADD", "queue", *itertools.chain(*enumerate(jobs)))
        with ThreadPoolExecutor(2) as threads:
            running = {name: threads.submit(work, name) for name in ("n1", "n2")}
            halfway.wait()
            nodes.kill("n3")
            results = {name: each.result() for name, each in running.items()}
        nodes.start("n3")
        nodes.wait_linked()
        with RespClient(nodes.node("n3").address) as redis:
            board = until_answered(redis, "ZRANGE", "board", 0, -1, "WITHSCORES")
            size = until_answered(redis, "ZCARD", "board")
            left = until_answered(redis, "ZRANGE", "queue", 0, -1)
            logs = [until_answered(redis, "XRANGE", each, "-", "+") for each in STREAMS]

    scores = dict(zip(board[::2], map(float, board[1::2]), strict=True))
    assert [*scores.values()] == sorted(scores.values())
    increments, pops = ([each for one in results.values() for each in one[at]] for at in (2, 3))
    totals = [float(each) for each in increments if not is_failure(each)]
    popped = [each[0] for each in pops if not is_failure(each)]
    assert len(set(totals)) == len(totals) <= scores[b"total"] <= len(increments)
    assert len({*popped, *left}) == len(popped) + len(left) >= len(jobs) - len(pops) + len(popped)
    assert b"contended" in scores and len(scores) == len(board) // 2 <= size
    for name, (adds, _, _, _, appends) in results.items():
        assert not all(map(is_failure, appends[rounds // 2 :]))
        for number, (added, entry_id) in enumerate(zip(adds, appends, strict=True)):
            member = f"{name}:{number}".encode()
            assert is_failure(added) or scores[member] == number
            log = logs[number % len(STREAMS)]
            assert is_failure(entry_id) or [entry_id, [b"from", member]] in log
    for log in logs:
        ids = [as_numbers(each[0]) for each in log]
        assert ids == sorted(ids)
