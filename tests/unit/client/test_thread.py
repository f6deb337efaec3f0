"""The laws of the shared thread."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

import pytest

from kvclient._transport import loop_thread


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
    ready: list[object] = list(thread.loop._ready)  # type: ignore[attr-defined]
    assert sum("_drain" in repr(handle) for handle in ready) == 1
    held.set()
    assert finished.wait(10)
    assert done == list(range(100))
    loop_thread.release(thread)


def test_an_action_that_fails_is_told_and_holds_up_none_behind_it(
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


def test_an_error_in_the_loop_reaches_the_caller() -> None:
    thread = loop_thread.acquire()

    async def fail() -> None:
        raise KeyError("k")

    with pytest.raises(KeyError):
        thread.call(fail())
    loop_thread.release(thread)


def test_it_does_not_wait_for_itself() -> None:
    thread, is_over = loop_thread.acquire(), threading.Event()
    errors: list[str] = []

    async def nothing() -> None: ...

    def call() -> None:
        try:
            thread.call(nothing())
        except RuntimeError as error:
            errors.append(str(error))
        is_over.set()

    thread.post(call)
    assert is_over.wait(10)
    assert errors == [loop_thread.INSIDE]
    loop_thread.release(thread)


def test_one_that_is_made_and_closed_while_another_begins_holds_up_neither(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Interrupted(loop_thread.LoopThread):
        """As it begins, garbage collection runs somebody's __del__."""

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


def test_a_loop_of_its_own_is_not_the_callers() -> None:
    async def main() -> bool:
        thread = loop_thread.acquire()
        try:
            return thread.loop is not asyncio.get_running_loop()
        finally:
            await asyncio.to_thread(loop_thread.release, thread)

    assert asyncio.run(main())


def test_what_waits_in_the_loop_ends_with_its_last_client() -> None:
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
            thread.call(wait())
        ended.append(str(caught.value))

    caller = threading.Thread(target=call)
    caller.start()
    assert is_waiting.wait(10)
    loop_thread.release(thread)
    caller.join(10)
    assert ended == ["cleaned up", loop_thread.CLOSED]


def test_after_its_end_nothing_is_taken_and_what_was_taken_before_is_done() -> None:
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
def test_an_interrupt_at_the_wake_up_loses_nothing_that_comes_later(
    monkeypatch: pytest.MonkeyPatch, is_late: bool
) -> None:
    thread, finished = loop_thread.acquire(), threading.Event()
    wake = thread.loop.call_soon_threadsafe

    def interrupted(action: Callable[[], object]) -> None:
        if is_late:
            thread.loop.call_soon(action)  # queued, and the loop sleeps on
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(thread.loop, "call_soon_threadsafe", interrupted)
        with pytest.raises(KeyboardInterrupt):
            thread.post(lambda: None)
    assert thread.loop.call_soon_threadsafe == wake
    thread.post(finished.set)
    assert finished.wait(10)
    loop_thread.release(thread)
