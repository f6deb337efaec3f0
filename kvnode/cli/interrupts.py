"""Ends a command cleanly on Ctrl-C, SIGTERM or SIGHUP, and reports what it had done by then.

All three signals become a KeyboardInterrupt. SIGINT keeps Python's default handler, because only
then does `asyncio.run` cancel its task in order; the other two call whichever handler SIGINT has at
that moment. A command calls `set_outcome` whenever the effect of an interrupt changes, and
`running` prints the latest outcome. Signals that were ignored at the start (nohup) stay ignored.

This module is imported before any handler is installed, so it imports very little.
"""

from __future__ import annotations

import _thread
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType

from kvproto.process.signals import deferred as deferred
from kvproto.process.signals import is_main_thread

INTERRUPTED = 130
"""The status that a command returns after it has reported an interrupt itself."""
NOTHING_CHANGED = "nothing was changed"
_FORWARDED = (signal.SIGTERM, signal.SIGHUP)
_SIGNALS = (signal.SIGINT, *_FORWARDED)
_REDELIVER_S = 0.01


class _State:
    """The interrupt state of the running command."""

    def __init__(self) -> None:
        self.outcome: str | Callable[[], str] = NOTHING_CHANGED
        self.signal = signal.SIGINT
        self.is_foreground = False


_state = _State()


def set_outcome(outcome: str | Callable[[], str]) -> None:
    """Set the message, printed if the command is interrupted from now on, that says what was and
    was not done.

    Args:
        outcome: The text, or a function that computes it at the time of the interrupt.
    """
    _state.outcome = outcome


def is_termination() -> bool:
    """Return whether SIGTERM or SIGHUP has arrived, as opposed to Ctrl-C."""
    return _state.signal != signal.SIGINT


def run_in_foreground() -> None:
    """Mark the command as one that runs child processes and is normally ended by a signal.

    Such a command obeys SIGINT even as a background job of a script, and exits with the same status
    for every signal.
    """
    _state.is_foreground = True
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])


def exit_status() -> int:
    """Return the exit status of an interrupted command: 128 plus the signal's number, as in a
    shell.
    """
    return 128 + (signal.SIGINT if _state.is_foreground else _state.signal)


@contextmanager
def handled(mask: set[int], *, owns_process: bool) -> Iterator[Callable[[], object]]:
    """Handle the signals while a command runs. The caller has blocked them.

    Args:
        mask: The signal mask from before the caller blocked them. It is restored at the end.
        owns_process: The process exits after this block. A signal then ends it directly, because
            Python would print a traceback for a KeyboardInterrupt during its shutdown. Otherwise
            the caller's handlers are restored.

    Yields:
        A function that unblocks the signals. It raises KeyboardInterrupt if one is pending.
    """
    global _state  # noqa: PLW0603 (signal handlers belong to the whole process)
    _state = _State()
    if not is_main_thread():
        yield lambda: signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return
    before = {number: signal.getsignal(number) for number in _SIGNALS}
    blocked, hook = set(mask), sys.unraisablehook
    if before[signal.SIGINT] is signal.SIG_IGN:
        # SIGINT was ignored at the start. Block it instead, so that it can have a handler, which
        # SIGTERM and SIGHUP are forwarded to.
        blocked.add(signal.SIGINT)
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in _FORWARDED:
        if before[number] is not signal.SIG_IGN:
            signal.signal(number, _forward)

    def on_unraisable(unraisable: sys.UnraisableHookArgs) -> None:
        # Python discards an interrupt that arrives in a finalizer, so it has to be sent again.
        if isinstance(unraisable.exc_value, KeyboardInterrupt):
            _thread.start_new_thread(_redeliver, ())
        else:
            hook(unraisable)

    sys.unraisablehook = on_unraisable
    try:
        yield lambda: signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    finally:
        for number, handler in before.items():
            is_default = owns_process and handler is not signal.SIG_IGN
            signal.signal(number, signal.SIG_DFL if is_default else handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        sys.unraisablehook = hook


def ignore_further() -> None:
    """Ignore further interrupts until the command ends, so that its final message is printed."""
    if is_main_thread():
        signal.signal(signal.SIGINT, lambda *_: None)


def is_cause_of(error: BaseException | None) -> bool:
    """Return whether `error` is an interrupt, or was raised while one was being handled."""
    # Track visited exceptions, because the chain can have a cycle: an exception that is re-raised
    # from its ExceptionGroup has that group as its context.
    pending, seen = [error], set[int]()
    while pending:
        if isinstance(each := pending.pop(), KeyboardInterrupt):
            return True
        if each is not None and id(each) not in seen:
            seen.add(id(each))
            pending.append(each.__context__)
            pending += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
    return False


def report() -> None:
    """Print the outcome of the interrupted command on standard error, if that is still open."""
    outcome = _state.outcome if isinstance(_state.outcome, str) else _state.outcome()
    with suppress(OSError, ValueError):
        print(f"kvnode: interrupted: {outcome}", file=sys.stderr, flush=True)


def silence_shutdown() -> None:
    """Discard the warnings that Python prints at exit about tasks that an interrupt has
    abandoned.
    """
    if not os.environ.get("KVNODE_DEBUG"):
        sys.stderr = open(os.devnull, "w")  # noqa: PTH123, SIM115 (open until the process exits)


def _forward(number: int, frame: FrameType | None) -> None:
    _state.signal = signal.Signals(number)
    if callable(handler := signal.getsignal(signal.SIGINT)):
        handler(signal.SIGINT, frame)


def _redeliver() -> None:
    time.sleep(_REDELIVER_S)
    os.kill(os.getpid(), _state.signal)
