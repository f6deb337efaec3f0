"""Tests of the Prometheus alerts and the Grafana dashboard in docs/deploy.

`promtool` parses them as Prometheus would, and evaluates the alerts on example series. Those tests
are skipped if it is missing; it is in Debian's package `prometheus`.
tests/cluster/api/test_services.py checks that the metrics exist.
"""

from __future__ import annotations

import json

import pytest

from tests.support.prometheus import ALERTS, DEPLOY, needs_promtool, promtool, series

BOARD = json.loads((DEPLOY / "grafana.json").read_text())


@needs_promtool
def test_alert_rules_are_valid():
    promtool("check", "rules", ALERTS)


@needs_promtool
def test_dashboard_queries_are_valid_promql(tmp_path):
    expressions = [target["expr"] for panel in BOARD["panels"] for target in panel["targets"]]
    requested = [expression.replace("$__rate_interval", "5m") for expression in expressions]
    rules = [{"record": f"board:{place}", "expr": each} for place, each in enumerate(requested)]
    file = tmp_path / "board.yml"  # JSON is valid YAML.
    file.write_text(json.dumps({"groups": [{"name": "board", "rules": rules}]}))
    promtool("check", "rules", file)


def counted(outcome: str, values: str) -> dict[str, str]:
    name = "kvnode_operation_duration_seconds_count"
    return series(name, values, operation="put", outcome=outcome, instance="n1")


def busy(share: float) -> list[dict[str, str]]:
    """Return the series of three nodes that are each busy for this fraction of the time."""
    return [
        one
        for instance in ("n1", "n2", "n3")
        for one in (
            series("kvnode_busy_seconds_total", f"0+{60 * share}x60", instance=instance),
            series("kvnode_up", "1+0x60", instance=instance),
        )
    ]


def cluster(*states: str) -> list[dict[str, str]]:
    """Return the series of nodes that are each "up", "refusing" or "down"."""
    found = []
    for number, state in enumerate(states, 1):
        found.append(series("up", f"{state != 'down':d}+0x60", instance=f"n{number}"))
        if state != "down":
            found.append(series("kvnode_up", f"{state == 'up':d}+0x60", instance=f"n{number}"))
    return found


def stored(used: str, free: str, reserve: int) -> list[dict[str, str]]:
    return [
        series("kvnode_store_bytes", used, instance="n1"),
        series("kvnode_disk_free_bytes", free, instance="n1"),
        series("kvnode_disk_reserve_bytes", f"{reserve}+0x60", instance="n1"),
    ]


def limited(used: int, *, evicts: bool) -> list[dict[str, str]]:
    """Return the series of a keyspace with a limit of 100 bytes."""
    values = {"bytes": used, "max_bytes": 100, "evicts": int(evicts)}
    return [
        series(f"kvnode_keyspace_{name}", f"{value}+0x60", instance="n1", keyspace="carts")
        for name, value in values.items()
    ]


def alarms(count: str, latest: str) -> list[dict[str, str]]:
    return [
        series("kvnode_alarms_total", count, instance="n1"),
        series("kvnode_last_alarm_timestamp_seconds", latest, instance="n1"),
    ]


