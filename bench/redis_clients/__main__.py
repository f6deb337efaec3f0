"""The command that compares kvnode with Redis Sentinel: python -m bench.redis_clients."""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path

from bench.redis_clients import scenario, stores
from bench.redis_clients.scenario import CLIENTS, Counts, Plan
from bench.target import BenchError

_FAULTS = {"kill": signal.SIGKILL, "stop": signal.SIGTERM, "freeze": signal.SIGSTOP}
_STORES = ("kvnode", "sentinel")
_EVENTS = ("acknowledged", "failed", "failed in flight", "stale", "lost")


def main() -> int:
    """Run the comparison. Return 1 if kvnode lost a write, or a read from it missed one."""
    options = _parser().parse_args()
    plan = Plan(
        failures=options.failures,
        fault=_FAULTS[options.fault],
        down_s=options.down_s,
        callers=options.callers,
        pause_ms=options.pause_ms,
        timeout_s=options.timeout_s,
    )
    results: dict[str, dict[str, Counts]] = {}
    with tempfile.TemporaryDirectory(prefix="bench-redis-clients-") as temporary:
        folder = Path(temporary)
        commands = scenario.build(options.clients, (options.libraries or folder).resolve())
        for name in options.stores:
            _progress(f"starting {name}")
            started: AbstractContextManager[stores.Store]
            if name == "kvnode":
                started, chosen = stores.kvnode(is_secured=options.tls), commands
            else:
                started = stores.redis_sentinel(options.down_after_ms)
                chosen = {c: each for c, each in commands.items() if not c.endswith("-cluster")}
            with started as store:
                results[name] = scenario.run(store, chosen, plan, folder, _progress)
            _print(name, results[name])
    ours = results.get("kvnode", {}).values()
    return int(any(counts.events["lost"] or counts.events["stale"] for counts in ours))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m bench.redis_clients",
        description="Run Redis client libraries under load while nodes fail one at a time.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add, usual = parser.add_argument, Plan()
    add("--stores", nargs="+", choices=_STORES, default=_STORES, help="the stores to run")
    add("--clients", nargs="+", choices=CLIENTS, default=CLIENTS, help="the clients to run")
    add("--fault", choices=_FAULTS, default="kill", help="SIGKILL, SIGTERM or SIGSTOP")
    add("--failures", type=int, default=usual.failures, help="how many times a machine fails")
    add("--down-s", type=float, default=usual.down_s, help="how long it stays down at least")
    add("--callers", type=int, default=usual.callers, help="concurrent callers in each client")
    add("--pause-ms", type=int, default=usual.pause_ms, help="a caller's pause between writes")
    add("--timeout-s", type=float, default=usual.timeout_s, help="redis-py's socket timeout")
    add("--down-after-ms", type=int, default=1_000, help="Sentinel's down-after-milliseconds")
    add("--tls", action="store_true", help="connect to kvnode with TLS and a password")
    add(
        "--libraries", type=Path, help="build the workers here, which makes later runs start sooner"
    )
    return parser


def _progress(step: str) -> None:
    print(time.strftime("%H:%M:%S"), step, file=sys.stderr)


def _print(store: str, results: Mapping[str, Counts]) -> None:
    print(f"\n| {store} | {' | '.join(_EVENTS)} | slowest call |\n|---|" + "---:|" * 6)
    for name, counts in results.items():
        numbers = " | ".join(f"{counts.events[event]:,}" for event in _EVENTS)
        print(f"| {name} | {numbers} | {counts.slowest_ms / 1_000:.1f} s |")
    print(flush=True)
    for name, counts in results.items():
        for error, count in counts.errors.most_common(5):
            print(f"{name}: {count} times {error[:600]}", flush=True)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except BenchError as error:
        sys.exit(f"error: {error}")
