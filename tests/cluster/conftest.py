"""Fixtures that give the tests in this directory clusters of real processes.

Every test here is marked `cluster`, and a failure prints the tails of the nodes' logs. Each fixture
kills its nodes at teardown. Nodes and commands start through the fork server
(tests/support/processes/forkserver.py). The helpers are in tests/support/processes/nodes.py.
"""

from __future__ import annotations

import itertools
import signal
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvclient import testing
from kvclient.testing import files
from tests.support.processes import tiny_store
from tests.support.processes.forkserver import forking
from tests.support.processes.forkserver_main import CHEAP_HASHES
from tests.support.processes.nodes import LIVING, Nodes, until
from tests.support.scale import is_soak

Cluster = Callable[..., Nodes]

_FEW_PARTITIONS = 32
_WITH_DEFAULT_COSTS = (
    "api/test_large_values.py",
    "api/test_services.py",
    "api/test_sessions.py",
    "cli/test_command.py",
    "cli/test_repair.py",
    "cli/test_serve.py",
    "faults/test_crash.py",
    "faults/test_direct.py",
    "faults/test_linearizable.py",
    "faults/test_main_job.py",
    "faults/test_overload.py",
    "faults/test_slow_nodes.py",
    "manual/test_deployment.py",
    "manual/test_manual_examples.py",
    "manual/test_other_languages.py",
    "membership/test_added.py",
    "membership/test_growing.py",
    "membership/test_identity.py",
    "membership/test_recover.py",
    "monitoring/test_opentelemetry.py",
    "monitoring/test_page.py",
    "redis/test_access.py",
    "redis/test_partition.py",
    "security/test_unauthenticated.py",
    "thresholds/test_keys.py",
)
"""The files whose clusters keep the default 256 partitions and the real cost of password hashes."""
_WITH_TINY_STORES = (
    "api/test_change_feed.py",
    "api/test_collections.py",
    "api/test_containers.py",
    "faults/test_anti_entropy.py",
    "faults/test_cache_outage.py",
    "membership/test_typed_keys_move.py",
    "redis/test_hashes_and_sets.py",
    "redis/test_sorted_sets.py",
)
"""The files whose stores exceed their caches, so that the nodes read records from disk."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark every test in this directory as `cluster`."""
    here = Path(__file__).parent
    for item in items:
        if here in item.path.parents:
            item.add_marker(pytest.mark.cluster)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Print the nodes' logs with every failure."""
    report = yield
    if report.failed:
        for nodes in LIVING:
            report.sections.append((f"logs of {nodes.local.directory}", nodes.logs()))
    return report


@pytest.fixture(scope="session", autouse=True)
def _forking() -> Iterator[None]:
    with forking():
        yield


@pytest.fixture(scope="module", autouse=True)
def _light_clusters(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give a file's clusters fewer partitions and cheap password hashes, except in a soak.

    Scans, anti-entropy and rebalancing do work for each partition, even for an empty one.
    """
    usual = files._described

    def described(*arguments) -> str:
        table = "[cluster]\n"
        return usual(*arguments).replace(table, f"{table}partitions = {_FEW_PARTITIONS}\n")

    with pytest.MonkeyPatch.context() as patch:
        if not is_soak() and not any(map(request.path.match, _WITH_DEFAULT_COSTS)):
            patch.setattr(Nodes, "partitions", _FEW_PARTITIONS)
            patch.setattr(files, "_described", described)
            patch.setenv(CHEAP_HASHES, "1")
        yield


@pytest.fixture(scope="module", autouse=True)
def _tiny_stores(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[None]:
    """Give tiny stores to the forked nodes of the files in `_WITH_TINY_STORES`."""
    with pytest.MonkeyPatch.context() as patch:
        if any(map(request.path.match, _WITH_TINY_STORES)):
            patch.setenv(
                tiny_store.VARIABLE, str(tmp_path_factory.mktemp(request.path.stem) / "cold")
            )
        yield


def _clusters(directory: Path) -> Iterator[Cluster]:
    numbers = itertools.count()

    def make(count: int = 3, *, start: bool = True, **how: object) -> Nodes:
        nodes = Nodes(directory / f"cluster{next(numbers)}", count, **how)
        cleanup.callback(nodes.close)
        if start:
            nodes.start()
            nodes.wait_linked()
            until(lambda: not any(nodes.node(each).why_not_ready() for each in nodes.ids))
        return nodes

    with ExitStack() as cleanup:
        yield make


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Provide a function that creates and starts a cluster for this test alone."""
    yield from _clusters(tmp_path)


@pytest.fixture(scope="module")
def module_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide a function like `cluster`, for fixtures that the tests of a module share."""
    yield from _clusters(tmp_path_factory.mktemp("shared"))


@pytest.fixture(scope="module")
def _survivors(module_cluster: Cluster) -> Nodes:
    return module_cluster(start=False)


@pytest.fixture
def survivors(_survivors: Nodes) -> Nodes:
    """Provide three nodes shared by a module. Tests may kill or pause them; each finds them up."""
    for name in _survivors.ids:
        _survivors.local.signal(name, signal.SIGCONT)
    _survivors.start()
    _survivors.wait_linked()
    return _survivors


@pytest.fixture(scope="module")
def trio(module_cluster: Cluster) -> Nodes:
    """Provide three nodes shared by a module. Tests must leave them healthy."""
    return module_cluster()


@pytest.fixture(scope="module")
def secured() -> Iterator[testing.Cluster]:
    """Provide three nodes with TLS, shared by a module, which may extend this fixture."""
    with testing.Cluster(3, links=False, is_secured=True) as started:
        yield started
