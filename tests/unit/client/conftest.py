"""Fixtures of the client's tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import kvclient
from tests.support.fakes.cluster import Bench, FakeCluster


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    """Three fake nodes, listening."""
    fake = FakeCluster()
    yield fake
    fake.close()


@pytest.fixture
def db(cluster: FakeCluster) -> Iterator[kvclient.Client]:
    """A client of theirs."""
    with kvclient.Client(cluster.seeds) as client:
        yield client


@pytest.fixture
def bench() -> Bench:
    """An engine over three lanes, without sockets."""
    return Bench()
