"""The pytest plugin. Enable it with `pytest_plugins = ["kvclient.testing.fixture"]` in conftest.py.

    @pytest.mark.kvcluster(nodes=5)
    def test_read_survives_a_node_failure(kvcluster):
        with kvcluster.client() as db:
            db.put("k", b"v")
            kvcluster.kill("n2")
            assert db.get("k") == b"v"

`kvcluster` gives each test its own cluster, of 3 nodes by default. The marker takes the arguments
of `Cluster`. `shared_kvcluster` is one cluster per process, which is reset for each test, and which
KVNODE_URL names from the moment that this plugin is loaded.

Clusters are always cleaned up, and the report of a failed test shows the nodes' warnings, errors
and exits. A node that dies by itself causes a warning, even if the test passes.
"""

from __future__ import annotations

import sys
import tomllib
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import nullcontext, suppress

import pytest

from kvclient._base import observers
from kvclient.testing import open_clients
from kvclient.testing._url_guard import UrlGuard
from kvclient.testing.call_faults import counts
from kvclient.testing.call_faults.reports import naming_the_fault
from kvclient.testing.cluster import Cluster
from kvclient.testing.probes import lacks
from kvclient.testing.shared import SharedCluster
from kvproto.process.real_time import monotonic
from kvproto.text.url import from_environment, read_url

_CLUSTER = pytest.StashKey[Cluster]()
_SHARED = pytest.StashKey[SharedCluster]()
_GUARD = pytest.StashKey[UrlGuard]()
_SETTING = "shared_kvcluster"
_ROUNDS = "each_fault"
"""The property of a test that describes its rounds. Properties also travel from xdist's workers."""
_PROGRESS_S = 10.0
_MARKER = "kvcluster(nodes=3, **options): the arguments of Cluster for the kvcluster fixture"


def requires(*needs: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test, with the reason, if this machine lacks a capability.

    Args:
        *needs: Any of "linux", "root", "strace" and "tmpfs".

    Raises:
        ValueError: A capability is unknown.
    """
    missing = lacks(*needs)
    return pytest.mark.skipif(bool(missing), reason=missing or "nothing is missing")


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    """Point the environment to the shared cluster. No other hook runs before conftest.py does."""
    parser.addini(_SETTING, "the arguments of the shared Cluster in TOML, or off", default="")
    config = pluginmanager.get_plugin("pytestconfig")
    assert isinstance(config, pytest.Config)
    try:
        if (setting := config.getini(_SETTING)) == "off":
            return
        _refuse_earlier_clients()
        config.stash[_SHARED] = shared = SharedCluster(tomllib.loads(setting))
    except (TypeError, ValueError) as error:
        raise pytest.UsageError(
            f"the setting {_SETTING} must be arguments of Cluster, such as `nodes = 5`: {error}"
        ) from error
    config.add_cleanup(shared.close)
    config.stash[_GUARD] = guard = UrlGuard()
    pluginmanager.register(guard)
    observers.of_seeds.append(guard.on_client)
    config.add_cleanup(lambda: observers.of_seeds.remove(guard.on_client))


def _refuse_earlier_clients() -> None:
    with suppress(ValueError):  # Without a valid URL, no client has used it.
        seeds = read_url(from_environment()).seeds
        if open_clients.any_with(seeds):
            raise pytest.UsageError(
                "a client was created from KVNODE_URL before kvnode's plugin was loaded, so the "
                f"tests would use that cluster: run pytest with `-p {__name__}`, or set "
                f"`{_SETTING} = off` if they are meant to"
            )


def pytest_configure(config: pytest.Config) -> None:
    """Register the `kvcluster` marker."""
    config.addinivalue_line("markers", _MARKER)


@pytest.fixture
def kvcluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Provide a running `Cluster` whose nodes are ready and connected."""
    mark = request.node.get_closest_marker("kvcluster")
    options = dict(mark.kwargs) if mark else {}
    with Cluster(*(mark.args if mark else ()), **options) as cluster:
        request.node.stash[_CLUSTER] = cluster
        yield cluster


@pytest.fixture
def shared_kvcluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Provide the `Cluster` that KVNODE_URL names. It is healthy and empty when the test begins."""
    if _SHARED not in request.config.stash:
        pytest.fail(f"there is no shared cluster, because {_SETTING} is set to off", pytrace=False)
    if request.node.get_closest_marker("kvcluster") and "kvcluster" not in request.fixturenames:
        pytest.fail(
            "the kvcluster marker cannot change the shared cluster: use the kvcluster fixture, or "
            f"put the arguments into the pytest setting {_SETTING}",
            pytrace=False,
        )
    request.config.stash[_GUARD].guard_test()
    cluster = request.node.stash[_CLUSTER] = request.config.stash[_SHARED].for_next_test()
    yield cluster
    cluster.undo_faults()  # Fixtures with a wider scope may use the cluster before the next reset.


@pytest.fixture(autouse=True)
def _reset_shared_kvcluster_first(request: pytest.FixtureRequest) -> None:
    """Reset the cluster before a test's other fixtures store data in it."""
    if "shared_kvcluster" in request.fixturenames:
        request.getfixturevalue("shared_kvcluster")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Start the shared cluster before any fixture, such as one that starts the application."""
    if "shared_kvcluster" in getattr(item, "fixturenames", ()) and _SHARED in item.config.stash:
        item.config.stash[_GUARD].guard_test()
        item.config.stash[_SHARED].started()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, None, None]:
    """Add the injected fault to the error of a test that fails in a round of `each_fault`."""
    with naming_the_fault():
        return (yield)


@pytest.hookimpl(wrapper=True, specname="pytest_runtest_call")
def pytest_count_rounds(item: pytest.Item) -> Generator[None, None, None]:
    """Count a test's rounds of `each_fault`, and show the progress of a long test."""
    rounds, shown_at = Counter[str](), monotonic()

    def show_progress() -> None:
        nonlocal shown_at
        if monotonic() >= shown_at + _PROGRESS_S:
            shown_at = monotonic()
            capture = item.config.pluginmanager.get_plugin("capturemanager")
            with capture.global_and_fixture_disabled() if capture else nullcontext():
                # Unlike standard output, this also reaches the terminal from xdist's workers.
                sys.stderr.write(f"\n{item.nodeid}: {counts.describe(rounds)} so far ")
                sys.stderr.flush()

    with counts.counting(rounds, show_progress):
        result = yield
    if rounds:
        item.user_properties.append((_ROUNDS, counts.describe(rounds)))
    return result


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say how many rounds of `each_fault` each test has passed."""
    for report in terminalreporter.stats.get("passed", ()):
        if rounds := dict(report.user_properties).get(_ROUNDS):
            terminalreporter.write_line(f"{report.nodeid} passed {rounds}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the nodes' warnings, errors and exits to the report of a failed test."""
    report = yield
    cluster = item.stash.get(_CLUSTER, None)
    if report.failed and report.when == "call" and cluster is not None:
        report.sections += cluster._problems()  # noqa: SLF001
    return report
