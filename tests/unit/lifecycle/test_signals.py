"""A node's signal handling in each phase of its process."""

from __future__ import annotations

import os
import pty
import select
import signal
import threading
from collections.abc import Iterator

import pytest

from kvnode.lifecycle.signals import Signals, end_later, interruptible


@pytest.fixture
def signals() -> Iterator[Signals]:
    """Install a node's signal handlers in this process."""
    numbers = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
    before = {number: signal.getsignal(number) for number in numbers}
    found = Signals()
    found.heed()
    yield found
    signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_stop_signal_calls_the_current_stop_action(signals: Signals, number: int) -> None:
    done: list[str] = []
    signals.end = lambda: done.append("in order")
    os.kill(os.getpid(), number)
    assert (signals.stop_requested, done) == (True, ["in order"])


def test_sighup_reopens_the_log_without_stopping(signals: Signals) -> None:
    done: list[str] = []
    signals.reopen = lambda: done.append("reopened")
    os.kill(os.getpid(), signal.SIGHUP)
    assert (signals.stop_requested, done) == (False, ["reopened"])


def test_sighup_stops_the_node_if_its_terminal_is_gone(signals: Signals) -> None:
    signals.end = end_later
    screen, terminal = pty.openpty()
    signals._terminals = [terminal]
    os.kill(os.getpid(), signal.SIGHUP)
    assert not signals.stop_requested
    os.close(screen)
    os.kill(os.getpid(), signal.SIGHUP)
    assert signals.stop_requested
    os.close(terminal)


def test_ending_at_once_exits_immediately_even_for_an_earlier_signal(signals: Signals) -> None:
    ended: list[str] = []
    signals.end = end_later
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvnode.lifecycle.signals.end_now", lambda: ended.append("now"))
        with signals.ending_at_once():
            assert ended == []
            os.kill(os.getpid(), signal.SIGTERM)
            assert ended == ["now"]
        os.kill(os.getpid(), signal.SIGTERM)
        assert ended == ["now"], "in order again"
        with signals.ending_at_once():
            assert ended == ["now", "now"]


def test_signal_during_a_restart_is_delivered_to_the_new_run(signals: Signals) -> None:
    signals.end = end_later
    signals.leave_to_next()
    # Signal this thread, because another test's thread may not have the signal blocked.
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
    assert not signals.stop_requested
    signals.heed()  # the new run does this first
    assert signals.stop_requested


def test_a_handler_runs_although_its_signal_did_not_interrupt_a_blocking_call(
    signals: Signals,
) -> None:
    """A signal delivered to another thread is recorded without interrupting the main thread, just
    like one that arrives immediately before the call."""
    reader, writer = os.pipe()
    signals.end = lambda: os.write(writer, b"handled")
    sender = threading.Timer(
        0.05, lambda: signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
    )
    with interruptible():
        sender.start()
        readable, _, _ = select.select([reader], [], [], 60)
    sender.join()
    os.close(reader)
    os.close(writer)
    assert readable == [reader]
