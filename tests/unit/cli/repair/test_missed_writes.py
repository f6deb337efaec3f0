"""The wait for hinted handoff and anti-entropy before a backup or an export."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from kvnode.cli import admin_rpc
from kvnode.cli.common_flags import DefaultTimeout
from kvnode.cli.repair import missed_writes
from kvproto import kv_pb2

TOPOLOGY = SimpleNamespace(
    cluster_id=b"c" * 16,
    epoch=0,
    members=[SimpleNamespace(id=f"n{at}", address=f"n{at}", number=at) for at in range(1, 6)],
    walks=[(1, 2, 3, 4, 5)],
    keyspaces={
        name: SimpleNamespace(n=3, w=2, is_sloppy=name == "sloppy") for name in ("sloppy", "strict")
    },
)
DOWN, DIFFERS = "down", "differs"
DEFAULT_TIMEOUT = DefaultTimeout(30)
BACKLOG = [{"n4": {"n1": count}} for count in range(99, -1, -1)]


def response(state):
    if state == DOWN:
        return admin_rpc.REFUSED
    hints = [] if state == DIFFERS else [{"owner": at, "pending": state[at]} for at in state]
    return kv_pb2.Convergence(hints=hints, partition=[0], n=[3], root=[1 + (state == DIFFERS)])


@pytest.fixture
def wait(monkeypatch, capsys):
    """Provide a function that returns the seconds that the wait takes, and its warning.

    It takes the nodes' states for each second: DOWN, DIFFERS or their hints. The last ones stay.
    """

    def run(*states, keyspace="sloppy", timeout_s=DEFAULT_TIMEOUT):
        seconds = 0

        def call_all(addresses, *_, **__):
            nonlocal seconds
            state = states[min(seconds, len(states) - 1)]
            seconds += 1
            return {name: response(state.get(name, {})) for name in addresses}

        monkeypatch.setattr(admin_rpc, "call_all", call_all)
        monkeypatch.setattr(missed_writes, "time", SimpleNamespace(monotonic=lambda: seconds))
        monkeypatch.setattr(missed_writes, "_POLL_S", 0)
        is_complete = asyncio.run(missed_writes.wait_for_replicas(TOPOLOGY, [keyspace], timeout_s))
        warning = capsys.readouterr().err.partition("warning:")[2]
        assert is_complete == (not warning)
        return seconds, warning

    return run


def test_a_shrinking_backlog_is_awaited_beyond_the_default_timeout(wait):
    assert wait(*BACKLOG) == (100, "")


def test_an_explicit_timeout_ends_the_wait_with_a_warning(wait):
    seconds, warning = wait(*BACKLOG, timeout_s=10.0)
    assert seconds == 10
    assert "90 for n1" in warning


def test_a_strict_keyspace_waits_for_no_hints(wait):
    assert wait(*BACKLOG, keyspace="strict") == (0, "")


def test_hints_for_a_replica_that_is_down_are_not_awaited(wait):
    assert wait({"n4": {"n1": 7}, "n1": DOWN}) == (1, "")


def test_hints_of_later_writes_are_not_awaited(wait):
    assert wait({"n4": {"n1": 7}}, {"n3": {"n2": 7}}) == (2, "")


@pytest.mark.parametrize("later", [{"n1": 7}, {"n1": 17}, DOWN], ids=["stuck", "growing", "down"])
def test_hints_that_are_not_being_delivered_end_the_wait_with_a_warning(wait, later):
    seconds, warning = wait({"n4": {"n1": 7}}, {"n4": later})
    assert seconds == 6
    assert "7 for n1" in warning


def test_replicas_must_be_equal_after_the_delivery_if_a_fallback_node_is_down(wait):
    states = {"n4": {"n1": 7}}, {"n1": DIFFERS}, {"n1": DIFFERS}, {}
    assert wait(*({"n5": DOWN, **state} for state in states)) == (4, "")


@pytest.mark.parametrize("others", [{}, {"n2": DOWN}])
def test_differences_are_not_awaited_if_every_fallback_node_responds(wait, others):
    assert wait({"n1": DIFFERS, **others}) == (1, "")


@pytest.mark.parametrize("later", [DIFFERS, DOWN])
def test_a_difference_that_is_not_being_repaired_ends_the_wait_with_a_warning(wait, later):
    seconds, warning = wait({"n5": DOWN, "n1": DIFFERS}, {"n5": DOWN, "n1": later})
    assert seconds == 6
    assert "n1 | n2, n3" in warning


@pytest.mark.parametrize("nodes", [("n4", "n5"), ("n1", "n2", "n3", "n4", "n5")])
def test_a_write_quorum_that_does_not_respond_causes_a_warning(wait, nodes):
    seconds, warning = wait(dict.fromkeys(nodes, DOWN))
    assert seconds == 1
    assert nodes[0] in warning
