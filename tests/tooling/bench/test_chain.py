"""Tests of the bare chain in bench/peers/chain.py, with its three real processes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from bench.peers import chain, hop
from bench.target import Wanted, starter
from kvnode.bench import workers
from kvnode.bench.workers import Generator
from tests.unit.bench.builders import a_job

pytestmark = pytest.mark.slow


def test_messages_are_delivered_whole_however_the_bytes_are_split() -> None:
    stream = b"\0\0\0\3one" + b"\0\0\0\0" + b"\0\0\0\3two"
    for cut in range(len(stream)):
        bodies: list[bytes] = []
        connection = hop.Connection(lambda _, body, bodies=bodies: bodies.append(body))
        connection.data_received(stream[:cut])
        connection.data_received(stream[cut:])
        assert bodies == [b"one", b"", b"two"]


def test_put_is_written_by_the_coordinator_and_a_replica_before_it_returns(tmp_path: Path) -> None:
    async def put(where: str) -> None:
        client = await chain.connect(where, {})
        await client.put(b"key", b"value")
        await client.close()

    with starter("chain")(Wanted(parent=tmp_path)) as target:
        asyncio.run(put(target.where))
        written = [log.stem for log in tmp_path.glob("*/*.wal") if log.read_bytes()[:5] == b"value"]
    assert target.where.rpartition(":")[2] in written
    assert len(written) >= 2


def test_chain_serves_values_and_its_processes_exit_afterwards(tmp_path: Path) -> None:
    with starter("chain")(Wanted(parent=tmp_path)) as target:
        assert list(target.pids) == ["replica1", "replica2", "coordinator"]
        with workers.working(Generator(where=target.where, adapter=target.adapter)) as load:
            load.run(a_job(is_load=True, keys=3))
            for workload in ("put", "get", "f", "put-many"):
                tally = load.run(a_job(workload, seconds=0.1, in_flight=2)).tally
                assert tally.operations > 0
                assert not tally.faults
    assert list(tmp_path.iterdir()) == []
    assert not any(Path(f"/proc/{pid}").exists() for pid in target.pids.values())
