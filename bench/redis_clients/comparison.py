"""Runs the same Redis libraries against kvnode and Redis Sentinel while their nodes fail."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from bench.redis_clients import scenario, stores
from bench.redis_clients.scenario import Plan, Store

_EVENTS = ("acknowledged", "failed", "failed in flight", "stale", "lost")
_ERRORS_SHOWN = 5


def measure(
    plan: Plan,
    names: Sequence[str],
    clients: Sequence[str],
    *,
    is_secured: bool,
    down_after_ms: int,
    libraries: Path | None,
    report: Callable[[str], None],
) -> Iterator[dict[str, Any]]:
    """Yield a row for each of the named stores and each client, and report the clients' errors.

    Raises:
        BenchError: A library could not be installed, or a client did not recover.
    """
    with tempfile.TemporaryDirectory(prefix="bench-redis-clients-") as temporary:
        folder = Path(temporary)
        commands = scenario.build(clients, (libraries or folder).resolve())
        for name in names:
            report(f"starting {name}")
            started: AbstractContextManager[Store]
            if name == "kvnode":
                started, chosen = stores.kvnode(is_secured=is_secured), commands
            else:
                started = stores.redis_sentinel(down_after_ms)
                chosen = {c: each for c, each in commands.items() if not c.endswith("-cluster")}
            with started as store:
                results = scenario.run(store, chosen, plan, folder, report)
            for client, counts in results.items():
                for error, count in counts.errors.most_common(_ERRORS_SHOWN):
                    report(f"{client}: {count} times {error[:600]}")
                yield {
                    "store": name,
                    "library": client,
                    **{event: counts.events[event] for event in _EVENTS},
                    "slowest call, s": round(counts.slowest_ms / 1_000, 1),
                }
