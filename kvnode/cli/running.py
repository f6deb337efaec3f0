"""Runs one command, and converts its result or error into an exit status.

The status is 0 for success, 1 for a failure or a missing key, 2 for wrong usage, and 128 plus the
signal's number after an interrupt. A traceback is printed only with KVNODE_DEBUG=1. A closed output
pipe causes no error message, and printing never fails because of the locale or a closed stream. The
rest of the CLI is imported only after the signal handlers are in place.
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
            # Repeat the call, in case a second interrupt cut the first one short.
            interrupts.ignore_further()
            if not interrupts.is_cause_of(error):
                raise
            interrupts.report()
            # The end of this block frees the traceback, and so the coroutines that never started.
            if owns_process:
                interrupts.silence_shutdown()
        else:
            if status != interrupts.INTERRUPTED:
                return status
            if owns_process:
                interrupts.silence_shutdown()
    try:
        sys.stdout.flush()
    except OSError:  # Ctrl-C may also have killed the process that reads the pipe.
        _abandon_stdout()
    return interrupts.exit_status()


def run(words: list[str]) -> int:
    """Run a command, and report any failure other than an interrupt."""
    with interrupts.deferred():
        if not os.environ.get("KVNODE_DEBUG"):
            # gRPC's log lines add nothing to the CLI's own error message.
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
        return errors.print_error(error, words)


def _open_streams() -> None:
    """Make printing safe even with closed standard streams or a limited locale."""
    # A closed stream's descriptor would be reused by the next file or socket, which would then
    # receive the output.
    while (opened := os.open(os.devnull, os.O_RDWR)) <= _STDERR:
        os.set_inheritable(opened, True)
    os.close(opened)
    # sys.stdin stays None, so that closed input is not mistaken for an empty value.
    sys.stdout = sys.stdout or os.fdopen(_STDOUT, "w")
    sys.stderr = sys.stderr or os.fdopen(_STDERR, "w")
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")


def _closed(status: int) -> int:
    """Flush now, so that a broken pipe is handled here and not at interpreter exit."""
    sys.stdout.flush()
    return status


def _abandon_stdout() -> None:
    """Redirect stdout to /dev/null, so that the final flush at exit cannot fail."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, sys.stdout.fileno())
    os.close(nowhere)
