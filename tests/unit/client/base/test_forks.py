"""The laws of kvclient._base.forks, as the system would call it. With real forks: test_api,
test_aio."""

from __future__ import annotations

import threading

from kvclient._base import forks
from kvclient._base.forks import ForkAware, survive
from kvclient._sessions.session import Session
from kvclient._sessions.write_ids import WriteIds
from tests.unit.client.fakes import context_of


class Witness(ForkAware):
    """Remembers what it was told."""

    def __init__(self) -> None:
        self.told: list[str] = []
        survive(self)

    def pause(self) -> None:
        self.told.append("pause")

    def resume(self) -> None:
        self.told.append("resume")

    def renew(self) -> None:
        self.told.append("renew")


def test_all_that_live_are_told_on_both_sides() -> None:
    witness, lost = Witness(), Witness()
    told = lost.told
    del lost
    forks._before()
    forks._in_parent()
    forks._before()
    forks._in_child()
    assert witness.told == ["pause", "resume", "pause", "renew"]
    assert told == []


def test_no_session_changes_while_the_program_forks() -> None:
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


def test_a_child_has_seen_what_its_parent_had_and_writes_under_names_of_its_own() -> None:
    session = Session()
    session.remember("default", b"k", 0, context=context_of((7, 1)), sent=b"")
    session.write_ids = WriteIds(lambda count: bytes(count))
    locked = session._lock
    forks._before()
    forks._in_child()
    assert session.write_ids is None
    assert session._lock is not locked
    assert session.recall("default", b"k", 0) == (context_of((7, 1)), b"")


def test_threads_that_fork_at_one_time_take_turns() -> None:
    told: list[str] = []

    class Slow(ForkAware):
        def pause(self) -> None:
            told.append("pause")

        def resume(self) -> None:
            told.append("resume")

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
    assert told == ["pause", "resume"] * 2
