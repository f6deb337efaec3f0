"""Backups, exports and saved files include the writes that are still in hints after an outage."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.processes.nodes import until
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

KEYS = scaled(200, soak=2_000)
SLOW_REPAIRS = f"""
[limits]
hint_rate = {KEYS // 40}
exchange_keys_per_s = 1
"""


def test_copies_taken_as_two_replicas_return_have_every_acknowledged_write(cluster, tmp_path):
    nodes = cluster(5, settings=SLOW_REPAIRS)
    nodes.kill("n1", "n2")
    until(lambda: all(len(nodes.peers_up(name)) == 2 for name in ("n3", "n4", "n5")))
    values = {f"k{number}": b"v" for number in range(KEYS)}
    with nodes.client("n3") as db:
        db.put_many(values)
    nodes.start("n1", "n2")

    commands = (
        ("backup", f"{tmp_path}/backups"),
        ("export", "--out", f"{tmp_path}/export.jsonl"),
        ("save", "", f"{tmp_path}/files"),
    )
    with ThreadPoolExecutor() as pool:
        statuses, printed = zip(*pool.map(lambda words: nodes.run(*words), commands), strict=True)

    assert statuses == (0, 0, 0), printed
    assert f"saved {KEYS:,} keys" in printed[0], printed
    rows = (tmp_path / "export.jsonl").read_text().splitlines()
    assert {json.loads(row)["key"] for row in rows} == values.keys()
    assert {file.name for file in (tmp_path / "files").iterdir()} == values.keys()
