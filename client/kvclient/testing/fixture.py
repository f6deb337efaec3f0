"""The pytest plugin. Enable it with `pytest_plugins = ["kvclient.testing.fixture"]` in conftest.py.

    @pytest.mark.kvcluster(nodes=5)
    def test_read_survives_a_node_failure(kvcluster):
        with kvcluster.client() as db:
            db.put("k", b"v")
            kvcluster.kill("n2")
            assert db.get("k") == b"v"

Each test gets its own cluster, of 3 nodes by default. The marker takes the arguments of `Cluster`.
The cluster is always cleaned up, and the report of a failed test shows the end of each node's log.
A node that dies by itself causes a warning, even if the test passes.

This is the only module of the client that imports pytest.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator

import pytest

from kvclient.testing.cluster import Cluster
from kvclient.testing.probes import lacks

_CLUSTER = pytest.StashKey[Cluster]()
_LOG_TAIL = 4_000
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


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the end of each node's log to the report of a failed test."""
    report = yield
    cluster = item.stash.get(_CLUSTER, None)
    if report.failed and report.when == "call" and cluster is not None:
        for name in cluster.ids:
            report.sections.append((f"log of {name}", cluster.log(name)[-_LOG_TAIL:]))
    return report
