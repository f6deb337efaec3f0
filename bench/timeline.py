"""Prints the timeline of one operation across a client and three real nodes.

Linux's `perf` records the system calls and context switches of these four processes while the
client runs the operation many times, one at a time. The operation with the median latency is
printed, followed by the average counts of all. The product's code is not instrumented.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import kvclient
from bench import cluster
from bench.operations import OPERATIONS, async_client
from bench.report import aligned
from bench.target import BenchError, Wanted

_CALLS = ("read", "write", "writev", "futex", "epoll_pwait", "fdatasync")
_TRACEPOINTS = (*(f"syscalls:sys_enter_{name}" for name in _CALLS), "syscalls:sys_exit_fdatasync")
_SWITCHES = {"IN": "runs", "OUT": "sleeps", "OUT preempt": "preempted"}
_LINE = re.compile(r"\s*(\d+)/(\d+)\s+([\d.]+):\s+(\S+) *(.*)")


class Step(NamedTuple):
    """A system call or a context switch of one thread."""

    at_s: float
    process: str
    thread: str
    action: str


def parse(script: str, names: Mapping[int, str]) -> Iterator[Step]:
    """Yield the steps in the output of `perf script`. `names` has the processes' names by pid."""
    for match in filter(None, map(_LINE.match, script.splitlines())):
        pid, tid, at_s, event, detail = match.groups()
        if event == "PERF_RECORD_SWITCH":
            action = _SWITCHES[detail.strip()]
        elif "sys_exit" in event:
            action = "synced"
        else:
            action = event.removeprefix("syscalls:sys_enter_").rstrip(":")
            if action != "fdatasync" and (descriptor := re.search(r"\bfd(?:: |=)(\w+)", detail)):
                action += " " + _kind_of(pid, int(descriptor[1], 0))
        if int(pid) in names:
            yield Step(float(at_s), names[int(pid)], "loop" if pid == tid else "thread", action)


def _kind_of(pid: str, descriptor: int) -> str:
    with suppress(OSError):
        target = str(Path(f"/proc/{pid}/fd/{descriptor}").readlink())
        if kind := re.search(r"^socket|^pipe|eventfd|log$", target):
            return kind[0]
    return "file"


@contextmanager
def _recording(pids: Sequence[int], data: Path) -> Iterator[None]:
    """Record these processes. Perf runs `cat` once it is recording, so an echo shows the start."""
    command = ["perf", "record", "-q", "-B", "-N", "--no-bpf-event", "--synth=no", "-m", "2048"]
    command += ["-k", "mono", "--switch-events"]
    command += ["-e", ",".join(_TRACEPOINTS), "-p", ",".join(map(str, pids)), "-o", str(data)]
    pipe = subprocess.PIPE
    with subprocess.Popen([*command, "cat"], stdin=pipe, stdout=pipe, bufsize=0) as perf:
        assert perf.stdin is not None
        assert perf.stdout is not None
        with suppress(BrokenPipeError):
            perf.stdin.write(b"\n")
        if not perf.stdout.readline():
            raise BenchError("perf could not record tracepoints, which usually needs root")
        try:
            yield
        finally:
            perf.send_signal(signal.SIGINT)


def measure(name: str, count: int, percentile: int) -> tuple[list[Step], float, float]:
    """Run an operation `count` times. Return all steps, and the percentile's start and end.

    Raises:
        BenchError: A node did not start, or perf is missing or failed.
        KVError: An operation failed.
    """
    if shutil.which("perf") is None:
        raise BenchError("perf was not found; on Debian, install linux-perf")
    keys, starts = [f"key{number}" for number in range(count)], list[float]()

    class TimedKeys(list[str]):
        """Records the time at which the client takes each key."""

        def __iter__(self) -> Iterator[str]:
            for key in keys:
                starts.append(time.monotonic())
                yield key

    with (
        tempfile.TemporaryDirectory(prefix="kvnode-timeline-") as folder,
        cluster.started(Wanted()) as target,
        async_client(target.where, TimedKeys(keys), {}) as run,
    ):
        names = {os.getpid(): "client"} | {pid: node for node, pid in target.pids.items()}
        data = Path(folder) / "perf.data"
        run(name)
        starts.clear()
        with _recording([*names], data):
            latencies = run(name)
        command = ["perf", "script", "--show-switch-events", "-F", "pid,tid,time,event,trace"]
        script = subprocess.run(
            [*command, "-i", str(data)], capture_output=True, errors="replace", check=True
        ).stdout
        last = starts[-1] + latencies[-1]
        steps = [step for step in parse(script, names) if starts[0] <= step.at_s <= last]
    latency, began = sorted(zip(latencies, starts, strict=True))[count * percentile // 100]
    return steps, began, began + latency


def timeline(steps: Sequence[Step], began: float, ended: float) -> str:
    """Format the steps between two times, with a column for each process."""
    processes = sorted({step.process for step in steps})
    rows = [("us", *processes)]
    for at_s, process, thread, action in steps:
        if began <= at_s <= ended:
            cells = (f"{thread}: {action}" if process == each else "" for each in processes)
            rows.append((f"{1e6 * (at_s - began):.0f}", *cells))
    return aligned(rows)


def counts(steps: Sequence[Step], operations: int) -> str:
    """Format the average number of each kind of step per operation."""
    totals = Counter((s.action, "client" if s.process == "client" else s.thread) for s in steps)
    rows: list[tuple[str, ...]] = [("per operation", "client", "nodes' loops", "other threads")]
    for action in sorted({step.action for step in steps} - {"runs", "synced"}):
        cells = (totals[action, column] / operations for column in ("client", "loop", "thread"))
        rows.append((action, *(f"{cell:.1f}" for cell in cells)))
    return aligned(rows)


def main(words: Sequence[str] | None = None) -> int:
    """Run the command line, and return the exit status."""
    parser = argparse.ArgumentParser("python -m bench.timeline", description=__doc__)
    parser.add_argument("operation", nargs="?", default="put", choices=OPERATIONS)
    parser.add_argument("--count", type=int, default=300, help="default: %(default)s")
    parser.add_argument("--percentile", type=int, default=50, help="the run to print; default: 50")
    given = parser.parse_args(words)
    if given.count < 1 or not 0 <= given.percentile < 100:
        parser.error("--count must be at least 1, and --percentile 0 to 99")
    try:
        steps, began, ended = measure(given.operation, given.count, given.percentile)
    except (BenchError, kvclient.KVError, subprocess.CalledProcessError) as error:
        print(f"bench.timeline: {error}", file=sys.stderr)
        return 1
    print(timeline(steps, began, ended))
    print(f"\nThis {given.operation} took {1e6 * (ended - began):,.0f} us.\n")
    print(counts(steps, given.count))
    return 0


if __name__ == "__main__":
    sys.exit(main())
