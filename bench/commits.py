"""Measures the latency of calls that store several writes, and how often a kill tears one."""

from __future__ import annotations

import json
import random
import statistics
import subprocess
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from bench import commit_calls, compare
from bench.driver import in_turn
from bench.target import BenchError
from kvclient.testing import Cluster
from kvnode.bench.machine import ROOT

_CLIENTS_PER_KIND = 8
_AFTER_KILL_S = 1.0
"""The time in which the other nodes finish the writes that they have received."""


def latencies(
    names: Sequence[str], baseline: Path | None, *, seconds: float, rounds: int,
    parent: Path | None, report: Callable[[str], None],
) -> Iterator[dict[str, Any]]:  # fmt: skip
    """Yield each row's median latency, and its ratio to that of a baseline checkout.

    Raises:
        BenchError: A node did not start, or a call failed.
    """
    p50s_ms: dict[tuple[str, int], list[float]] = defaultdict(list)
    with ExitStack() as stack:
        callers = []
        for checkout in (ROOT, baseline) if baseline else (ROOT,):
            where = stack.enter_context(compare.cluster_of(checkout, parent)).where
            program = compare.running(checkout, "-P", commit_calls.__file__, where)
            callers.append(stack.enter_context(program))
        for number in range(1 + rounds):
            report(f"round {number}" if number else "warming up")
            for name in names:
                for side in in_turn(range(len(callers)), number):
                    p50s_ms[name, side].append(_p50_ms(callers[side], name, seconds))
    for name in names:
        own = p50s_ms[name, 0][1:]
        row = {"call": name, "p50 ms": f"{statistics.median(own):.2f}"}
        if baseline:
            change = compare.summarized(name, [*zip(p50s_ms[name, 1][1:], own, strict=True)])
            row["baseline p50 ms"], row["ratio"] = f"{change.old:.2f}", f"{change.ratio:.2f}"
            row["quartiles"] = "{:.2f}-{:.2f}".format(*change.quartiles)
        yield row


def _p50_ms(caller: subprocess.Popen[str], name: str, seconds: float) -> float:
    assert caller.stdin is not None
    assert caller.stdout is not None
    print(json.dumps([name, seconds]), file=caller.stdin, flush=True)
    if not (line := caller.stdout.readline()):
        raise BenchError(f"{name} failed; see its output above")
    return 1e3 * float(statistics.median(json.loads(line)))


def tears(
    checkout: Path, *, nodes: int, kills: int, parent: Path | None, report: Callable[[str], None]
) -> Iterator[dict[str, Any]]:
    """Yield for each kind of run how many the kills interrupted, and how many of those they tore.

    Raises:
        BenchError: `checkout` is not a checkout of kvnode.
        KitError: A node did not start.
    """
    # These modules need the development environment.
    from tests.support.clients.resp import RespClient  # noqa: PLC0415
    from tests.support.workloads.tears import KINDS, interrupt  # noqa: PLC0415

    python, environment = compare.interpreter(checkout)
    interrupted, torn = Counter[str](), Counter[str]()
    with (
        tempfile.TemporaryDirectory(prefix="kvnode-bench-", dir=parent) as folder,
        Cluster(
            nodes, directory=Path(folder), links=False, environment=environment,
            command=(python, "-P", "-m", "kvnode.cli.main"),
        ) as cluster,
    ):  # fmt: skip
        addresses = cluster.seeds.split(",")
        for number in range(kills):
            victim = cluster.ids[number % nodes]
            runs = interrupt(
                addresses[number % nodes], partial(cluster.kill, victim), prefix=f"kill{number}",
                clients=_CLIENTS_PER_KIND, rng=random.Random(number),
            )  # fmt: skip
            time.sleep(_AFTER_KILL_S)
            interrupted.update(run.kind for run in runs)
            with RespClient(addresses[(number + 1) % nodes]) as redis:
                torn.update(run.kind for run in runs if not run.is_intact(run.stored(redis)))
            report(f"kill {number + 1}: {torn.total()} of {interrupted.total()} torn so far")
            cluster.start(victim)
            cluster.wait_linked()
    commit = compare.commit_of(checkout)
    for kind in KINDS:
        counts = {"interrupted": interrupted[kind], "torn": torn[kind]}
        yield {"commit": commit, "nodes": nodes, "run": kind, **counts}
