"""`python -m tests.model`: runs the model-based test. See docs/internals/testing.md."""

from __future__ import annotations

import argparse
import itertools
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.model.replay import format_step, format_steps, parse_steps
from tests.model.runner import Runner
from tests.model.steps.base import Step
from tests.support.processes.forkserver import forking


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.model", description="Compare a real cluster with a reference model."
    )
    add = parser.add_argument
    add("--seed", type=int, help="the first seed (default: a random one)")
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--seeds", type=int, default=1, help="run this many consecutive seeds")
    length.add_argument("--minutes", type=float, help="start further seeds for this long")
    length.add_argument("--replay", type=Path, metavar="FILE", help="run the steps in this file")
    add("--rounds", type=int, default=2, help="rounds of about 400 steps per seed (default: 2)")
    add("--collection-max", type=int, default=30_000, metavar="N", help="largest collection")
    variant = parser.add_mutually_exclusive_group().add_argument
    variant("--users", action="store_true", help="use TLS, and add users with limited rights")
    variant("--regions", action="store_true", help="use two regions, and cut their link")
    add("--groups", action="store_true", help="start with six nodes in two groups")
    add("--kvnode", metavar="PATH", help="run nodes and commands with this `kvnode` command")
    add("--shrink-seconds", type=float, default=180.0, metavar="S", help="default: 180")
    add("--print", action="store_true", help="print the steps instead of running them")
    add("--verbose", action="store_true", help="print each step with the time that it took")
    return parser


def _sequences(options: argparse.Namespace, runner: Runner) -> Iterator[tuple[str, list[Step]]]:
    if options.replay:
        yield str(options.replay), parse_steps(options.replay.read_text())
        return
    first = random.SystemRandom().randrange(1 << 32) if options.seed is None else options.seed
    deadline = time.monotonic() + 60 * (options.minutes or 0)
    for number in itertools.count(1):
        seed = first + number - 1
        yield (
            f"seed {seed}",
            runner.steps_of(
                seed,
                options.rounds,
                options.collection_max,
                users=options.users,
                regions=options.regions,
                groups=options.groups,
            ),
        )
        if number >= options.seeds and time.monotonic() >= deadline:
            return


def _print_step(step: Step, seconds: float) -> None:
    print(f"{time.time():.3f} {seconds:6.2f} s  {format_step(step)}", flush=True)


def main(words: Sequence[str] | None = None) -> int:
    """Run sequences until one fails; return the exit status."""
    options = (parser := _parser()).parse_args(words)
    if options.groups and options.regions:
        parser.error("--groups cannot be combined with --regions")
    on_step = _print_step if options.verbose else None
    runner = Runner(options.kvnode, options.shrink_seconds, on_step)
    runs = total = 0
    for name, steps in _sequences(options, runner):
        if options.print:
            print(f"# {name}\n{format_steps(steps)}")
            continue
        folder, began = Path(tempfile.mkdtemp(prefix="kvmodel-")), time.monotonic()
        result = runner.run(steps, folder)
        if result.failure is not None:
            print(f"{name}: {result.failure.kind}; shrinking in {folder}")
            print(result.failure, flush=True)  # Shrinking takes long, and may be interrupted.
            print(runner.report(result, folder), f"{name} failed: {result.failure.kind}", sep="\n")
            return 1
        shutil.rmtree(folder)
        runs, total = runs + 1, total + len(result.steps)
        notes = "".join(f"; {count} {note}" for note, count in sorted(result.notes.items()))
        took_s = time.monotonic() - began
        print(f"{name}: {len(result.steps)} steps in {took_s:.0f} s{notes}", flush=True)
    if not options.print:
        print(f"{runs} sequences, {total:,} steps: no failure")
    return 0


if __name__ == "__main__":
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Without bytecode, every start takes seconds.
    # In a shell's background job SIGINT is ignored, and the commands would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with forking():
        sys.exit(main())
