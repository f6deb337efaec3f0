"""`python -m tests.soak [JOB ...]`: checks the same properties as CI, at full size and duration.

A job is a pytest run at full size (tests/support/scale.py) or with a thorough search, a run of the
fuzzers, or random simulator plans on all CPUs. Each run gets a fresh seed, which also decides the
order of the tests. KVNODE_SEED gives the first seed instead. A job that fails prints its output and
its seed, and the exit status is 1.

The tests' measurements (tests/support/measurements.py) are printed even if the tests fail. The
output ends with a table of all runs.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.soak import branches
from tests.support import measurements, seeds
from tests.support.scale import SHARE, VARIABLE

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_S = 3_600


@dataclass(frozen=True, slots=True)
class Job:
    """A named run of pytest, the simulator, the fuzzers or an outside suite."""

    name: str
    tests: tuple[str, ...] = ()
    hours: float = 0
    """Simulated hours to run in the simulator, instead of tests."""
    fuzz_s: float = 0
    """CPU seconds for each target of tests/soak/fuzz, instead of tests."""
    outside: tuple[str, ...] = ()
    """The arguments of `python -m tests.outside`, instead of tests."""
    module: str = ""
    """A module to run, instead of tests."""
    runs: int = 1
    """The number of runs, each with its own seed."""
    settings: dict[str, str] = field(default_factory=dict)
    is_measured: bool = False
    """Whether branch coverage is measured (tests/soak/branches.py)."""


def _rolling(name: str, kind: str) -> Job:
    return Job(name, (f"tests/cluster/faults/test_rolling.py::{ROLLING}[{kind}]",))


COMMAND = "tests/cluster/cli/test_command.py"
CONDITIONAL = "tests/cluster/api/test_conditional_load.py"
HINTS = "tests/cluster/faults/test_hints.py"
LISTS = "tests/cluster/redis/test_lists.py"
SLOW = "tests/cluster/faults/test_slow_nodes.py"
MUTANTS = "tests/sim/bugs/test_detection.py"
RETURNING = "tests/cluster/faults/test_returning.py"
ROLLING = "test_rolling_faults_fail_no_operation_and_lose_no_data"
JOBS = (
    Job("main job", (
        "tests/cluster/faults/test_main_job.py",
    )),
    Job("readiness", (f"{COMMAND}::test_up_starts_five_nodes_and_reports_the_startup_time",)),
    Job("model", (
        "tests/cluster/faults/test_model.py::test_consecutive_seeds_agree_with_the_model",
    )),
    Job("crashes and power cuts", ("tests/cluster/faults/test_crash.py",)),
    Job("failing background jobs", ("tests/cluster/faults/test_background_failures.py",)),
    Job("other stores", ("tests/cluster/tooling/test_bench_peers.py",)),
    Job("overload", ("tests/cluster/faults/test_overload.py",)),
    Job("damaged, full and failing disks", (
        "tests/cluster/faults/test_damage.py", "tests/cluster/faults/test_room.py",
        "tests/unit/storage/test_rebuild.py",
    )),
    _rolling("rolling kill", "kill"),
    _rolling("rolling pause", "pause"),
    _rolling("rolling isolation", "isolate"),
    _rolling("rolling halves", "halves"),
    _rolling("rolling bridge", "bridge"),
    _rolling("rolling ring", "ring"),
    _rolling("rolling one-way cut", "cut"),
    Job("changes", ("tests/cluster/membership/test_growing.py",)),
    Job("groups", (
        "tests/cluster/membership/test_groups.py", "tests/cluster/faults/test_sick_group.py",
        "tests/cluster/faults/test_wrong_clocks.py",
    )),
    Job("linearizability", ("tests/cluster/faults/test_linearizable.py",)),
    Job("time bounds", (
        "tests/cluster/faults/test_dead_node.py", "tests/cluster/faults/test_direct.py",
        "tests/cluster/faults/test_liveness.py", "tests/unit/client/test_closing.py",
    )),
    Job("200 simulated nodes", ("tests/sim/scenarios/test_quiet_peers.py",)),
    Job("one-way cut", ("tests/cluster/faults/test_cut_off.py",)),
    Job("region cut", ("tests/cluster/faults/test_region_cut.py",)),
    Job("listing", ("tests/cluster/faults/test_reading_all.py",)),
    Job("change feed", ("tests/cluster/faults/test_feed_consumers.py",)),
    Job("leaks", ("tests/cluster/faults/test_memory_levels_off.py",)),
    Job("eviction", ("tests/cluster/faults/test_cache_eviction.py",)),
    Job("expulsion", ("tests/cluster/faults/test_expulsion.py",)),
    Job("cache outage", ("tests/cluster/faults/test_cache_outage.py",)),
    Job("key browser", ("tests/cluster/monitoring/test_key_browser_page.py",)),
    Job("large collection", ("tests/cluster/thresholds/test_collections.py",)),
    Job("size thresholds", (
        "tests/cluster/thresholds/test_values.py", "tests/cluster/thresholds/test_versions.py",
    )),
    Job("orchestrated cluster", ("tests/cluster/manual/test_orchestrated.py",)),
    Job("sick nodes", ("tests/cluster/faults/test_sick_node.py",)),
    Job("every call and fault", (
        "tests/cluster/faults/test_every_call.py", "tests/cluster/faults/test_hash_carts.py",
        "tests/cluster/faults/test_job_lists.py",
    )),
    Job("slow disk", (f"{SLOW}::test_no_request_waits_for_a_single_slow_disk",)),
    Job("halted nodes", (
        f"{SLOW}::test_strict_quorum_operations_stay_fresh_and_fast_while_a_node_is_paused",
        f"{SLOW}::test_resumed_node_neither_applies_expired_writes_nor_serves_stale_reads",
    )),
    Job("hints", (
        f"{RETURNING}::test_all_hints_are_delivered_under_load_within_the_rate_limit",
    )),
    Job("hint kills", (f"{HINTS}::test_acknowledged_hint_survives_a_power_cut_during_any_sync",)),
    Job("same replies as Redis", ("tests/cluster/redis/test_differential.py",)),
    Job("concurrent Redis clients", ("tests/cluster/redis/test_concurrent.py",)),
    Job("chords of Celery 5.5", module="tests.outside.celery_chords"),
    Job("Django under gunicorn", ("tests/cluster/api/test_django_site.py",)),
    Job("Django's cache tests", outside=("django",)),
    Job("Django's cache tests with a node killed", outside=("django", "--kill")),
    Job("redis-py's tests with RESP 2", outside=("redis-py-resp2",)),
    Job("redis-py's tests with RESP 3", outside=("redis-py-resp3",)),
    Job("rq's tests", outside=("rq",)),
    Job("Celery while nodes are killed", module="tests.soak.celery_kills"),
    Job("users", ("tests/cluster/security/test_users.py",)),
    Job("rights", ("tests/cluster/security/test_rights_property.py",)),
    Job("session store", ("tests/cluster/api/test_sessions.py",)),
    Job("rate limiter", ("tests/cluster/redis/test_rate_limiter.py",)),
    Job("queue with its home killed", (
        f"{LISTS}::test_every_job_reaches_one_worker_while_the_home_is_killed",
    )),
    Job("used queue", (
        f"{LISTS}::test_a_used_queue_is_as_fast_as_a_new_one_and_leaves_nothing_behind",
    )),
    Job("absence", (f"{RETURNING}::test_replicas_converge_after_an_outage_of_one_node",)),
    Job("sequence", (
        f"{CONDITIONAL}::test_no_number_is_given_twice_while_nodes_are_killed_in_turn",
    )),
    Job("queue", (f"{CONDITIONAL}::test_eight_workers_claim_every_job_once",)),
    Job("released locks", (f"{CONDITIONAL}::test_released_locks_leave_nothing_behind",)),
    Job("busy lock", (
        f"{CONDITIONAL}::test_busy_lock_delays_neither_purging_nor_a_wiped_replica",
    )),
    Job("sequence and n", (
        f"{CONDITIONAL}::test_numbers_stay_unique_while_n_is_lowered_and_raised",
    )),
    # These run at CI's size. The tests that scale up have jobs of their own.
    Job("every test on real processes", ("tests/cluster",), runs=3, settings={VARIABLE: "0"}),
    Job("unit tests", ("tests/unit", "tests/contract"), runs=3, settings={VARIABLE: "0"}),
    Job("simulated clusters", ("tests/sim",), runs=5),
    Job("simulated hours", hours=50),
    Job("fuzz", fuzz_s=120),
    Job("mutants", (f"{MUTANTS}::test_the_mutant_is_found",), settings={"KVNODE_MUTANTS": "all"}),
    Job("vote rules and restamping", (
        "tests/property/test_vote_rules.py", "tests/property/test_restamping.py",
    )),
    # One run at CI's size is enough to show which branches are taken.
    Job("branches", branches.TESTS, settings={VARIABLE: "0"}, is_measured=True),
    Job("laws", ("tests/property",), runs=3, settings={"KVNODE_PROFILE": "thorough"}),
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one run.

    Attributes:
        said: The last line of its output.
        took_s: Its duration in seconds.
        told: The measurements that its tests reported, one line each.
    """

    said: str
    took_s: float
    told: tuple[str, ...]


