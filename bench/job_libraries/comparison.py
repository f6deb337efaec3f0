"""Runs a backlog of jobs through each library, on kvnode and on a plain redis-server.

Invariants:
- Every run has a new store.
- A job counts as lost only if the library's own recovery does not bring it back either.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from bench.job_libraries.application import Application
from bench.job_libraries.libraries import LIBRARIES, Library
from bench.peers.processes import is_listening, processes, program
from bench.redis_clients import stores
from bench.redis_clients.scenario import HOST
from bench.target import BenchError

_SETTLE_S = 3.0
_RECOVERY_SOCKET_TIMEOUT_S = 600.0
_LONG_HANDOVER_S = 30.0
_ERRORS_SHOWN = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The options of a run."""

    jobs: int
    quiet_s: float
    """The time without a new job after which the remaining jobs count as missing."""
    socket_timeout_s: float | None


def measure(
    plan: Plan, names: Sequence[str], settings: Sequence[str], report: Callable[[str], None]
) -> Iterator[dict[str, Any]]:
    """Yield a row for each of the named libraries in each setting, and report workers' errors.

    Raises:
        BenchError: A library could not be installed, or its producer failed.
    """
    for library in (LIBRARIES[name] for name in names):
        jobs = max(1, round(plan.jobs * library.share))
        for setting in settings:
            if setting == "kvnode-kill" and not library.has_failover:
                continue
            with _started(library, setting, plan.socket_timeout_s) as (application, kill):
                figures = run(application, jobs, plan.quiet_s, kill)
                for error, count in application.errors().most_common(_ERRORS_SHOWN):
                    report(f"{library.name}: {count} times {error[:300]}")
            yield {**_versions(library), "setting": setting, **figures}


def run(
    application: Application, jobs: int, quiet_s: float, kill: Callable[[], None] | None
) -> dict[str, Any]:
    """Enqueue and run the jobs, call `kill` when half of them have run, and return the figures."""
    enqueued = application.call("enqueue", jobs)
    accepted, due = enqueued["jobs"], time.time()
    with application.working():
        if kill:
            application.wait(accepted // 2, quiet_s)
            kill()
        application.wait(accepted, quiet_s)
        application.wait(None, _SETTLE_S)
    on_time = application.runs()
    if kill or len(on_time) < accepted:
        # With the same timeout, a backlog that was too large would fail again, and seem lost.
        application.socket_timeout_s = _RECOVERY_SOCKET_TIMEOUT_S
        application.call("expire")
        with application.working():
            application.wait(accepted, quiet_s)
            application.wait(None, _SETTLE_S)
    runs = application.runs()
    run_s = max((times[0] for times in on_time.values()), default=due) - due
    cost_s = enqueued["seconds"] / jobs + run_s / max(1, len(on_time))
    return {
        "accepted": accepted,
        "recovered": len(runs) - len(on_time),
        "lost": accepted - len(runs),
        "doubled": sum(len(times) > 1 for times in runs.values()),
        "worker exits": application.exits,
        "enqueue, s": round(enqueued["seconds"], 1),
        "run, s": round(run_s, 1) if on_time else None,
        "ms per job": round(1_000 * cost_s, 1) if on_time else None,
    }


def largest_backlogs(
    names: Sequence[str],
    sizes: Sequence[int],
    socket_timeout_s: float | None,
    report: Callable[[str], None],
) -> Iterator[dict[str, Any]]:
    """Yield a row for each named library, with the last of `sizes` that its script hands over."""
    for library in (LIBRARIES[name] for name in names):
        largest, seconds, failure = None, None, None
        for size in sorted(sizes):
            with _started(library, "kvnode", socket_timeout_s) as (application, _):
                try:
                    result = application.call("hand_over", size)
                except BenchError as error:
                    report(f"{library.name}: {error}")
                    failure = f"{size}: {str(error).partition(':')[0].rpartition('.')[2]}"
                    break
            if result["jobs"] != size:
                failure = f"{size}: {result['jobs']} jobs arrived"
                break
            largest, seconds = size, round(result["seconds"], 1)
            report(f"{library.name}: {size} jobs in {seconds} s")
            if seconds > _LONG_HANDOVER_S:
                break
        yield {
            **_versions(library),
            "largest backlog": largest,
            "its handover, s": seconds,
            "first failure": failure,
        }


def _versions(library: Library) -> dict[str, str]:
    return {"library": library.name, "version": library.version, "redis-py": library.redis_py}


@contextmanager
def _started(
    library: Library, setting: str, socket_timeout_s: float | None
) -> Iterator[tuple[Application, Callable[[], None] | None]]:
    """Start a store. Provide an application on it, and the setting's fault if it has one."""
    python, kill = library.install(), None
    with ExitStack() as stack:
        running = stack.enter_context(processes("jobs", None))
        if setting == "redis":
            ports = [*running.ports(1)]
            server = program("redis-server", "redis-server")
            running.start("redis", [server, "--bind", HOST, "--port", str(ports[0])])
            running.wait("redis to start", partial(is_listening, HOST, ports[0]))
        else:
            nodes = stack.enter_context(stores.kvnode())
            ports = nodes.ports
            if setting == "kvnode-kill":  # Sentinel clients use the first node that answers.
                kill = partial(nodes.send, 0, signal.SIGKILL)
        yield Application(library, python, ports, running.folder, socket_timeout_s), kill
