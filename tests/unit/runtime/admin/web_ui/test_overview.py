"""Tests of cluster.json, and of the web UI's files: no injected markup, no external resources."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

from kvnode.runtime.admin.web_ui import overview
from kvnode.runtime.admin.web_ui.overview import to_json
from kvnode.runtime.admin.web_ui.snapshot import DOWN
from tests.unit.core.builders import DEFAULT, topology
from tests.unit.runtime.admin.web_ui.builders import add_operations, snapshot, work

FILES = Path(overview.__file__).parent / "files"
TEXTS = {path.name: path.read_text() for path in FILES.iterdir()}


def test_document_combines_the_responses_of_all_nodes():
    nodes = [work(f"n{number}") for number in range(1, 5)]
    add_operations(nodes[0], "get", "ok", {1_000: 100})
    nodes[0].history.extend([3, 4])
    nodes[1].history.extend([1])
    nodes[2].keys.add(keyspace="default", key=b"hot", per_s=5)
    nodes[3].keys.add(keyspace="default", key=b"hot", per_s=2.5)
    document = to_json(snapshot(*nodes, DOWN, waits=["n5 waits"]), 1)
    json.dumps(document)
    assert (document["cluster"], document["node"], document["urgency"]) == (
        topology().name,
        "n1",
        "soon",
    )
    assert [each["state"] for each in document["nodes"]] == ["up"] * 4 + ["down"]
    assert document["work"]["history"] == [3, 5]
    assert [each["operation"] for each in document["work"]["operations"]] == ["all", "get"]
    assert document["keys"] == [
        {"keyspace": "default", "collection": "", "key": "hot", "per_s": 7.5, "share": 0.75}
    ]
    assert {"what": "Partitions rebalancing", "count": 0, "lines": ["n5 waits"]} in document[
        "under_way"
    ]
    assert len(document["ring"]["rows"]) == document["ring"]["partitions"] == 16


@pytest.mark.parametrize("down", [(), (3,), (3, 5), (1, 3, 5)])
def test_ring_health_follows_the_number_of_replicas_that_are_down(down):
    responses = [DOWN if number in down else work(f"n{number}") for number in range(1, 6)]
    document = to_json(snapshot(*responses), 2)
    missing = [sum(index + 1 in down for index in row) for row in document["ring"]["rows"]]
    assert document["ring_health"] == "".join("hduu"[each] for each in missing)
    assert document["partitions"] == {
        "total": 16,
        "healthy": missing.count(0),
        "degraded": missing.count(1),
        "unavailable": missing.count(2) + missing.count(3),
        "rebalancing": 0,
    }
    assert [each["offline"] for each in document["nodes"]] == [each == DOWN for each in responses]


def test_ring_sector_shows_the_worst_of_its_partitions(monkeypatch):
    cluster = snapshot(work("n1"), work("n2"), DOWN, work("n4"), DOWN)
    fine = to_json(cluster, 1)["ring_health"]
    monkeypatch.setattr(overview, "_SECTORS", 8)
    coarse = to_json(cluster, 1)
    worst = [max(fine[at : at + 2], key="hdu".index) for at in range(0, 16, 2)]
    assert list(coarse["ring_health"]) == worst
    assert len(coarse["ring"]["rows"]) == 8


def test_each_keyspace_has_its_own_health():
    known = topology(3, keyspaces=[DEFAULT, replace(DEFAULT, name="all", r=3, ttl_s=60)])
    document = to_json(snapshot(work("n1"), work("n2"), DOWN, known=known), 1)
    by_name = {each["name"]: each for each in document["keyspaces"]}
    assert by_name["default"]["partitions"]["degraded"] == 16
    assert by_name["all"]["partitions"]["unavailable"] == 16
    assert (by_name["all"]["r"], by_name["all"]["ttl_s"]) == (3, 60)
    assert document["partitions"]["unavailable"] == 16


@pytest.mark.parametrize("third", [work("n3", records=900), DOWN])
def test_key_estimate_counts_each_key_once_even_if_a_node_is_down(third):
    cluster = snapshot(work("n1", records=900), work("n2", records=900), third)
    storage = to_json(cluster, 1)["storage"]
    assert (storage["keys_min"], storage["keys_max"]) == (900, 900)


def test_key_estimate_is_a_range_if_replication_factors_differ():
    known = topology(3, keyspaces=[DEFAULT, replace(DEFAULT, name="cache", n=1, r=1, w=1)])
    nodes = [work(f"n{number}", records=900) for number in range(1, 4)]
    storage = to_json(snapshot(*nodes, known=known), 1)["storage"]
    assert storage == {"bytes": 3 * 10**9, "keys_min": 900, "keys_max": 2700}


def test_ring_is_omitted_if_the_browser_has_the_current_epoch():
    document = to_json(snapshot(work("n1")), 1, known_epoch=topology().epoch)
    assert "ring" not in document


@pytest.mark.parametrize(
    ("key", "text"),
    [
        (b"user:1", "user:1"),
        ("Grüße".encode(), "Grüße"),
        (b"\xff\x00", "\\xff\\x00"),
        (b"a\nb\x1b[2J", "a\\x0ab\\x1b[2J"),
        ("\u202eback".encode(), "\\xe2\\x80\\xaeback"),
        (b"</script><script>alert(1)", "</script><script>alert(1)"),
    ],
)
def test_unprintable_characters_in_keys_are_escaped(key: bytes, text: str):
    node = work("n1")
    node.keys.add(key=key, per_s=1)
    assert to_json(snapshot(node), 1)["keys"][0]["key"] == text


def test_web_ui_never_inserts_markup():
    """A key with markup in its name must not be able to run a script."""
    unsafe_apis = (
        r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser|srcdoc|eval\(|Function\("
    )
    assert re.findall(unsafe_apis, TEXTS["page.js"] + TEXTS["keys.js"] + TEXTS["place.js"]) == []
    assert re.findall(r"\son\w+=|<script>|style=", TEXTS["index.html"] + TEXTS["keys.html"]) == []


def test_web_ui_loads_no_external_resources():
    for name, text in TEXTS.items():
        links = re.findall(
            r"(?:https?:)?//[\w.-]+|@import|url\(", re.sub(r"(?m)^\s*//.*", "", text)
        )
        assert set(links) <= {"http://www.w3.org"}, name  # The SVG namespace is never fetched.
    linked = re.findall(r'(?:href|src)="([^"]+)"', TEXTS["index.html"])
    assert set(linked) - {"data:,"} <= TEXTS.keys()


def test_a_limited_keyspace_shows_its_fullest_node_and_the_counts_of_all_nodes():
    first, second = work("n1"), work("n2")
    first.status.keyspaces.add(name="default", bytes=70, hits=3, evictions=1)
    second.status.keyspaces.add(name="default", bytes=90, misses=1, evictions=2)
    known = topology(3, keyspaces=[replace(DEFAULT, max_bytes=100)])
    (shown,) = to_json(snapshot(first, second, DOWN, known=known), 1)["keyspaces"]
    assert [shown["usage"][name] for name in ("bytes", "hit_rate", "evictions")] == [90, 0.75, 3]


@pytest.mark.parametrize(("this_node", "view"), [(1, None), (2, "open")])
def test_open_conflicts_link_to_the_key_browser_only_if_it_lists_some(this_node, view):
    counts = enumerate([0, 2, 2, 2, 2, 1], 1)
    cluster = snapshot(*(work(f"n{number}", open_conflicts=count) for number, count in counts))
    task = to_json(cluster, this_node, -1)["under_way"][-1]
    assert (task["count"], task["view"], len(task["lines"])) == (3, view, 1)