def run(job: Job, seed: int) -> Result:
    """Run a job once."""
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        reported, data = Path(folder) / "figures", Path(folder) / "branches"
        given = {VARIABLE: "1", "KVNODE_SEED": str(seed), measurements.VARIABLE: str(reported)}
        done = subprocess.run(
            _command(job, data, seed),
            cwd=ROOT,
            env={**os.environ, **given, **job.settings},
            capture_output=True,
            text=True,
            check=False,
        )
        lines_told = reported.read_text(encoding="utf-8").splitlines() if reported.exists() else []
        is_enough = True
        if job.is_measured and data.exists():
            shares, is_enough = branches.judge(branches.measured(data, ROOT))
            lines_told += shares
    if done.returncode:
        print(done.stdout[-20_000:], done.stderr[-5_000:], sep="\n")
    lines = [line for line in done.stdout.splitlines() if line.strip()]
    said = lines[-1].strip("= ") if lines else "nothing was said"
    said = said if done.returncode == 0 and is_enough else f"FAILED: {said}"
    return Result(said, time.monotonic() - began, tuple(lines_told))


def _command(job: Job, data: Path, seed: int) -> list[str]:
    if job.outside:
        return [sys.executable, "-m", "tests.outside", *job.outside]
    if job.module:
        return [sys.executable, "-m", job.module]
    if job.fuzz_s:
        seconds = job.fuzz_s * float(os.environ.get(SHARE, "1"))
        return [sys.executable, "-m", "tests.soak.fuzz", f"--seconds={seconds}", f"--seed={seed}"]
    if job.hours:
        hours, jobs = job.hours * float(os.environ.get(SHARE, "1")), len(os.sched_getaffinity(0))
        words = ("--hours", hours, "--from", seed, "--jobs", jobs)
        return [sys.executable, "-m", "tests.sim", *map(str, words)]
    tests = (f"--timeout={TIMEOUT_S}", *job.tests)
    if job.is_measured:
        return branches.command(tests, data)
    return [sys.executable, "-m", "pytest", "-q", "--shuffle", *tests]


