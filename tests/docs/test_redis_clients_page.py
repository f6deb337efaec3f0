"""docs/redis/clients.md shows exactly the settings and versions that bench/redis_clients runs."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.support.examples import examples

ROOT = Path(__file__).resolve().parents[2]
WORKERS = ROOT / "bench/redis_clients"
PAGE = (ROOT / "docs/redis/clients.md").read_text("utf-8")
SOURCES = {"python": "worker.py", "js": "node/worker.mjs", "go": "go/main.go"}


@pytest.mark.parametrize("example", examples(PAGE), ids=lambda each: f"line {each.line}")
def test_every_line_of_an_example_is_in_its_worker(example):
    source = (WORKERS / SOURCES[example.language]).read_text("utf-8")
    run = {line.partition("  # type: ")[0].strip() for line in source.splitlines()}
    assert [line for line in example.text.splitlines() if line.strip() not in run] == []


def test_the_page_names_the_pinned_versions_of_node_redis_and_go_redis():
    node = json.loads((WORKERS / "node/package.json").read_text())["dependencies"]["redis"]
    (go,) = re.findall(r"go-redis/v9 v(\S+)", (WORKERS / "go/go.mod").read_text())
    assert f"node-redis {node}." in PAGE
    assert f"go-redis {go}." in PAGE
