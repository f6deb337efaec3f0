"""Backups, exports and saved files include the writes that are still in hints after an outage."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvclient.testing import Cluster
from kvnode.cli.cluster import target
from kvnode.cli.main import main
from tests.support.processes.cluster_state import wait_noticed
from tests.support.processes.nodes import until
from tests.support.scale import scaled

pytestmark = [pytest.mark.slow, pytest.mark.long]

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
    nodes.wait_linked()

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


def test_a_backup_is_marked_in_a_network_partition_and_complete_without_a_fallback_node(
    tmp_path, capsys, monkeypatch
):
    def backup(*words, stall_s=120, status=0):
        monkeypatch.setattr(target, "OUTAGE_S", stall_s)
        assert main(["backup", str(tmp_path), "--seeds", nodes.seeds, *words]) == status
        return capsys.readouterr()

    def marks():
        return [each["may_lack_writes"] for each in json.loads(backup("--list", "--json").out)]

    sides = ("n1", "n2"), ("n3", "n4", "n5")
    with Cluster(5) as nodes:
        writer = nodes.via("n1")
        writer.put("k0", b"old")
        backup()
        nodes.partition(sides)
        wait_noticed(nodes, {name: frozenset(side) for side in sides for name in side})
        for number in range(KEYS):
            writer.put(f"k{number}", b"v")

        assert "warning" in backup("--keep", "1", stall_s=5, status=5).err
        assert marks() == [False, True]
        assert "may lack writes" in backup("--verify").err

        nodes.kill("n1")
        nodes.heal()
        assert f"saved {KEYS:,} keys" in backup("--keep", "1").out
        assert marks() == [False]
        assert not [*tmp_path.glob("snapshots/*.stale")]
