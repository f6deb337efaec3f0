"""Fixtures that give the tests in this directory clusters of real processes.

Every test here is marked `cluster`, and a failure prints the tails of the nodes' logs. Each fixture
kills its nodes at teardown. Nodes and commands start through the fork server
(tests/support/processes/forkserver.py). The helpers are in tests/support/processes/nodes.py.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.processes.forkserver import forking
from tests.support.processes.nodes import LIVING, NO_SUSPICION, Nodes

Cluster = Callable[..., Nodes]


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


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Provide a function that creates and starts a cluster for this test alone."""
    made: list[Nodes] = []
    cleanup = ExitStack()

    def make(count: int = 3, *, start: bool = True, **how: object) -> Nodes:
        nodes = Nodes(tmp_path / f"cluster{len(made)}", count, **how)  # type: ignore[arg-type]
        made.append(nodes)
        cleanup.callback(nodes.close)
        if start:
            nodes.start()
            nodes.wait_linked()
        return nodes

    with cleanup:
        yield make


@pytest.fixture(scope="module")
def _survivors(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    nodes = Nodes(tmp_path_factory.mktemp("survivors") / "cluster", 3)
    try:
        yield nodes
    finally:
        nodes.close()


@pytest.fixture
def survivors(_survivors: Nodes) -> Nodes:
    """Provide three nodes shared by a module. Tests may kill or pause them; each finds them up."""
    for name in _survivors.ids:
        _survivors.local.signal(name, signal.SIGCONT)
    _survivors.start()
    _survivors.wait_linked()
    return _survivors


@pytest.fixture(scope="module")
def trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    """Provide three nodes shared by a module. Tests must leave them healthy."""
    nodes = Nodes(tmp_path_factory.mktemp("trio") / "cluster", 3, settings=NO_SUSPICION)
    try:
        nodes.start()
        nodes.wait_linked()
        yield nodes
    finally:
        nodes.close()