def main(words: Sequence[str] | None = None) -> int:
    """Run the jobs that are named, or all; return the exit status."""
    names = {job.name: job for job in JOBS}
    parser = _parser(names)
    args = parser.parse_args(words)
    chosen = args.job or list(names)
    if unknown := [name for name in chosen if name not in names]:
        parser.error(f"no job {unknown[0]!r}; there are {', '.join(names)}")
    os.environ[SHARE] = str(args.share)
    # Without bytecode, every node start compiles for seconds, which distorts the measurements.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    first_seed = int(os.environ.get(seeds.VARIABLE, seeds.fresh()))
    rows = []
    for name in chosen:
        for number in range(args.runs or names[name].runs):
            seed = (first_seed + number) % (1 << 32)
            result = run(names[name], seed)
            rows.append(_row(name, seed, result))
            print(*(f"    {line}" for line in result.told), rows[-1], sep="\n", flush=True)
    print("\n| job | seed | result | took |\n|---|---|---|---|", *rows, sep="\n")
    return 1 if any("FAILED" in row for row in rows) else 0


def _parser(names: Iterable[str]) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description="Full figures.")
    parser.add_argument("job", nargs="*", help=f"one of: {', '.join(names)}")
    parser.add_argument("--runs", type=int, help="runs of each job, instead of its own number")
    parser.add_argument(
        "--share", type=float, default=1.0, help="of the full length of what lasts long (1)"
    )
    return parser


def _row(name: str, seed: int, result: Result) -> str:
    reported = "; ".join([*result.told, result.said])
    return f"| {name} | {seed} | {reported} | {result.took_s:.0f} s |"


if __name__ == "__main__":
    sys.exit(main())
