"""`kvnode transfers`: shows, pauses, resumes and cancels rebalancing.

Rebalancing continues whether or not a command is watching it. Progress goes to standard error, and
names the nodes that are blocking it.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict

import kvclient
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.cluster import config_file, target
from kvnode.cli.cluster.job_warnings import warning_of_failed_jobs

POLL_S = 0.25
_MOST_POLL_S = 1.0
LINE_EVERY_S = 5.0
_ROWS_MAX = 20
_IDLE = "no rebalancing in progress"
_DONE = {
    "pause": "paused: no further partition transfers will start",
    "resume": "resumed: partition transfers continue",
    "cancel": "cancelled: unfinished partition transfers are discarded",
}

ShowProgress = Callable[[kvclient.Transfers], None]


def transfers(arguments: Arguments) -> int:
    """Show the partition transfers, or wait for, pause, resume or cancel them."""
    with target.client(arguments) as client:
        if arguments.order == "cancel" and client.transfers().is_over:
            print("nothing to cancel: no rebalancing in progress")
            return 0
        if arguments.order:
            expect_change(arguments, "transfers")
            client.change(f"transfers --{arguments.order}")
            print(_DONE[arguments.order])
            return 0
        if arguments.watch:
            await_all(client, arguments)
            return 0
        found = client.transfers()
    if arguments.json:
        print(json.dumps(asdict(found), indent=2))
        return 0
    _show(found)
    if found.is_over:
        # Update cluster.toml now, in case the command that changed the members used --detach and
        # did not wait.
        config_file.update(arguments)
    return 0


def expect_change(arguments: Arguments, check: str) -> None:
    """Set the message to print if the command is interrupted from now on: the change may have been
    made, and `check` is the command to find out.
    """
    shows = command_line(check, arguments.data)
    interrupts.set_outcome(f"the change may or may not have been made; check with `{shows}`")


def await_all(client: kvclient.Client, arguments: Arguments) -> None:
    """Wait until rebalancing has finished, and show its progress."""
    shows = command_line("transfers --watch", arguments.data)
    interrupts.set_outcome(
        f"the nodes continue to move data for all accepted changes; `{shows}` shows the progress"
    )
    began, first = time.monotonic(), client.transfers()
    if first.is_over:
        print(_IDLE)
        return
    found, pause_s = first, POLL_S
    with _progress_display(first.copies) as show_progress, warning_of_failed_jobs(arguments):
        while not found.is_over:
            show_progress(found)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _MOST_POLL_S)
            found = client.transfers()
    copies = terminal.count(first.copies, "partition replica")
    done = f"moved {copies}" if first.copies else "done"
    print(f"{done} in {terminal.seconds(time.monotonic() - began)}")
    config_file.update(arguments)


def _show(found: kvclient.Transfers) -> None:
    shown = found.partitions[:_ROWS_MAX] if terminal.is_terminal() else found.partitions
    rows = [
        [str(each.partition), each.stage, ", ".join(each.owners), ", ".join(each.goal),
         ", ".join(each.newcomers) or "-"]
        for each in shown
    ]  # fmt: skip
    if rows:
        columns = ("partition", "stage", "owners", "goal", "copies to")
        headings = {"owners": "replicas", "goal": "target replicas", "copies to": "receiving"}
        terminal.table(columns, rows, right="partition", headings=headings)
    if len(found.partitions) > len(shown):
        print(f"and {len(found.partitions) - len(shown):,} more")
    print(_IDLE if found.is_over and not found.is_paused else found)
    for line in found.waits:
        print(line)


@contextmanager
def _progress_display(copies: int) -> Iterator[ShowProgress]:
    """Show progress as a bar on a terminal, and as periodic lines otherwise."""
    if not terminal.is_terminal(sys.stderr):
        yield Lines()
        return
    from rich import progress  # noqa: PLC0415 (slow import, only needed on a terminal)

    with progress.Progress(
        progress.TextColumn("moving replicas"),
        progress.BarColumn(),
        progress.MofNCompleteColumn(),
        progress.TimeElapsedColumn(),
        progress.TextColumn("{task.fields[state]}"),
        console=terminal.console(stderr=True),
        transient=True,
    ) as bar:
        task, stall = bar.add_task("", total=copies, state=""), StallDetector()
        yield lambda found: bar.update(
            task, completed=max(0, copies - found.copies), state=stall.why(found)
        )


class StallDetector:
    """Detects that rebalancing has made no progress for a while, and reports the cause."""

    def __init__(self, *, after_s: float = LINE_EVERY_S) -> None:
        self._after_s = after_s
        self._left, self._since = -1, 0.0

    def why(self, found: kvclient.Transfers) -> str:
        """Return what rebalancing is waiting for, or "" if it is making progress."""
        now = time.monotonic()
        if found.copies != self._left:
            self._left, self._since = found.copies, now
        return _state(found) if now - self._since >= self._after_s else ""


class Lines:
    """Prints progress as periodic lines, for logs and pipes."""

    def __init__(self, *, every_s: float = LINE_EVERY_S) -> None:
        self._every_s = every_s
        self._next = time.monotonic() + every_s

    def __call__(self, found: kvclient.Transfers) -> None:
        """Print a line if the interval has passed."""
        if (now := time.monotonic()) >= self._next:
            self._next = now + self._every_s
            copies = terminal.count(found.copies, "partition replica")
            print(f"{copies} left to move: {_state(found)}", file=sys.stderr, flush=True)


def _state(found: kvclient.Transfers) -> str:
    """Return one line that says what blocks rebalancing, or else summarises its state."""
    waits = [*found.waits]
    if len(waits) > 3:
        waits[2:] = [f"and {len(waits) - 2:,} more (see `kvnode transfers`)"]
    return "; ".join(waits) or str(found)
