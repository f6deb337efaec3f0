"""`python -m tests.soak.fuzz [TARGET ...]`: runs the fuzzers one after another.

Needs atheris (docs/internals/testing.md). A crash, a broken
invariant, an input that takes too long and too much memory are all findings: the input is saved,
and the exit status is 1. Inputs that reach new code are kept, and the next run continues from them.

Findings are kept in build/fuzz/TARGET. To reproduce one, pass the bytes of its file to `check` in
the target's module, and then add the case to tests/unit/test_fuzz_findings.py.
"""

from __future__ import annotations

import argparse
import importlib.util
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.soak.fuzz import TARGETS

ROOT = Path(__file__).resolve().parents[3]
_LIMITS = ("-max_len=16384", "-timeout=30", "-rss_limit_mb=1024", "-malloc_limit_mb=256")


def main(words: Sequence[str] | None = None) -> int:
    """Run the named targets, or all; return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak.fuzz", description=__doc__)
    parser.add_argument("target", nargs="*", help=f"one of: {', '.join(TARGETS)}")
    parser.add_argument("--seconds", type=float, default=60, help="CPU time per target (60)")
    parser.add_argument("--seed", type=int, default=0, help="of the mutations; 0 is random")
    parser.add_argument(
        "--out", type=Path, default=ROOT / "build/fuzz", help="for corpora, logs and findings"
    )
    options = parser.parse_args(words)
    names = options.target or TARGETS
    if unknown := [name for name in names if name not in TARGETS]:
        parser.error(f"no target {unknown[0]!r}; there are {', '.join(TARGETS)}")
    if importlib.util.find_spec("atheris") is None:
        parser.error("atheris is not installed: run `python -m pip install 'atheris>=3,<4'`")
    passed = [_fuzz(name, options) for name in names]
    print(f"{len(passed)} targets fuzzed, {passed.count(False)} with a finding")
    return 0 if all(passed) else 1


def _fuzz(name: str, options: argparse.Namespace) -> bool:
    """Run one target and print its totals; return whether it ended without a finding."""
    folder = options.out.resolve() / name
    (folder / "corpus").mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch, (folder / "log").open("wb") as log:
        seeds = Path(scratch) / "seeds"
        seeds.mkdir()
        command = [
            sys.executable, "-m", "tests.soak.fuzz.worker", name, options.seconds, seeds,
            *_LIMITS, f"-seed={options.seed}", f"-artifact_prefix={folder}/",
            "-print_final_stats=1", folder / "corpus", seeds,
        ]  # fmt: skip
        status = subprocess.call(
            [str(word) for word in command],
            cwd=ROOT,
            stdout=log,
            stderr=log,
        )
    output = (folder / "log").read_text(errors="replace")
    if status:
        print(output[-4_000:])
        print(f"{name}: FAILED; the input and the log are in {folder}", flush=True)
        return False
    executions = int(re.findall(r"number_of_executed_units: +(\d+)", output)[-1])
    edges = re.findall(r" cov: (\d+)", output)
    peak_mib = re.findall(r"peak_rss_mb: +(\d+)", output)[-1]
    totals = f"{executions:,} executions, {edges[0]} to {edges[-1]} edges, {peak_mib} MiB"
    print(f"{name}: {totals}", flush=True)
    return True


if __name__ == "__main__":
    sys.exit(main())
