"""The columns of the table: how each fault is made to hit all calls while they are in flight.

Each function runs the callers, and notes which calls the fault has missed, because a busy machine
sent them too late. One of `FAULTS` ends only after the callers have made their opposite changes.
One of `PAUSES` ends by itself, while the calls are in flight.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial

from kvclient.testing import Cluster
from tests.support.call_table.callers import TARGET, Caller
from tests.support.call_table.rows import Row
from tests.support.call_table.taps import Held
from tests.support.processes.nodes import until
from tests.support.processes.sicknesses import SICKNESSES

Callers = Sequence[Caller]
Fault = Callable[[Cluster, Callers], None]
Cause = Callable[[Cluster, str], AbstractContextManager[None]]

_PEER_DELAY_MS = 25
"""The delay of the target's links until a fault strikes, so that it finds calls half done."""
_GATHER_S = 0.3
"""How long a request is held before a pause or a restart, while others arrive. A client cannot tell
held traffic from a silent node, so this time adds to the fault. The fault misses a later request.
"""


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


def _wait_for_requests(callers: Callers, within_s: float = 2) -> None:
    """Wait until the target has each request, or its call has evidently gone elsewhere."""
    with suppress(AssertionError):
        until(
            lambda: all(x.request.seen.is_set() or x.returned_at for x in callers),
            within_s=within_s,
        )


def _gather_requests(callers: Callers, within_s: float = _GATHER_S) -> None:
    """Wait for the first request, and then only briefly for the others."""
    with suppress(AssertionError):
        until(lambda: not callers or any(x.request.seen.is_set() for x in callers), within_s=2)
    _wait_for_requests(callers, within_s)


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
    cause: Cause,
    then: Callable[[Callers], None],
    cluster: Cluster,
    callers: Callers,
    wait: Callable[[Callers], None] = _wait_for_requests,
) -> None:
    """Strike when the node has every request and no client has its reply, and then call `then`."""
    cluster.slow(TARGET, _PEER_DELAY_MS)
    with ExitStack() as fault, _running(callers) as start:
        for some in _early_and_other(callers):
            start(some, Held.REPLY | Held.RETRIES)
            wait(some)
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


def _pause_on_arrival(seconds: float, cluster: Cluster, callers: Callers) -> None:
    """Let each request arrive during a pause. The client may retry it elsewhere."""
    early, other = _early_and_other(callers)
    with _running(callers) as start:
        start(early, Held.REQUEST | Held.RETRIES)
        _gather_requests(early, min(_GATHER_S, seconds / 5))
        with _paused(cluster, seconds):
            _require(early, lambda each: not each.returned_at)
            _release(early, Held.REQUEST | Held.RETRIES)
            start(other, Held.NOTHING)
        _require(callers, _was_delivered)
        cluster.resume(TARGET)


def _pause_in_mid_call(seconds: float, cluster: Cluster, callers: Callers) -> None:
    """Pause the node when it has every request and no client has its reply.

    The stock clients start last, so that the node is still working on their calls.
    """
    python, stock = [x for x in callers if not x.row.connect], [x for x in callers if x.row.connect]
    gather_s = min(_GATHER_S, seconds / 5)
    cluster.slow(TARGET, _PEER_DELAY_MS)
    with _running(callers) as start:
        for some, within_s in [(python, gather_s), (stock, gather_s / 3)]:
            start(some, Held.REPLY | Held.RETRIES)
            _gather_requests(some, within_s)
        _require(callers, _was_delivered)
        with _paused(cluster, seconds):
            _require(callers, lambda each: not each.returned_at)
            cluster.slow(TARGET, 0)
            _release(callers, Held.RETRIES)
        cluster.resume(TARGET)
        _release(callers, Held.REPLY)


@contextmanager
def _paused(cluster: Cluster, seconds: float) -> Iterator[None]:
    """Pause the target, and leave the block once it is time to resume it."""
    cluster.pause(TARGET)
    ends_at = time.monotonic() + seconds
    yield
    time.sleep(max(0, ends_at - time.monotonic()))


PAUSES: dict[str, Fault] = {
    f"pause_{seconds}s{when}": partial(pause, seconds)
    for seconds in (0.5, 1.5, 3)
    for when, pause in [("", _pause_on_arrival), ("_in_mid_call", _pause_in_mid_call)]
}
FAULTS: dict[str, Fault] = {
    "kill": partial(_in_mid_call, SICKNESSES["dead"].cause, _reset),
    "graceful_restart": partial(
        _in_mid_call, _restarting, partial(_release, held=Held.REPLY), wait=_gather_requests
    ),
    "freeze": partial(_on_arrival, SICKNESSES["frozen"].cause),
    "freeze_in_mid_call": partial(_in_mid_call, SICKNESSES["frozen"].cause, lambda _: None),
    "isolation": partial(_on_arrival, _isolated),
    "stalled_disk": partial(_on_arrival, SICKNESSES["stalled_syncs"].cause),
    "lost_reply": _lose_replies,
    "late_request": _delay_requests,
}


def rows_for(fault: str, rows: Iterable[Row]) -> list[Row]:
    """Return the rows whose outcome under a fault is not a matter of chance.

    A fault in mid-call would hit only the greeting of a new connection. The call itself would then
    race with the end of the fault. A node with a stalled disk serves some calls and refuses others,
    so a call that is not repeated at another node can end either way.
    """
    if fault == "stalled_disk":
        return [row for row in rows if not (row.connect or row.may_be_uncertain)]
    is_in_mid_call = fault.endswith("_in_mid_call") or fault in ("kill", "graceful_restart")
    return [row for row in rows if not (row.is_first_call and is_in_mid_call)]
