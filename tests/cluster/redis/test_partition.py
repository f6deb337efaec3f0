"""Both sides of a network partition write to the same typed keys, and the writes merge."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from kvclient.testing import Cluster
from tests.support.clients.resp import Error, RespClient
from tests.support.processes.cluster_state import wait_noticed
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

SETTINGS = """
[limits]
max_skew_ms = 1000
cleanup_grace_ms = 2000
exchange_interval_ms = 500
"""
SIDES = (("n1", "n2"), ("n3", "n4"))
"""Each side has a write quorum. One has two of a key's three replicas, and the other has one."""
DELETED = "deleted"


class Side:
    """A connection to one node, which repeats a command until it is acknowledged."""

    def __init__(self, connection: RespClient) -> None:
        self.connection = connection
        self.in_doubt = 0
        """The number of attempts that may have been applied without being acknowledged."""

    def __call__(self, *command):
        replies = []

        def is_acknowledged():
            replies.append(reply := self.connection(*command))
            if isinstance(reply, Error):
                assert reply.code in ("NOREPLICAS", "TRYAGAIN", "UNCERTAIN"), reply
                self.in_doubt += reply.code == "UNCERTAIN"
            return not isinstance(reply, Error)

        until(is_acknowledged, what=f"an acknowledgement of {command}")
        return replies[-1]


def write(side, name, amount):
    """Add the member `name` to each key, and increment one field."""
    side("HSET", "hash", name, amount)
    side("HINCRBY", "hash", "count", amount)
    side("SADD", "set", name)
    side("ZADD", "ranking", amount, name)
    side("PFADD", "visitors", *(f"{name} {number}" for number in range(5)))
    side("RPUSH", "list", name)


def remove(side, name):
    side("HDEL", "hash", name)
    side("SREM", "set", name)
    side("ZREM", "ranking", name)


def contents(side):
    fields = side("HGETALL", "hash")
    return {
        "hash": dict(zip(fields[::2], fields[1::2], strict=True)),
        "set": sorted(side("SMEMBERS", "set")),
        "ranking": side("ZRANGE", "ranking", 0, -1, "WITHSCORES"),
        "visitors": side("PFCOUNT", "visitors"),
        "list": side("LRANGE", "list", 0, -1),
        DELETED: (side("EXISTS", DELETED), side("SMEMBERS", DELETED)),
    }


def assert_merged(found, in_doubt):
    """Assert that all acknowledged writes are there, and no removed member.

    An increment or a push that was repeated after an uncertain attempt may count twice.
    """
    count, items = int(found["hash"].pop(b"count")), found.pop("list")
    assert 1_111 <= count <= 1_111 + 1_000 * in_doubt
    assert {*items} == {b"old", b"older", b"left", b"right"}
    assert len(items) <= 4 + in_doubt
    assert found == {
        "hash": {b"left": b"100", b"right": b"1000"},
        "set": [b"left", b"right"],
        "ranking": [b"left", b"100", b"right", b"1000"],
        "visitors": 20,
        DELETED: (0, []),
    }


def test_writes_on_both_sides_merge_and_deleted_members_stay_deleted():
    with Cluster(4, settings=SETTINGS) as cluster, ExitStack() as stack:
        cluster.wait_linked()
        addresses = [cluster.node(side[0]).address for side in SIDES]
        left, right = sides = [Side(stack.enter_context(RespClient(each))) for each in addresses]
        db = stack.enter_context(cluster.client())
        replicas = db.get_record(DELETED, r=3, explain=True).explain.replicas
        on_the_left = sum(each.is_primary and each.node in SIDES[0] for each in replicas)
        write(left, "older", 1)
        write(right, "old", 10)
        left("SADD", DELETED, "before the partition")

        cluster.partition(SIDES)
        wait_noticed(cluster, {node: frozenset(side) for side in SIDES for node in side})
        write(left, "left", 100)
        write(right, "right", 1_000)
        remove(left, "old")
        remove(right, "older")
        for side in sides:
            side("SADD", DELETED, f"through {side.connection.socket.getpeername()}")
        # DEL needs a read quorum. It also removes the member that only the other side has.
        assert (left if on_the_left == 2 else right)("DEL", DELETED) in (0, 1)

        cluster.heal()
        cluster.wait_linked()
        until(
            lambda: not any(cluster.metric(node, "hints_pending") for node in cluster.ids),
            what="handoff",
        )
        until(lambda: len({*left("LRANGE", "list", 0, -1)}) == 4, what="the list's next pass")
        for side in sides:
            assert_merged(contents(side), left.in_doubt + right.in_doubt)

        def is_reaped():
            return sum(cluster.metric(node, "counters_reaped") for node in cluster.ids) >= 3

        until(is_reaped, what="reaping the deleted key's header", within_s=120)
        for side in sides:
            assert_merged(contents(side), left.in_doubt + right.in_doubt)
