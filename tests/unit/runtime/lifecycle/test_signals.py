"""What a node's process does when it gets a signal, and when."""

from __future__ import annotations

import os
import pty
import select
import signal
import threading
from collections.abc import Iterator

import pytest

from kvnode.runtime.lifecycle.signals import Signals, end_later, interruptible


@pytest.fixture
def signals() -> Iterator[Signals]:
    """Have this process handle signals as a node's does."""
    numbers = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
    before = {number: signal.getsignal(number) for number in numbers}
    found = Signals()
    found.heed()
    yield found
    signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_whoever_is_told_to_end_does_what_is_right_just_then(signals: Signals, number: int) -> None:
    done: list[str] = []
    signals.end = lambda: done.append("in order")
    os.kill(os.getpid(), number)
    assert (signals.stop_requested, done) == (True, ["in order"])


def test_a_hangup_opens_the_log_anew_and_ends_nothing(signals: Signals) -> None:
    done: list[str] = []
    signals.reopen = lambda: done.append("reopened")
    os.kill(os.getpid(), signal.SIGHUP)
    assert (signals.stop_requested, done) == (False, ["reopened"])


def test_a_hangup_by_a_terminal_that_is_gone_ends_what_ran_in_it(signals: Signals) -> None:
    signals.end = end_later
    screen, terminal = pty.openpty()
    signals._terminals = [terminal]
    os.kill(os.getpid(), signal.SIGHUP)
    assert not signals.stop_requested
    os.close(screen)
    os.kill(os.getpid(), signal.SIGHUP)
    assert signals.stop_requested
    os.close(terminal)


def test_what_may_be_broken_off_ends_at_once_also_if_told_before(signals: Signals) -> None:
    ended: list[str] = []
    signals.end = end_later
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvnode.runtime.lifecycle.signals.end_now", lambda: ended.append("now"))
        with signals.ending_at_once():
            assert ended == []
            os.kill(os.getpid(), signal.SIGTERM)
            assert ended == ["now"]
        os.kill(os.getpid(), signal.SIGTERM)
        assert ended == ["now"], "in order again"
        with signals.ending_at_once():
            assert ended == ["now", "now"]


def test_what_comes_while_a_process_is_replaced_is_the_next_ones(signals: Signals) -> None:
    signals.end = end_later
    signals.leave_to_next()
    # To this thread: one of another test's may have it open, and take what is for the process.
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
    assert not signals.stop_requested
    signals.heed()  # as the next does first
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
