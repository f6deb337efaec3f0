"""Tests of the background thread that all synchronous clients share."""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import suppress
from types import SimpleNamespace

import pytest

from kvclient._transport import loop_thread

pytestmark = pytest.mark.slow


def test_clients_share_one_thread_which_ends_with_the_last() -> None:
    first, second = loop_thread.acquire(), loop_thread.acquire()
    assert first is second
    loop_thread.release(first)
    assert first.loop.is_running()
    loop_thread.release(second)
    assert first.loop.is_closed()
    third = loop_thread.acquire()
    assert third is not first
    loop_thread.release(third)


def test_actions_are_done_in_order_and_share_wake_ups() -> None:
    thread = loop_thread.acquire()
    done: list[int] = []
    held, blocked, finished = threading.Event(), threading.Event(), threading.Event()

    def hold() -> None:
        blocked.set()
        held.wait(10)

    thread.post(hold)
    assert blocked.wait(10)
    for number in range(100):
        thread.post(lambda number=number: done.append(number))  # type: ignore[misc]
    thread.post(finished.set)
    assert thread._wake_reader.recv(256, socket.MSG_PEEK) == b"\0"
    held.set()
    assert finished.wait(10)
    assert done == list(range(100))
    loop_thread.release(thread)


def test_failing_action_is_logged_and_later_actions_still_run(
    caplog: pytest.LogCaptureFixture,
) -> None:
    thread = loop_thread.acquire()
    held, finished = threading.Event(), threading.Event()

    def fail() -> None:
        raise KeyError("k")

    thread.post(lambda: held.wait(10))  # so that the others are one batch
    thread.post(fail)
    thread.post(finished.set)
    held.set()
    assert finished.wait(10)
    loop_thread.release(thread)
    assert "KeyError: 'k'" in caplog.text


def test_action_runs_although_the_wake_up_socket_is_full() -> None:
    thread = loop_thread.acquire()
    held, blocked, finished = threading.Event(), threading.Event(), threading.Event()
    thread.post(lambda: (blocked.set(), held.wait(10)))
    assert blocked.wait(10)
    with suppress(BlockingIOError):
        while True:
            thread._wake_writer.send(b"\0")
    thread.post(finished.set)
    held.set()
    assert finished.wait(10)
    loop_thread.release(thread)


def test_an_error_in_the_loop_reaches_the_caller() -> None:
    thread = loop_thread.acquire()

    async def fail() -> None:
        raise KeyError("k")

    with pytest.raises(KeyError):
        thread.call(fail(), 60)
    loop_thread.release(thread)


def test_blocking_call_from_the_loop_thread_raises() -> None:
    thread, is_over = loop_thread.acquire(), threading.Event()
    errors: list[str] = []

    async def nothing() -> None: ...

    def call() -> None:
        try:
            thread.call(nothing(), 60)
        except RuntimeError as error:
            errors.append(str(error))
        is_over.set()

    thread.post(call)
    assert is_over.wait(10)
    assert errors == [loop_thread.INSIDE]
    loop_thread.release(thread)


def test_client_created_and_closed_during_thread_startup_does_not_deadlock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Interrupted(loop_thread.LoopThread):
        """Simulates a `__del__` that uses a client while the thread is being created."""

        def __init__(self) -> None:
            monkeypatch.undo()
            loop_thread.release(loop_thread.acquire())
            super().__init__()

    monkeypatch.setattr(loop_thread, "LoopThread", Interrupted)
    user = threading.Thread(target=lambda: loop_thread.release(loop_thread.acquire()), daemon=True)
    user.start()
    user.join(10)
    assert not user.is_alive()
    assert loop_thread._process.thread is None


def test_loop_thread_does_not_use_the_callers_event_loop() -> None:
    async def main() -> bool:
        thread = loop_thread.acquire()
        try:
            return thread.loop is not asyncio.get_running_loop()
        finally:
            await asyncio.to_thread(loop_thread.release, thread)

    assert asyncio.run(main())


def test_waiting_calls_fail_when_the_last_client_closes() -> None:
    thread, is_waiting = loop_thread.acquire(), threading.Event()
    ended: list[str] = []

    async def wait() -> None:
        is_waiting.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append("cleaned up")

    def call() -> None:
        with pytest.raises(RuntimeError, match="closed") as caught:
            thread.call(wait(), 60)
        ended.append(str(caught.value))

    caller = threading.Thread(target=call)
    caller.start()
    assert is_waiting.wait(10)
    loop_thread.release(thread)
    caller.join(10)
    assert ended == ["cleaned up", loop_thread.CLOSED]


def test_ended_loop_runs_queued_actions_and_refuses_new_ones() -> None:
    thread = loop_thread.acquire()
    done: list[int] = []
    held, blocked = threading.Event(), threading.Event()

    def stop() -> None:
        blocked.set()
        held.wait(10)
        thread.loop.stop()

    thread.post(stop)
    assert blocked.wait(10)
    thread.post(lambda: done.append(1))
    held.set()
    loop_thread.release(thread)
    assert done == [1]
    with pytest.raises(RuntimeError, match=loop_thread.CLOSED):
        thread.post(lambda: done.append(2))
    assert done == [1]


@pytest.mark.parametrize("is_late", [False, True], ids=["before the wake-up", "after it"])
def test_interrupt_during_a_wake_up_does_not_block_later_actions(
    monkeypatch: pytest.MonkeyPatch, is_late: bool
) -> None:
    thread, finished = loop_thread.acquire(), threading.Event()
    writer = thread._wake_writer

    def interrupted(data: bytes) -> None:
        if is_late:
            writer.send(data)
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(thread, "_wake_writer", SimpleNamespace(send=interrupted))
        with pytest.raises(KeyboardInterrupt):
            thread.post(lambda: None)
    thread.post(finished.set)
    assert finished.wait(10)
    loop_thread.release(thread)
