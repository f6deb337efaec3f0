"""Counts the Python function calls per operation, in a client and three real nodes.

Unlike a timing, the count hardly depends on the machine or its load. Each kind of operation runs in
many short rounds on the same keys. Timers add calls to many rounds, and a replica that falls behind
saves calls by batching in a few, so each function's count is the lower quartile over the rounds.
"""

from __future__ import annotations

import argparse
import dataclasses
import os
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import kvclient
from bench import counted, operations
from bench.cluster import configured, serving
from bench.operations import CLIENTS, OPERATIONS, Run, async_client
from bench.target import BenchError, Target
from kvclient.testing.ports import Ports
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.ring.topology import Durability

ROUNDS = 12

Calls: TypeAlias = Counter[tuple[str, str]]
"""The number of calls by process and "module:function"."""
PerOperation: TypeAlias = dict[tuple[str, str], float]

_KEYS_PER_CALLER = 4
_PARTITIONS = 16
"""Few partitions keep the background jobs' passes short. A request's cost does not change."""
_WARM_ROUNDS = 2
_DRAIN_S = 0.002
"""The pause after a round, in which the third replica finishes the last write."""
_IDLE_POLLS, _IDLE_POLL_S, _IDLE_CALLS = 25, 0.2, 3_000
_NODE_LIMITS: Mapping[str, Any] = {
    "heartbeat_ms": 5_000,
    "silence_ms": 60_000,
    "failover_ms": 30_000,
    "widen_after_ms": 30_000,
    "client_beat_ms": 1_000,
    "exchange_interval_ms": 3_600_000,
    "scrub_bytes_per_s": 0,
}
_CLIENT: Mapping[str, Any] = {
    "timeout": 60.0,
    "bounds": kvclient.Bounds(
        tick_ms=1_000, silence_ms=30_000, reset_ms=60_000, hedge_least_ms=30_000
    ),
}
_IN_CHECKOUT = """\
import runpy, sys
import kvclient, kvnode, kvproto
sys.path.insert(0, sys.argv.pop(1))
runpy.run_module("bench.calls", run_name="__main__")
"""
"""Runs this module with the product's packages from another checkout."""


@contextmanager
def counted_cluster() -> Iterator[Target]:
    """Run three nodes that can count their calls, and whose background jobs are quiet."""
    with tempfile.TemporaryDirectory(prefix="kvnode-calls-") as folder, closing(Ports(3)) as ports:
        settings = configured(3, ports.numbers[0], Durability.FSYNC)
        limits = dataclasses.replace(settings.limits, **_NODE_LIMITS)
        cluster = LocalCluster.create(
            Path(folder) / "cluster",
            dataclasses.replace(settings, limits=limits, partitions=_PARTITIONS),
            program=(sys.executable, "-P", str(Path(counted.__file__).resolve()), "serve"),
        )
        try:
            yield serving("kvnode", cluster)
        finally:
            cluster.stop(timeout_s=0)


def start_counting(pids: Mapping[str, int]) -> None:
    """Start counting in the nodes, and wait for the end of the work that follows their startup."""
    for pid in pids.values():
        counted.start_in(pid)
    for _ in range(_IDLE_POLLS):
        time.sleep(_IDLE_POLL_S)
        if sum(counted.take_from(pid).total() for pid in pids.values()) < _IDLE_CALLS:
            return


def _round(run: Run, name: str, pids: Mapping[str, int]) -> Calls:
    """Run one round, and return its calls without those of the benchmark's own functions."""
    counted.take()
    run(name)
    taken = {"client": counted.take()}
    time.sleep(_DRAIN_S)
    taken |= {node: counted.take_from(pid) for node, pid in pids.items()}
    return Counter(
        {
            (process, function): count
            for process, functions in taken.items()
            for function, count in functions.items()
            if function.partition(":")[0] not in {__name__, counted.__name__, operations.__name__}
        }
    )


