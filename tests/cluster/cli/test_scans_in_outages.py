"""Commands that scan give up on a quorum that stays unreachable, and survive a short outage."""

from __future__ import annotations

import signal
from contextlib import ExitStack

import pytest

from kvclient import Bounds, Unavailable
from kvclient._calls import scan_pages
from kvclient.testing import Cluster
from kvnode.cli.cluster import target
from kvnode.cli.main import main
from kvproto.formats.reasons import Reason
from tests.support.processes.cluster_state import wait_noticed
from tests.support.processes.commands import suspended

pytestmark = pytest.mark.slow

KEYS = 3_000
GAVE_UP = "or pass --timeout to wait for them"
"""The advice that only a scan that has ended before its timeout gives."""


@pytest.fixture(scope="module")
def regions():
    with Cluster(regions={"eu": 1, "us": 1}) as cluster:
        with cluster.client(region="eu", consistency="each", timeout=60) as db:
            db.put_many({f"k{number}": b"v" * 2_000 for number in range(KEYS)})
            db.collection("room").put("entry", b"v")
            db.run_commands([("HSET", "hash", "field", "v")])
        yield cluster


@pytest.fixture
def cluster(regions):
    yield regions
    regions.heal()
    regions.wait_linked()


def cut(cluster):
    cluster.cut_region("us")
    wait_noticed(cluster, {name: frozenset({name}) for name in cluster.ids})


def test_every_kind_of_scan_gives_up_during_a_cut(cluster, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(target, "OUTAGE_S", 0.1)
    cut(cluster)
    where = ("--seeds", cluster.seeds, "--consistency", "each")
    for words in ("keys", "collections", "range room", "count", "export", "save k", "backup"):
        folder = [str(tmp_path / words)] if words in ("save k", "backup") else []
        assert main([*words.split(), *folder, *where]) == 1
        error = capsys.readouterr().err
        assert GAVE_UP in error, words
        assert "(down: n" in error, words
    assert main(["count", *where, "--timeout", "0.5"]) == 1
    assert GAVE_UP not in capsys.readouterr().err

    # Large values and typed keys are read with gets and commands.
    options = {"consistency": "each", "bounds": Bounds(outage_ms=100), "timeout": 3_600}
    with cluster.client(region="eu", **options) as db:
        for read in (lambda: db.get("k1"), lambda: db.run_commands([("HGETALL", "hash")])):
            with pytest.raises(Unavailable, match="replicas are reachable"):
                read()
        assert db.get("k1", consistency="local")


@pytest.mark.long
def test_a_scan_gives_up_if_a_cut_begins_while_it_runs(cluster, tmp_path):
    with ExitStack() as stack:
        commands = ("backup", tmp_path / "backup"), ("export",), ("save", "k", tmp_path / "files")
        processes = [stack.enter_context(suspended(cluster, *words)) for words in commands]
        cut(cluster)
        for process in processes:
            process.send_signal(signal.SIGCONT)
        for process in processes:
            output, error = process.communicate(timeout=60)
            assert (process.returncode, GAVE_UP in error) == (1, True), error
            assert "0 failed" not in output + error
        assert "not all files were saved: at least" in error


@pytest.mark.long
def test_a_scan_survives_an_outage_that_is_shorter_than_the_limit(cluster, monkeypatch, capsys):
    def heal_after_a_refusal(refusal, *limits):
        refusals.append(refusal)
        cluster.heal()
        return is_lasting(refusal, *limits)

    refusals, is_lasting = [], scan_pages.is_lasting
    monkeypatch.setattr(scan_pages, "is_lasting", heal_after_a_refusal)
    monkeypatch.setattr(target, "OUTAGE_S", 25)
    cut(cluster)
    assert main(["count", "k", "--seeds", cluster.seeds, "--consistency", "each"]) == 0
    assert capsys.readouterr().out == f"{KEYS}\n"
    assert refusals[0] in (Reason.TOO_FEW_REPLICAS, Reason.TOO_FEW_IN_REGION)
