"""`kvnode repair`: starts a full anti-entropy repair on every node and shows its progress.

The nodes compare their replicas at their own rate limit, and continue whether or not the command is
watching. Running the command again resumes an interrupted repair. The exit status is 0 only if
every pair of replicas was compared, and no key has been lost on all of its replicas.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from kvnode.cli import admin_rpc, interrupts, terminal
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.cluster import target
from kvnode.cli.cluster.job_warnings import warning_of_failed_jobs
from kvnode.cli.errors import CommandError, UsageError
from kvnode.cli.repair.losses import require_no_losses
from kvproto import kv_pb2

if TYPE_CHECKING:
    from rich.progress import Progress as Bar

POLL_S = 0.25
LINE_EVERY_S = 5.0
RECONNECT_WAIT_S = 5.0
"""Seconds to wait for two nodes that cannot reach each other, since a broken connection often
recovers quickly.
"""
RESPONSE_WAIT_S = 10.0
"""Seconds to wait for a node that is slow, but that its peers do not report as down."""
_ROWS_MAX = 20

Answers = Mapping[str, "kv_pb2.Repair | None"]
"""The repair state of each node, or None for a node that did not respond."""
Show = Callable[["RepairProgress"], None]


class _Message(Protocol):
    def SerializeToString(self) -> bytes: ...  # noqa: N802 (protobuf's name)


@dataclass(frozen=True, slots=True)
class RepairProgress:
    """The combined repair progress of all nodes."""

    lines: tuple[tuple[str, kv_pb2.RepairLine], ...]
    """Each comparison of a partition between two replicas, with the id of the node that performs
    it.
    """
    unresponsive: tuple[str, ...]
    states: Mapping[str, str]
    blocked: Mapping[str, str]
    """The nodes that respond but cannot use their store, each with the reason."""

    @classmethod
    def of(cls, answers: Answers) -> RepairProgress:
        """Combine the responses of the nodes."""
        responses = {node: answer for node, answer in answers.items() if answer is not None}
        return cls(
            tuple((node, line) for node, answer in responses.items() for line in answer.lines),
            tuple(node for node in answers if node not in responses),
            {node: answer.state for node, answer in responses.items()},
            {node: answer.why_blocked for node, answer in responses.items() if answer.why_blocked},
        )

    @property
    def feasible(self) -> list[tuple[str, kv_pb2.RepairLine]]:
        """The unfinished comparisons in which neither node is unresponsive or blocked."""
        absent = {*self.unresponsive, *self.blocked}
        return [(node, line) for node, line in self.left if absent.isdisjoint((node, line.peer))]

    @property
    def left(self) -> list[tuple[str, kv_pb2.RepairLine]]:
        """The comparisons that have not finished."""
        return [(node, line) for node, line in self.lines if line.state != "done"]

    @property
    def done(self) -> int:
        """The number of replica pairs that have been compared and now agree."""
        return len(self.lines) - len(self.left)

    @property
    def is_over(self) -> bool:
        """Whether every remaining comparison is cancelled or blocked by an unreachable node."""
        return not any(
            self.states[node] == "running" and line.state != "unreached"
            for node, line in self.feasible
        )

    @property
    def apart(self) -> list[str]:
        """The pairs of nodes that respond to the CLI but cannot reach each other."""
        pairs = {
            " and ".join(sorted((node, line.peer)))
            for node, line in self.feasible
            if line.state == "unreached"
        }
        return sorted(pairs)

    def total(self, column: str) -> int:
        """Return the sum of one field over all comparisons."""
        return sum(getattr(line, column) for _, line in self.lines)


def repair(arguments: Arguments) -> int:
    """Start a repair and show its progress, or watch or cancel the running one."""
    known = target.topology(arguments)
    for number in arguments.partition:
        if number >= known.partitions:
            raise UsageError(f"--partition must be between 0 and {known.partitions - 1:,}")
    members = {member.address: member.id for member in known.members}
    watch = f"`{command_line('repair --watch', arguments.data)}` shows its state"
    if arguments.cancel:
        interrupts.set_outcome(f"the repair may not have been cancelled on every node; {watch}")
        return _cancel(known.cluster_id, members)
    if not arguments.watch:
        interrupts.set_outcome(f"the repair may not have started on every node; {watch}")
    began = time.monotonic()
    start = kv_pb2.StartRepairRequest(partitions=sorted(set(arguments.partition)))
    answers = _call_members(
        known.cluster_id, members, "GetRepair" if arguments.watch else "StartRepair", start
    )
    if arguments.watch and all(one is None or one.state == "none" for one in answers.values()):
        raise CommandError("no repair is running: `kvnode repair` starts one")
    interrupts.set_outcome(f"the repair continues on the nodes; {watch}")
    with (
        _progress_display(len(RepairProgress.of(answers).lines)) as show,
        warning_of_failed_jobs(arguments),
    ):
        view = _watched(
            known.cluster_id, members, answers, show, None if arguments.watch else start
        )
    _report(view, time.monotonic() - began, arguments)
    require_no_losses(known, arguments.partition or range(known.partitions))
    return 0


def _watched(
    cluster_id: bytes,
    members: dict[str, str],
    answers: Answers,
    show: Show,
    start: kv_pb2.StartRepairRequest | None,
) -> RepairProgress:
    """Poll until the repair ends. Start it again on any node that has restarted."""
    linked_at = time.monotonic()
    while True:
        view = RepairProgress.of(answers)
        show(view)
        fresh = [a for a, node in members.items() if start and view.states.get(node) == "none"]
        if not view.apart:
            linked_at = time.monotonic()
        is_apart = time.monotonic() > linked_at + RECONNECT_WAIT_S
        if view.is_over and not fresh and (is_apart or not view.apart):
            return view
        time.sleep(POLL_S)
        if start and fresh:
            _call_members(
                cluster_id, {address: members[address] for address in fresh}, "StartRepair", start
            )
        answers = _call_members(cluster_id, members, "GetRepair", kv_pb2.GetRepairRequest())


def _cancel(cluster_id: bytes, members: dict[str, str]) -> int:
    answers = _call_members(cluster_id, members, "CancelRepair", kv_pb2.CancelRepairRequest())
    view = RepairProgress.of(answers)
    broken = [node for node, state in view.states.items() if state == "cancelled"]
    if not broken:
        print("nothing to cancel: no repair is running")
    else:
        print(f"repair cancelled after {view.done:,} of {len(view.lines):,} replica comparisons")
    if view.unresponsive:
        raise CommandError(f"no response from {', '.join(view.unresponsive)}")
    return 0


def _call_members(
    cluster_id: bytes, members: dict[str, str], method: str, request: _Message
) -> Answers:
    answers = admin_rpc.call_all(
        members, method, request, kv_pb2.Repair.FromString,
        timeout_s=RESPONSE_WAIT_S, cluster_id=cluster_id, skips_down=True,
    )  # fmt: skip
    responses = {members[address]: answer for address, answer in answers.items()}
    return {node: None if isinstance(one, str) else one for node, one in responses.items()}


# ---- output ----------------------------------------------------------------------------------


def _report(view: RepairProgress, took_s: float, arguments: Arguments) -> None:
    """Print the result. Raises: CommandError, unless every comparison finished."""
    _show_lines(view)
    found = f"{terminal.count(view.total('differing'), 'key')} differed"
    took = terminal.seconds(took_s)
    print(f"{_progress(view)} in {took}: {found}, {view.total('mended'):,} repaired")
    if "cancelled" in view.states.values():
        raise CommandError(
            f"the repair was cancelled: `{command_line('repair', arguments.data)}` resumes it"
        )
    if view.unresponsive:
        names = ", ".join(view.unresponsive)
        raise CommandError(
            f"no response from {names}; the repair of its replicas continues when it is back"
        )
    if view.blocked and view.left:
        names = ", ".join(f"{node} ({why})" for node, why in view.blocked.items())
        raise CommandError(
            f"cannot compare the replicas of {names}; their repair continues when that is resolved"
        )
    if view.apart:
        names = ", ".join(view.apart)
        raise CommandError(
            f"{names} cannot reach each other; their replicas are compared when they reconnect"
        )


def _progress(view: RepairProgress) -> str:
    pairs = terminal.count(len(view.lines), "replica pair", "replica pairs")
    return f"compared {view.done:,} of {pairs}"


def _show_lines(view: RepairProgress) -> None:
    """Print the comparisons that found differences or have not finished."""
    notable = [(node, line) for node, line in view.lines if line.differing or line.state != "done"]
    notable.sort(key=lambda entry: (entry[1].partition, entry[0], entry[1].peer))
    shown = notable[:_ROWS_MAX] if terminal.is_terminal() else notable
    rows = [
        [str(line.partition), f"{node}, {line.peer}", line.state, f"{line.differing:,}",
         f"{line.mended:,}"]
        for node, line in shown
    ]  # fmt: skip
    if rows:
        columns = ("partition", "between", "state", "differing", "mended")
        terminal.table(
            columns, rows, right="partition,differing,mended", headings={"mended": "repaired"}
        )
    if len(notable) > len(shown):
        print(f"and {len(notable) - len(shown):,} more")


@contextmanager
def _progress_display(pairs: int) -> Iterator[Show]:
    """Show progress as a bar on a terminal, and as periodic lines otherwise."""
    if not terminal.is_terminal(sys.stderr):
        yield Lines()
        return
    with _bar() as bar:
        task = bar.add_task("comparing", total=pairs, mended="")

        def show(view: RepairProgress) -> None:
            repaired = f"{view.total('mended'):,} of {view.total('differing'):,} repaired"
            bar.update(task, total=len(view.lines), completed=view.done, mended=repaired)

        yield show


class Lines:
    """Prints progress as periodic lines, for logs and pipes."""

    def __init__(self, *, every_s: float = LINE_EVERY_S) -> None:
        self._every_s = every_s
        self._next = time.monotonic() + every_s

    def __call__(self, view: RepairProgress) -> None:
        """Print a line if the interval has passed."""
        if (now := time.monotonic()) >= self._next:
            self._next = now + self._every_s
            text = f"{_progress(view)}, {view.total('mended'):,} keys repaired"
            print(text, file=sys.stderr, flush=True)


def _bar() -> Bar:
    from rich import progress  # noqa: PLC0415 (slow import, only needed on a terminal)

    return progress.Progress(
        progress.TextColumn("{task.description}"),
        progress.BarColumn(),
        progress.MofNCompleteColumn(),
        progress.TextColumn("{task.fields[mended]}"),
        progress.TimeElapsedColumn(),
        console=terminal.console(stderr=True),
        transient=True,
    )
