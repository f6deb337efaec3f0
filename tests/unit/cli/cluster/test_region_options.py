"""The region and level at which commands read a cluster with several regions."""

from contextlib import closing

import pytest

from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import FakeCluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("backup folder --keyspace default", ("eu", "each")),
        ("export", ("eu", "each")),
        ("save prefix folder", ("eu", "each")),
        ("export --consistency local --region us", ("us", "local")),
        ("count", ("eu", "")),
    ],
)
def test_copies_read_every_region_by_default(run, tmp_path, monkeypatch, words, expected):
    monkeypatch.chdir(tmp_path)
    pages = []
    with closing(FakeCluster(2)) as cluster:
        for node, name in zip(cluster.nodes, ("eu", "us"), strict=True):
            node.region = name
            node.on_list = lambda request: pages.append(request) or pb.ListResponse()
            cluster.moving.regions.add(name=name, replicas=1, state="joined")
        status, _, error = run(*words.split(), "--seeds", cluster.seeds)
    assert status == 0, error
    assert {(page.region, page.consistency) for page in pages} == {expected}
