"""The nemesis, which injects the faults of a schedule into a cluster and undoes them.

Invariants:
- Each fault is undone when its time is over. All faults are undone when the nemesis stops, for any
  reason.
- A step that takes longer than planned, such as starting a node, delays all later steps, so faults
  overlap only if the schedule says so.
- Overlapping faults of one kind on the same nodes are undone when the last of them ends.
- A fault that does not apply to its node's state, such as pausing a dead node, is skipped and
  reported as "passed over".
- The run fails if a node does not restart, or if a node that is to be wiped has crashed. Wiping
  would hide the crash.

Topology changes run concurrently, in `changing`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from itertools import count, takewhile
from typing import Literal, Protocol, TypeAlias

from kvclient._transport.loop_thread import RealTimeLoop
from kvclient.testing.files import STALLED_MS, KitError
from kvclient.testing.schedule import CHANGES, PARTITIONS, Fault
from kvclient.testing.shapes import Flow, flows_between, flows_cut, groups_of

What: TypeAlias = Literal["begun", "ended", "passed over"]


class Sufferer(Protocol):
    """The part of `Cluster` that a `Nemesis` uses. See `Cluster` for the arguments and errors."""

    @property
    def ids(self) -> tuple[str, ...]:
        """The ids of the initial nodes."""

    @property
    def newcomers(self) -> tuple[str, ...]:
        """The ids of the spare nodes, which may join temporarily."""

    @property
    def running(self) -> tuple[str, ...]:
        """The ids of the nodes whose processes are running."""

    @property
    def regions(self) -> Mapping[str, Sequence[str]]:
        """The ids of each region's nodes."""

    def refuse_crashed(self, *names: str) -> None:
        """Raise KitError if a node has exited unexpectedly."""

    def kill(self, *names: str) -> None:
        """Kill nodes."""

    def revive(self, *names: str) -> None:
        """Start stopped nodes that are still members, and wait until they are ready."""

    def pause(self, *names: str) -> None:
        """Suspend nodes."""

    def resume(self, *names: str) -> None:
        """Resume suspended nodes."""

    def wipe(self, *names: str) -> None:
        """Kill nodes and remove their data."""

    def cut_flows(self, flows: Sequence[Flow]) -> None:
        """Block exactly the given one-way links between nodes, and heal all others."""

    def slow(self, where: str, delay_ms: float) -> None:
        """Delay the traffic to and from a node."""

    def slow_disk(self, name: str, delay_ms: float) -> None:
        """Delay every sync of a node's write-ahead log."""

    def skew(self, name: str, offset_ms: float) -> None:
        """Offset a node's clock."""


@dataclass(frozen=True, slots=True)
class Event:
    """Reports that a fault has begun, has ended, or was skipped ("passed over")."""

    what: What
    fault: Fault


