"""`kvnode transfers`: shows, pauses, resumes and cancels rebalancing.

Rebalancing continues whether or not a command is watching it. Progress goes to standard error, and
names the nodes that are blocking it.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict

import kvclient
from kvclient._admin import outcomes
from kvclient._admin.transfers import FILLING, WAITING
from kvnode.cli import interrupts, terminal, unconfirmed
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.cluster import config_file, target
from kvnode.cli.cluster.job_warnings import warning_of_failed_jobs
from kvnode.cli.errors import CommandError
from kvproto import kv_pb2

POLL_S = 0.25
_MOST_POLL_S = 1.0
LINE_EVERY_S = 5.0
_ROWS_MAX = 20
_IDLE = "no rebalancing in progress"
_DONE = {
    "pause": "paused: no further partition transfers will start",
    "resume": "resumed: partition transfers continue",
}

ShowProgress = Callable[[kvclient.Transfers], None]


def transfers(arguments: Arguments) -> int:
    """Show the partition transfers, or wait for, pause, resume or cancel them."""
    with target.client(arguments) as client:
        if arguments.order == "cancel":
            _cancel(client, arguments)
            return 0
        if arguments.order:
            expect_change(arguments, "transfers")
            result = client.change(f"transfers --{arguments.order}")
            print(_DONE[arguments.order])
            unconfirmed.report(result)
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


def _cancel(client: kvclient.Client, arguments: Arguments) -> None:
    """Cancel rebalancing, and report whether that had any effect, and what continues."""
    before = client.transfers()
    if before.is_over:
        print(f"nothing to cancel: {_IDLE}")
        return
    expect_change(arguments, "transfers")
    result = client.change("transfers --cancel")
    left = client.transfers()
    stages = {each.stage for each in before.partitions} | {each.stage for each in before.altering}
    if before.regions or stages & {WAITING, FILLING}:
        print("cancelled: unfinished partition transfers are discarded")
    else:
        print("nothing to cancel: all partition replicas have already been copied")
    unconfirmed.report(result)
    if not left.is_over:
        print(f"still in progress: {left}", *left.waits, sep="\n")


def expect_change(arguments: Arguments, check: str) -> None:
    """Set the message to print if the command is interrupted from now on: the change may have been
    made, and `check` is the command to find out.
    """
    shows = command_line(check, arguments.data)
    interrupts.set_outcome(f"the change may or may not have been made; check with `{shows}`")


def await_all(
    client: kvclient.Client, arguments: Arguments, wanted: Sequence[kv_pb2.Change] = ()
) -> None:
    """Wait until rebalancing has finished, and show its progress.

    Args:
        client: A client of the cluster.
        arguments: The command's arguments.
        wanted: The changes that the command made. Defaults to those that are in progress.

    Raises:
        CommandError: Rebalancing ended without completing the changes.
    """
    shows = command_line("transfers --watch", arguments.data)
    interrupts.set_outcome(
        f"the nodes continue to move data for all accepted changes; `{shows}` shows the progress"
    )
    began, first = time.monotonic(), client.transfers()
    if not first.is_over:
        _watch(client, first, arguments)
        config_file.update(arguments)
    took, moved = terminal.seconds(time.monotonic() - began), _moved(first, client.topology)
    problems = outcomes.unmet(wanted or _changes_in_progress(first), client.topology)
    if not problems and (moved < first.copies or outcomes.redistributes(wanted)):
        problems = _misplaced(client, arguments, outcomes.finishing_change(wanted))
    if first.copies:
        part = f"{moved:,} of " if moved < first.copies else ""
        print(f"moved {part}{terminal.count(first.copies, 'partition replica')} in {took}")
    elif not problems:
        print(_IDLE if first.is_over else f"done in {took}")
    require_complete(problems)


def require_complete(problems: Sequence[str]) -> None:
    """Raise CommandError if the cluster differs from a requested change in any of these ways."""
    if problems:
        raise CommandError(f"{outcomes.INCOMPLETE}: {'; '.join(problems)}")


def _watch(client: kvclient.Client, found: kvclient.Transfers, arguments: Arguments) -> None:
    pause_s = POLL_S
    with _progress_display(found.copies) as show_progress, warning_of_failed_jobs(arguments):
        while not found.is_over:
            show_progress(found)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _MOST_POLL_S)
            found = client.transfers()


def _moved(planned: kvclient.Transfers, known: kvclient.Topology) -> int:
    """Return how many of the replicas that were to move are now on the planned node."""
    numbers = {member.id: member.number for member in known.members}
    return sum(
        node in numbers and numbers[node] in known.walks[each.partition]
        for each in planned.partitions
        for node in each.newcomers
    )


def _changes_in_progress(found: kvclient.Transfers) -> list[kv_pb2.Change]:
    changes = [kv_pb2.Change(add_node=kv_pb2.Member(id=node)) for node in found.joining]
    changes += (kv_pb2.Change(remove_node=kv_pb2.NodeLeaves(node=node)) for node in found.leaving)
    # A change of regions alters the keyspaces in several steps, so only its nodes are compared.
    for each in () if found.regions else found.altering:
        n, r, w = each.after
        settings = kv_pb2.KeyspaceSettings(name=each.keyspace, n=n, r=r, w=w)
        changes.append(kv_pb2.Change(alter_keyspace=settings))
    return changes


def _misplaced(client: kvclient.Client, arguments: Arguments, finish: str) -> list[str]:
    """Describe the replicas that a cancelled rebalancing has left behind, if there are any."""
    try:
        left = client.plan(finish)
    except (kvclient.PermissionDenied, kvclient.InvalidRequest) as error:
        return [f"the remaining moves cannot be planned: {error}"]
    # The plan also counts the moves of a change that somebody has made since.
    if not left.copies or not client.transfers().is_over:
        return []
    resume = command_line(finish, arguments.data)
    return [f"{terminal.count(left.copies, 'partition replica')} did not move; run `{resume}`"]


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
    if not found.is_over:
        print(found)
    elif found.is_paused:
        print(f"{_IDLE}; transfers are paused until `kvnode transfers --resume`")
    else:
        print(_IDLE)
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
