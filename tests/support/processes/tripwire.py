"""Runs a `kvnode` command that sends a signal once it has processed a given number of items.

A test that watches a command from outside, and then kills a node or interrupts the command, races
with it: on a fast machine the command has finished by then. Here the command's own progress counter
sends the signal, so the signal arrives in the middle of the work at any speed, while the command's
other requests are in flight.

It works for load, verify, import, export, save, keys, count, backup and restore. A command that
ends before it reaches the given number fails, even if its work succeeded.
"""

from __future__ import annotations

import os
import sys

from kvnode.cli.data.listing import _Output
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
    return (
        sys.executable,
        "-m",
        "tests.support.processes.tripwire",
        str(after),
        str(int(signal)),
        target,
    )


def run(after: str, signal: str, target: str, *words: str) -> int:
    """Run the command `words` with the arguments of `program`, and return its exit status."""
    remaining, file_done, add_key = int(after), Lines.file_done, _Output.add

    def count_down(count: int) -> None:
        nonlocal remaining
        before, remaining = remaining, remaining - count
        if remaining <= 0 < before:
            os.kill(os.getpid() if target == "self" else int(target), int(signal))

    def counting_file_done(lines: Lines, count: int = 1) -> None:
        file_done(lines, count)
        count_down(count)

    def counting_add_key(output: _Output, name: bytes, key_type: str) -> None:
        add_key(output, name, key_type)
        count_down(1)

    Lines.file_done, _Output.add = counting_file_done, counting_add_key
    sys.argv = ["kvnode", *words]
    status = main()
    if remaining > 0:
        sys.exit(f"tripwire: the command ended {remaining} items before the signal was due")
    return status


if __name__ == "__main__":
    sys.exit(run(*sys.argv[1:]))
