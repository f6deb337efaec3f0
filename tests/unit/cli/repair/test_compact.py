"""`kvnode compact`: the order of the nodes, and the report on those that it cannot compact."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager

import pytest

from kvnode.cli.repair import compact
from kvproto import kv_pb2
from tests.support.fakes.admin_service import FakeNode
from tests.unit.cli.builders import topology


class FakeCompaction:
    """A node whose compaction takes three polls, and which logs when it begins and ends."""

    def __init__(self, name, events, *, ends="done", why="", is_running=False):
        self._name, self._events, self._ends, self._why = name, events, ends, why
        self._state, self._polls = "running" if is_running else "none", 0

    def more(self):
        return {"StartCompaction": self._start, "GetCompaction": self._get}

    def _start(self, _):
        self._events.append(f"{self._name} begins")
        self._state = "running"
        return kv_pb2.Compaction(state="running")

    def _get(self, _):
        self._polls += self._state == "running"
        if self._state == "running" and self._polls == 3:
            self._events.append(f"{self._name} ends")
            self._state = self._ends
        size = 1_000_000 if self._state == "done" else 5_000_000
        return kv_pb2.Compaction(state=self._state, store_bytes=size, why=self._why)


@contextmanager
def cluster(*methods):
    with ExitStack() as stack:
        nodes = [stack.enter_context(FakeNode(more=each)) for each in methods]
        for node in nodes:
            node.topology = topology(*(each.address for each in nodes))
        yield nodes[0].address


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(compact, "POLL_S", 0.001)
    monkeypatch.setattr(compact, "LINE_EVERY_S", 0)


def test_nodes_compact_in_turn_beginning_with_one_that_is_still_running(run):
    events = []
    nodes = [FakeCompaction(name, events, is_running=name == "n2") for name in ("n1", "n2", "n3")]
    with cluster(*(node.more() for node in nodes)) as seed:
        status, out, err = run("compact", "--seeds", seed)
    assert status == 0
    assert events == ["n2 ends", "n1 begins", "n1 ends", "n3 begins", "n3 ends"]
    assert out.splitlines()[-1].startswith("reclaimed 12")
    assert "compacting n3" in err


def test_refusing_failed_and_restarted_nodes_are_named_and_the_others_are_compacted(run):
    events = []
    failed = FakeCompaction("n2", events, ends="failed", why="no space")
    restarted, healthy = FakeCompaction("n3", events, ends="none"), FakeCompaction("n4", events)
    with cluster({}, failed.more(), restarted.more(), healthy.more()) as seed:
        status, out, err = run("compact", "--seeds", seed)
    assert status == 1
    assert out.startswith("n4: from 5")
    for text in ("n1: not compacted: UNIMPLEMENTED", "no space", "it restarted"):
        assert text in err
    assert "compact n1 n2 n3" in err
