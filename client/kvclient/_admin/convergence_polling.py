"""What operators ask of a whole cluster: hints kept, and whether it has come to rest.

Decides how often it asks, and when it gives up. Laws: every member is asked, over a connection of
its own; waiting ends by its time-out, and says what was outstanding then; pauses between questions
grow, and nodes are told to hurry once a second at most.
Tests: tests/unit/client/admin/test_convergence_api.py.
Source: docs/client.md.
Left out: what the answers amount to (`convergence`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvclient._admin.convergence import Convergence, HintLedger, ledger_of, outstanding
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient.errors import PermissionDenied, Reply, Timeout
from kvproto import kv_pb2 as pb

ANSWER_S = 2.0
"""How long one node is waited for; it is asked again with the next round."""
LAST_S = 0.1
"""With less than this left nobody is asked any more: nodes would only seem silent."""

Ledgers = dict[str, tuple[HintLedger, ...] | None]
"""For each node what it keeps, by owner; None for one that does not answer."""
Watch = Callable[[Convergence], object]


async def fetch_hints(cluster: ClusterConnection, timeout_s: float) -> Ledgers:
    answers = await cluster.ask_members("GetHints", pb.GetHintsRequest(), pb.Hints, timeout_s)
    return {
        node: None if answer is None else tuple(map(ledger_of, answer.ledgers))
        for node, answer in answers.items()
    }


async def fetch_convergence(cluster: ClusterConnection, timeout_s: float) -> Convergence:
    """Return the state of convergence, which every user may see."""
    try:
        return await _convergence(cluster, timeout_s, is_urgent=True)
    except PermissionDenied:
        return await _convergence(cluster, timeout_s, is_urgent=False)


async def _convergence(
    cluster: ClusterConnection, timeout_s: float, *, is_urgent: bool
) -> Convergence:
    asked = pb.GetConvergenceRequest(kick=is_urgent)
    answers = await cluster.ask_members("GetConvergence", asked, pb.Convergence, timeout_s)
    if any(answer is not None and answer.epoch > cluster.epoch for answer in answers.values()):
        await cluster.refresh(timeout_s)
    return outstanding(cluster.topology, answers)


async def poll_until_converged(
    cluster: ClusterConnection, timeout_s: float, watch: Watch | None
) -> None:
    bounds, loop = cluster.bounds, asyncio.get_running_loop()
    began = loop.time()
    deadline = began + timeout_s
    pause_s = bounds.converge_first_ms / 1000
    urged_at = float("-inf")
    told: Convergence | None = None
    while True:
        now = loop.time()
        is_urgent = now - urged_at >= bounds.converge_most_ms / 1000
        urged_at = now if is_urgent else urged_at
        answer_s = max(0.001, min(ANSWER_S, deadline - now))
        found = await _convergence(cluster, answer_s, is_urgent=is_urgent)
        if found.is_reached:
            return
        if watch is not None:
            watch(found)
        left_s = deadline - loop.time()
        # Who answered before, and had less time than usual now, only seems silent.
        if told is None or answer_s == ANSWER_S or len(found.silent) <= len(told.silent):
            told = found
        if left_s < LAST_S:
            raise _too_late(told, timeout_s)
        await asyncio.sleep(min(pause_s, left_s / 2))
        pause_s = min(2 * pause_s, bounds.converge_most_ms / 1000)


def _too_late(found: Convergence, timeout_s: float) -> Timeout:
    silent = tuple(Reply(node, "unreached", timeout_s * 1000) for node in found.silent)
    return Timeout(f"not converged within {timeout_s:g} s: {found}", replies=silent)
