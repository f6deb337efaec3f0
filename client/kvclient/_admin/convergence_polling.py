"""Requests hints and convergence reports from all nodes, and polls until they have converged.

Invariants:

- Every member is queried over its own connection.
- Polling ends by its timeout, with an error that says what was still outstanding.
- The pauses between polls grow, and the nodes are asked to start repairs at most once a second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvclient._admin.convergence import Convergence, HintLedger, ledger_of, outstanding
from kvclient._admin.write_barrier import WriteBarrier
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient.errors import PermissionDenied, Reply, Timeout
from kvproto import kv_pb2 as pb
from kvproto.formats.replica_answers import UNREACHED

ANSWER_S = 2.0
"""Seconds that one convergence poll waits for a node's response. A node that does not respond in
time is queried again in the next poll.
"""
LAST_S = 0.1
"""The minimum time, in seconds, that must remain before the deadline to start another poll. With
less, healthy nodes could not answer in time and would seem unresponsive.
"""
_SILENT_ADVICE = (
    "start the nodes that are down, or after a permanent loss run `kvnode remove ID --lost`"
)

Ledgers = dict[str, tuple[HintLedger, ...] | None]
"""The statistics of the hints that each node stores, or None for a node that did not respond."""
Watch = Callable[[Convergence], object]


async def fetch_hints(cluster: ClusterConnection, timeout_s: float) -> Ledgers:
    answers = await cluster.call_members("GetHints", pb.GetHintsRequest(), pb.Hints, timeout_s)
    return {
        node: None if answer is None else tuple(map(ledger_of, answer.ledgers))
        for node, answer in answers.items()
    }


async def fetch_convergence(cluster: ClusterConnection, timeout_s: float) -> Convergence:
    """Return the convergence report, and trigger repairs if the user is allowed to."""
    try:
        answers = await _poll(cluster, timeout_s, triggers_repair=True)
    except PermissionDenied:
        answers = await _poll(cluster, timeout_s, triggers_repair=False)
    return outstanding(cluster.topology, answers)


async def _poll(
    cluster: ClusterConnection, timeout_s: float, *, triggers_repair: bool
) -> dict[str, pb.Convergence | None]:
    request = pb.GetConvergenceRequest(kick=triggers_repair)
    answers = await cluster.call_members("GetConvergence", request, pb.Convergence, timeout_s)
    if any(answer is not None and answer.epoch > cluster.epoch for answer in answers.values()):
        await cluster.refresh(timeout_s)
    return answers


async def poll_until_converged(
    cluster: ClusterConnection, timeout_s: float, watch: Watch | None
) -> None:
    bounds, loop = cluster.bounds, asyncio.get_running_loop()
    began = loop.time()
    deadline = began + timeout_s
    pause_s = bounds.converge_first_ms / 1000
    triggered_at = float("-inf")
    reported: Convergence | None = None
    barrier = WriteBarrier()
    while True:
        now = loop.time()
        triggers_repair = now - triggered_at >= bounds.converge_most_ms / 1000
        triggered_at = now if triggers_repair else triggered_at
        answer_s = max(0.001, min(ANSWER_S, deadline - now))
        answers = await _poll(cluster, answer_s, triggers_repair=triggers_repair)
        found = barrier.outstanding(cluster.topology, answers)
        if found.is_reached:
            return
        if watch is not None:
            watch(found)
        left_s = deadline - loop.time()
        # A poll that was cut short by the deadline can make healthy nodes seem unresponsive. Keep
        # the previous report in that case.
        if reported is None or answer_s == ANSWER_S or len(found.silent) <= len(reported.silent):
            reported = found
        if left_s < LAST_S:
            raise _timeout_error(reported, timeout_s)
        await cluster.pause(min(pause_s, left_s / 2))
        cluster.require_open()
        pause_s = min(2 * pause_s, bounds.converge_most_ms / 1000)


def _timeout_error(found: Convergence, timeout_s: float) -> Timeout:
    silent = tuple(Reply(node, UNREACHED, timeout_s * 1000) for node in found.silent)
    advice = f"; {_SILENT_ADVICE}" if silent else ""
    return Timeout(f"not converged within {timeout_s:g} s: {found}{advice}", replies=silent)
