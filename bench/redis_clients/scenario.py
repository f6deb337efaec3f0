"""Runs one process for each client library, fails the store's machines in turn, and counts.

A worker is a program that gets its settings as one JSON argument. Each of its callers writes a new
key, reads it back, and pauses, until the worker's standard input ends. The worker then reads every
acknowledged key again. It never repeats a call itself during the load, and prints a line for each
event:

| line | meaning |
|---|---|
| `acknowledged MS` | A write succeeded after MS milliseconds. |
| `read MS` | The read after a write returned the value. |
| `stale MS` | The read after a write did not return the value. |
| `failed MS TIME ERROR` | The library raised an error at TIME, in milliseconds since 1970. |
| `lost KEY` | The final read did not return an acknowledged value. |
| `kept KEY` | The final read returned the value. |
"""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from bench.peers.processes import program
from bench.target import BenchError

HERE = Path(__file__).resolve().parent
HOST = "127.0.0.1"
STORES = ("kvnode", "sentinel")
FAULTS = {"kill": signal.SIGKILL, "stop": signal.SIGTERM, "freeze": signal.SIGSTOP}
PYTHON_CLIENTS = ("django", "flask-session", "redis-py", "redis-py-cluster")
CLIENTS = (*PYTHON_CLIENTS, "node-redis", "node-redis-cluster", "go-redis", "go-redis-cluster")
"""The clients. Those without the suffix `-cluster` use Sentinel."""
Span = tuple[int, int]
"""A beginning and an end, in milliseconds since 1970."""
_TIMEOUT_S = 120.0
_POLL_S = 0.05


class Store(Protocol):
    """A running store."""

    ports: list[int]
    """The ports that clients are configured with."""
    login: dict[str, str] | None
    """The `username`, the `password` and the path of the `ca` certificate, if TLS is on."""

    def choose_victim(self, turn: int) -> int:
        """Return the machine that fails in this turn, counted from 0."""

    def send(self, machine: int, number: signal.Signals) -> None:
        """Signal a machine's processes, and wait for them to exit unless the signal is SIGSTOP."""

    def restart(self, machine: int) -> None:
        """Start a machine's processes, and wait until the store can tolerate another failure."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The load and the failures of one run."""

    failures: int = 3
    fault: signal.Signals = signal.SIGKILL
    """After SIGSTOP, the processes are killed at the end of `down_s`."""
    down_s: float = 8.0
    """How long a machine stays down at least. It stays down until every client has recovered."""
    callers: int = 4
    """The number of concurrent callers in each client."""
    pause_ms: int = 50
    """How long a caller pauses before its next write."""
    timeout_s: float = 2.0
    """The socket timeout of the Python libraries."""
    writes: int = 40
    """How many writes of each client must be acknowledged before the next step."""


@dataclass(slots=True)
class Counts:
    """What one client saw."""

    events: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    slowest_ms: int = 0
    failed_calls: list[Span] = field(default_factory=list, repr=False)

    def count_in_flight(self, faults: Sequence[Span]) -> None:
        """Count the failed calls that were running while a machine was signalled or exiting."""
        self.events["failed in flight"] = sum(
            any(began <= gone and signalled <= ended for signalled, gone in faults)
            for began, ended in self.failed_calls
        )