class Nemesis:
    """Executes one fault schedule. `begin` and `end` block, so `run` calls them in a thread."""

    def __init__(
        self, cluster: Sufferer, faults: Sequence[Fault], on_event: Callable[[Event], None]
    ) -> None:
        """Prepare the schedule without starting it.

        Args:
            cluster: The cluster to inject faults into.
            faults: The schedule.
            on_event: Called in the event loop of `run` when a fault begins, ends or is skipped.
        """
        self._cluster = cluster
        self._faults = sorted(faults, key=lambda fault: fault.at_s)
        self._on_event = on_event
        self._active: list[Fault] = []

    @property
    def active(self) -> tuple[Fault, ...]:
        """The faults that are currently in effect."""
        return tuple(self._active)

    async def run(self) -> None:
        """Execute the schedule, with its times counted from now. All faults are undone on exit.

        Raises:
            KitError: A fault could not be injected or undone.
        """
        loop = asyncio.get_running_loop()
        origin = loop.time()
        try:
            for at_s, is_end, fault in self._moments():
                if is_end and fault not in self._active:
                    continue  # The fault was never injected, and that has already been reported.
                await asyncio.sleep(max(0.0, origin + at_s - loop.time()))
                origin = max(origin, loop.time() - at_s)
                await self._do(self.end if is_end else self.begin, fault)
        finally:
            await asyncio.shield(asyncio.ensure_future(self._undo_all()))

    def begin(self, fault: Fault) -> What:
        """Inject a fault now.

        Returns:
            "begun", or "passed over" if the node to kill or pause is not up.

        Raises:
            KitError: The fault could not be injected, or the node to wipe has crashed.
        """
        (name,) = fault.nodes if len(fault.nodes) == 1 else ("",)
        if fault.kind in ("kill", "pause") and not self._is_up(name):
            return "passed over"
        if fault.kind == "wipe":
            self._cluster.refuse_crashed(name)
        self._active.append(fault)
        match fault.kind:
            case "kill":
                self._cluster.kill(name)
            case "wipe":
                self._cluster.wipe(name)
            case "pause":
                self._cluster.pause(name)
            case _:
                self._show(fault, fault.amount_ms)
        return "begun"

    def end(self, fault: Fault) -> What:
        """Undo a fault now. Its effect lasts while a similar fault on the same nodes is active.

        Returns:
            "ended", or "passed over" if the fault is not active.

        Raises:
            KitError: The fault could not be undone, for example because a node did not restart.
        """
        if fault not in self._active:
            return "passed over"
        self._active.remove(fault)
        (name,) = fault.nodes if len(fault.nodes) == 1 else ("",)
        same = [each for each in self._active if each.nodes == fault.nodes and is_like(each, fault)]
        match fault.kind:
            case "kill" | "wipe":
                if not same:
                    self._cluster.revive(name)
            case "pause":
                if not same and name in self._cluster.running:
                    self._cluster.resume(name)
            case _:
                self._show(fault, same[-1].amount_ms if same else 0.0)
        return "ended"

    async def _undo_all(self) -> None:
        """Try to undo every active fault, and only then raise the first error."""
        errors: list[KitError] = []
        while self._active:
            try:
                await self._do(self.end, self._active[-1])
            except KitError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def _show(self, fault: Fault, amount_ms: float) -> None:
        """Set a delay or clock offset to `amount_ms`, or block the links that the active network
        faults require.
        """
        match fault.kind:
            case "slow":
                self._cluster.slow(fault.nodes[0], amount_ms)
            case "slow-disk" | "stall-disk":
                disk = [each for each in self._active if each.nodes == fault.nodes]
                delays = [each.amount_ms for each in disk if each.kind == "slow-disk"]
                if any(each.kind == "stall-disk" for each in disk):
                    delays.append(STALLED_MS)
                self._cluster.slow_disk(fault.nodes[0], delays[-1] if delays else 0.0)
            case "skew":
                self._cluster.skew(fault.nodes[0], amount_ms)
            case _:
                ids, more = self._cluster.ids, self._cluster.newcomers
                cut = [flow for each in self._active for flow in flows_of(each, ids, more)]
                for region in (each.region for each in self._active if each.region):
                    inside = self._cluster.regions[region]
                    cut += [(x, y) for x, y in flows_between(ids) if (x in inside) != (y in inside)]
                self._cluster.cut_flows(list(dict.fromkeys(cut)))

    def _is_up(self, name: str) -> bool:
        halted = any(each.kind == "pause" and each.nodes == (name,) for each in self._active)
        return name in self._cluster.running and not halted

    def _moments(self) -> Iterator[tuple[float, bool, Fault]]:
        begins = [(fault.at_s, False, fault) for fault in self._faults]
        ends = [(fault.end_s, True, fault) for fault in self._faults]
        yield from sorted([*begins, *ends], key=lambda moment: (moment[0], not moment[1]))

    async def _do(self, act: Callable[[Fault], What], fault: Fault) -> None:
        acting = asyncio.ensure_future(asyncio.to_thread(act, fault))
        try:
            await asyncio.shield(acting)
        finally:
            # Wait for the thread even when cancelled, so that it cannot overlap the next step.
            self._on_event(Event(await acting, fault))


def count_during(cluster: Sufferer, faults: Sequence[Fault]) -> Generator[int, None, None]:
    """Count from 0 while another thread executes a schedule. See `Cluster.during`."""
    if not faults or any(each.kind in CHANGES for each in faults):
        raise KitError(f"the schedule needs at least one fault, and none of: {', '.join(CHANGES)}")
    events: list[Event] = []
    with closing(RealTimeLoop()) as loop, ThreadPoolExecutor(1, "kvclient nemesis") as thread:
        task = loop.create_task(Nemesis(cluster, faults, events.append).run())
        ended = thread.submit(loop.run_until_complete, asyncio.wait([task]))
        try:
            yield from takewhile(lambda _: not ended.done(), count())
        finally:
            loop.call_soon_threadsafe(task.cancel)  # This undoes the faults if the loop ends early.
    task.result()
    if skipped := [str(each.fault) for each in events if each.what == "passed over"]:
        raise KitError(f"faults were skipped, as their nodes were not up: {', '.join(skipped)}")


def is_like(one: Fault, other: Fault) -> bool:
    """Return whether the same action undoes both faults."""
    return one.kind == other.kind or {one.kind, other.kind} <= {"kill", "wipe"}


def flows_of(fault: Fault, ids: Sequence[str], newcomers: Sequence[str] = ()) -> list[Flow]:
    """Return the one-way links (sender, receiver) that a fault blocks.

    Args:
        fault: Any fault. Only network faults block links.
        ids: The ids of the initial nodes.
        newcomers: The ids of the spare nodes. A partition of the whole cluster does not affect
            them.
    """
    if fault.kind == "cut":
        source, sink = fault.nodes
        return [(source, sink)]
    if fault.kind == "isolate":
        return [flow for flow in flows_between([*ids, *newcomers]) if fault.nodes[0] in flow]
    return flows_cut(ids, groups_of(fault.kind, ids)) if fault.kind in PARTITIONS else []
