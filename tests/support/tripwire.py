"""Runs a `kvnode` command that sends a signal once it has processed a given number of items.

A test that watches a command from outside, and then kills a node or interrupts the command, races
with it: on a fast machine the command has finished by then. Here the command's own progress counter
sends the signal, so the signal arrives in the middle of the work at any speed, while the command's
other requests are in flight.

It works for the commands that show progress: load, verify, import, export, save, count, backup and
restore. A command that ends before it reaches the given number fails, even if its work succeeded.
"""

from __future__ import annotations

import os
import sys

from kvnode.cli.main import main
from kvnode.cli.progress import Lines


def program(*, after: int, signal: int, pid: int | None = None) -> tuple[str, ...]:
    """Return the command line that takes the place of `kvnode`.

    Args:
        after: The number of files, rows or keys after which the signal is sent, once.
        signal: The signal to send.
        pid: The process that receives it. The default is the command itself.
    """
    target = "self" if pid is None else str(pid)
    return (sys.executable, "-m", "tests.support.tripwire", str(after), str(int(signal)), target)


def run(after: str, signal: str, target: str, *words: str) -> int:
    """Run the command `words` with the arguments of `program`, and return its exit status."""
    remaining, file_done = int(after), Lines.file_done

    def count_down(lines: Lines, count: int = 1) -> None:
        nonlocal remaining
        file_done(lines, count)
        before, remaining = remaining, remaining - count
        if remaining <= 0 < before:
            os.kill(os.getpid() if target == "self" else int(target), int(signal))

    Lines.file_done = count_down
    sys.argv = ["kvnode", *words]
    status = main()
    if remaining > 0:
        sys.exit(f"tripwire: the command ended {remaining} items before the signal was due")
    return status


if __name__ == "__main__":
    sys.exit(run(*sys.argv[1:]))
