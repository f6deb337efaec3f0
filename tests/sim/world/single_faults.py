"""Runs a plan's faults one at a time, as an operator would who looks only at `/ready`.

A fault begins as soon as the one before has ended and every node is ready. Its planned time only
says which operations move with it: those from then until the planned time of the next fault.
With the argument `lead_us`, the fault begins that much later, so that it finds calls in flight.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from tests.sim.checks.story import Broken
from tests.sim.workloads.plan import Fault, Operation, Plan
from tests.sim.world.cluster import Cluster
from tests.sim.world.faults import Faults
from tests.sim.world.host import Host
from tests.sim.world.sickness import Sickness

_POLL_US = 20_000
_READY_WITHIN_US = 60_000_000


def run_rounds(
    plan: Plan, world: Cluster, faults: Faults, begin: Callable[[Operation], None]
) -> None:
    """Run all faults of a plan, and pass each operation to `begin` when it is due."""
    starts = [0, *(fault.at_us for fault in plan.faults), float("inf")]
    last_us = 0
    for fault, start_us, end_us in zip((None, *plan.faults), starts, starts[1:], strict=False):
        for item in plan.operations:
            if start_us <= item.at_us < end_us:
                world.later(item.at_us - start_us, partial(begin, item))
                last_us = max(last_us, world.now_us + item.at_us - start_us)
        if fault is None:
            world.run(min(end_us, plan.safety_us))
        else:
            _run_fault(world, faults, fault)
        await_readiness(world)
    world.run(max(0, last_us - world.now_us) + 1)


def _run_fault(world: Cluster, faults: Faults, fault: Fault) -> None:
    if lead_us := fault.args.get("lead_us"):
        world.run(lead_us)
    if fault.kind == "sick":
        sickness = Sickness(world, faults, fault.args["node"])
        sickness.begin(fault.args["sickness"])
        world.run(fault.for_us)
        sickness.end()
    else:
        faults.begin(fault)
        world.run(fault.for_us)
    faults.end_all()


def await_readiness(world: Cluster, within_us: int = _READY_WITHIN_US) -> None:
    """Run until every node is ready."""
    for _ in range(within_us // _POLL_US):
        world.run(_POLL_US)
        reasons = {node: _why_not_ready(world, host) for node, host in world.hosts.items()}
        if not any(reasons.values()):
            return
    raise Broken("liveness-becomes-ready", f"seed {world.seed}: {reasons}")


def _why_not_ready(world: Cluster, host: Host) -> str:
    """Apply the checks of kvnode.lifecycle.server."""
    if (node := host.incarnation) is None:
        return host.why_ended
    return (
        world.front(host.number).service.why_closed
        or node.why_clock_is_off
        or host.pump.why_late
        or node.rejoin.poll()
    )
