"""Lets `backup`, `export` and `save` wait for hinted handoff before they scan a keyspace.

A scan reads r replicas and no hints. After an outage, it would therefore miss the acknowledged
writes that fallback nodes have not yet delivered to those replicas.

Invariants:
- Hints for a replica that is down delay nothing, because the scan cannot read that replica.
- The wait continues only while the number of hints keeps reaching a new minimum, so neither a sick
  replica nor continuing writes can prevent a backup.
- If the wait ends early, a warning names the hints that remain.
"""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections.abc import Collection
from typing import NamedTuple

import kvclient
from kvclient._admin.convergence_polling import ANSWER_S
from kvnode.cli import admin_rpc
from kvnode.cli.cluster import target
from kvnode.cli.common_flags import DefaultTimeout
from kvnode.cli.repair.hints import Lines
from kvproto import kv_pb2

_POLL_S = 0.2


class _Route(NamedTuple):
    """The ids of the node that stores some hints, and of the node that is to receive them."""

    fallback: str
    replica: str


_Counts = dict[_Route, int]


async def wait_for_hints(
    topology: kvclient.Topology, keyspaces: Collection[str], timeout_s: float
) -> None:
    """Wait until the running replicas have received the hints that are now pending for them.

    Args:
        topology: The cluster's topology.
        keyspaces: The keyspaces that will be scanned. Strict ones need no wait.
        timeout_s: The value of --timeout, which limits the wait if the user has passed it.
    """
    if not any(each.is_sloppy for name, each in topology.keyspaces.items() if name in keyspaces):
        return
    deadline = math.inf if isinstance(timeout_s, DefaultTimeout) else time.monotonic() + timeout_s
    awaited, down = await _fetch_counts(topology)
    show_progress, stalled_at = Lines(), time.monotonic() + target.OUTAGE_S
    while left := {route: count for route, count in awaited.items() if route.replica not in down}:
        if time.monotonic() >= min(stalled_at, deadline):
            print(
                f"kvnode: warning: acknowledged writes may be left out, because {_report(left)}. "
                "Repeat this command once `kvnode wait-converged` succeeds",
                file=sys.stderr,
            )
            return
        show_progress(_report(left))
        await asyncio.sleep(_POLL_S)
        current, down = await _fetch_counts(topology)
        if (remaining := _remaining(awaited, current, down)) != awaited:
            awaited, stalled_at = remaining, time.monotonic() + target.OUTAGE_S


def _remaining(awaited: _Counts, current: _Counts, down: set[str]) -> _Counts:
    """Return how many of the awaited hints can still be pending.

    A higher count is due to later writes. A fallback node that is down still has its hints.
    """
    return {
        route: min(count, current.get(route, count))
        for route, count in awaited.items()
        if route in current or route.fallback in down
    }


async def _fetch_counts(topology: kvclient.Topology) -> tuple[_Counts, set[str]]:
    """Return the pending hints, and the ids of the members that did not respond."""
    responses = await asyncio.to_thread(
        admin_rpc.call_all,
        [member.address for member in topology.members],
        "GetHints",
        kv_pb2.GetHintsRequest(),
        kv_pb2.Hints.FromString,
        timeout_s=ANSWER_S,
        cluster_id=topology.cluster_id,
        skips_down=True,
    )
    counts: _Counts = {}
    down = set()
    for member in topology.members:
        if isinstance(hints := responses[member.address], kv_pb2.Hints):
            ledgers = (each for each in hints.ledgers if each.pending)
            counts |= {_Route(member.id, each.owner): each.pending for each in ledgers}
        else:
            down.add(member.id)
    return counts, down


def _report(counts: _Counts) -> kvclient.Convergence:
    """Return the hints in the form in which `kvnode wait-converged` prints them."""
    hints: dict[str, dict[str, int]] = {}
    for (fallback, replica), count in counts.items():
        hints.setdefault(fallback, {})[replica] = count
    return kvclient.Convergence(hints=hints)
