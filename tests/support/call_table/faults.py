"""The columns of the table: how each fault is made to hit all calls while they are in flight.

Each function runs the callers, and ends its fault only after they have made their opposite changes.
It also notes which calls the fault has missed, because a busy machine sent them too late.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial

from kvclient.testing import Cluster
from tests.support.call_table.callers import TARGET, Caller
from tests.support.call_table.taps import Held
from tests.support.processes.nodes import until
from tests.support.processes.sicknesses import SICKNESSES

Callers = Sequence[Caller]
Cause = Callable[[Cluster, str], AbstractContextManager[None]]

_PEER_DELAY_MS = 25
"""The delay of the target's links until a fault strikes, so that it finds calls half done."""


@contextmanager
def _running(callers: Callers) -> Iterator[Callable[[Callers, Held], None]]:
    """Yield a function that starts some callers at once, and wait for them all on exit."""
    starts = {caller: threading.Event() for caller in callers}

    def run(caller: Caller) -> None:
        starts[caller].wait()
        caller.run()

    def start(some: Callers, held: Held) -> None:
        for caller in some:
            caller.arm(held)
        for caller in some:
            starts[caller].set()

    with ThreadPoolExecutor(len(callers)) as threads:
        runs = threads.map(run, callers)
        try:
            yield start
        finally:
            for event in starts.values():
                event.set()
        list(runs)


def _wait_for_requests(callers: Callers) -> None:
    """Wait until the target has each request, or its call has evidently gone elsewhere."""
    with suppress(AssertionError):
        until(lambda: all(x.request.seen.is_set() or x.returned_at for x in callers), within_s=2)


def _release(callers: Callers, held: Held) -> None:
    for tap in {caller.tap for caller in callers}:
        tap.release(held)


def _reset(callers: Callers) -> None:
    for tap in {caller.tap for caller in callers}:
        tap.reset()


def _require(callers: Callers, condition: Callable[[Caller], bool]) -> None:
    for caller in callers:
        caller.was_hit &= condition(caller)


def _was_delivered(caller: Caller) -> bool:
    return caller.request.delivered.is_set()


def _early_and_other(callers: Callers) -> tuple[Callers, Callers]:
    """Return the callers that send other requests before the one that matters, and the rest."""
    return [x for x in callers if x.row.request], [x for x in callers if not x.row.request]


def _on_arrival(cause: Cause, cluster: Cluster, callers: Callers) -> None:
    """Let each request arrive at a node that has just become sick, unknown to the client.

    A call with several requests would leave the node at its first one. Those calls therefore start
    before the fault, and their taps hold the request that matters until it has struck.
    """
    early, other = _early_and_other(callers)
    with ExitStack() as fault, _running(callers) as start:
        start(early, Held.REQUEST | Held.RETRIES)
        _wait_for_requests(early)
        fault.enter_context(cause(cluster, TARGET))
        _require(early, lambda each: not each.returned_at)
        _release(early, Held.REQUEST | Held.RETRIES)
        start(other, Held.NOTHING)
    _require(callers, _was_delivered)


def _in_mid_call(
    cause: Cause, then: Callable[[Callers], None], cluster: Cluster, callers: Callers
) -> None:
    """Strike when the node has every request and no client has its reply, and then call `then`."""
    cluster.slow(TARGET, _PEER_DELAY_MS)
    with ExitStack() as fault, _running(callers) as start:
        for some in _early_and_other(callers):
            start(some, Held.REPLY | Held.RETRIES)
            _wait_for_requests(some)
        _require(callers, _was_delivered)
        fault.enter_context(cause(cluster, TARGET))
        _require(callers, lambda each: not each.returned_at)
        cluster.slow(TARGET, 0)
        then(callers)
        _release(callers, Held.RETRIES)
    _release(callers, Held.REPLY)


@contextmanager
def _restarting(cluster: Cluster, name: str) -> Iterator[None]:
    def shutdowns() -> int:
        return cluster.log(name).count("stopping in_flight")

    with ThreadPoolExecutor(1) as thread:
        before, restart = shutdowns(), thread.submit(cluster.restart, name)
        until(lambda: shutdowns() > before, what="the start of the shutdown")
        yield
        restart.result()


@contextmanager
def _isolated(cluster: Cluster, name: str) -> Iterator[None]:
    cluster.isolate(name)
    yield
    cluster.heal()


def _lose_replies(_cluster: Cluster, callers: Callers) -> None:
    """Let the node run each request, and discard all that it sends on that connection."""
    with _running(callers) as start:
        start(callers, Held.REPLY)
    _require(callers, lambda each: _was_delivered(each) and each.request.has_withheld_reply)
    _reset(callers)


def _delay_requests(_cluster: Cluster, callers: Callers) -> None:
    """Deliver each request only after its caller has made the opposite change."""
    with _running(callers) as start:
        start(callers, Held.REQUEST)
    _require(callers, lambda each: each.request.seen.is_set() and not _was_delivered(each))
    _release(callers, Held.REQUEST)
    _require(callers, lambda each: each.was_hit and each.request.delivered.wait(1))


FAULTS: dict[str, Callable[[Cluster, Callers], None]] = {
    "kill": partial(_in_mid_call, SICKNESSES["dead"].cause, _reset),
    "graceful_restart": partial(_in_mid_call, _restarting, partial(_release, held=Held.REPLY)),
    "freeze": partial(_on_arrival, SICKNESSES["frozen"].cause),
    "freeze_in_mid_call": partial(_in_mid_call, SICKNESSES["frozen"].cause, lambda _: None),
    "isolation": partial(_on_arrival, _isolated),
    "stalled_disk": partial(_on_arrival, SICKNESSES["stalled_syncs"].cause),
    "lost_reply": _lose_replies,
    "late_request": _delay_requests,
}
