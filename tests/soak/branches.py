"""Measures the branch coverage of the components that decide which data is kept.

`python -m tests.soak branches` runs the tests that need no real process under coverage.py, and
prints one line for each component in `PARTS`. A component below `LEAST` percent fails the job. A
branch counts if any test took it. `assert_never` is excluded, because mypy proves it unreachable
(pyproject.toml, tool.coverage).
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

LEAST = 98.0
"""The minimum branch coverage of each component, in percent."""

PARTS: dict[str, tuple[str, ...]] = {
    "versions": (
        "core/versions/dvvset", "core/versions/merge", "core/versions/hlc",
        "core/versions/duplicates",
    ),
    "resolve": (
        "core/versions/resolve",
    ),
    "read": (
        "core/requests/quorum/read", "core/requests/quorum/replies", "core/jobs/antientropy/repair",
        "core/requests/quorum/explain", "core/requests/quorum/hedging",
        "core/requests/quorum/optimistic_read", "core/requests/quorum/direct",
    ),
    "write": (
        "core/requests/quorum/write_acks", "core/requests/quorum/write_op",
        "core/requests/quorum/write_coordinator", "core/requests/quorum/commit_sender",
        "core/requests/quorum/replication", "core/requests/quorum/routes",
        "core/requests/quorum/operations",
    ),
    "conditional writes": (
        "core/requests/conditional/acceptor", "core/requests/conditional/apply",
        "core/requests/conditional/eligibility", "core/requests/conditional/failures",
        "core/requests/conditional/proposer", "core/requests/conditional/queues",
        "core/requests/conditional/quorums", "core/requests/conditional/register",
        "core/requests/conditional/remnants", "core/requests/conditional/round",
        "core/jobs/antientropy/closing", "core/replica/fences", "core/replica/paxos_marks",
    ),
    "hints": (
        "core/replica/hints", "core/jobs/handoff", "core/replica/fallback",
    ),
    "exchange": (
        "core/jobs/antientropy/exchange", "core/jobs/antientropy/exchange_runner",
        "core/jobs/antientropy/schedule", "core/replica/hash_trees", "core/messages/background",
        "core/jobs/antientropy/responder", "core/jobs/antientropy/key_repair",
        "core/replica/node_clock", "core/jobs/antientropy/progress",
    ),
    "what is stored": (
        "core/versions/record", "core/keys", "core/versions/context", "core/base/batch",
        "core/replica/conflict_log", "core/replica/tombstones", "storage/wal_tail",
    ),
    "what is sent": (
        "runtime/peers/codec", "runtime/peers/exchange_codec", "runtime/peers/settling_codec",
        "runtime/clients/codec", "runtime/topology_codec",
    ),
}  # fmt: skip
"""The modules of each component."""

TESTS = (
    "tests/unit/core",
    "tests/unit/storage/test_wal_tail.py",
    "tests/unit/runtime/peers/test_codec.py",
    "tests/unit/runtime/peers/test_exchange_codec.py",
    "tests/unit/runtime/peers/test_settling_codec.py",
    "tests/unit/runtime/clients/test_codec.py",
    "tests/unit/runtime/test_topology_codec.py",
    "tests/property",
    "tests/sim",
)


def files() -> list[str]:
    """Return the path of every measured module, relative to the repository root."""
    return [_path(name) for names in PARTS.values() for name in names]


def command(tests: tuple[str, ...], data: Path) -> list[str]:
    """Return the command that runs `tests` with pytest under coverage.py."""
    run = [sys.executable, "-m", "coverage", "run", f"--data-file={data}"]
    return [*run, f"--include={','.join(files())}", "-m", "pytest", "-q", *tests]


def measured(data: Path, root: Path) -> dict[str, Any]:
    """Return coverage.py's JSON report of a run."""
    report = data.with_suffix(".json")
    subprocess.run(
        [sys.executable, "-m", "coverage", "json", "-q", f"--data-file={data}", "-o", report],
        cwd=root,
        check=True,
        capture_output=True,
    )
    reported: dict[str, Any] = json.loads(report.read_text())
    return reported


def judge(reported: Mapping[str, Any]) -> tuple[list[str], bool]:
    """Return a line for each component, and whether all reach the minimum coverage.

    A module that no test imported fails its component.
    """
    lines, is_good = [], True
    for part, names in PARTS.items():
        found = {name: reported["files"].get(_path(name)) for name in names}
        sums = [each["summary"] for each in found.values() if each]
        taken = sum(each["covered_branches"] for each in sums)
        there = sum(each["num_branches"] for each in sums)
        share = 100.0 * taken / there if there else 100.0
        is_enough = share >= LEAST and all(found.values())
        is_good &= is_enough
        left = [f"{name} {_left(each)}" for name, each in found.items() if not each or _left(each)]
        said = f"branches of {part}: {taken} of {there}, {share:.1f} %"
        lines.append("; not taken: ".join([said, *([", ".join(left)] if left else [])]))
        if not is_enough:
            lines[-1] = f"FAILED: {lines[-1]}"
    return lines, is_good


def _path(name: str) -> str:
    return f"kvnode/{name}.py"


def _left(found: Mapping[str, Any] | None) -> str:
    if found is None:
        return "never imported"
    return " ".join(f"{start}->{end}" for start, end in found["missing_branches"])
