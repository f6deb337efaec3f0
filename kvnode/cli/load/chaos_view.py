"""The output of `kvnode chaos`: faults and load during the run, and then the verdict.

A terminal shows a live table of the nodes and the load. Other output gets one line per fault, a
progress line every few seconds, and the verdict as tab-separated names and values. Text from a
history is escaped.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from kvclient.testing.checks import Finding, Kind, Verdict
from kvclient.testing.nemesis import Event
from kvclient.testing.run import Outcome, Phase
from kvclient.testing.schedule import CHANGES, Fault
from kvclient.testing.workloads import Load, Tally
from kvnode.cli import terminal
from kvproto.text.formatting import printable

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.live import Live

LINE_EVERY_S = 5.0
FINDINGS_SHOWN = 10
_EVENTS_SHOWN = 8
_PHASES: dict[Phase, str] = {
    "load": "under load",
    "overtime": "under load until the remaining faults have ended",
    "undoing": "load finished; undoing cluster changes",
    "converging": "faults ended; waiting for replicas to converge",
    "reading": "reading every key",
}


class View(Protocol):
    """Receives the events of a run in order to display them."""

    def on_event(self, event: Event) -> None:
        """Handle the start or end of a fault."""

    def on_phase(self, phase: Phase) -> None:
        """Handle the start of a new phase of the run."""

    def on_tick(self, tally: Tally) -> None:
        """Handle a periodic update of the load's counters."""


@contextmanager
def view(ids: Sequence[str], load: Load, faults: Sequence[Fault]) -> Iterator[View]:
    """Show a run from its beginning to its end."""
    print(headline(ids, load, faults), flush=True)
    if not terminal.is_terminal():
        yield Lines()
        return
    from rich.live import Live  # noqa: PLC0415 (slow import, only needed on a terminal)

    with Live(console=terminal.console(), refresh_per_second=8, transient=True) as live:
        yield Picture(ids, live)


def headline(ids: Sequence[str], load: Load, faults: Sequence[Fault]) -> str:
    """Return a one-line summary of the planned run, with the seed that reproduces it."""
    what = f"{', '.join(load.workloads)} at up to {load.rate:,.0f} operations per second"
    how_long = f"{terminal.seconds(load.seconds)} and {terminal.count(len(faults), 'fault')}"
    return f"{terminal.count(len(ids), 'node')}, {what}, {how_long}, seed {load.seed}"


class _Clock:
    """Measures the elapsed time and the recent operation rate."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._began = now()
        self._past: deque[tuple[float, int]] = deque(maxlen=8)

    @property
    def elapsed_s(self) -> float:
        return self._now() - self._began

    def rate(self, done: int) -> float:
        """Record the number of completed operations; return the recent rate per second."""
        now = self._now()
        self._past.append((now, done))
        then, before = self._past[0]
        return (done - before) / (now - then) if now > then else 0.0


def load_summary(tally: Tally, rate: float) -> str:
    """Return a one-line summary of the load's progress."""
    return (
        f"{terminal.count(tally.done, 'operation')} ({rate:,.0f}/s), {tally.failed:,} failed, "
        f"worst {tally.worst_ms:,.0f} ms, recent worst {tally.latest_worst_ms:,.0f} ms"
    )


class Lines:
    """Displays a run as plain lines, for logs and pipes."""

    def __init__(
        self, now: Callable[[], float] = time.monotonic, *, every_s: float = LINE_EVERY_S
    ) -> None:
        self._clock = _Clock(now)
        self._every_s = every_s
        self._next_s = every_s

    def on_event(self, event: Event) -> None:
        """Print the start or end of a fault."""
        self._print(f"{event.fault} {event.what}")

    def on_phase(self, phase: Phase) -> None:
        """Print the new phase."""
        self._print(_PHASES[phase])

    def on_tick(self, tally: Tally) -> None:
        """Print the load's progress if the interval has passed."""
        rate = self._clock.rate(tally.done)
        if self._clock.elapsed_s >= self._next_s:
            self._next_s += self._every_s
            self._print(load_summary(tally, rate))
            tally.latest_worst_ms = 0.0

    def _print(self, text: str) -> None:
        print(f"{self._clock.elapsed_s:.1f} s\t{text}", flush=True)


