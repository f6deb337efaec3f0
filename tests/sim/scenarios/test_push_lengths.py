"""Pushes to a long list return its true length at once, although its new home is still counting."""

import pytest

from kvnode.redis.procedures.steps import sleep
from kvnode.redis.typed.homes import replicas_of
from kvnode.redis.typed.keys import TypedKey
from kvnode.redis.typed.lists import passes
from tests.sim.scenarios.stage import is_exchange, is_write
from tests.sim.scenarios.typed_stage import KEY, TypedStage, staging
from tests.sim.world.redis_front import Connection

pytestmark = pytest.mark.slow

BACKLOG = 3 * passes.PAGE_ITEMS


class ListStage(TypedStage):
    """A list whose replicas are `home`, `heir` and `third`, in the order in which they serve it."""

    def __init__(self, monkeypatch, nodes=3):
        super().__init__(nodes=nodes, isolates=True, cleanup_grace_ms=60_000)
        topology = self.world.hosts[1].incarnation.topology
        self.home, self.heir, self.third = replicas_of(topology, "default", KEY.encode())
        self.reply(self.third, f"RPUSH {KEY} {'x ' * BACKLOG}")

        class SlowKey(TypedKey):
            def page(self, *arguments):
                yield from sleep(60)
                return (yield from super().page(*arguments))

        monkeypatch.setattr(passes, "TypedKey", SlowKey)

    def send(self, node, *lines):
        replies, connection = [], Connection(self.world.hosts[node].redis)
        connection.send([(line.split(), replies.append) for line in lines])
        return replies

    def reply(self, node, *lines):
        replies, began_us = self.send(node, *lines), self.world.now_us
        self.until(lambda: len(replies) == len(lines))
        assert self.world.now_us - began_us < 3_000_000
        return replies[-1]


@pytest.fixture(autouse=True)
def _staging():
    with staging():
        yield


def test_concurrent_pushes_get_consecutive_lengths_after_a_kill_and_a_return(monkeypatch):
    stage, length = ListStage(monkeypatch), BACKLOG
    for change in (stage.world.hosts[stage.home].kill, stage.world.hosts[stage.home].start):
        change()
        stage.run(1.5)
        replies = [stage.send(x, f"RPUSH {KEY} y") for x in (stage.heir, stage.third) * 3]
        stage.until(lambda replies=replies: all(replies))
        assert sorted(x for (x,) in replies) == [*range(length + 1, length + 7)]
        assert stage.reply(stage.third, f"LPOP {KEY}", f"LPUSH {KEY} z z") == length + 7
        assert stage.reply(stage.heir, "MULTI", f"RPUSH {KEY} y", "EXEC")
        assert stage.reply(stage.third, f"RPUSH {KEY} y") == (length := length + 9)


@pytest.mark.parametrize("last", ["RPUSH", "LPUSH"])
@pytest.mark.parametrize("lagging", ["heir", "third"])
def test_the_last_push_of_a_dead_home_counts_although_one_replica_lacks_it(
    monkeypatch, last, lagging
):
    stage = ListStage(monkeypatch)
    stage.hold(is_exchange)
    stage.hold(is_write, [stage.home], [getattr(stage, lagging)])
    assert stage.reply(stage.home, f"{last} {KEY} a b") == BACKLOG + 2
    stage.world.hosts[stage.home].kill()
    stage.run(1.5)
    assert stage.reply(stage.third, f"RPUSH {KEY} c") == BACKLOG + 3


def test_the_last_replica_answers_alone_beside_fallback_nodes(monkeypatch):
    stage = ListStage(monkeypatch, nodes=5)
    stage.run(0.5)
    for node in (stage.home, stage.heir):
        stage.world.hosts[node].kill()
    stage.run(3)
    assert stage.reply(stage.third, f"RPUSH {KEY} a") == BACKLOG + 1


def test_every_replica_keeps_the_summary_of_a_list_whose_pass_is_long(monkeypatch):
    with monkeypatch.context() as patch:
        stage = ListStage(patch)
    monkeypatch.setattr(passes, "SHORT_PASS_MS", 0)
    stage.run(2)
    assert stage.reply(stage.third, f"RPUSH {KEY} a") == BACKLOG + 1
    stage.run(1)
    assert all(stage.world.hosts[x].incarnation.background.summaries.size for x in stage.nodes)
