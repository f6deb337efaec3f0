"""Starts, loads, queries and removes each of the other stores that the benchmark compares with.

A test is skipped if the store's programs or its Python client are not installed.
"""

from __future__ import annotations

import importlib.util
import shutil
from pathlib import Path

import pytest

from bench.target import Wanted, starter
from kvnode.bench import workers
from kvnode.bench.workers import Generator
from tests.support.scale import is_soak
from tests.unit.bench.builders import a_job

pytestmark = pytest.mark.slow

NEEDS = {
    "etcd": ("etcd", "aetcd"),
    "redis": ("redis-server", "redis"),
    "zookeeper": ("/usr/share/java/zookeeper.jar", "kazoo"),
    "cassandra": ("mvn", "cassandra"),
}
_IS_LONG = ("cassandra",)
"""Stores that take half a minute to start, or minutes on a busy machine."""


@pytest.mark.long
@pytest.mark.parametrize("system", NEEDS)
def test_other_store_runs_every_operation_and_leaves_no_files_or_processes(
    system: str, tmp_path: Path
) -> None:
    program, driver = NEEDS[system]
    if system in _IS_LONG and not is_soak():
        pytest.skip(f"{system} takes too long to start for CI: python -m tests.soak")
    is_there = shutil.which(program) or (Path(program).is_absolute() and Path(program).exists())
    if not is_there or importlib.util.find_spec(driver) is None:
        pytest.skip(f"{program} or its Python client {driver} is not installed")
    with starter(system)(Wanted(parent=tmp_path)) as target:
        generator = Generator(where=target.where, adapter=target.adapter, options=target.options)
        with workers.working(generator) as load:
            for workload in ("a", "e"):
                load.run(a_job(workload, is_load=True))
            for workload in ("a", "d", "e", "f"):
                tally = load.run(a_job(workload, seconds=0.3, tag=workload)).tally
                assert tally.operations > 0
                assert not tally.faults
        assert set(target.victims()) <= set(target.pids.values())
    assert list(tmp_path.iterdir()) == []
    assert not any(Path(f"/proc/{pid}").exists() for pid in target.pids.values())