class Picture:
    """Displays a run on a terminal: each node's active faults, recent events and the load."""

    def __init__(
        self, ids: Sequence[str], live: Live, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._ids = ids
        self._live = live
        self._clock = _Clock(now)
        self._active: list[Fault] = []
        self._events: deque[str] = deque(maxlen=_EVENTS_SHOWN)
        self._phase: Phase = "load"
        self._load = ""
        self._since_s = 0.0

    def on_event(self, event: Event) -> None:
        """Show the start or end of a fault."""
        if event.what == "begun":
            self._active.append(event.fault)
        elif event.fault in self._active:
            self._active.remove(event.fault)
        self._events.append(f"{self._clock.elapsed_s:7.1f} s  {event.fault} {event.what}")
        self._live.update(self.drawn())

    def on_phase(self, phase: Phase) -> None:
        """Show the new phase."""
        self._phase = phase
        self._live.update(self.drawn())

    def on_tick(self, tally: Tally) -> None:
        """Show the load's progress."""
        self._load = load_summary(tally, self._clock.rate(tally.done))
        if self._clock.elapsed_s - self._since_s >= LINE_EVERY_S:
            self._since_s = self._clock.elapsed_s
            tally.latest_worst_ms = 0.0
        self._live.update(self.drawn())

    def _style(self, name: str) -> str:
        """Return a node's colour: red during a fault, yellow during a cluster change, else
        green.
        """
        kinds = {each.kind for each in self._active if name in each.nodes or not each.nodes}
        return "red" if kinds - {*CHANGES} else "yellow" if kinds else "green"

    def drawn(self) -> RenderableType:
        """Render the current state of the run for the terminal."""
        from rich.console import Group  # noqa: PLC0415
        from rich.table import Table  # noqa: PLC0415
        from rich.text import Text  # noqa: PLC0415

        nodes = Table.grid(padding=(0, 2))
        joined = {name for each in self._active for name in each.nodes} - {*self._ids}
        for name in (*self._ids, *sorted(joined)):
            faults = [str(each) for each in self._active if name in each.nodes or not each.nodes]
            style = self._style(name)
            nodes.add_row(Text("●", style), Text(name, "bold"), Text(", ".join(faults), style))
        at = f"{self._clock.elapsed_s:7.1f} s  {_PHASES[self._phase]}"
        events = [Text(line, "dim") for line in self._events]
        return Group(nodes, *events, Text(at, "bold"), Text(f"           {self._load}"))


# ---- the verdict -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class KeptFiles:
    """The files that are kept for inspection after a failed check."""

    history: Path
    logs: Sequence[Path]


def show_outcome(outcome: Outcome, load: Load, *, left: KeptFiles | None = None) -> None:
    """Print a run's outcome and the files that were kept."""
    converged = "not in time"
    if outcome.converge_s is not None:
        converged = f"{terminal.seconds(outcome.converge_s)} after the load"
    rows = [
        ("faults", _faults(outcome)),
        *rows_of(outcome.verdict),
        ("converged", converged),
        ("seed", str(load.seed)),
    ]
    if left is not None:
        rows.append(("history", str(left.history)))
        rows += [("log", str(log)) for log in left.logs]
    _show(rows, outcome.verdict, is_tried=not outcome.missed)


def _faults(outcome: Outcome) -> str:
    kinds = Counter(fault.kind for fault in outcome.faults)
    listed = ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items())) or "none"
    planned = len(outcome.faults) + len(outcome.missed)
    return f"{listed}; {len(outcome.missed)} of {planned} never began" if outcome.missed else listed


def show_verdict(verdict: Verdict) -> None:
    """Print the result of checking a history."""
    _show(rows_of(verdict), verdict)


def rows_of(verdict: Verdict) -> list[tuple[str, str]]:
    """Return the result of a consistency check as (name, value) rows for display."""
    errors = ", ".join(f"{count:,} {name}" for name, count in sorted(verdict.errors.items()))
    unread = "all: the run was cut short, or the replicas did not converge"
    if verdict.unread is not None:
        unread = f"{verdict.unread:,}"
    rows = [
        ("operations", f"{verdict.operations:,}"),
        ("failed", f"{verdict.failed:,}" + (f" ({errors})" if errors else "")),
        ("worst latency", f"{verdict.worst_ms:,.0f} ms"),
        ("operations slower than 1 s", f"{verdict.slow:,}"),
        *(("slowest", printable(line.encode())) for line in verdict.slowest),
        *(
            (_plural(kind), f"{verdict.count(kind):,}")
            for kind in Kind
            if kind is not Kind.NOT_LINEARIZABLE
        ),
        ("keys left unread", unread),
    ]
    if verdict.linearizable or verdict.undecided or verdict.count(Kind.NOT_LINEARIZABLE):
        rows += [
            ("failed conditions", f"{verdict.ends['condition_failed']:,}"),
            ("linearizable keys", f"{verdict.linearizable:,}"),
            (_plural(Kind.NOT_LINEARIZABLE), f"{verdict.count(Kind.NOT_LINEARIZABLE):,}"),
            *(("too complex to check", printable(k.encode())) for k in verdict.undecided),
        ]
    return rows


def _plural(kind: Kind) -> str:
    match kind:
        case Kind.UNKNOWN:
            return "values from nowhere"
        case Kind.RESURFACED:
            return "replaced siblings that came back"
        case _:
            return f"{kind.value}s"


def _show(rows: Sequence[tuple[str, str]], verdict: Verdict, *, is_tried: bool = True) -> None:
    judgement = "sound" if verdict.is_complete and is_tried else "NOT COMPLETE"
    if not verdict.is_sound:
        judgement = "NOT SOUND"
    width = max(len(name) for name, _ in rows) + 3 if terminal.is_terminal() else 0
    for name, value in [*rows, ("verdict", judgement)]:
        print(f"{name:<{width}}{value}" if width else f"{name}\t{value}")
    for finding in verdict.findings[:FINDINGS_SHOWN]:
        print(line_of(finding))
        for line in finding.counterexample:
            print(f"  {printable(line.encode())}")
    if (more := len(verdict.findings) - FINDINGS_SHOWN) > 0:
        print(f"and {more:,} more")


def line_of(finding: Finding) -> str:
    """Format a consistency violation as one line."""
    where = f"{finding.keyspace}/{finding.key}"
    text = f"{finding.kind}: {where}, operation {finding.op}: {finding.text}"
    return printable(text.encode())
