"""Tests of starting and cleaning up the kvnode cluster under test."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench import cluster
from bench.target import Wanted
from kvnode.cli.cluster import local
from kvnode.core.ring.topology import Durability
from tests.support.fakes.admin_service import FAKE

pytestmark = pytest.mark.slow


def test_cluster_is_configured_with_the_requested_durability() -> None:
    made = cluster.configured(3, 7900, Durability.PERIODIC)
    assert [(k.n, k.r, k.w, k.durability) for k in made.keyspaces] == [
        (3, 2, 2, Durability.PERIODIC)
    ]
    assert len(made.nodes) == 3


def test_cluster_is_cleaned_up_after_an_exception(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local, "SERVE", FAKE)
    pids: dict[str, int] = {}

    def fail() -> None:
        with cluster.started(Wanted(nodes=1, parent=tmp_path)) as target:
            pids.update(target.pids)
            assert list(tmp_path.iterdir()) != []
            raise KeyError

    with pytest.raises(KeyError):
        fail()
    assert list(tmp_path.iterdir()) == []
    assert [Path(f"/proc/{pid}").exists() for pid in pids.values()] == [False]
