"""The shipped alerts fire on the series of real nodes, as promtool evaluates them.

Each test scrapes its nodes before and after an event, and stretches those scrapes over hours.
tests/docs/test_monitoring.py covers the events that are too slow or too rare to cause here.
"""

import json
import re
import time
from contextlib import suppress

import pytest
from prometheus_client.parser import text_string_to_metric_families

import kvclient
from tests.support.processes.nodes import until
from tests.support.prometheus import ALERTS, needs_promtool, promtool, series
from tests.support.stores import flip_bit

pytestmark = [pytest.mark.slow, needs_promtool]

_QUERIED = {*re.findall(r"\b(?:kvnode|process)_\w+", ALERTS.read_text())}
_TIMES = ("process_start_time_seconds", "kvnode_last_alarm_timestamp_seconds")
_BEFORE_MINUTES = 30
_FIRING = 'group by (alertname) (ALERTS{alertstate="firing",alertname!~"Kvnode(DiskFills|Slow)"})'
"""Whether a disk is nearly full or a put is slow depends on the machine that runs the test."""


def scrape(nodes):
    """Return the value of each series that the alerts use, as Prometheus would store it."""
    found = {}
    for name in nodes.ids:
        try:
            text = nodes.page(name, "/metrics")[1]
        except OSError:
            text = ""
        found[series("up", "", instance=name)["series"]] = int(bool(text))
        lines = [line for line in text.splitlines() if re.split("[{ ]", line)[0] in _QUERIED]
        for family in text_string_to_metric_families("\n".join(lines)):
            for sample in family.samples:
                value = sample.value
                if sample.name in _TIMES and value:  # promtool's clock begins at 0.
                    value += 60 * _BEFORE_MINUTES - time.time()
                if sample.labels.get("operation", "put") == "put":
                    found[series(sample.name, "", instance=name, **sample.labels)["series"]] = value
    return found


def require_alerts(tmp_path, before, after, expected):
    """Check which alerts fire at each minute of `expected`, counted from the second scrape.

    Client operations go on at the rate between the scrapes. All other series keep their values.
    """
    given = []
    for name in {*before, *after}:
        old, new = before.get(name), after.get(name)
        step = max(0, new - old) if "_duration_" in name and None not in (old, new) else 0
        values = [f"{'_' if old is None else old} " * _BEFORE_MINUTES]
        values += (f"{new + step * at} " for at in range(70)) if new is not None else ["stale"]
        given.append({"series": name, "values": "".join(values).replace("inf", "Inf").strip()})
    checks = [
        {
            "expr": _FIRING,
            "eval_time": f"{_BEFORE_MINUTES + minute}m",
            "exp_samples": [{"labels": f'{{alertname="Kvnode{x}"}}', "value": 1} for x in names],
        }
        for minute, names in expected.items()
    ]
    test = {"interval": "1m", "input_series": given, "promql_expr_test": checks}
    (file := tmp_path / "scrapes.yml").write_text(
        json.dumps({"rule_files": [str(ALERTS)], "evaluation_interval": "1m", "tests": [test]})
    )
    promtool("test", "rules", file)


@pytest.mark.long
def test_corruption_fires_the_alarm_although_the_node_restarts(cluster, tmp_path):
    nodes, data = cluster(), {f"key{number}": b"%d" % number * 100 for number in range(400)}
    with nodes.client() as db:
        db.put_many(data, w=3)
        before = scrape(nodes)
        nodes.stop("n3")
        table = max(nodes.store("n3").glob("*.sst"), key=lambda file: file.stat().st_size)
        flip_bit(table, table.stat().st_size // 3)
        nodes.start("n3")

        def has_found_damage():
            with suppress(kvclient.KVError):
                db.get_many(data, r=3, timeout=1)
            return " alarm " in nodes.log("n3")

        until(has_found_damage, what="finding the damage")
    until(lambda: scrape(nodes).get('kvnode_up{job="kvnode", instance="n3"}'), what="serving")
    nodes.stop("n3")
    nodes.start("n3")
    assert nodes.metric("n3", "alarms") == nodes.log("n3").count(" ERROR alarm ")
    after = scrape(nodes)
    for was_scraped in (True, False):
        alarms = [
            {name: value for name, value in each.items() if "alarm" in name}
            for each in (before if was_scraped else {}, after)
        ]
        require_alerts(tmp_path, *alarms, {-1: [], 1: ["Alarm"], 20: []})


def test_an_outage_fires_the_alerts_that_name_it(cluster, tmp_path):
    nodes = cluster(5)
    with nodes.client("n1", timeout=30) as db:
        before = scrape(nodes)
        nodes.kill("n3", "n4", "n5")
        until(lambda: nodes.peers_up("n1") == {"n2"})
        db.put_many({f"key{number}": b"v" for number in range(20)})
        with pytest.raises(kvclient.KVError):
            db.put("k", b"v", w=3, timeout=2)
    at_once = ["Down", "NoMajority", "CutOff"]
    expected = {-1: [], 4: [*at_once, "Fails"], 65: [*at_once, "Fails", "Behind"]}
    require_alerts(tmp_path, before, scrape(nodes), expected)