class _Worker:
    """A worker's process, and the thread that counts its lines."""

    def __init__(self, name: str, command: Sequence[str], log: Path) -> None:
        self.name, self.counts, self._log = name, Counts(), log
        with log.open("wb") as errors:
            self._process = subprocess.Popen(
                command, cwd=HERE.parents[1], text=True,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors,
            )  # fmt: skip
        self._reader = threading.Thread(target=self._count, daemon=True)
        self._reader.start()

    def require_running(self) -> None:
        if self._process.poll() is not None:
            raise self.error("exited")

    def end_load(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()

    def wait_checked(self) -> None:
        self._reader.join(_TIMEOUT_S)
        events = self.counts.events
        if events["kept"] + events["lost"] != events["acknowledged"]:
            raise self.error("did not read all of its keys again")

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._reader.join()
        self._process.__exit__(None, None, None)

    def error(self, what: str) -> BenchError:
        log = self._log.read_text(errors="replace")[-2_000:]
        return BenchError(f"{self.name} {what}: {self.counts}\n{log}")

    def _count(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            event, number, *failure = line.rstrip("\n").split(" ", 3)
            self.counts.events[event] += 1
            if failure:
                ended, error = int(failure[0]), failure[1]
                self.counts.failed_calls.append((ended - int(number), ended))
                self.counts.errors[error] += 1
            if event not in ("kept", "lost"):
                self.counts.slowest_ms = max(self.counts.slowest_ms, int(number))


def build(clients: Sequence[str], folder: Path) -> dict[str, list[str]]:
    """Install the pinned libraries below `folder`, and return the command of each client."""
    installed: set[str] = set()

    def install(language: str, *command: str) -> Path:
        target = folder / language
        if language not in installed:
            installed.add(language)
            shutil.copytree(HERE / language, target, dirs_exist_ok=True)
            done = subprocess.run(command, cwd=target, capture_output=True, text=True, check=False)
            if done.returncode:
                raise BenchError(f"{' '.join(command)} failed: {done.stderr[-2_000:]}")
        return target

    commands = {}
    for name in clients:
        if name in PYTHON_CLIENTS:
            commands[name] = [sys.executable, "-m", "bench.redis_clients.worker"]
        elif name.startswith("node"):
            options = ("--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline")
            target = install("node", program("npm", "npm"), "install", *options)
            commands[name] = [program("node", "nodejs"), str(target / "worker.mjs")]
        else:
            target = install("go", program("go", "golang"), "build", "-o", "worker", ".")
            commands[name] = [str(target / "worker")]
    return commands


def run(
    store: Store,
    commands: Mapping[str, Sequence[str]],
    plan: Plan,
    logs: Path,
    on_step: Callable[[str], None] = lambda _: None,
) -> dict[str, Counts]:
    """Run the scenario, and return each client's counts.

    Raises:
        BenchError: A worker has exited, or has not recovered within two minutes.
    """
    with ExitStack() as stack:
        workers = []
        for name, command in commands.items():
            settings = {
                "client": name,
                "nodes": [{"host": HOST, "port": port} for port in store.ports],
                "login": store.login,
                "callers": plan.callers,
                "timeout_s": plan.timeout_s,
                "pause_ms": plan.pause_ms,
            }
            workers.append(_Worker(name, [*command, json.dumps(settings)], logs / f"{name}.log"))
            stack.callback(workers[-1].close)
        _wait_for_writes(workers, plan.writes)
        faults = []
        for turn in range(plan.failures):
            machine = store.choose_victim(turn)
            on_step(f"{plan.fault.name} to machine {machine + 1}")
            signalled = time.time_ns() // 1_000_000
            store.send(machine, plan.fault)
            faults.append((signalled, time.time_ns() // 1_000_000))
            try:
                time.sleep(plan.down_s)
            finally:
                if plan.fault == signal.SIGSTOP:
                    store.send(machine, signal.SIGKILL)
            _wait_for_writes(workers, plan.writes)
            store.restart(machine)
            _wait_for_writes(workers, plan.writes)
        on_step("reading every acknowledged key")
        for worker in workers:
            worker.end_load()
        for worker in workers:
            worker.wait_checked()
            worker.counts.count_in_flight(faults)
        return {worker.name: worker.counts for worker in workers}


def _wait_for_writes(workers: Sequence[_Worker], count: int) -> None:
    targets = [worker.counts.events["acknowledged"] + count for worker in workers]
    deadline = time.monotonic() + _TIMEOUT_S
    for worker, target in zip(workers, targets, strict=True):
        while worker.counts.events["acknowledged"] < target:
            worker.require_running()
            if time.monotonic() > deadline:
                raise worker.error(f"did not complete {count} writes in {_TIMEOUT_S:.0f} s")
            time.sleep(_POLL_S)
