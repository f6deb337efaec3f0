"""`transfers`: what is on its way to other nodes, and orders to those that move it.

Decides what is shown while one waits. Laws: copies move whether or not anyone watches; who holds
them up is named; progress goes to stderr. Held by tests/unit/cli/changes/test_transfers.py.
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
from kvnode.cli.arguments import Arguments, spelled
from kvnode.cli.cluster import description, target
from kvnode.cli.cluster.job_warnings import warning_of_failed_jobs

POLL_S = 0.25
_MOST_POLL_S = 1.0
LINE_EVERY_S = 5.0
_ROWS_MAX = 20
_DONE = {
    "pause": "paused: no further partition begins to move",
    "resume": "partitions begin to move again",
    "cancel": "cancelled: copies that were under way are given up",
}

Tell = Callable[[kvclient.Transfers], None]


def transfers(arguments: Arguments) -> int:
    """Show what moves; or wait for it, or have it paused, resumed or cancelled."""
    with target.client(arguments) as client:
        if arguments.order == "cancel" and client.transfers().is_over:
            print("nothing to cancel: nothing moves")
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
        description.keep(arguments)  # nobody may have watched who came and went
    return 0


def expect_change(arguments: Arguments, check: str) -> None:
    """Note that a change is about to be requested, whose result the command `check` shows."""
    shows = spelled(check, arguments.data)
    interrupts.set_outcome(f"the change may or may not have been made; check with `{shows}`")


def await_all(client: kvclient.Client, arguments: Arguments) -> None:
    """Return once all is where it is to be."""
    shows = spelled("transfers --watch", arguments.data)
    interrupts.set_outcome(
        f"the nodes continue to move data for all accepted changes; `{shows}` shows the progress"
    )
    began, first = time.monotonic(), client.transfers()
    if first.is_over:
        print("nothing moves")
        return
    found, pause_s = first, POLL_S
    with _shown(first.copies) as tell, warning_of_failed_jobs(arguments):
        while not found.is_over:
            tell(found)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _MOST_POLL_S)
            found = client.transfers()
    copies = terminal.count(first.copies, "copy", "copies")
    done = f"moved {copies} of partitions" if first.copies else "done"
    print(f"{done} in {terminal.seconds(time.monotonic() - began)}")
    description.keep(arguments)


def _show(found: kvclient.Transfers) -> None:
    shown = found.partitions[:_ROWS_MAX] if terminal.is_terminal() else found.partitions
    rows = [
        [str(each.partition), each.stage, ", ".join(each.owners), ", ".join(each.goal),
         ", ".join(each.newcomers) or "-"]
        for each in shown
    ]  # fmt: skip
    if rows:
        columns = ("partition", "stage", "owners", "goal", "copies to")
        terminal.table(columns, rows, right="partition")
    if len(found.partitions) > len(shown):
        print(f"and {len(found.partitions) - len(shown):,} more")
    print(found)
    for line in found.waits:
        print(line)


@contextmanager
def _shown(copies: int) -> Iterator[Tell]:
    """Show progress: a bar on a terminal, else a line now and then."""
    if not terminal.is_terminal(sys.stderr):
        yield Lines()
        return
    from rich import progress  # noqa: PLC0415 (slow: only where it is drawn)

    with progress.Progress(
        progress.TextColumn("moving copies"),
        progress.BarColumn(),
        progress.MofNCompleteColumn(),
        progress.TimeElapsedColumn(),
        progress.TextColumn("{task.fields[state]}"),
        console=terminal.console(stderr=True),
        transient=True,
    ) as bar:
        task, stall = bar.add_task("", total=copies, state=""), Stall()
        yield lambda found: bar.update(
            task, completed=max(0, copies - found.copies), state=stall.why(found)
        )


class Stall:
    """What holds copies up, once none has moved for a while."""

    def __init__(self, *, after_s: float = LINE_EVERY_S) -> None:
        self._after_s = after_s
        self._left, self._since = -1, 0.0

    def why(self, found: kvclient.Transfers) -> str:
        """Return what is waited for; empty: it goes on."""
        now = time.monotonic()
        if found.copies != self._left:
            self._left, self._since = found.copies, now
        return _state(found) if now - self._since >= self._after_s else ""


class Lines:
    """A line of text now and then, for logs and pipes."""

    def __init__(self, *, every_s: float = LINE_EVERY_S) -> None:
        self._every_s = every_s
        self._next = time.monotonic() + every_s

    def __call__(self, found: kvclient.Transfers) -> None:
        """Tell, if it is time."""
        if (now := time.monotonic()) >= self._next:
            self._next = now + self._every_s
            copies = terminal.count(found.copies, "copy", "copies")
            print(f"{copies} left to move: {_state(found)}", file=sys.stderr, flush=True)


def _state(found: kvclient.Transfers) -> str:
    """Say in a line how it stands: who holds it up, if anybody does."""
    return "; ".join(found.waits) or str(found)
