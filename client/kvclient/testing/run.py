"""One run: a load on a cluster while a schedule of faults acts on it, and what it proves.

    load and faults together --> all undone --> convergence --> every key read --> verdict

Changes of the cluster go on beside its faults; at the end no copy moves any more.

Laws: the verdict is of the whole history, the last reads included; a cluster that does not converge
in time is still read, but what it may yet bring is not called lost: its history has no final mark,
and is not complete. An error of the kit (a node that does
not come back, or has crashed) ends the run; what was recorded by then stays in the recorder.
Tests: tests/cluster/test_kit.py.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from kvclient._api.async_client import AsyncClient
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

Phase: TypeAlias = Literal["load", "undoing", "converging", "reading"]
"""`undoing` comes only where the cluster was changed: that takes its time."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """What became of a run.

    Attributes:
        verdict: what its history proves.
        converge_s: from the end of the load, when all faults are undone, until nothing differed;
            None if that never came.
        faults: what was begun, in order.
        missed: what was to happen and did not: put off past the load's end by what took long before
            it, or passed over, since its node was in no state to suffer it.
    """

    verdict: Verdict
    converge_s: float | None
    faults: tuple[Fault, ...]
    missed: tuple[Fault, ...] = ()

    @property
    def is_sound(self) -> bool:
        """Whether the cluster converged, and nothing was found in all that was written.

        Whatever was missed: who wants each fault to happen asks for that too.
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
) -> Outcome:
    """Run a load under faults on a cluster that is up; return what became of it.

    Raises: KitError, if the kit could not do what it should, or a node ended by itself.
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

    async def driving() -> None:
        await drive(cluster.seeds, load, recorder, tally)
        if changer.is_busy:
            on_phase("undoing")

    await _suffer(nemesis, changer, driving())
    cluster.refuse_crashed()
    on_phase("converging")
    keys = dict.fromkeys((op.keyspace, op.key) for op in recorder.history.ops)
    async with AsyncClient(cluster.seeds, session=False) as client:
        converge_s = await _converged(client, keys, converge_timeout_s)
    on_phase("reading")
    if converge_s is not None:
        recorder.final()
    await read_all(cluster.seeds, load, recorder, tally)
    cluster.refuse_crashed()
    missed = (Counter(faults) - Counter(begun)).elements()
    return Outcome(judged(recorder.history), converge_s, tuple(begun), tuple(missed))


async def _converged(client: AsyncClient, keys: Iterable[Key], timeout_s: float) -> float | None:
    """Return after how many seconds nothing moved or differed any more; None if not in time."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    if not await wait_settled(client, timeout_s):
        return None
    took_s = await wait_converged(client, keys, max(0.0, began + timeout_s - loop.time()))
    return None if took_s is None else loop.time() - began


async def _suffer(nemesis: Nemesis, changer: Changer, driving: Coroutine[None, None, None]) -> None:
    """Let faults act until the load is over."""
    try:
        async with asyncio.TaskGroup() as tasks:
            suffering = tasks.create_task(nemesis.run())
            tasks.create_task(changer.run())
            await driving
            suffering.cancel()  # which undoes what is left
            changer.finish()  # likewise
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from errors


def judged(history: History) -> Verdict:
    """Return the verdict of a history of the workloads."""
    # A node that lost its disk counts for writes before it knows again what these must replace.
    suffered = {mark.text.split()[0] for mark in history.faults}
    return check(
        history,
        strict=(STRICT, STRICT_KEPT),
        siblings=(KEPT, STRICT_KEPT),
        timed=() if suffered & {"wipe", "skew"} else (DEFAULT,),
    )
