"""Runs simulated clusters from the command line.

`python -m tests.sim --seed 7` runs one plan, and `--seeds 1-200` runs a range of plans. `--minutes
10` keeps running plans for that much real time, and `--hours 50` for that much simulated time.
Seeds from 10000000000 on give plans of conditional calls, which those two options include.

The command prints one line for each plan, and the event log of each violation. A single run ends
with the line `trace DIGEST`, which is the same whenever the same plan runs on the same code.

The exit status is 0 if no invariant was broken, 1 if one was, 2 after a usage error, and 130 after
an interrupt.
"""

from __future__ import annotations

import argparse
import dataclasses
import itertools
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

from tests.sim.bugs.registry import inventory
from tests.sim.checks.excuses import format_counts
from tests.sim.many import Sum, verdicts
from tests.sim.run import Verdict, run
from tests.sim.shrink import shrink
from tests.sim.workloads import knobs
from tests.sim.workloads.generate import generate, seeds_from
from tests.sim.workloads.plan import Plan

_SOUND, _VIOLATION, _USAGE, _INTERRUPTED = 0, 1, 2, 130
_NODES = (3, 9)
_RATES = (1, 100)
_SHRINK_S = 120.0
_ENOUGH = 100
"""Stop after this many violations: virtual time never advances if every plan fails at once."""


class _Parser(argparse.ArgumentParser):
    """An argument parser that reports a usage error in one line."""

    def error(self, message: str) -> NoReturn:
        self.exit(_USAGE, f"{self.prog}: {message} (--help lists all options)\n")


