"""Tests of the fork hooks, called directly. The tests of the client API use real forks."""

from __future__ import annotations

import threading

from kvclient._base import forks
from kvclient._base.forks import ForkAware, survive
from kvclient._sessions.session import Session
from tests.support.fakes.cluster import context_of


class Witness(ForkAware):
    """Records the hooks that were called."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        survive(self)

    def pause(self) -> None:
        self.calls.append("pause")

    def resume(self) -> None:
        self.calls.append("resume")

    def renew(self) -> None:
        self.calls.append("renew")


def test_live_objects_are_notified_in_parent_and_child() -> None:
    witness, lost = Witness(), Witness()
    calls = lost.calls
    del lost
    forks._before()
    forks._in_parent()
    forks._before()
    forks._in_child()
    assert witness.calls == ["pause", "resume", "pause", "renew"]
    assert calls == []


def test_session_is_locked_during_a_fork() -> None:
    session = Session()
    is_changing = threading.Event()

    def change() -> None:
        is_changing.set()
        session.remember("default", b"k", 0, context=context_of((7, 1)), sent=b"")

    forks._before()
    changing = threading.Thread(target=change)
    changing.start()
    assert is_changing.wait(10)
    assert session.recall("default", b"k", 0) == (b"", b"")
    forks._in_parent()
    changing.join(10)
    assert session.recall("default", b"k", 0) == (context_of((7, 1)), b"")


def test_child_keeps_the_session_but_gets_a_new_lock() -> None:
    session = Session()
    session.remember("default", b"k", 0, context=context_of((7, 1)), sent=b"")
    locked = session._lock
    forks._before()
    forks._in_child()
    assert session._lock is not locked
    assert session.recall("default", b"k", 0) == (context_of((7, 1)), b"")


def test_concurrent_forks_are_serialized() -> None:
    calls: list[str] = []

    class Slow(ForkAware):
        def pause(self) -> None:
            calls.append("pause")

        def resume(self) -> None:
            calls.append("resume")

    slow = Slow()
    survive(slow)
    is_running = threading.Event()

    def fork() -> None:
        is_running.set()
        forks._before()
        forks._in_parent()

    forks._before()
    other = threading.Thread(target=fork)
    other.start()
    assert is_running.wait(10)
    forks._in_parent()
    other.join(10)
    assert calls == ["pause", "resume"] * 2
