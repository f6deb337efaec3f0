"""Sizes and ranks come from summaries, and stay exact while replicas lag, fail and move."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import ReplicaWrite
from kvnode.core.ring.membership import RemoveNode
from kvnode.redis.typed.summaries import SCANNED_MEMBERS, Inquiry
from tests.sim.scenarios.stage import is_exchange
from tests.sim.scenarios.typed_stage import KEY, TypedStage, staging
from tests.sim.world.redis_front import Connection

pytestmark = pytest.mark.slow

MANY = 2 * SCANNED_MEMBERS + 40
MIDDLE = MANY // 2
NUMBERS = " ".join(map(str, range(MANY)))
PAIRS = " ".join(f"{n} {n}" for n in range(MANY))


@pytest.fixture
def stage():
    with staging():
        yield TypedStage(nodes=4, cleanup_grace_ms=60_000)


def pipeline(stage, node, *lines):
    """Run commands, in which K stands for the key, and return the last reply."""
    connection, replies = Connection(stage.world.hosts[node].redis), []
    commands = [[KEY if word == "K" else word for word in line.split()] for line in lines]
    connection.send([(words, replies.append) for words in commands])
    stage.until(lambda: len(replies) == len(lines))
    connection.hang_up()
    assert not isinstance(replies[-1], Exception), lines
    return replies[-1]


def call(stage, node, line):
    return pipeline(stage, node, line)


def hits(stage, node):
    return stage.world.hosts[node].redis.service.host.totals.summary_hits


def summarized(stage, node, line):
    """Return the reply of a command that summaries must answer."""
    before, reply = hits(stage, node), call(stage, node, line)
    assert hits(stage, node) > before, line
    return reply


def warm(stage, nodes, line):
    for node in nodes:
        call(stage, node, line)
        stage.run(0.2)


def fill_set(stage):
    call(stage, stage.nodes[0], f"SADD K {NUMBERS}")
    warm(stage, stage.nodes, "SCARD K")


LONG = "x" * 300
TYPES = {
    "hash": ([f"HSET K {PAIRS}"], ["HSET K {n} 1", "HDEL K {n}", "HINCRBY K {n} 1"], ["HLEN K"]),
    "set": ([f"SADD K {NUMBERS}"], ["SADD K {n}", "SREM K {n}", "SPOP K"], ["SCARD K"]),
    "sorted set": (
        [f"ZADD K {PAIRS}"],
        ["ZADD K {at} {n}", "ZREM K {n}", "ZINCRBY K 70 {n}", "ZPOPMAX K"],
        [
            "ZCOUNT K (2 {at}", "ZCARD K", "ZRANK K {at}", "ZREVRANK K {at}", "ZRANGE K {at} 155",
            "ZREVRANGE K {at} -145", "ZRANGE K -155 -{at}", "ZRANGE K 900 901",
            "ZREVRANGEBYSCORE K 200 5 LIMIT {at} 3",
        ],
    ),
    "ties": (
        ["ZADD K " + " ".join(f"0 {n // 5:02}{LONG}{n}" for n in range(MANY))],
        [f"ZADD K 0 29{LONG}{{n}}", f"ZREM K 29{LONG}{{at}}"],
        ["ZRANGE K {at} 155", "ZREVRANGE K {at} 155", f"ZLEXCOUNT K - [29{LONG}{{at}}"],
    ),
    "list": (
        [f"RPUSH K {NUMBERS}"],
        ["LPUSH K {n}", "LPOP K", "RPOP K", "LSET K {at} x", "LINSERT K AFTER {at} y"],
        ["LINDEX K {at}", "LINDEX K -{at}", "LRANGE K {at} 152", "LRANGE K -152 -{at}"],
    ),
    "stream": (
        [f"XADD K {n}-1 f v" for n in range(MIDDLE)],
        ["XADD K * f v", "XDEL K {n}-1", "XTRIM K MAXLEN {at}"],
        ["XLEN K"],
    ),
}  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("kind", TYPES)
def test_summaries_give_the_replies_that_scans_give(stage, rng, monkeypatch, kind):
    def no_answer(_):
        yield []

    def chosen(line):
        return line.format(n=rng.randrange(3), at=MIDDLE + rng.randrange(-3, 3))

    fill, writes, reads = TYPES[kind]
    for line in fill:
        call(stage, stage.nodes[0], line)
    warm(stage, stage.nodes, chosen(reads[0]))
    before = sum(hits(stage, node) for node in stage.nodes)
    for write in (rounds := rng.sample(2 * writes, 2 * len(writes))):
        call(stage, rng.choice(stage.nodes), chosen(write))
        for line in map(chosen, reads):
            reply = call(stage, rng.choice(stage.nodes), line)
            with monkeypatch.context() as patch:
                patch.setattr(Inquiry, "ask", no_answer)
                assert reply == call(stage, rng.choice(stage.nodes), line), line
    assert sum(hits(stage, node) for node in stage.nodes) - before > len(rounds) * len(reads) / 2


def test_a_small_key_gets_no_summary(stage):
    call(stage, stage.nodes[0], "ZADD K 1 a 2 b")
    for line in ("ZCARD K", "ZRANK K b", "ZRANGE K 900 901"):
        warm(stage, stage.nodes, line)
    assert not any(h.incarnation.background.summaries.size for h in stage.world.hosts.values())


@pytest.mark.parametrize("place", [0, 3], ids=["at a replica", "at another node"])
def test_a_transaction_that_changes_and_counts_a_key_does_not_scan_it_in_each_step(place):
    with staging():
        stage = TypedStage(nodes=4, isolates=True, cleanup_grace_ms=60_000)
        node, lines, expected, scanned = stage.nodes[place], [], [], []
        call(stage, node, f"ZADD K {PAIRS}")
        for n in range(1, 21):
            lines += [f"ZREM K {n}", f"ZADD K {MIDDLE}.{n:02} a{n} 0 b{n}", "ZCARD K"]
            lines += [f"ZRANK K a{n}", f"ZRANGE K {MIDDLE + n + 1} {MIDDLE + n + 1}"]
            expected += [1, 2, MANY + n, MIDDLE + n, [b"%d" % (MIDDLE + 1)]]
        front = stage.world.hosts[node].redis
        front.on_response = lambda _, response: scanned.extend(getattr(response, "rows", ()))
        assert pipeline(stage, node, "MULTI", *lines, "EXEC") == expected
        assert len(scanned) < 3 * MANY
        assert hits(stage, node) < len(lines)


def test_a_stale_replica_is_outvoted(stage):
    a, _, c, _ = stage.nodes
    fill_set(stage)
    stage.hold(lambda each: type(each) is ReplicaWrite or is_exchange(each), stage.nodes, [c])
    call(stage, a, "SADD K new")
    assert summarized(stage, c, "SCARD K") == MANY + 1


def test_replicas_with_equally_many_but_different_members_do_not_agree(stage):
    a, b, c, _ = stage.nodes
    fill_set(stage)
    for writer, stale in ((a, b), (b, a)):
        stage.hold(lambda m: type(m) is ReplicaWrite or is_exchange(m), stage.nodes, [stale])
        call(stage, writer, f"SADD K through:{writer}")
    stage.world.hosts[c].end("killed")
    assert call(stage, a, "SCARD K") == MANY + 2


def test_summaries_answer_without_a_replica_and_follow_its_catching_up(stage):
    a, b, c, other = stage.nodes
    fill_set(stage)
    stage.separate([c])
    call(stage, a, "SREM K 1 2 3")
    assert summarized(stage, other, "SCARD K") == MANY - 3
    stage.heal()
    stage.until(stage.world.are_owners_equal)
    stage.separate([b])
    assert summarized(stage, c, "SCARD K") == MANY - 3


@pytest.mark.parametrize("line", ["DEL K", "PEXPIRE K 100", "FLUSHDB"])
def test_a_removed_key_is_counted_from_zero(stage, line):
    a = stage.nodes[0]
    fill_set(stage)
    call(stage, a, line)
    stage.run(0.2)
    assert call(stage, a, "SCARD K") == 0
    call(stage, a, "SADD K " + " ".join(map(str, range(MIDDLE))))
    warm(stage, stage.nodes, "SCARD K")
    assert summarized(stage, a, "SCARD K") == MIDDLE


def test_sizes_stay_exact_while_a_replica_leaves(stage):
    a, b, c, other = stage.nodes
    fill_set(stage)
    node, size = stage.world.hosts[a].incarnation, MANY
    stage.world.change(a, b"leave", RemoveNode(node.topology.by_number(c).id))
    while node.topology.by_number(c) is not None:
        size += call(stage, a, f"SADD K {size}")
        assert call(stage, other, "SCARD K") == size < 2 * MANY
        stage.run(0.2)
    warm(stage, [a, b, other], "SCARD K")
    assert summarized(stage, other, "SCARD K") == size
