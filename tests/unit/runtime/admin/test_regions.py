"""The metrics and the web UI of a cluster with regions."""

from __future__ import annotations

import pytest

from kvnode.runtime.admin.regions import DiskForecast, RegionReport
from kvnode.runtime.admin.web_ui.overview import to_json
from kvnode.runtime.admin.web_ui.snapshot import DOWN, SILENT
from kvproto import kv_pb2
from tests.support.core.topologies import born_in_regions
from tests.support.core.wide_link import WideCluster, two_regions
from tests.unit.runtime.admin.web_ui.builders import snapshot, work

HOUR_US = 3_600_000_000


def page_during_a_cut(topology):
    link = kv_pb2.RegionLink(region="us", nodes=3, lag_ms=600_000, sent_bytes=1_000)
    eu = [
        work(f"n{at}", region="eu", region_links=[link], blocked_tombstones=70, disk_days_left=at)
        for at in (1, 2, 3)
    ]
    return to_json(snapshot(*eu, DOWN, SILENT, DOWN, known=topology), 1)


def test_the_web_ui_reports_a_cut_once_and_does_not_advise_replacing_nodes():
    page = page_during_a_cut(two_regions(3))
    cut, tombstones = page["findings"]
    assert page["title"] == "Available, with 2 warnings"
    assert cut["what"] == "Region eu cannot reach region us (lag: 10 min)"
    assert "the disk of n1 is full in 1.0 days" in tombstones["todo"]
    assert page["region_links"] == [["eu to us", "0 of 3", "10 min", "-", "3.0 kB"]]
    assert [(each["rack"], each["state"]) for each in page["nodes"][3:]] == [("us", "cut_off")] * 3


def test_a_global_keyspace_is_unavailable_without_half_of_its_replicas():
    assert page_during_a_cut(born_in_regions(eu=3, us=3))["title"] == "Keys are unavailable"


def test_metrics_are_labelled_with_both_regions():
    cluster = WideCluster(two_regions(1))
    cluster.advance(5)
    families = RegionReport(cluster[1].node, {"us": 9}, lambda: cluster.now).collect()
    pair = {"own_region": "eu", "peer_region": "us"}
    found = {one.name: one.value for each in families for one in each.samples if one.labels == pair}
    assert found == {
        "kvnode_region_lag_seconds": pytest.approx(3, abs=0.02),
        "kvnode_region_reachable_nodes": 1,
        "kvnode_region_round_trip_seconds": 0.08,
        "kvnode_region_sent_bytes_total": 9,
    }
    cluster.cut("us")
    families = RegionReport(cluster[1].node, {}, lambda: cluster.now).collect()
    assert [each.name for each in families if not each.samples] == [
        "kvnode_region_round_trip_seconds"
    ]


def test_the_disk_forecast_follows_the_last_six_hours():
    forecast = DiskForecast(4_900, 0)
    assert forecast.days_left(4_000, 1_000_000) is None
    assert forecast.days_left(4_800, HOUR_US) == pytest.approx(2)
    assert forecast.days_left(4_800, 7 * HOUR_US) is None
