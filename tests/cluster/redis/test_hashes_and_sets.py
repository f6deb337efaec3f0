"""Hashes, sets and HyperLogLogs whose clients use different nodes, of which one is killed."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.clients.resp import RespClient
from tests.support.processes.nodes import until
from tests.support.scale import scaled

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_800)]


def on_each(nodes, names, work):
    """Run `work(client, name)` for some nodes at the same time, and return the results."""

    def run(name):
        with RespClient(nodes.node(name).address) as client:
            return work(client, name)

    with ThreadPoolExecutor(len(names)) as pool:
        return list(pool.map(run, names))


def write_concurrently(nodes, names, label):
    """Delete the keys, write them through several nodes at once, and check the results."""
    members, visitors = scaled(30, soak=3_000), scaled(1_000, soak=300_000)

    def elements(name):
        return [f"{label}:{name}:{number}" for number in range(visitors)]

    def work(client, name):
        own, taken = elements(name), []
        for _ in range(5):
            assert isinstance(client("HINCRBY", "hash", "hits", 1), int)
        for start in range(0, visitors, 200):
            assert client("PFADD", "visitors", *own[start : start + 200]) in (0, 1)
        while (member := client("SPOP", "set")) is not None:
            taken.append(int(member))
        return taken

    with RespClient(nodes.node(names[-1]).address) as client:
        assert isinstance(client("DEL", "hash", "visitors", "expected"), int)
        assert client("SADD", "set", *range(members)) == members
        taken = on_each(nodes, names, work)
        assert sorted(each for some in taken for each in some) == list(range(members))
        for name in names:
            client("PFADD", "expected", *elements(name))
        expected = [[b"hits", b"%d" % (5 * len(names))], client("GET", "expected"), 0]
        assert abs(client("PFCOUNT", "visitors") / (visitors * len(names)) - 1) < 0.02
    check(nodes, names, expected)
    return expected


def check(nodes, names, expected):
    reads = ["HGETALL hash", "GET visitors", "SCARD set"]
    assert on_each(nodes, names, lambda client, _: client.pipeline(reads)) == [expected] * len(
        names
    )


def test_many_connections_that_write_the_same_members_get_the_replies_of_some_order(trio):
    names, rounds = ("n1", "n2", "n3") * 5, scaled(8, soak=400)
    total = len(names) * rounds

    def work(client, name):
        lines = ["HINCRBY busy:hash hits 1", "SPOP busy:pool", "HSET busy:hash {} v"]
        lines += ["SADD busy:set {}", "ZADD busy:ranking 1 {}"]
        return [[client(*line.format(at).split()) for line in lines] for at in range(rounds)]

    with RespClient(trio.node("n1").address) as client:
        assert client("SADD", "busy:pool", *range(total)) == total
        assert client.pipeline(["HSET busy:hash hits 0", "EXPIRE busy:hash 86400"]) == [1, 1]
        rows = [row for rows in on_each(trio, names, work) for row in rows]
        counts, popped, *added = zip(*rows, strict=True)
        assert sorted(counts) == [*range(1, total + 1)]
        assert sorted(map(int, popped)) == [*range(total)]
        assert [*map(sum, added)] == [rounds] * 3
        assert client("TTL", "busy:hash") > 0


def test_concurrent_writes_after_a_deletion_all_count_while_a_node_dies_and_returns(trio):
    everyone = ("n1", "n2", "n3")
    write_concurrently(trio, everyone, "before")
    trio.kill("n3")
    try:
        until(lambda: all("n3" not in trio.peers_up(each) for each in ("n1", "n2")))
        expected = write_concurrently(trio, ("n1", "n2"), "during")
    finally:
        trio.start("n3")
        trio.wait_linked()
    check(trio, everyone, expected)
    write_concurrently(trio, everyone, "after")
