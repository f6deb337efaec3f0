"""Runs one command and turns the way it ended into an exit status.

The status is 0 for done, 1 for failed or absent, 2 for wrong usage, and 128 plus the signal's
number for interrupted. No traceback reaches the terminal unless KVNODE_DEBUG=1 asks for it, a
reader that closes the pipe causes no message, and printing never fails because of the locale or a
closed stream. Everything else is imported only after the signal handlers are in place.
Tests: tests/unit/cli/test_main.py, tests/unit/cli/test_interrupts.py.
"""

from __future__ import annotations

import io
import os
import sys

from kvnode.cli import interrupts

_STDOUT, _STDERR = 1, 2


def run_interruptibly(words: list[str], mask: set[int], *, owns_process: bool) -> int:
    """Run a command so that a signal ends it with a report; return its exit status.

    Args:
        words: The command line, without the program's name.
        mask: The signals that were blocked before the caller blocked the interrupts.
        owns_process: The process exits after the command.
    """
    with interrupts.handled(mask, owns_process=owns_process) as unblock:
        try:
            try:
                unblock()
                status = run(words)
            finally:
                interrupts.ignore_further()
        except (KeyboardInterrupt, Exception, BaseExceptionGroup) as error:
            interrupts.ignore_further()  # A second interrupt may have cut the first call short.
            if not interrupts.is_cause_of(error):
                raise
            interrupts.report()
            status = interrupts.INTERRUPTED
        if status != interrupts.INTERRUPTED:
            return status
        if owns_process:
            interrupts.silence_shutdown()
    try:
        sys.stdout.flush()
    except OSError:  # Ctrl-C has also ended the reader of the pipe.
        _abandon_stdout()
    return interrupts.exit_status()


def run(words: list[str]) -> int:
    """Run a command, and report any failure other than an interrupt."""
    with interrupts.deferred():
        if not os.environ.get("KVNODE_DEBUG"):
            # gRPC's own lines on stderr tell a user nothing that our one line does not.
            os.environ["GRPC_VERBOSITY"] = "NONE"
        _open_streams()
        from kvnode.cli import dispatch, errors  # noqa: PLC0415 (after the signal handlers)

    try:
        return _closed(dispatch.run(words))
    except SystemExit as done:  # argparse, after --help
        return done.code if isinstance(done.code, int) else 0
    except Exception as error:
        if interrupts.is_cause_of(error) and not isinstance(error, errors.CommandError):
            raise
        if isinstance(error, BrokenPipeError):
            _abandon_stdout()
            return errors.FAILED
        return errors.complain(error)


def _open_streams() -> None:
    """Make printing safe, whatever the caller closed and whatever its locale can spell."""
    # A closed stream's number would go to the next file or socket, and what is printed there too.
    while (opened := os.open(os.devnull, os.O_RDWR)) <= _STDERR:
        os.set_inheritable(opened, True)
    os.close(opened)
    # sys.stdin stays None: no value is not an empty one.
    sys.stdout = sys.stdout or os.fdopen(_STDOUT, "w")
    sys.stderr = sys.stderr or os.fdopen(_STDERR, "w")
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")


def _closed(status: int) -> int:
    """Flush now: a reader that has gone is then our matter, not the interpreter's."""
    sys.stdout.flush()
    return status


def _abandon_stdout() -> None:
    """Point stdout nowhere, so that its last flush at exit cannot complain."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, sys.stdout.fileno())
    os.close(nowhere)
