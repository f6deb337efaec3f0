"""Compares concurrent Redis commands with Redis, on new clusters on loopback.

Each scenario runs once, and then they take turns until the time has passed. A seed repeats the
commands, but not their timing. The exit status is 1 if a round was wrong.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from collections import Counter
from itertools import cycle
from pathlib import Path

from tests.differential.concurrent.rounds import Rounds, title_of
from tests.differential.concurrent.scenarios import SCENARIOS, run
from tests.support import seeds
from tests.support.measurements import report_measurements


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.differential.concurrent", description=__doc__)
    parser.add_argument("--minutes", type=float, default=0)
    parser.add_argument("--seed", type=int, default=seeds.fresh())
    parser.add_argument("--scenario", choices=SCENARIOS, action="append", help="default: all")
    parser.add_argument("--rounds", type=int, default=len(Rounds.SUBJECTS), help="per cluster")
    parser.add_argument("--subject", default="", help="only the subjects that contain this text")
    args = parser.parse_args()
    if not any(args.subject in title_of(each) for each in Rounds.SUBJECTS):
        parser.error(f"no subject contains {args.subject!r}")
    scenarios, deadline = args.scenario or list(SCENARIOS), time.monotonic() + 60 * args.minutes
    total, has_failed = Counter(), False
    for done, scenario in enumerate(cycle(scenarios)):
        if done >= len(scenarios) and time.monotonic() >= deadline:
            break
        seed = args.seed + done
        rounds = (each for each in Rounds(random.Random(seed)) if args.subject in each.subject)
        with tempfile.TemporaryDirectory() as folder:
            trial = run(scenario, rounds, args.rounds, Path(folder))
        print(
            *trial.reports, f"{scenario}, seed {seed}: {dict(trial.counts)}", sep="\n", flush=True
        )
        total += trial.counts
        has_failed |= bool(trial.reports)
    report_measurements("concurrent rounds", **total)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
