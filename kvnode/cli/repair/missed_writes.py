"""Lets `backup`, `export` and `save` wait until the replicas have the writes that they missed.

A scan reads r replicas and no hints, so it can miss a write that a fallback node helped to
acknowledge. The wait closes that gap in two steps.

1. The running fallback nodes deliver their hints. Hints for a replica that is down are not awaited,
   because the scan cannot read that replica.
2. A node that is down may have further hints. If fewer than w nodes are down, a running replica now
   has each of those writes too, so anti-entropy can copy them to the other running replicas.

Invariants:
- The awaited work never grows, and a step ends when it stops shrinking. Neither a sick node nor
  continuing writes can therefore prevent a backup.
- If a step ends early, a warning names the work that remains.
- If w or more nodes do not respond, a warning names them, because only they may have some writes.
"""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections.abc import Collection

from kvclient import Convergence, Topology
from kvclient._admin.convergence import outstanding
from kvclient._admin.convergence_polling import ANSWER_S
from kvnode.cli import admin_rpc
from kvnode.cli.cluster import target
from kvnode.cli.common_flags import DefaultTimeout
from kvnode.cli.repair.hints import Lines
from kvproto import kv_pb2

_POLL_S = 0.5


async def wait_for_replicas(
    topology: Topology, keyspaces: Collection[str], timeout_s: float
) -> bool:
    """Wait until a scan would find every write that has been acknowledged so far.

    Args:
        topology: The cluster's topology.
        keyspaces: The keyspaces that will be scanned. Strict ones need no wait.
        timeout_s: The value of --timeout, which limits the wait if the user has passed it.

    Returns:
        False if a scan may still miss writes. A warning has then been printed.
    """
    scanned = (each for name, each in topology.keyspaces.items() if name in keyspaces)
    if not (sloppy := [each for each in scanned if each.is_sloppy]):
        return True
    deadline = math.inf if isinstance(timeout_s, DefaultTimeout) else time.monotonic() + timeout_s
    report, show_progress = await _fetch_report(topology, starts_repairs=False), Lines()
    for select_work in (_deliverable_hints, _possibly_hinted_differences):
        awaited, stalled_at = select_work(report), time.monotonic() + target.OUTAGE_S
        while not awaited.is_reached:
            if time.monotonic() >= min(stalled_at, deadline):
                _warn(awaited)
                return False
            show_progress(awaited)
            await asyncio.sleep(_POLL_S)
            report = await _fetch_report(topology, starts_repairs=True)
            if (remaining := _remaining(awaited, report)) != awaited:
                awaited, stalled_at = remaining, time.monotonic() + target.OUTAGE_S
    with_fallbacks = (each for each in sloppy if each.n < len(topology.members))
    if any(len(report.silent) >= each.w for each in with_fallbacks):
        _warn(Convergence(silent=report.silent))
        return False
    return True


def _warn(cause: Convergence) -> None:
    print(
        f"kvnode: warning: acknowledged writes may be left out: {cause}. "
        "Repeat this command once `kvnode wait-converged` succeeds",
        file=sys.stderr,
    )


def _deliverable_hints(report: Convergence) -> Convergence:
    """Select the hints for the replicas that are running."""
    hints: dict[str, dict[str, int]] = {}
    for fallback, counts in report.hints.items():
        for replica, count in counts.items():
            if replica not in report.silent:
                hints.setdefault(fallback, {})[replica] = count
    return Convergence(hints=hints)


def _possibly_hinted_differences(report: Convergence) -> Convergence:
    """Select the differing partitions for which a node that is down could be a fallback node."""
    differing = []
    for each in report.differing:
        replicas_down = each.n - sum(map(len, each.parties))
        if len(report.silent) > replicas_down:
            differing.append(each)
    return Convergence(differing=tuple(differing))


def _remaining(awaited: Convergence, report: Convergence) -> Convergence:
    """Return the awaited work that a later report does not show to be done.

    A higher number of hints is due to later writes. A node that does not respond confirms nothing.
    """
    silent = set(report.silent)
    hints: dict[str, dict[str, int]] = {}
    for fallback, counts in awaited.hints.items():
        current = counts if fallback in silent else report.hints.get(fallback, {})
        for replica, count in counts.items():
            if left := min(count, current.get(replica, 0)):
                hints.setdefault(fallback, {})[replica] = left
    differing = {(each.partition, each.n) for each in report.differing}
    still = (
        each
        for each in awaited.differing
        if (each.partition, each.n) in differing or any(map(silent.intersection, each.parties))
    )
    return Convergence(hints=hints, differing=tuple(still))


async def _fetch_report(topology: Topology, *, starts_repairs: bool) -> Convergence:
    """Return the convergence report, without waiting for the nodes that are known to be down."""
    ids = {member.address: member.id for member in topology.members}
    responses = await asyncio.to_thread(
        admin_rpc.call_all,
        ids,
        "GetConvergence",
        kv_pb2.GetConvergenceRequest(kick=starts_repairs),
        kv_pb2.Convergence.FromString,
        timeout_s=ANSWER_S,
        cluster_id=topology.cluster_id,
        skips_down=True,
    )
    return outstanding(
        topology,
        {ids[at]: None if isinstance(each, str) else each for at, each in responses.items()},
    )
