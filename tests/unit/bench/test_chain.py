"""Tests of the gRPC baseline in bench/peers/chain.py, with its two real processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.target import Wanted, starter
from kvnode.bench import workers
from kvnode.bench.workers import Generator
from tests.unit.bench.builders import a_job

pytestmark = pytest.mark.slow


def test_chain_echoes_values_and_its_processes_exit_afterwards(tmp_path: Path) -> None:
    with starter("chain")(Wanted(parent=tmp_path)) as target:
        assert list(target.pids) == ["chain1", "chain2"]
        with workers.working(Generator(where=target.where, adapter=target.adapter)) as load:
            load.run(a_job(is_load=True, keys=3))
            for workload in ("put", "get", "f", "put-many"):
                tally = load.run(a_job(workload, seconds=0.1, in_flight=2)).tally
                assert tally.operations > 0
                assert not tally.faults
    assert list(tmp_path.iterdir()) == []
    assert not any(Path(f"/proc/{pid}").exists() for pid in target.pids.values())
