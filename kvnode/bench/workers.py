"""Starts the load generator's processes, divides a run among them, and merges their results.

Invariants:
- All processes are connected before any of them starts a run.
- A run that is stopped early still returns its results.
- No worker process outlives its parent.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, TypeAlias

import kvclient
import kvnode
import kvproto
from kvnode.bench.results import RunResults
from kvnode.bench.store import OURS, Options
from kvnode.bench.workload import Job

Loop: TypeAlias = Literal["uvloop", "asyncio"]
PROCESSES_MAX = 64
_END_TIMEOUT_S = 10.0


class WorkerDied(Exception):
    """A load generator process exited unexpectedly. Its error output is on stderr."""

    def __init__(self) -> None:
        super().__init__("the load generator exited unexpectedly; see its output above")


@dataclass(frozen=True, slots=True, kw_only=True)
class Generator:
    """The configuration of the load generator's processes."""

    where: str
    """The store's address, in the format that its adapter expects."""
    adapter: str = OURS
    options: Options = field(default_factory=dict)
    processes: int = 1
    loop: Loop = "uvloop"
    python: str = sys.executable
    environment: Mapping[str, str] | None = None
    """The environment variables of the worker processes. With None, they inherit this process's
    environment and import the same packages.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class RunMetrics:
    """The measurements of one run, merged over all processes."""

    job: Job
    elapsed_s: float
    """The elapsed time of the slowest process."""
    tally: RunResults
    cpu_s: float
    """The CPU time of the load generator."""
    client: dict[str, int]
    """How much each of the client's metrics, such as attempts and reroutes, increased during the
    run.
    """
    is_whole: bool = True
    """False if the run was stopped early."""

    @property
    def rate(self) -> float:
        """Successful operations per second."""
        return self.tally.operations / max(self.elapsed_s, 1e-9)


SoFar: TypeAlias = Callable[[int, int], None]
"""A callback that receives the totals of successful and failed operations every second."""


class Workers:
    """A set of connected load generator processes."""

    def __init__(self, generator: Generator) -> None:
        """Start the processes. Raise WorkerDied if one cannot connect."""
        command = [
            generator.python,
            "-P",
            "-m",
            "kvnode.bench.worker",
            generator.adapter,
            generator.where,
        ]
        command += ["--loop", generator.loop, "--options", json.dumps(dict(generator.options))]
        variables = generator.environment or environment()
        self._all = [_Worker(command, variables) for _ in range(generator.processes)]
        self._is_stopped = False
        try:
            for one in self._all:
                one.receive("ready")
        except BaseException:
            self.kill()
            raise

    @property
    def pids(self) -> tuple[int, ...]:
        """The ids of the processes."""
        return tuple(one.pid for one in self._all)

    def run(self, job: Job, so_far: SoFar = lambda _done, _failed: None) -> RunMetrics:
        """Run a job and return its metrics, even if it is stopped. Raise WorkerDied if a worker
        exits.
        """
        self._is_stopped = False
        count = min(len(self._all), job.in_flight)
        busy = self._all[:count]
        for number, one in enumerate(busy):
            one.send({"run": job.part(number, count).to_json()})
        return self._together(job, [*_finished(busy, so_far)])

    def stop(self) -> None:
        """Stop the current run. This is safe to call from a signal handler."""
        self._is_stopped = True
        for one in self._all:
            one.send({"stop": {}})

    def close(self) -> None:
        """Let the processes exit, and kill any that do not exit in time."""
        for one in self._all:
            one.close()

    def kill(self) -> None:
        """Kill the processes immediately."""
        for one in self._all:
            one.kill()

    def _together(self, job: Job, parts: list[Mapping[str, Any]]) -> RunMetrics:
        tally, client = RunResults(), Counter[str]()
        for part in parts:
            tally.add(RunResults.from_json(part["tally"]))
            client.update(part["client"])
        return RunMetrics(
            job=job,
            elapsed_s=max(part["elapsed_s"] for part in parts),
            tally=tally,
            cpu_s=sum(part["cpu_s"] for part in parts),
            client=dict(client),
            is_whole=not self._is_stopped,
        )


def _finished(busy: list[_Worker], so_far: SoFar) -> Iterator[Mapping[str, Any]]:
    """Yield each worker's final results, and report their combined progress until then."""
    while busy:
        done = failed = 0
        for one in [*busy]:
            message = one.receive("so_far", "done")
            if "done" in message:
                busy.remove(one)
                yield message["done"]
            else:
                done += message["so_far"]["done"]
                failed += message["so_far"]["failed"]
        if busy:
            so_far(done, failed)


@contextmanager
def working(generator: Generator) -> Iterator[Workers]:
    """Run the worker processes for the duration of the block. Raise WorkerDied if one exits."""
    workers = Workers(generator)
    try:
        yield workers
    except BaseException:
        workers.kill()
        raise
    workers.close()


class _Worker:
    """One worker process and its pipes."""

    def __init__(self, command: list[str], variables: Mapping[str, str]) -> None:
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=variables,
            start_new_session=True,  # Ctrl-C reaches only the parent, which then stops the workers.
        )
        self.pid = self._process.pid

    def send(self, what: dict[str, Any]) -> None:
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(json.dumps(what) + "\n")
            self._process.stdin.flush()
        except BrokenPipeError as error:
            raise WorkerDied from error

    def receive(self, *expected: str) -> Mapping[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise WorkerDied
        message: dict[str, Any] = json.loads(line)
        assert message.keys() & set(expected), message.keys()
        return message

    def close(self) -> None:
        try:
            self._process.communicate(timeout=_END_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()

    def kill(self) -> None:
        self._process.kill()
        self._process.communicate()


def environment() -> dict[str, str]:
    """Return the environment with this project's packages on PYTHONPATH, so a checkout works
    too.
    """
    packages = (kvnode, kvclient, kvproto)
    roots = (str(Path(one.__path__[0]).resolve().parent) for one in packages)
    inherited = os.environ.get("PYTHONPATH")
    path = dict.fromkeys([*roots, *([inherited] if inherited else [])])
    return {**os.environ, "PYTHONPATH": os.pathsep.join(path)}