FIRING = "ALERTS{alertstate='firing'"
PLAYS = {
    "all nodes are up": (cluster("up", "up", "up"), set()),
    "a node is gone": (cluster("down", "up", "up"), {"KvnodeDown"}),
    "a node keeps restarting": (
        [series("process_start_time_seconds", "0+60x60", instance="n1")],
        {"KvnodeDown"},
    ),
    "a node has restarted once": (
        [series("process_start_time_seconds", "0+0x54 3300+0x5", instance="n1")],
        set(),
    ),
    "a node is cut off": (
        [*cluster("up", "up", "up"), series("kvnode_available", "0+0x60", instance="n1")],
        {"KvnodeCutOff"},
    ),
    "all replicas have lost a range": (
        [series("kvnode_ailment", "0+0x58 1+0x2", instance="n1", kind="lost_data")],
        {"KvnodeLostData"},
    ),
    "an alarm precedes the first scrape": (
        alarms("_x55 3+0x5", "_x55 3290+0x5"),
        {"KvnodeAlarm"},
    ),
    "a node exits after an alarm": (
        alarms("_x50 1 stale", "_x50 2990 stale"),
        {"KvnodeAlarm"},
    ),
    "a node returns long after its alarm": (
        alarms("0+0x10 stale _x43 1+0x5", "0+0x10 stale _x43 610+0x5"),
        {"KvnodeAlarm"},
    ),
    "an old alarm does not fire again after an outage": (
        alarms("1+0x10 stale _x43 1+0x5", "5+0x10 stale _x43 5+0x5"),
        set(),
    ),
    "a subscriber is too slow both before and after a restart": (
        [
            series("kvnode_redis_slow_subscribers_total", "1+0x60", instance="n1"),
            series("process_start_time_seconds", "0+0x54 3300+0x5", instance="n1"),
        ],
        {"KvnodeLosesMessages"},
    ),
    "reads are slow": (
        [
            series("kvnode_operation_duration_seconds_bucket", values, operation="get", le=bound)
            for bound, values in (("0.4", "0+90x60"), ("1", "0+100x60"), ("+Inf", "0+100x60"))
        ],
        {"KvnodeSlow"},
    ),
    "it refuses": (cluster("refusing", "up", "up"), {"KvnodeRefuses"}),
    "half are gone": (cluster("down", "down", "up", "up"), {"KvnodeDown", "KvnodeNoMajority"}),
    "all are gone": (cluster("down", "down", "down"), {"KvnodeDown", "KvnodeNoMajority"}),
    "all refuse": (cluster(*["refusing"] * 3), {"KvnodeRefuses", "KvnodeNoMajority"}),
    "its disk keeps stalling": (
        [series("kvnode_ailment", " ".join("110" * 20), instance="n1", kind="stalling_disk")],
        {"KvnodeSick"},
    ),
    "it is catching up": (
        [series("kvnode_ailment", "1+0x60", instance="n1", kind="catching_up")],
        set(),
    ),
    "one in fifty fails": (
        [counted("ok", "0+49x60"), counted("timeout", "0+1x60")],
        {"KvnodeFails"},
    ),
    "wrong requests are no failure of ours": (
        [counted("ok", "0+1x60"), counted("invalid_request", "0+9x60")],
        set(),
    ),
    "a subscriber is too slow": (
        [series("kvnode_redis_slow_subscribers_total", "0+1x60", instance="n1")],
        {"KvnodeLosesMessages"},
    ),
    "two cannot do the work of three": (busy(0.6), {"KvnodeNoHeadroom"}),
    "two can": (busy(0.5), set()),
    "a node alone has no others": (busy(0.9)[:2], set()),
    "a certificate ends in ten days": (
        [series("kvnode_certificate_seconds_left", "864000-60x60", instance="n1")],
        {"KvnodeCertificateEnds"},
    ),
    "the authority ends in twenty days": (
        [series("kvnode_authority_seconds_left", "1728000-60x60", instance="n1")],
        {"KvnodeAuthorityEnds"},
    ),
    "new certificate files are unusable": (
        [series("kvnode_certificate_reload_failed", "1+0x60", instance="n1")],
        {"KvnodeCertificateReloadFailed"},
    ),
    "a background job has failed": (
        [series("kvnode_background_job_failures", "2+0x60", instance="n1", task="reaping")],
        {"KvnodeBackgroundJobFailed"},
    ),
    "no background job has failed": (
        [series("kvnode_background_job_failures", "0+0x60", instance="n1", task="reaping")],
        set(),
    ),
    "a region is cut off while a disk fills": (
        [
            series("kvnode_region_reachable_nodes", "0+0x60", instance="n1", peer_region="us"),
            series("kvnode_region_lag_seconds", "0+60x60", instance="n1", peer_region="us"),
            series("kvnode_region_blocked_tombstones", "1+9x60", instance="n1"),
            series("kvnode_region_disk_days_left", "5+0x60", instance="n1"),
        ],
        {"KvnodeRegionUnreachable", "KvnodeRegionLags", "KvnodeRegionBlocksReaping"},
    ),
    "a node nears a reserve of a quarter": (stored("70+0x60", "30+0x60", 25), {"KvnodeDiskFills"}),
    "it is far from that reserve": (stored("60+0x60", "40+0x60", 25), set()),
    "it reaches the reserve in a day": (stored("0+1x60", "2000-1x60", 1000), {"KvnodeDiskFills"}),
    "other files have filled its disk": (stored("0+0x60", "25+0x60", 25), {"KvnodeDiskFills"}),
    "a keyspace nears its limit": (limited(95, evicts=False), {"KvnodeKeyspaceFills"}),
    "it is far from its limit": (limited(80, evicts=False), set()),
    "a cache is at its limit": (limited(100, evicts=True), set()),
}


@pytest.mark.slow
@needs_promtool
def test_each_scenario_fires_exactly_its_expected_alerts(tmp_path):
    names = [rule["alert"] for rule in alerts()]
    played = [
        {
            "name": what,
            "interval": "1m",
            "input_series": given,
            "promql_expr_test": [
                {
                    "expr": f"group({FIRING}, alertname='{name}'}}) or vector(0)",
                    "eval_time": "59m",
                    "exp_samples": [{"labels": "{}", "value": int(name in raised)}],
                }
                for name in names
            ],
        }
        for what, (given, raised) in PLAYS.items()
    ]
    file = tmp_path / "plays.yml"
    reported = {"rule_files": [str(ALERTS)], "evaluation_interval": "1m", "tests": played}
    file.write_text(json.dumps(reported))
    promtool("test", "rules", file)


def alerts() -> list[dict[str, str]]:
    """Return the name of each alert rule. Matching lines is enough, so no YAML parser is used."""
    lines = ALERTS.read_text().splitlines()
    return [{"alert": line.split()[-1]} for line in lines if "- alert:" in line]


def test_every_alert_says_what_to_do():
    rules = ALERTS.read_text().split("- alert:")[1:]
    assert len(rules) >= 8
    assert all("summary:" in rule and "action:" in rule for rule in rules)


def test_dashboard_panels_do_not_overlap():
    taken: dict[tuple[int, int], str] = {}
    for panel in BOARD["panels"]:
        at = panel["gridPos"]
        assert at["x"] + at["w"] <= 24
        for x in range(at["x"], at["x"] + at["w"]):
            for y in range(at["y"], at["y"] + at["h"]):
                assert taken.setdefault((x, y), panel["title"]) == panel["title"]
    assert len({panel["id"] for panel in BOARD["panels"]}) == len(BOARD["panels"])
