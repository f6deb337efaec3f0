"""The wait for hinted handoff before a backup or an export."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from kvnode.cli import admin_rpc
from kvnode.cli.common_flags import DefaultTimeout
from kvnode.cli.repair import hint_delivery
from kvproto import kv_pb2

TOPOLOGY = SimpleNamespace(
    cluster_id=b"c" * 16,
    members=[SimpleNamespace(id=name, address=name) for name in ("n1", "n2", "n3", "n4")],
    keyspaces={name: SimpleNamespace(is_sloppy=name == "sloppy") for name in ("sloppy", "strict")},
)
DOWN = None
DEFAULT_TIMEOUT = DefaultTimeout(30)
BACKLOG = [{"n4": {"n1": count}} for count in range(99, -1, -1)]


def response(hints):
    if hints is DOWN:
        return admin_rpc.REFUSED
    return kv_pb2.Hints(ledgers=[{"owner": name, "pending": hints[name]} for name in hints])


@pytest.fixture
def wait(monkeypatch, capsys):
    """Provide a function that returns the seconds that the wait takes, and its warning.

    It takes each node's hints for each second. The last state lasts.
    """

    def run(*states, keyspace="sloppy", timeout_s=DEFAULT_TIMEOUT):
        seconds = 0

        def call_all(addresses, *_, **__):
            nonlocal seconds
            state = states[min(seconds, len(states) - 1)]
            seconds += 1
            return {name: response(state.get(name, {})) for name in addresses}

        monkeypatch.setattr(admin_rpc, "call_all", call_all)
        monkeypatch.setattr(hint_delivery, "time", SimpleNamespace(monotonic=lambda: seconds))
        monkeypatch.setattr(hint_delivery, "_POLL_S", 0)
        asyncio.run(hint_delivery.wait_for_hints(TOPOLOGY, [keyspace], timeout_s))
        return seconds, capsys.readouterr().err.partition("warning:")[2]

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


def test_hints_for_a_replica_that_returns_during_the_wait_are_awaited(wait):
    before = {"n4": {"n1": 99, "n2": 1}, "n1": DOWN}
    assert wait(before, *BACKLOG) == (101, "")


def test_hints_of_later_writes_are_not_awaited(wait):
    assert wait({"n4": {"n1": 7}}, {"n3": {"n2": 7}}) == (2, "")


@pytest.mark.parametrize("later", [{"n1": 7}, {"n1": 17}, DOWN], ids=["stuck", "growing", "down"])
def test_hints_that_are_not_being_delivered_end_the_wait_with_a_warning(wait, later):
    seconds, warning = wait({"n4": {"n1": 7}}, {"n4": later})
    assert seconds == 6
    assert "7 for n1" in warning
