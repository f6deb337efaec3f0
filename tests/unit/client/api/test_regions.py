"""Tests of the client's region, failover and consistency options, against fake nodes."""

import inspect
import time

import pytest

import kvclient
from kvclient._routing.regions import ANY_REGION
from kvproto import kv_pb2 as pb


def split(cluster, regions=("eu", "us", "ap")):
    """Give each node a region of its own, and make the default keyspace local."""
    for node, name in zip(cluster.nodes, regions, strict=True):
        node.region = name
        cluster.moving.regions.add(name=name, replicas=1, state="joined")
    cluster.keyspaces["default"].consistency = "local"
    cluster.epoch += 1
    return cluster.nodes


def test_a_client_takes_its_seeds_region_and_refuses_seeds_from_several(cluster):
    eu, us, _ = split(cluster)
    patient = kvclient.Bounds(remote_silence_ms=30_000)
    for other in (us.address, f"localhost:{us.port}"):
        with pytest.raises(kvclient.InvalidRequest, match=r"several regions \(eu, us\)"):
            kvclient.Client([eu.address, other], timeout=60, bounds=patient)
    with pytest.raises(kvclient.InvalidRequest, match="'mars' not found; available: eu, us, ap"):
        kvclient.Client(eu.address, region="mars")
    for seeds, region in ((us,), None), ((eu,), "us"), ((us, eu), ANY_REGION):
        with kvclient.Client([each.address for each in seeds], region=region) as db:
            db.put("k", b"v")
    assert {(row.node, row.region) for row in cluster.received} == {("n2", "us")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("of_client", "of_call"), [(None, None), ("each", None), ("each", "local"), (None, "global")]
)
def test_every_request_of_a_call_carries_its_level(cluster, of_client, of_call):
    pages, level = [], {"consistency": of_call}
    for node in split(cluster):
        node.on_list = lambda request: pages.append(request) or pb.ListResponse()
    with kvclient.Client(cluster.seeds, region="us", consistency=of_client) as db:
        db.put("k", b"v", keep_ttl=True, **level)
        db.get("k", **level)
        db.delete("k", **level)
        db.put_many({"a": b"1", "b": b"2"}, **level)
        db.get_many(["a", "b"], **level)
        db.delete_many(["a", "b"], **level)
        db.count(**level)
        db.collection("c").delete_range(**level)
    for sent in (cluster.received, pages):
        assert {(x.region, x.consistency) for x in sent} == {("us", of_call or of_client or "")}


def test_every_call_with_r_or_w_takes_a_level():
    # All calls on typed keys, including their writes, use the client's level.
    for name in (each for each in kvclient.__all__ if "Remote" not in each):
        for method, function in inspect.getmembers(getattr(kvclient, name), inspect.isfunction):
            parameters = inspect.signature(function).parameters.keys()
            if not method.startswith("_") and len(parameters & {"r", "w"}) == 1:
                assert "consistency" in parameters, (name, method)


def test_invalid_options_are_refused_before_anything_is_sent(cluster, db):
    with pytest.raises(kvclient.InvalidRequest, match="local, global or each"):
        db.get("k", consistency="quorum")
    with pytest.raises(kvclient.InvalidRequest, match="cannot be combined"):
        db.put("k", b"v", w=2, consistency="each")
    with pytest.raises(TypeError, match="iterable of region names"):
        kvclient.Client(cluster.seeds, failover="us")
    assert cluster.received == []


def test_a_connected_client_repeats_in_its_region_the_call_that_finds_a_new_one(cluster, db):
    db.put("old", b"v", consistency="local")
    assert (cluster.received[0].region, cluster.received[0].consistency) == ("", "")
    split(cluster, ("default", "us", "ap"))
    db.put("new", b"v")
    rows = [row for row in cluster.received if row.key == b"new"]
    assert ("n1", "default") in {(row.node, row.region) for row in rows}
    assert len({row.write_id for row in rows}) == 1


@pytest.mark.slow
def test_a_client_fails_over_with_its_session_and_returns(cluster, caplog):
    eu, us, _ = split(cluster)
    bounds = kvclient.Bounds(failover_ms=50, failover_check_ms=20, failback_ms=50, reset_ms=30_000)
    with kvclient.Client(eu.address, failover=["us"], bounds=bounds, timeout=30) as db:
        written = db.put("k", b"v")
        eu.kill()
        assert (db.get("k"), db.region) == (b"v", "us")
        assert {(row.region, row.context) for row in us.received} == {("us", written.context)}
        eu.start()
        deadline = time.monotonic() + 30
        while db.region != "eu" and time.monotonic() < deadline:
            db.get("k")
    assert [x.region for x in caplog.records if "region_changed" in x.message] == ["us", "eu"]


@pytest.mark.parametrize(("is_down", "expected"), [(True, "us"), (False, "eu")])
def test_a_new_client_fails_over_at_once_if_its_region_is_down(cluster, is_down, expected):
    eu, us, _ = split(cluster)
    if is_down:
        eu.kill()
    never = kvclient.Bounds(failover_ms=600_000, failover_check_ms=600_000, reset_ms=30_000)
    with kvclient.Client(us.address, region="eu", failover=["us"], bounds=never, timeout=30) as db:
        db.put("k", b"v")
        assert db.region == expected


@pytest.mark.slow
def test_a_client_leaves_a_region_that_was_removed(cluster, caplog):
    eu, *others = split(cluster)
    with kvclient.Client(eu.address, timeout=30) as db:
        eu.kill()
        cluster.members = others
        cluster.epoch += 1
        db.put("k", b"v")
        assert db.region == "us"
    assert "requests now go to region us (eu is not in the cluster)" in caplog.text
    with kvclient.Client(cluster.seeds, region="eu", failover=["zz", "ap"]) as db:
        assert db.region == "ap"
    assert "the cluster has no region zz" in caplog.text