def typical(rounds: Sequence[Calls], per_round: int) -> PerOperation:
    """Return the calls per operation, taking each function from its lower-quartile round."""
    by_function: dict[str, list[Calls]] = defaultdict(lambda: [Counter() for _ in rounds])
    for number, calls in enumerate(rounds):
        for (process, function), count in calls.items():
            by_function[function][number][process, function] = count
    return {
        place: count / per_round
        for each in by_function.values()
        for place, count in sorted(each, key=Counter.total)[len(rounds) // 4].items()
    }


def measure(
    names: Sequence[str], *, rounds: int, client: str, callers: int = 1
) -> dict[str, PerOperation]:
    """Start a cluster and count the calls of each named operation, with one of CLIENTS.

    Several concurrent `callers` always use the asyncio client.

    Raises:
        BenchError: A node did not start.
        KVError: An operation failed.
    """
    taken: dict[str, list[Calls]] = {name: [] for name in names}
    keys = [f"key{number}" for number in range(_KEYS_PER_CALLER * callers)]
    connect = CLIENTS[client] if callers == 1 else partial(async_client, callers=callers)
    with counted_cluster() as target:
        counted.start()
        try:
            with connect(target.where, keys, _CLIENT) as run:
                start_counting(target.pids)
                # The operations take turns, so that a background job spoils few rounds of each.
                for _ in range(_WARM_ROUNDS + rounds):
                    for name, each in taken.items():
                        each.append(_round(run, name, target.pids))
        finally:
            counted.stop()
    return {name: typical(each[_WARM_ROUNDS:], len(keys)) for name, each in taken.items()}


def _sums(calls: PerOperation, group: Callable[[str, str], str]) -> dict[str, float]:
    sums: dict[str, float] = {}
    for place, count in calls.items():
        sums[group(*place)] = sums.get(group(*place), 0.0) + count
    return sums


def by_process(calls: PerOperation) -> dict[str, float]:
    """Return the calls per operation of the client and of each node."""
    return dict(sorted(_sums(calls, lambda process, _: process).items()))


def totals(results: Mapping[str, PerOperation]) -> str:
    """Format the calls per operation, in total and per process."""
    rows = {name: {"total": sum(one.values()), **by_process(one)} for name, one in results.items()}
    columns = list(dict.fromkeys(column for row in rows.values() for column in row))
    width = max(map(len, rows))
    lines = [" " * width + "".join(f"{column:>8}" for column in columns)]
    for name, row in rows.items():
        cells = (f"{row.get(column, 0):8,.0f}" for column in columns)
        lines.append(name.ljust(width) + "".join(cells))
    return "\n".join(lines)


def breakdown(calls: PerOperation, by: str) -> str:
    """Format one operation's calls by "file" or by "function", with the most frequent first."""
    sums = _sums(calls, lambda _, function: function.split(":")[0] if by == "file" else function)
    ordered = sorted(sums.items(), key=lambda item: (-item[1], item[0]))
    return "\n".join(f"{count:8.1f}  {name}" for name, count in ordered if count >= 0.05)


def _run_in(checkout: Path, words: Sequence[str]) -> None:
    """Replace this process with one that uses the nodes and the client of another checkout."""
    root = checkout.resolve()
    own = root / ".venv" / "bin" / "python"
    python = str(own) if own.exists() else sys.executable
    path = os.pathsep.join(str(root / part) for part in (".", "client", "proto"))
    command = [python, "-P", "-c", _IN_CHECKOUT, str(Path(__file__).resolve().parents[1]), *words]
    os.execve(python, command, {**os.environ, "PYTHONPATH": path})


def main(words: Sequence[str] | None = None) -> int:
    """Run the command line, and return the exit status."""
    checkout = argparse.ArgumentParser(add_help=False)
    checkout.add_argument("--checkout", type=Path, help="count another checkout's calls")
    parser = argparse.ArgumentParser(
        "python -m bench.calls", description=__doc__, parents=[checkout]
    )
    parser.add_argument("--only", action="append", choices=OPERATIONS, help="may be repeated")
    parser.add_argument("--by", choices=("file", "function"), help="also print a breakdown")
    parser.add_argument("--sync", action="store_true", help="use the synchronous client")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="default: %(default)s")
    parser.add_argument("--callers", type=int, default=1, help="concurrent callers; default: 1")
    given = parser.parse_args(words)
    if given.callers < 1 or (given.sync and given.callers > 1):
        parser.error("--callers must be at least 1, and exactly 1 with --sync")
    if given.rounds < 1:
        parser.error("--rounds must be at least 1")
    if given.checkout is not None:
        if not (given.checkout / "kvnode").is_dir():
            parser.error(f"{given.checkout} is not a checkout of kvnode")
        _run_in(given.checkout, checkout.parse_known_args(words)[1])
    client = "Client" if given.sync else "AsyncClient"
    # Another checkout's client may predate some of the operations.
    available = [name for name in OPERATIONS if name == "range" or hasattr(kvclient.Client, name)]
    try:
        results = measure(
            given.only or available, rounds=given.rounds, client=client, callers=given.callers
        )
    except (BenchError, kvclient.KVError) as error:
        print(f"bench.calls: {error}", file=sys.stderr)
        return 1
    if given.by is not None:
        for name, calls in results.items():
            print(f"{name}, calls per operation by {given.by}:\n{breakdown(calls, given.by)}\n")
    print(totals(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
