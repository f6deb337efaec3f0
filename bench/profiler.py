"""Records profiles of running processes with py-spy, and finds the most expensive functions.

py-spy's raw format has one line "outermost;...;innermost count" per stack. Only the thread that
holds the GIL is sampled, because py-spy cannot tell whether other threads are working or waiting.
`--cpu` includes their CPU time.

Invariants:
- A recording never outlives its run.
- A recursive function counts only once per sample in its total share.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, TypeAlias

from bench.target import BenchError

Format: TypeAlias = Literal["raw", "flamegraph", "speedscope"]
SUFFIX: dict[Format, str] = {"raw": ".raw", "flamegraph": ".svg", "speedscope": ".json"}
RATE_HZ = 100
"""Samples per second. Each sample pauses the process, for longer if py-spy must wait for a CPU."""
_END_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """The cost of one function, as shares of all samples."""

    function: str
    own: float
    total: float
    """The share including the functions that it calls."""


def spy() -> str:
    """Return the path of py-spy. If it is missing, raise BenchError saying how to install it."""
    beside = Path(sys.executable).with_name("py-spy")
    found = str(beside) if beside.exists() else shutil.which("py-spy")
    if found is None:
        raise BenchError("--profile needs py-spy: pip install py-spy")
    return found


@contextmanager
def recording(
    pids: Mapping[str, int], *, folder: Path, name: str, seconds: float, form: Format
) -> Iterator[None]:
    """Profile the processes for `seconds` while the block runs, writing one file for each.

    Raises:
        BenchError: A process could not be profiled.
    """
    folder.mkdir(parents=True, exist_ok=True)
    program = spy()
    spies = {}
    for process, pid in pids.items():
        output = folder / f"{name}-{process}{SUFFIX[form]}"
        options = ["--pid", str(pid), "--duration", str(round(seconds)), "--rate", str(RATE_HZ)]
        options += ["--format", form, "--output", str(output)]
        command = [program, "record", "--gil", "--function", *options]
        spies[process] = subprocess.Popen(
            command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        )
    try:
        yield
    finally:
        said = {process: _ended(one) for process, one in spies.items()}
    for process, words in said.items():
        if spies[process].returncode != 0:
            raise BenchError(f"py-spy could not sample {process}: {words}")


def _ended(one: subprocess.Popen[str]) -> str:
    """Wait for py-spy to exit, and return the last line of its stderr."""
    try:
        said = one.communicate(timeout=_END_TIMEOUT_S)[1]
    except subprocess.TimeoutExpired:
        one.kill()
        said = one.communicate()[1]
    return (said.strip().splitlines() or ["no output"])[-1]


def top(stacks: Iterable[str]) -> list[Line]:
    """Return the functions in a raw profile, in descending order of self time."""
    own: Counter[str] = Counter()
    total: Counter[str] = Counter()
    samples = 0
    for stack in stacks:
        frames, _, count = stack.rpartition(" ")
        functions = frames.split(";")
        samples += int(count)
        own[functions[-1]] += int(count)
        total.update(dict.fromkeys(functions, int(count)))
    return [
        Line(function=name, own=own[name] / samples, total=count / samples)
        for name, count in sorted(total.items(), key=lambda item: (-own[item[0]], item[0]))
    ]
