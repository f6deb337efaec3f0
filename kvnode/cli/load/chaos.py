"""`kvnode chaos`: runs a load on a new local cluster, injects faults and checks the history.

The exit status is 0 if the history is consistent and complete and all planned faults were
injected, and 1 otherwise. The test kit is in kvclient.testing.

Invariants:
- All options are validated before anything starts.
- Without --hard, simultaneous faults never exceed what the quorums tolerate.
- The same seed injects the same faults.
- The history contains every response, even if the run is interrupted.
- SIGTERM and SIGHUP act like Ctrl-C, and no process is left running.
- The temporary cluster directory is removed unless the check fails. The output then says where it
  is.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TextIO

from kvclient.testing import history
from kvclient.testing.cluster import Cluster
from kvclient.testing.files import HISTORY, KitError
from kvclient.testing.history import Recorder
from kvclient.testing.run import Outcome, judged, run
from kvclient.testing.schedule import (
    CHANGES,
    CUT_REGION,
    NEWCOMERS,
    Fault,
    by_chance,
    excess,
    kinds_for,
    parse,
)
from kvclient.testing.workloads import KEYSPACES, WORKLOADS, Load, Tally
from kvnode.cli import interrupts
from kvnode.cli.arguments import Arguments
from kvnode.cli.errors import FAILED, UsageError, nearest
from kvnode.cli.load.chaos_view import KeptFiles, View, show_outcome, show_verdict, view

DEFAULT_FAULTS = ("kill", "pause", "wipe", "isolate", "cut", "halves", "slow", "slow-disk", "skew")
_N = 3
"""The replication factor, if the cluster has that many nodes."""
_TICK_S = 0.25


@dataclass(frozen=True, slots=True)
class Plan:
    """The nodes, load and faults of a run."""

    ids: tuple[str, ...]
    load: Load
    faults: tuple[Fault, ...]
    is_exact: bool = False
    """Whether the faults come from a --schedule file rather than being random."""


def chaos(arguments: Arguments) -> int:
    """Run a load under faults, or check a saved history; return 0 if it is consistent."""
    if arguments.judge is not None:
        return _check_saved_history(arguments.judge)
    plan = planned(arguments)
    interrupts.run_in_foreground()
    with (
        # Open the history first, so that an unwritable path fails before the cluster starts.
        _lines(arguments.history) if arguments.history else nullcontext() as named,
        view(plan.ids, plan.load, plan.faults) as shown,
    ):
        outcome, left = _run(arguments, plan, named, shown)
    show_outcome(outcome, plan.load, left=left)
    return 0 if outcome.is_sound and not outcome.missed else FAILED


def _check_saved_history(path: Path) -> int:
    with path.open() as lines:
        verdict = judged(history.read(lines))
    show_verdict(verdict)
    return 0 if verdict.is_sound and verdict.is_complete else FAILED


# ---- planning --------------------------------------------------------------------------------


def planned(arguments: Arguments) -> Plan:
    """Return the run that the options describe.

    Raises:
        UsageError: The options are invalid.
        KitError: The schedule is invalid.
        OSError: The schedule cannot be read.
    """
    if not arguments.regions and (arguments.delay_ms or CUT_REGION in (arguments.faults or ())):
        raise UsageError(f"--delay-ms and the fault {CUT_REGION} need --regions")
    count = sum(arguments.regions.values()) or arguments.nodes
    ids = tuple(f"n{number}" for number in range(1, count + 1))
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
            raise UsageError("--schedule and --faults cannot be combined")
        faults = parse(arguments.schedule.read_text(), ids, tuple(arguments.regions))
        _refuse_late(faults, arguments.seconds)
        # The load waits for the schedule, so a fault that is meant to outlast it is shortened.
        faults = [
            replace(one, for_s=min(one.for_s, arguments.seconds - one.at_s)) for one in faults
        ]
    else:
        faults = _random_faults(arguments, ids, seed)
    replicas = min(_N, len(ids), *arguments.regions.values())
    too_much = excess(faults, missing=replicas - (replicas // 2 + 1))
    if too_much is not None and not arguments.hard:
        raise UsageError(too_much)
    return faults


def _refuse_late(faults: Sequence[Fault], seconds: float) -> None:
    last = faults[-1]  # The faults are sorted by time.
    if last.at_s >= seconds:
        ends = math.ceil(max(fault.end_s for fault in faults))
        raise UsageError(
            f"{last} at {last.at_s:g} s would never start, because the load lasts {seconds:g} "
            f"s; pass --seconds {ends} to cover the schedule"
        )


def _random_faults(arguments: Arguments, ids: Sequence[str], seed: int) -> list[Fault]:
    regions = tuple(arguments.regions)
    usual = (*DEFAULT_FAULTS, CUT_REGION) if regions else DEFAULT_FAULTS
    kinds = usual if arguments.faults is None else arguments.faults
    if regions and (changes := [kind for kind in kinds if kind in CHANGES]):
        raise UsageError(f"the cluster change {changes[0]} cannot be combined with --regions")
    _refuse_unknown(kinds, kinds_for(regions), "fault")
    try:
        faults = by_chance(
            seed,
            ids,
            kinds=kinds,
            seconds=arguments.seconds,
            every_s=arguments.every,
            for_s=arguments.lasting,
            is_hard=arguments.hard,
            regions=regions,
        )
    except (KitError, ValueError) as error:
        raise UsageError(str(error)) from error
    if arguments.faults is not None and not faults:
        raise UsageError(f"no fault fits into {arguments.seconds:g} s: increase --seconds")
    return faults


def _refuse_unknown(words: Sequence[str], known: Sequence[str], what: str) -> None:
    for word in words:
        if word not in known:
            hint = nearest(word, known) or f": choose from {', '.join(known)}"
            raise UsageError(f"unknown {what} {word!r}{hint}")


# ---- the run ---------------------------------------------------------------------------------


@contextmanager
def _lines(path: Path) -> Iterator[TextIO]:
    # Line buffering costs 4 us per line, and leaves complete lines if the process is killed.
    with path.open("w", buffering=1, encoding="utf-8") as lines:
        yield lines


def _run(
    arguments: Arguments, plan: Plan, named: TextIO | None, shown: View
) -> tuple[Outcome, KeptFiles | None]:
    """Run the load and faults on a new cluster. Return the outcome, and the files to inspect if the
    check failed.
    """
    more = NEWCOMERS if any(fault.kind in CHANGES for fault in plan.faults) else 0
    with (
        Cluster(
            len(plan.ids),
            directory=arguments.data,
            settings=KEYSPACES,
            newcomers=more,
            is_secured=arguments.secured,
            regions=arguments.regions,
            delay_ms=arguments.delay_ms,
        ) as cluster,
        nullcontext(named) if named else _lines(cluster.directory / HISTORY) as lines,
    ):
        try:
            outcome = asyncio.run(_watched(cluster, plan, Recorder(lines), shown))
        except KitError as error:  # For example, a node exited unexpectedly.
            cluster.keep()
            raise KitError(f"{error}; logs and history are kept in {cluster.directory}") from error
        if outcome.is_sound:
            return outcome, None
        cluster.keep()
        logs = [cluster.node(name).log for name in (*plan.ids, *cluster.newcomers)]
        return outcome, KeptFiles(Path(lines.name), [log for log in logs if log.exists()])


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
            extends_load=True,
            retries_skipped=not plan.is_exact,
        )
    finally:
        watching.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await watching


async def _watch(shown: View, tally: Tally) -> None:
    while True:
        shown.on_tick(tally)
        await asyncio.sleep(_TICK_S)
