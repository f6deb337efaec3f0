"""`kvnode chaos`: a load on a new local cluster while faults happen to it, and a verdict.

Decides which faults a run has, and how it ends: 0 if its history is sound and complete, and the
faults that were asked for have happened; 1 if not. Laws: nothing is started before all that was
asked for makes sense; unless --hard says so, no more happens at once than the quorums survive; the
same seed makes the same faults; the history holds all that was answered, also of a run that was cut
short; SIGTERM and SIGHUP end it as Ctrl-C does, and no process or folder is left, however it ends,
but of a run that was not sound the cluster's folder is, and the verdict says where.
Held by tests/unit/cli/load/test_chaos.py and tests/cluster/test_chaos.py. Leaves out the kit itself
(kvclient.testing) and how it looks (kvnode/cli/load/chaos_view.py). For people: docs/chaos.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

from kvclient.testing import history
from kvclient.testing.cluster import Cluster
from kvclient.testing.files import HISTORY, KitError
from kvclient.testing.history import Recorder
from kvclient.testing.run import Outcome, judged, run
from kvclient.testing.schedule import (
    CHANGES,
    KINDS,
    NEWCOMERS,
    Fault,
    by_chance,
    excess,
    parse,
)
from kvclient.testing.workloads import KEYSPACES, WORKLOADS, Load, Tally
from kvnode.cli import interrupts
from kvnode.cli.arguments import Arguments
from kvnode.cli.errors import FAILED, UsageError, nearest
from kvnode.cli.load.chaos_view import Left, View, show_outcome, show_verdict, view

DEFAULT_FAULTS = ("kill", "pause", "wipe", "isolate", "cut", "halves", "slow", "slow-disk", "skew")
_N = 3
"""Replicas of a key, in a cluster that has so many nodes."""
_TICK_S = 0.25


@dataclass(frozen=True, slots=True)
class Plan:
    """What a run is to be."""

    ids: tuple[str, ...]
    load: Load
    faults: tuple[Fault, ...]
    is_exact: bool = False
    """The faults were named one by one."""

    def is_tried(self, outcome: Outcome) -> bool:
        """Return whether enough happened for a verdict: all that was named, or any of chance."""
        return not outcome.missed or (not self.is_exact and bool(outcome.faults))


def chaos(arguments: Arguments) -> int:
    """Run a load under faults, or judge a history; return 0 if it is sound."""
    if arguments.judge is not None:
        return _judge(arguments.judge)
    plan = planned(arguments)
    interrupts.run_in_foreground()
    with (
        # Opened before anything starts: it may be nowhere to write to.
        _lines(arguments.history) if arguments.history else nullcontext() as named,
        view(plan.ids, plan.load, plan.faults) as shown,
    ):
        outcome, left = _run(arguments, plan, named, shown)
    is_tried = plan.is_tried(outcome)
    show_outcome(outcome, plan.load, is_tried=is_tried, left=left)
    return 0 if outcome.is_sound and is_tried else FAILED


def _judge(path: Path) -> int:
    with path.open() as lines:
        verdict = judged(history.read(lines))
    show_verdict(verdict)
    return 0 if verdict.is_sound and verdict.is_complete else FAILED


# ---- what is to happen -----------------------------------------------------------------------


def planned(arguments: Arguments) -> Plan:
    """Return what the flags ask for.

    Raises: UsageError, KitError for a schedule that cannot be, OSError for one that cannot be read.
    """
    ids = tuple(f"n{number}" for number in range(1, arguments.nodes + 1))
    _refuse_unknown(arguments.workload, tuple(WORKLOADS), "workload")
    seed = secrets.randbits(32) if arguments.seed is None else arguments.seed
    load = Load(
        workloads=arguments.workload,
        seconds=arguments.seconds,
        rate=arguments.rate,
        workers=max(arguments.workers, len(arguments.workload)),
        seed=seed,
        timeout_s=arguments.timeout,
        is_strict=arguments.strict,
    )
    faults = tuple(_schedule(arguments, ids, seed))
    return Plan(ids, load, faults, is_exact=arguments.schedule is not None)


def _schedule(arguments: Arguments, ids: tuple[str, ...], seed: int) -> list[Fault]:
    if arguments.schedule is not None:
        if arguments.faults is not None:
            raise UsageError("--schedule names the faults and --faults too: give one of them")
        faults = parse(arguments.schedule.read_text(), ids)
        _refuse_late(faults, arguments.seconds)
    else:
        faults = _by_chance(arguments, ids, seed)
    replicas = min(_N, len(ids))
    too_much = excess(faults, missing=replicas - (replicas // 2 + 1))
    if too_much is not None and not arguments.hard:
        raise UsageError(too_much)
    return faults


def _refuse_late(faults: Sequence[Fault], seconds: float) -> None:
    last = faults[-1]  # they are in order
    if last.at_s >= seconds:
        ends = math.ceil(max(fault.end_s for fault in faults))
        raise UsageError(
            f"{last} at {last.at_s:g} s would never begin: the load lasts {seconds:g} s; "
            f"--seconds {ends} lasts as long as the schedule"
        )


def _by_chance(arguments: Arguments, ids: Sequence[str], seed: int) -> list[Fault]:
    kinds = DEFAULT_FAULTS if arguments.faults is None else arguments.faults
    _refuse_unknown(kinds, KINDS, "fault")
    try:
        faults = by_chance(
            seed,
            ids,
            kinds=kinds,
            seconds=arguments.seconds,
            every_s=arguments.every,
            for_s=arguments.lasting,
            is_hard=arguments.hard,
        )
    except (KitError, ValueError) as error:
        raise UsageError(str(error)) from error
    if arguments.faults is not None and not faults:
        raise UsageError(f"no fault fits into {arguments.seconds:g} s: give more --seconds")
    return faults


def _refuse_unknown(words: Sequence[str], known: Sequence[str], what: str) -> None:
    for word in words:
        if word not in known:
            hint = nearest(word, known) or f": there are {', '.join(known)}"
            raise UsageError(f"no {what} {word!r}{hint}")


# ---- the run ---------------------------------------------------------------------------------


@contextmanager
def _lines(path: Path) -> Iterator[TextIO]:
    # By lines, which costs 4 us each: who is killed leaves whole ones, up to the last.
    with path.open("w", buffering=1, encoding="utf-8") as lines:
        yield lines


def _run(
    arguments: Arguments, plan: Plan, named: TextIO | None, shown: View
) -> tuple[Outcome, Left | None]:
    """Return what became of the run, and where to look if that was not sound."""
    more = NEWCOMERS if any(fault.kind in CHANGES for fault in plan.faults) else 0
    with (
        Cluster(
            len(plan.ids),
            directory=arguments.data,
            settings=KEYSPACES,
            newcomers=more,
            is_secured=arguments.secured,
        ) as cluster,
        nullcontext(named) if named else _lines(cluster.directory / HISTORY) as lines,
    ):
        try:
            outcome = asyncio.run(_watched(cluster, plan, Recorder(lines), shown))
        except KitError as error:  # as when a node has ended by itself
            cluster.keep()
            raise KitError(f"{error}; logs and history are kept in {cluster.directory}") from error
        if outcome.is_sound:
            return outcome, None
        cluster.keep()
        logs = [cluster.node(name).log for name in (*plan.ids, *cluster.newcomers)]
        return outcome, Left(Path(lines.name), [log for log in logs if log.exists()])


async def _watched(cluster: Cluster, plan: Plan, recorder: Recorder, shown: View) -> Outcome:
    tally = Tally()
    watching = asyncio.create_task(_watch(shown, tally))
    try:
        return await run(
            cluster,
            plan.load,
            plan.faults,
            recorder,
            tally=tally,
            on_event=shown.on_event,
            on_phase=shown.on_phase,
        )
    finally:
        watching.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await watching


async def _watch(shown: View, tally: Tally) -> None:
    while True:
        shown.on_tick(tally)
        await asyncio.sleep(_TICK_S)
