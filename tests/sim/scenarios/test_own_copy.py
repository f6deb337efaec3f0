"""Commands read their node's own copy when that is safe, and otherwise a quorum.

tests/sim/bugs/histories/own_copy.py has a history for each condition.
"""

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.base.spans import EVERYTHING
from kvnode.core.messages.scans import SliceRequest
from tests.sim.scenarios.own_copy_stage import OwnCopyStage, is_update
from tests.sim.scenarios.stage import is_read
from tests.sim.scenarios.typed_stage import KEY, NAME, staging


@pytest.fixture
def stage():
    with staging():
        yield OwnCopyStage()


def asks_for_records(message):
    return is_read(message) or type(message) is SliceRequest


@pytest.mark.parametrize(
    ("fill", "lines", "reply"),
    [
        ("SET {} v", ["GET {}"], "v"),
        ("SET {} v", ["MGET {} absent"], ["v", None]),
        ("INCRBY {} 7", ["GET {}"], "7"),
        ("HSET {} f v", ["HGET {} f"], "v"),
        ("HSET {} f v", ["HGETALL {}"], ["f", "v"]),
        ("HSET {} f v", ["HLEN {}"], 1),
        ("HSET {} f v", ["HSET {} f w g w"], 1),
        ("HINCRBY {} f 7", ["HGET {} f"], "7"),
        ("SET other v", ["HSET {} f v"], 1),
        ("SADD {} a", ["SISMEMBER {} a"], 1),
        ("ZADD {} 1 a 2 b", ["ZADD {} 3 a"], 0),
        ("ZADD {} 1 a 2 b", ["ZREVRANGE {} 0 -1"], ["b", "a"]),
        ("HSET {} f v", ["MULTI", "HSET {} g w", "HGET {} f", "EXEC"], [1, "v"]),
        ("HSET {} f v", ["WATCH absent", "MULTI", "HGET {} f", "SET b v", "EXEC"], ["v", "OK"]),
    ],
)
def test_command_requests_no_records_from_replicas_that_agree(stage, fill, lines, reply):
    stage.reply(stage.third, fill.format(KEY))
    stage.hold(lambda message: asks_for_records(message) and not getattr(message, "ballot", 0))
    with stage.reads(own_copy=1):
        assert stage.reply(stage.reader, *(each.format(KEY) for each in lines)) == reply


@pytest.mark.parametrize("place", range(3))
def test_list_is_read_from_its_homes_copy_whichever_replica_gets_the_command(stage, place):
    stage.reader, caller = stage.nodes[0], stage.nodes[place]
    stage.reply(caller, f"RPUSH {KEY} a b")
    with stage.reads(own_copy=2):
        assert stage.reply(caller, f"RPUSH {KEY} c") == 3
        assert stage.reply(caller, f"LRANGE {KEY} 0 -1") == ["a", "b", "c"]


def test_home_that_has_missed_a_write_reads_a_quorum(stage):
    home, _, caller = stage.nodes
    stage.reader = home
    stage.reply(caller, f"RPUSH {KEY} a")
    stage.hold(is_update, targets=[home])
    stage.reply(caller, f"DEL {KEY}")
    with stage.reads(quorum=1):
        assert stage.reply(caller, f"LRANGE {KEY} 0 -1") == []


def test_own_copy_is_read_while_a_replica_is_down(stage):
    stage.world.hosts[stage.partner].down()
    stage.run(2)
    stage.reply(stage.third, f"HSET {KEY} f v")
    with stage.reads(own_copy=1):
        assert stage.reply(stage.reader, f"HGET {KEY} f") == "v"


@pytest.mark.slow
def test_large_hash_and_long_pipeline_are_read_from_the_own_copy(stage):
    fields = [f"f{number}" for number in range(3_000)]
    for start in range(0, len(fields), 100):
        stage.reply(stage.third, f"HSET {KEY} {' v '.join(fields[start : start + 100])} v")
    stage.reply(stage.third, *(f"HSET h{number} f {number}" for number in range(120)))
    with stage.reads(own_copy=121):
        assert sorted(stage.reply(stage.reader, f"HKEYS {KEY}")) == sorted(fields)
        replies = stage.send(stage.reader, *(f"HVALS h{number}" for number in range(120)))
        stage.until(lambda: len(replies) == 120)
    assert replies == [[str(number)] for number in range(120)]


@pytest.mark.parametrize(("line", "reply"), [("HGET {} f", "v"), ("HGETALL {}", ["f", "v"])])
def test_damaged_record_is_read_from_a_quorum(stage, line, reply):
    stage.call(stage.third, f"HSET {KEY} f v")
    stage.world.hosts[stage.reader].disk.garble(Family.RECORDS, max(stage.records(stage.reader)))
    with stage.reads(quorum=1):
        assert stage.reply(stage.reader, line.format(KEY)) == reply


@pytest.mark.parametrize("which", ["reader", "partner"])
def test_key_in_a_lost_range_is_not_reported_absent(stage, which):
    for node in (getattr(stage, which), stage.third):
        lost = stage.world.hosts[node].incarnation.replica.proofs.lost
        lost.reports[stage.world.partition_of(NAME)] = {"default": EVERYTHING}
    assert "lost" in str(stage.reply(stage.reader, f"HGET {KEY} f"))


def test_command_that_finds_a_stale_copy_repairs_it_for_the_next_one(stage):
    stage.hold(is_update, targets=[stage.reader])
    stage.reply(stage.partner, f"HSET {KEY} f v")
    for source in ("quorum", "own_copy"):
        with stage.reads(**{source: 1}):
            assert stage.reply(stage.reader, f"HGETALL {KEY}") == ["f", "v"]


def test_majority_of_three_compares_no_leaves_because_their_order_is_unknown():
    with staging():
        stage = OwnCopyStage(nodes=5, n=5, r=2, w=4)
        stage.reply(stage.third, f"HSET {KEY} f v")
        with stage.reads(quorum=1):
            assert stage.reply(stage.reader, f"HGET {KEY} f") == "v"


def test_node_follows_no_changes_once_its_commands_have_ended(stage):
    replies = [stage.send(node, f"HSET {KEY} f {node}", f"HGET {KEY} f") for node in stage.nodes]
    stage.until(lambda: all(len(each) == 2 for each in replies))
    assert not any(host.incarnation.latches.own_copy._logs for host in stage.world.hosts.values())
