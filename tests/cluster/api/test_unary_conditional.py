"""`KV.Conditional` on real nodes, which forward the calls to the key's proposer."""

from __future__ import annotations

import random

import pytest

from kvnode.core.settings import Limits
from kvproto import kv_pb2 as pb
from tests.support.clients.wire import conditional

pytestmark = pytest.mark.slow


def decide(nodes, name, **fields):
    with nodes.channel(name) as channel:
        return conditional(channel, **fields)


def test_values_of_the_largest_size_are_swapped_and_read_through_every_node(trio):
    put, size = {"key": b"large", "action": pb.ACTION_PUT}, Limits().value_bytes
    current = bytes(size)
    decide(trio, "n1", **put, value=current)
    for name in trio.ids:
        old, current = current, random.Random(name).randbytes(size)
        swap = {**put, "condition": pb.IF_EQUALS, "expected": old, "value": current}
        won, lost = decide(trio, name, **swap), decide(trio, name, **swap)
        assert (won.verdict, lost.verdict) == (pb.VERDICT_WON, pb.VERDICT_FAILED)
        latest = decide(trio, name, key=b"large")
        assert latest.version == lost.version == won.version
        is_intact = latest.value == lost.value == current
        assert is_intact
    assert sum(trio.metric(name, "conditions_failed") for name in trio.ids) >= 3


def test_the_first_call_works_while_a_node_is_down_that_was_seen_before_a_restart(cluster):
    nodes = cluster(3)
    nodes.stop()
    nodes.start("n1", "n2")
    nodes.wait_linked()
    assert decide(nodes, "n1", key=b"k", action=pb.ACTION_ADD).value == b"1"
