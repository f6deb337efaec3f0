"""Configuration shared by all tests: the seed, and the skips that count as failures.

Every random choice derives from one seed (tests/support/seeds.py), which the header and every
failure print. tests/support/needs.py decides which skips are failures.
"""

from __future__ import annotations

import gc
import os
import random
import re
import signal
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from kvproto.transport import resolver
from tests.support import needs, seeds
from tests.support.fakes.resolver import FakeResolver

_SLOW_FILE = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.slow\b", re.MULTILINE)

# No database of past failures: the seed alone repeats a failure, on any machine.
settings.register_profile(
    "default",
    database=None,
    deadline=None,  # Shared CI machines stall. pytest-timeout catches real hangs.
    max_examples=50,  # The soak uses the profile "thorough".
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("quick", settings.get_profile("default"), max_examples=20)
settings.register_profile("thorough", settings.get_profile("default"), max_examples=2_000)
settings.load_profile(os.environ.get("KVNODE_PROFILE", "default"))


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--shuffle`, which finds tests that depend on the tests that ran before them."""
    parser.addoption(
        "--shuffle",
        action="store_true",
        help="run files, and the tests of each file, in an order that KVNODE_SEED decides",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Restore ignored signals, and pass the seed to Hypothesis before its plugin reads it."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        # A shell's background job ignores SIGINT. Child processes would inherit that, but some
        # tests need to interrupt them.
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN or hasattr(config, "workerinput"):
        # Under nohup, replace SIG_IGN with a handler that does nothing. The test run and its
        # workers still survive a hangup, but child processes get the signal, because exec resets
        # handlers.
        signal.signal(signal.SIGHUP, lambda *_: None)
    # This run has read its options. They must not change the pytest runs that tests start.
    os.environ.pop("PYTEST_ADDOPTS", None)
    # No test may reach the developer's own cluster.
    os.environ.pop("KVNODE_URL", None)
    if config.option.hypothesis_seed is None:
        config.option.hypothesis_seed = str(seeds.run_seed())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare each tier from importing the files whose tests are all in the other one."""
    tier = config.option.markexpr
    if tier not in ("slow and not long", "not slow") or not collection_path.match("test_*.py"):
        return None
    text = collection_path.read_text("utf-8")
    is_skipped = _SLOW_FILE.search(text) if tier == "not slow" else "mark.slow" not in text
    return True if is_skipped else None


class _Backwards(pytest.Dir):
    """A directory whose test modules are imported in reverse order."""

    def collect(self) -> Iterable[pytest.Item | pytest.Collector]:
        return reversed([*super().collect()])


def pytest_collect_directory(path: Path, parent: pytest.Collector) -> pytest.Collector | None:
    """Make every second worker collect in reverse, so that workers reuse each other's bytecode.

    In a fresh clone, compiling is half of the startup time.
    """
    is_odd = os.environ.get("PYTEST_XDIST_WORKER", "gw0")[-1] in "13579"
    return _Backwards.from_parent(parent, path=path) if is_odd else None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Give all workers the same order: shuffled, or by path. The long tests of real clusters
    then come first, so that no worker is left running one alone at the end."""
    if config.option.shuffle:
        items.sort(key=_shuffled_position)
    elif hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path)


def _shuffled_position(item: pytest.Item) -> tuple[int, int]:
    """Return a sort key that keeps a file's tests together, because they may share a cluster.

    The key does not depend on which other tests were selected, so running one file with the same
    seed repeats its order.
    """
    file, seed = item.nodeid.partition("::")[0], seeds.run_seed()
    return seeds.derive(seed, f"order of {file}"), seeds.derive(seed, f"order of {item.nodeid}")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the collected tests, and make it run less often.

    Scanning those long-lived objects would take a third of the time to import them, and a fifth of
    the time of small tests. The default thresholds cost a simulated cluster 3 % of its time.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(50_000, 20, 100)
        gc.enable()


def pytest_report_header() -> str:
    """Print the seed that repeats this run."""
    return f"seed: KVNODE_SEED={seeds.run_seed()} ({seeds.origin()})"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Print the seed with every failure, and fail a skipped test that is required to run here."""
    report = yield
    if report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if needs.is_promised(reason):
            report.outcome = "failed"
            report.longrepr = f"this machine lacks what .ci/run promises: {reason}"
    if report.failed:
        file = item.nodeid.partition("::")[0]
        what = (
            f"--shuffle {file}" if item.config.getoption("shuffle", False) else f"'{item.nodeid}'"
        )
        report.sections.append(("seed", f"KVNODE_SEED={seeds.run_seed()} pytest {what}"))
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print how often the simulator's random plans needed each excuse of the checker."""
    used: Counter[str] = Counter()
    for outcome in ("passed", "failed"):
        for report in terminalreporter.stats.get(outcome, ()):
            used.update(dict(getattr(report, "user_properties", ())).get("excuses", {}))
    if used:
        terminalreporter.section("excuses used by the random plans (docs/guarantees.md)")
        for name, count in used.items():
            terminalreporter.line(f"{count:>7,}  {name}")


@pytest.fixture
def seed(request: pytest.FixtureRequest) -> int:
    """Return this test's seed, which is derived from the run's seed and the test's name."""
    return seeds.derive(seeds.run_seed(), request.node.nodeid)


@pytest.fixture
def rng(seed: int) -> random.Random:
    """Return a random number generator with this test's seed."""
    return random.Random(seed)


@pytest.fixture(autouse=True)
def _forget_host_names() -> None:
    """Keep the answers of one test's resolver from reaching the next test."""
    resolver.forget_all()


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeResolver]:
    """Replace the system's resolver in this process."""
    monkeypatch.setattr("socket.getaddrinfo", fake := FakeResolver())
    yield fake
    fake.release()
