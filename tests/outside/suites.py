"""Obtains the outside suites, runs them, and compares their outcomes with the recorded ones."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tarfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from kvnode.redis.execution.refusals import REFUSED

HERE = Path(__file__).resolve().parent
LOCK_FILE = HERE.parents[1] / "requirements-dev.lock"
PASSED = "passed"
UNEXPLAINED = "FAILED"
_SKIPPED = "skipped by the suite"
_TIMEOUT_S = 3_000
_REDIS_PY_FILES = ("commands", "encoding", "lock", "pipeline", "pubsub", "scripting")


@dataclass(frozen=True)
class Suite:
    """An outside suite.

    Attributes:
        arguments: for Python, in the suite's source directory. `{url}` is the node's URL.
        package: the PyPI package whose source contains the suite, if there is one.
    """

    name: str
    arguments: tuple[str, ...]
    package: str = ""

    @property
    def results_file(self) -> Path:
        return HERE / "results" / f"{self.name}.tsv"

    def expected(self) -> dict[str, str]:
        """Return for each test `PASSED`, or the reason why it does not pass."""
        lines = self.results_file.read_text("utf-8").splitlines()
        return dict(line.split("\t") for line in lines)


def _redis_py(protocol: int) -> Suite:
    arguments = (
        "-m", "pytest", "-q", "--tb=native", "--disable-plugin-autoload", "-p", "timeout",
        "-p", "redis_py_plugin", "--timeout=120", f"--protocol={protocol}", "--redis-url={url}",
        "--redis-mod-url={url}", *(f"tests/test_{name}.py" for name in _REDIS_PY_FILES),
    )  # fmt: skip
    return Suite(f"redis-py-resp{protocol}", arguments, "redis")


_RQ_FILES = ("callbacks", "intermediate_queue", "queue_unique", "results", "scripts")
"""Do not add a file that starts programs, because those would connect to a default port."""
_RQ = (
    "-m", "pytest", "-q", "--tb=native", "--disable-plugin-autoload", "-p", "timeout",
    "-p", "rq_plugin", "--timeout=120", *(f"tests/test_{name}.py" for name in _RQ_FILES),
)  # fmt: skip
_DJANGO = (
    "tests/runtests.py", "--settings=django_settings", "--parallel=1", "cache.tests.RedisCacheTests"
)  # fmt: skip
SUITES = {
    suite.name: suite
    for suite in (
        Suite("django", _DJANGO, "django"),
        _redis_py(2),
        _redis_py(3),
        Suite("rq", _RQ, "rq"),
        Suite("resp-compatibility", ("-m", "resp_compatibility_driver")),
        Suite("valkey", ("-m", "valkey_driver")),
    )
}


def download(package: str, folder: Path) -> Path:
    """Download the source of a package, with the lock file's version and hash, and unpack it."""
    pinned = re.search(rf"^{package}==.*\n(?: +--hash.*\n)+", LOCK_FILE.read_text("utf-8"), re.M)
    assert pinned, f"{package} is not in {LOCK_FILE.name}"
    folder.mkdir(parents=True)
    (folder / "pinned.txt").write_text(pinned[0], "utf-8")
    options = ("--quiet", "--no-deps", f"--no-binary={package}", "--requirement=pinned.txt")
    subprocess.run([sys.executable, "-m", "pip", "download", *options], cwd=folder, check=True)
    (archive,) = folder.glob("*.tar.gz")
    with tarfile.open(archive) as files:
        # Early releases of Python 3.11 have no filters. pip has checked the archive's hash.
        files.extraction_filter = getattr(tarfile, "data_filter", None)
        files.extractall(folder)
    return folder / archive.name.removesuffix(".tar.gz")


@dataclass(frozen=True)
class Outcome:
    """The result of one outside test.

    Attributes:
        verdict: `PASSED`, `UNEXPLAINED`, or a reason that the run itself has shown.
        details: the suite's own description of a failure.
    """

    verdict: str
    details: str


def run(
    suite: Suite, source: Path, address: str, folder: Path, tests: Sequence[str] = ()
) -> dict[str, Outcome]:
    """Run a suite, or those of its tests whose names contain one of `tests`, against a node."""
    report = folder / f"{suite.name}.jsonl"
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join((str(source), str(HERE / "drivers"))),
        "RE_CLUSTER": "",  # It would make redis-py's tests use another server.
        "OUTSIDE_ADDRESS": address,
        "OUTSIDE_REFUSED": " ".join(REFUSED.values()),
        "OUTSIDE_REPORT": str(report),
        "OUTSIDE_TESTS": json.dumps(list(tests)),
    }
    words = [each.format(url=f"redis://{address}/0") for each in suite.arguments]
    done = subprocess.run(
        [sys.executable, *words], cwd=source, env=environment, capture_output=True, text=True,
        errors="replace", timeout=_TIMEOUT_S, check=False,
    )  # fmt: skip
    assert report.exists(), f"{suite.name} ran no test:\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
    rows = map(json.loads, report.read_text("utf-8").splitlines())
    return {row["name"]: Outcome(_verdict(row), row["details"]) for row in rows}


def _verdict(row: dict) -> str:
    if row["outcome"] == "skipped":
        return f"{_SKIPPED}: {' '.join(row['details'].split())}"
    if row["outcome"] == "passed":
        return PASSED
    return f"{_refused_name(row['refusals'][0])} is refused" if row["refusals"] else UNEXPLAINED


def _refused_name(name: str) -> str:
    """Return the full name of a command, which an error gives only in part for a subcommand."""
    if not name.startswith("|"):
        return name
    matches = [each for each in " ".join(REFUSED.values()).split() if each.endswith(name)]
    return " or ".join(matches).replace("|", " ") or f"the subcommand {name[1:]}"


def is_written_reason(verdict: str) -> bool:
    """Return whether a line of a results file has a reason that no run can produce."""
    is_found_by_a_run = verdict.startswith(_SKIPPED) or verdict.endswith(" is refused")
    return not is_found_by_a_run and verdict not in (PASSED, UNEXPLAINED)


def verdicts(outcomes: dict[str, Outcome], expected: dict[str, str]) -> dict[str, str]:
    """Return the verdicts of a run. A test that still fails keeps the reason written for it."""
    return {
        name: expected[name]
        if each.verdict == UNEXPLAINED and is_written_reason(expected.get(name, UNEXPLAINED))
        else each.verdict
        for name, each in outcomes.items()
    }


def deviations(outcomes: dict[str, Outcome], expected: dict[str, str]) -> list[str]:
    """Describe the tests whose verdict is not the expected one, or that fail without a reason."""
    found = verdicts(outcomes, expected)
    lines = [f"{name}: did not run" for name in expected if name not in found]
    return lines + [
        f"{name}: {verdict}; expected: {expected.get(name)}\n{outcomes[name].details[-700:]}"
        for name, verdict in found.items()
        if verdict != expected.get(name) or verdict == UNEXPLAINED
    ]


def summary(found: dict[str, str]) -> dict[str, int]:
    """Count the tests by the kind of their verdict."""

    def kind(verdict: str) -> str:
        if verdict in (PASSED, UNEXPLAINED):
            return verdict.lower()
        if is_written_reason(verdict):
            return "other_exceptions"
        return "skipped_by_the_suite" if verdict.startswith(_SKIPPED) else "need_a_refused_command"

    return {"total": len(found), **Counter(map(kind, found.values()))}
