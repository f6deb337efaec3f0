"""Runs a load against a cluster under a schedule of faults, and checks the resulting history.

    load and faults --> undo all faults --> convergence --> read every key --> verdict

Topology changes run concurrently with the faults, and rebalancing finishes before the final reads.

Invariants:
- The verdict covers the whole history, including the final reads.
- A cluster that does not converge in time is still read, but missing writes are not reported as
  lost, since they may yet appear. Such a history has no final mark and is not complete.
- A KitError, such as a node that crashed or did not restart, ends the run. The recorder keeps the
  history up to that point.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Literal, TypeAlias

from kvclient._api.async_client import AsyncClient
from kvclient._routing.regions import ANY_REGION
from kvclient.testing.changing import Changer, wait_settled
from kvclient.testing.checks import Verdict, check
from kvclient.testing.cluster import Cluster
from kvclient.testing.converge import Key, wait_converged
from kvclient.testing.drive import drive, read_all
from kvclient.testing.history import DEFAULT, History, Recorder
from kvclient.testing.nemesis import Event, Nemesis
from kvclient.testing.schedule import CHANGES, Fault
from kvclient.testing.workloads import KEPT, STRICT, STRICT_KEPT, Load, Tally

CONVERGE_S = 60.0
_RETRY_PAUSE_S = 1.0

Phase: TypeAlias = Literal["load", "overtime", "undoing", "converging", "reading"]
"""The phases of a run. `undoing` occurs only if topology changes are still in effect after the
load, and `overtime` only if the load is extended.
"""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run.

    Attributes:
        verdict: The result of checking the history.
        converge_s: The seconds from undoing the last fault until the cluster had converged; None if
            it did not converge in time.
        faults: The faults that were injected, in order.
        missed: The scheduled faults that were not injected, because earlier steps delayed them past
            the end of the load or because their node was not up.
    """

    verdict: Verdict
    converge_s: float | None
    faults: tuple[Fault, ...]
    missed: tuple[Fault, ...] = ()

    @property
    def is_sound(self) -> bool:
        """Whether the cluster converged, every key was read and checked, and no violation was
        found.

        This ignores `missed`. Check that too if every fault has to happen.
        """
        return self.verdict.is_sound and self.verdict.is_complete


async def run(
    cluster: Cluster,
    load: Load,
    faults: Sequence[Fault],
    recorder: Recorder,
    *,
    tally: Tally | None = None,
    on_event: Callable[[Event], None] = lambda event: None,
    on_phase: Callable[[Phase], None] = lambda phase: None,
    converge_timeout_s: float = CONVERGE_S,
    extends_load: bool = False,
    retries_skipped: bool = False,
) -> Outcome:
    """Run a load under faults, wait for convergence, read every key, and check the history.

    Args:
        cluster: A running cluster. Its settings should include `workloads.KEYSPACES`.
        load: The workloads and their parameters.
        faults: The schedule of faults and topology changes.
        recorder: Records the history.
        tally: Receives running totals, for a progress display.
        on_event: Called when a fault begins, ends or is skipped.
        on_phase: Called at the start of each phase.
        converge_timeout_s: The maximum time to wait for convergence.
        extends_load: Whether the load continues beyond `load.seconds` until the schedule has ended.
            Slow restarts and topology changes delay a schedule.
        retries_skipped: Whether a fault whose node was not up is injected after all others. If that
            node is a spare one, the first node takes its place.

    Returns:
        The verdict, the time to converge, and the faults that were and were not injected.

    Raises:
        KitError: A fault could not be injected or undone, or a node crashed.
    """
    tally = tally or Tally()
    begun: list[Fault] = []

    def note(event: Event) -> None:
        if event.what == "begun":
            begun.append(event.fault)
        if event.what != "passed over":
            recorder.fault(f"{event.fault} {event.what}")
        on_event(event)

    on_phase("load")
    nemesis = Nemesis(cluster, [each for each in faults if each.kind not in CHANGES], note)
    changer = Changer(cluster, [each for each in faults if each.kind in CHANGES], note)

    planned = Counter(faults)

    async def inject(changing: asyncio.Task[None]) -> None:
        await nemesis.run()
        await asyncio.wait([changing])
        for skipped in (planned - Counter(begun)).elements() if retries_skipped else ():
            nodes = skipped.nodes if skipped.nodes[0] in cluster.ids else cluster.ids[:1]
            again = replace(skipped, at_s=_RETRY_PAUSE_S, nodes=nodes)
            planned[skipped] -= 1
            planned[again] += 1
            await Nemesis(cluster, [again], note).run()

    report_once = cache(on_phase)

    def goes_on() -> bool:
        if is_extended := extends_load and not injecting.done():
            report_once("overtime")
        return is_extended

    try:
        async with asyncio.TaskGroup() as tasks:
            injecting = tasks.create_task(inject(tasks.create_task(changer.run())))
            await drive(cluster.seeds, load, recorder, tally, goes_on=goes_on)
            if changer.is_busy:
                on_phase("undoing")
            injecting.cancel()  # Cancelling the task undoes the active faults.
            changer.finish()  # This reverts the active topology changes.
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from errors
    cluster.refuse_crashed()
    on_phase("converging")
    keys = dict.fromkeys((op.keyspace, load.key_prefix + op.key) for op in recorder.history.ops)
    async with AsyncClient(cluster.seeds, session=False, region=ANY_REGION) as client:
        converge_s = await _converged(client, keys, converge_timeout_s)
    on_phase("reading")
    if converge_s is not None:
        recorder.final()
    await read_all(cluster.seeds, load, recorder, tally)
    cluster.refuse_crashed()
    missed = (planned - Counter(begun)).elements()
    return Outcome(judged(recorder.history), converge_s, tuple(begun), tuple(missed))


async def _converged(client: AsyncClient, keys: Iterable[Key], timeout_s: float) -> float | None:
    """Wait for rebalancing and convergence. Return the seconds taken, or None on timeout."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    if not await wait_settled(client, timeout_s):
        return None
    took_s = await wait_converged(client, keys, max(0.0, began + timeout_s - loop.time()))
    return None if took_s is None else loop.time() - began


def judged(history: History) -> Verdict:
    """Check a history of the standard workloads, with the rules that apply to each of their
    keyspaces.
    """
    # Skip the last-write-wins check after clock skew or a disk wipe. A wiped node counts towards w
    # before it has recovered the old versions that a write must replace.
    kinds = {mark.text.split()[0] for mark in history.faults}
    return check(
        history,
        strict=(STRICT, STRICT_KEPT),
        siblings=(KEPT, STRICT_KEPT),
        timed=() if kinds & {"wipe", "skew"} else (DEFAULT,),
    )
