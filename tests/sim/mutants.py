"""Mutation testing of the simulator: `python -m tests.sim.mutants`.

Plants each bug from tests/sim/bugs, and reports how many seeds it took to find and which invariant
it broke. The plans are the ordinary random ones (tests/sim/workloads/generate.py), not tailored to
a mutant.

Invariants:
- A mutant counts as found only by a plan that the unmodified store passes.
- The same seeds produce the same table, except for the timings.
"""

from __future__ import annotations

import argparse
import itertools
import random
import sys
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from itertools import repeat

from tests.sim.bugs.planted import Mutant, noted, planted
from tests.sim.bugs.registry import MUTANTS, SEEDED
from tests.sim.run import run
from tests.sim.workloads.generate import (
    CLEANUP_SEEDS,
    CLOCK_SEEDS,
    CONDITIONAL_SEEDS,
    FEED_SEEDS,
    REGION_SEEDS,
    RETRY_SEEDS,
    SICKNESS_SEEDS,
    TYPED_SEEDS,
    generate,
)

SEEDS = 200
"""Every mutant must be found within this many seeds."""


@dataclass(frozen=True, slots=True)
class Hunt:
    """The result of searching for one mutant."""

    name: str
    seeds: int
    """The number of seeds tried."""
    seed: int | None = None
    """The seed that found the mutant, or None if none did."""
    invariant: str = ""
    message: str = ""
    unsound: tuple[int, ...] = ()
    """Seeds whose plans fail even without a mutant, and therefore cannot count as finding one."""
    took_s: float = 0.0
    """CPU time of this process."""

    @property
    def row(self) -> str:
        """This result as a row of the Markdown table."""
        found = "not found" if self.seed is None else self.invariant
        return f"| {self.name} | {self.seeds} | {found} | {self.took_s:.0f} s |"


def hunt(bug: Mutant, seeds: Sequence[int]) -> Hunt:
    """Plant a mutant, and run one plan after another until an invariant breaks."""
    (found,) = hunt_all([bug], seeds)
    return found


def hunt_all(bugs: Iterable[Mutant], seeds: Sequence[int]) -> Iterator[Hunt]:
    """Search for several mutants, and yield each result as soon as the mutant is found.

    Each plan first runs on the unmodified store. A mutant is planted only if that run called code
    which the mutant replaces, because otherwise it would change nothing.
    """
    open_ = {bug.name: bug for bug in bugs}
    took_s = dict.fromkeys(open_, 0.0)
    unsound: list[int] = []
    for count, seed in enumerate(seeds, start=1):
        if not open_:
            return
        plan = generate(seed)
        with noted(open_.values()) as matter:
            sound = run(plan)
        if sound.violation is not None:
            unsound.append(seed)
            continue
        for name in [name for name in open_ if name in matter]:
            with planted(open_[name]):
                verdict = run(plan)
            took_s[name] += verdict.cpu_s
            if (broken := verdict.violation) is not None:
                del open_[name]
                reported = broken.invariant, broken.message
                yield Hunt(name, count, seed, *reported, tuple(unsound), took_s[name])
    for name in open_:
        yield Hunt(name, len(seeds), unsound=tuple(unsound), took_s=took_s[name])


def sample(names: Sequence[str], count: int, seed: int) -> list[str]:
    """Return `count` randomly chosen mutant names, in their original order."""
    chosen = frozenset(random.Random(f"{seed} mutants").sample(names, min(count, len(names))))
    return [name for name in names if name in chosen]


def main(words: Sequence[str] | None = None) -> int:
    """Search for the named mutants, a sample or all of them, and return the exit status."""
    parser = _parser()
    args = parser.parse_args(words)
    known, offset = args.family
    names = args.mutant or list(known)
    if unknown := [name for name in names if name not in MUTANTS]:
        parser.error(f"no mutant {unknown[0]!r}; python -m tests.sim --mutants lists them")
    if args.sample:
        names = sample(names, args.sample, args.first)
    first = args.first + offset
    seeds = range(first, first + args.seeds)
    print("| mutant | seeds | breaks | took |\n|---|---|---|---|", flush=True)
    hunts = []
    for each in _hunts(names, seeds, jobs=args.jobs):
        hunts.append(each)
        print(each.row, flush=True)
    if args.stories:
        print(*(f"\n{each.name}: seed {each.seed}\n{each.message}" for each in hunts), sep="\n")
    if unsound := sorted({seed for each in hunts for seed in each.unsound}):
        print(f"broken without any mutant: seeds {', '.join(map(str, unsound))}")
    return 1 if unsound or any(each.seed is None for each in hunts) else 0


def _hunts(names: Sequence[str], seeds: Sequence[int], *, jobs: int) -> Iterator[Hunt]:
    if jobs == 1:
        yield from hunt_all([MUTANTS[name] for name in names], seeds)
        return
    parts = [names[first::jobs] for first in range(jobs)]
    with ProcessPoolExecutor(jobs) as pool:
        yield from itertools.chain.from_iterable(pool.map(_hunt_named, parts, repeat(seeds)))


def _hunt_named(names: Sequence[str], seeds: Sequence[int]) -> list[Hunt]:
    return list(hunt_all([MUTANTS[name] for name in names], seeds))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.sim.mutants", description="Whether planted bugs are found."
    )
    parser.add_argument("mutant", nargs="*", help="by name; all, if none is named")
    parser.add_argument("--seeds", type=int, default=SEEDS, help=f"at most so many ({SEEDS})")
    parser.add_argument("--first", type=int, default=1, help="the first seed (1)")
    parser.add_argument("--sample", type=int, default=0, help="so many mutants, by chance")
    parser.add_argument("--jobs", type=int, default=1, help="processes (1)")
    for topic, offset, subject in (
        ("conditional", CONDITIONAL_SEEDS, "conditional writes"),
        ("cleanup", CLEANUP_SEEDS, "counter cleanup"),
        ("typed", TYPED_SEEDS, "the data types"),
        ("feed", FEED_SEEDS, "the change feed"),
        ("regions", REGION_SEEDS, "regions"),
        ("clocks", CLOCK_SEEDS, "wrong clocks"),
        ("sickness", SICKNESS_SEEDS, "a sick node"),
        ("retries", RETRY_SEEDS, "retried typed calls"),
    ):
        text = f"the mutants and plans of {subject}"
        flag = f"--{topic}"
        family = [name for name, bug in MUTANTS.items() if bug.topic == topic], offset
        parser.add_argument(flag, action="store_const", dest="family", const=family, help=text)
    parser.set_defaults(family=(SEEDED, 0))
    parser.add_argument("--stories", action="store_true", help="tell how each was found")
    return parser


if __name__ == "__main__":
    sys.exit(main())
