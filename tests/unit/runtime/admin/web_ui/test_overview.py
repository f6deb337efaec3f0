"""What the page is told, and of what it is made: users' names are text, and nothing comes from
elsewhere."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from kvnode.runtime.admin.web_ui import overview
from kvnode.runtime.admin.web_ui.overview import described
from kvnode.runtime.admin.web_ui.snapshot import DOWN
from tests.unit.core.builders import topology
from tests.unit.runtime.admin.web_ui.sights import did, seen, work

FILES = Path(overview.__file__).parent / "files"
TEXTS = {path.name: path.read_text() for path in FILES.iterdir()}


def test_it_tells_all_that_the_page_shows():
    nodes = [work(f"n{number}") for number in range(1, 5)]
    did(nodes[0], "get", "ok", {1_000: 100})
    nodes[0].history.extend([3, 4])
    nodes[1].history.extend([1])
    nodes[2].keys.add(keyspace="default", key=b"hot", per_s=5)
    nodes[3].keys.add(keyspace="default", key=b"hot", per_s=2.5)
    told = described(seen(*nodes, DOWN, waits=["n5 waits"]), 1)
    json.dumps(told)
    assert (told["cluster"], told["node"], told["urgency"]) == (topology().name, "n1", "soon")
    assert [each["state"] for each in told["nodes"]] == ["up"] * 4 + ["down"]
    assert told["work"]["history"] == [3, 5]
    assert [each["operation"] for each in told["work"]["operations"]] == ["all", "get"]
    assert told["keys"] == [
        {"keyspace": "default", "collection": "", "key": "hot", "per_s": 7.5, "share": 0.75}
    ]
    assert {"what": "Partitions that move", "count": 0, "lines": ["n5 waits"]} in told["under_way"]
    assert len(told["ring"]["rows"]) == told["ring"]["partitions"] == 16


def test_who_knows_the_ring_is_not_told_it_again():
    told = described(seen(work("n1")), 1, known_epoch=topology().epoch)
    assert "ring" not in told


@pytest.mark.parametrize(
    ("key", "text"),
    [
        (b"user:1", "user:1"),
        ("Grüße".encode(), "Grüße"),
        (b"\xff\x00", "\\xff\\x00"),
        (b"a\nb\x1b[2J", "a\\nb\\x1b[2J"),
        ("\u202eback".encode(), "\\u202eback"),
        (b"</script><script>alert(1)", "</script><script>alert(1)"),
    ],
)
def test_keys_are_text_in_which_nothing_hides(key: bytes, text: str):
    node = work("n1")
    node.keys.add(key=key, per_s=1)
    assert described(seen(node), 1)["keys"][0]["key"] == text


def test_the_page_sets_texts_and_never_markup():
    """So no key can break out, whatever it is called."""
    ways_in = (
        r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser|srcdoc|eval\(|Function\("
    )
    assert re.findall(ways_in, TEXTS["page.js"]) == []
    assert re.findall(r"\son\w+=|<script>|style=", TEXTS["index.html"]) == []


def test_nothing_comes_from_elsewhere():
    for name, text in TEXTS.items():
        links = re.findall(
            r"(?:https?:)?//[\w.-]+|@import|url\(", re.sub(r"(?m)^\s*//.*", "", text)
        )
        assert set(links) <= {"http://www.w3.org"}, name  # the name of SVG, which nobody asks
    linked = re.findall(r'(?:href|src)="([^"]+)"', TEXTS["index.html"])
    assert set(linked) - {"data:,"} <= TEXTS.keys()