def main(words: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = _new_parser()
    args = parser.parse_args(words)
    before = signal.signal(signal.SIGTERM, _interrupt)  # so that SIGTERM also prints the summary
    try:
        if args.mutants:
            print(inventory())
            return _SOUND
        if args.seed is None and args.replay is None:
            if args.shrink or args.write is not None or args.keep is not None:
                parser.error("--shrink, --write, --keep: only of one plan, with --seed or --replay")
            return _run_many(args)
        return _run_one(parser, args)
    except KeyboardInterrupt:
        return _INTERRUPTED
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return _VIOLATION
    finally:
        signal.signal(signal.SIGTERM, before)


def _interrupt(*_: object) -> None:
    raise KeyboardInterrupt


def _new_parser() -> _Parser:
    parser = _Parser(prog="python -m tests.sim", description=__doc__, allow_abbrev=False)
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--seed", type=_seed, metavar="N", help="run the plan of one seed")
    which.add_argument("--seeds", type=_seeds, metavar="A-B", help="run those of many seeds")
    which.add_argument("--minutes", type=_number_of("minutes"), metavar="M",
                       help="run seeds for so long")  # fmt: skip
    which.add_argument("--hours", type=_number_of("hours"), metavar="H",
                       help="run seeds until so many simulated hours are over")  # fmt: skip
    which.add_argument("--replay", type=Path, metavar="FILE", help="run a plan that was written")
    which.add_argument("--mutants", action="store_true", help="list the bugs that must be detected")
    parser.add_argument("--from", dest="first", type=_seed, default=1, metavar="N",
                        help="with --minutes and --hours: the first seed (1)")  # fmt: skip
    parser.add_argument("--jobs", type=_jobs, default=1, metavar="N",
                        help="processes, for many seeds (1)")  # fmt: skip
    parser.add_argument("--nodes", type=_nodes, metavar="N", help="nodes (drawn by each seed)")
    parser.add_argument("--rate", type=_rate, metavar="N",
                        help="operations a second (drawn by each seed)")  # fmt: skip
    parser.add_argument("--usual", action="store_true", help="leave all settings as is usual")
    parser.add_argument("--unsafe", action="store_true",
                        help="let faults damage every copy of a record")  # fmt: skip
    parser.add_argument("--keep", type=_names, metavar="o1,f3", help="leave out all other items")
    parser.add_argument("--write", type=Path, metavar="FILE", help="write the plan down")
    parser.add_argument("--shrink", action="store_true",
                        help="look for the shortest plan that shows a violation")  # fmt: skip
    return parser


# ---- one run -----------------------------------------------------------------------------------


def _run_one(parser: _Parser, args: argparse.Namespace) -> int:
    plan = _plan_of(parser, args)
    if args.write is not None:
        _write(parser, args.write, plan)
    verdict = run(plan)
    print(_line(verdict))
    print(format_counts(verdict.excuses))
    if verdict.violation is not None:
        print(f"\n{verdict.violation.invariant}: {verdict.violation.message}\n")
        if args.shrink:
            _shrink(parser, plan, args)
        else:
            print(f"shrink: {_command(args)} --shrink")
    print(f"trace {verdict.digest}")
    return _SOUND if verdict.violation is None else _VIOLATION


def _plan_of(parser: _Parser, args: argparse.Namespace) -> Plan:
    if args.replay is None:
        plan = generate(args.seed, **_overrides(args))
    else:
        if args.nodes is not None or args.rate is not None or args.usual:
            parser.error("--nodes, --rate, --usual: the plan that is replayed says all that")
        try:
            plan = Plan.from_json(args.replay.read_text())
            knobs.check(plan.knobs)
        except (OSError, UnicodeDecodeError) as exc:
            parser.error(f"--replay {args.replay}: {getattr(exc, 'strerror', None) or exc}")
        except ValueError as exc:
            parser.error(f"--replay {args.replay}: {exc}")
        if args.unsafe:
            plan = dataclasses.replace(plan, is_unsafe=True)
    if args.keep is None:
        return plan
    unknown = sorted(set(args.keep) - set(plan.items()))
    if unknown:
        parser.error(f"--keep: the plan has no item {', '.join(unknown)}")
    return plan.only(args.keep)


def _shrink(parser: _Parser, plan: Plan, args: argparse.Namespace) -> None:
    smaller = shrink(plan, within_s=_SHRINK_S)
    path = args.write or Path(f"seed-{plan.seed}.json")
    _write(parser, path, smaller)
    print(f"{len(plan.items())} items, {len(smaller.items())} are enough: {path}")
    print(f"replay: python -m tests.sim --replay {path}")
    if smaller == plan.only(smaller.items()) and args.replay is None:
        print(f"replay: {_command(args)} --keep {','.join(smaller.items())}")


def _write(parser: _Parser, path: Path, plan: Plan) -> None:
    try:
        path.write_text(plan.to_json())
    except OSError as exc:
        parser.error(f"--write {path}: {exc.strerror}")


def _command(args: argparse.Namespace) -> str:
    words = ["python -m tests.sim"]
    words += [f"--seed {args.seed}"] if args.replay is None else [f"--replay {args.replay}"]
    words += [f"--nodes {args.nodes}"] if args.nodes else []
    words += [f"--rate {args.rate}"] if args.rate else []
    words += ["--usual"] if args.usual else []
    words += ["--unsafe"] if args.unsafe else []
    words += [f"--keep {','.join(args.keep)}"] if args.keep else []
    return " ".join(words)


def _line(verdict: Verdict) -> str:
    """Return a one-line summary of a run."""
    outcomes: Counter[str] = Counter()
    for name, count in verdict.operations.items():
        outcomes[name.partition(" ")[2]] += count
    message = ", ".join(f"{count} {name}" for name, count in sorted(outcomes.items()))
    violation = verdict.violation
    return (
        f"seed {verdict.seed}: {'sound' if violation is None else violation.invariant}; "
        f"{verdict.simulated_us / 1e6:.0f} s in {verdict.cpu_s:.1f} s; "
        f"{verdict.faults.total()} faults; {message or 'no operations'}"
    )


# ---- many runs ---------------------------------------------------------------------------------


def _run_many(args: argparse.Namespace) -> int:
    total = Sum()
    seeds = args.seeds or itertools.takewhile(
        _for_minutes(args.minutes) if args.hours is None else _for_hours(args.hours, total),
        seeds_from(args.first),
    )
    try:
        for verdict in verdicts(seeds, jobs=args.jobs, overrides=_overrides(args)):
            total.add(verdict)
            if verdict.violation is not None:
                print(_line(verdict), flush=True)
    finally:
        print("\n".join(total.lines()))
    return _VIOLATION if total.violations else _SOUND


def _for_minutes(minutes: float) -> Callable[[int], bool]:
    """Return a predicate that is true until `minutes` of real time have passed."""
    end = time.monotonic() + 60 * minutes
    return lambda _: time.monotonic() < end


def _for_hours(hours: float, total: Sum) -> Callable[[int], bool]:
    """Return a predicate that is true until finished runs reach `hours` or too many have failed."""
    return lambda _: total.simulated_us < 3.6e9 * hours and len(total.violations) < _ENOUGH


def _overrides(args: argparse.Namespace) -> dict[str, Any]:
    """Return the `generate` arguments that the command line fixes instead of the seed."""
    return {
        "nodes": args.nodes,
        "rate": args.rate,
        "is_usual": args.usual,
        "is_unsafe": args.unsafe,
    }


# ---- arguments ---------------------------------------------------------------------------------


def _seed(text: str) -> int:
    return _number(text, 0, (1 << 64) - 1)


def _jobs(text: str) -> int:
    return _number(text, 1, 256)


def _nodes(text: str) -> int:
    return _number(text, *_NODES)


def _rate(text: str) -> int:
    return _number(text, *_RATES)


def _number(text: str, low: int, high: int) -> int:
    if not text.isascii() or not text.isdigit() or not low <= int(text) <= high:
        raise argparse.ArgumentTypeError(
            f"expected a whole number of {low} to {high}, got {text!r}"
        )
    return int(text)


def _seeds(text: str) -> range:
    first, dash, last = text.partition("-")
    if not dash:
        raise argparse.ArgumentTypeError(f"expected two numbers, as 1-200, got {text!r}")
    low, high = _seed(first), _seed(last)
    if low > high:
        raise argparse.ArgumentTypeError(f"{text!r} ends before it begins")
    return range(low, high + 1)


def _number_of(what: str) -> Callable[[str], float]:
    """Return an argparse type that parses a positive number of the unit `what`."""

    def read(text: str) -> float:
        try:
            number = float(text)
        except ValueError:
            number = 0.0
        if not 0 < number <= 100_000:
            raise argparse.ArgumentTypeError(f"expected a number of {what}, got {text!r}")
        return number

    return read


def _names(text: str) -> list[str]:
    names = [name.strip() for name in text.split(",") if name.strip()]
    if not names:
        raise argparse.ArgumentTypeError("expected names of items, as o1,f3")
    return names


if __name__ == "__main__":
    sys.exit(main())
