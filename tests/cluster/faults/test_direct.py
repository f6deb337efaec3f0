"""Direct (one-hop) reads are never stale while nodes are killed, and all idle reads are direct."""

from __future__ import annotations

import asyncio

import pytest

import kvclient
from kvclient._routing import direct_reads
from tests.support.processes.nodes import PATIENT_CLIENT, Nodes
from tests.support.scale import soak_bound

pytestmark = pytest.mark.slow

_KEYS = 24
_READS = 1_500
"""The number of reads between two kills or restarts."""


class Run:
    """One client writes increasing numbers, and an independent client reads them."""

    def __init__(self, writer: kvclient.AsyncClient, reader: kvclient.AsyncClient) -> None:
        self.writer, self.reader = writer, reader
        self.acknowledged = [0] * _KEYS
        self.reads = 0
        self.stale: list[str] = []
        self.is_over = False
        self._goal, self._is_reached = 0, asyncio.Event()

    async def write(self, key: int) -> None:
        while not self.is_over:
            number = self.acknowledged[key] + 1
            await self.writer.put(f"k{key}", b"%d" % number)
            self.acknowledged[key] = number
            await asyncio.sleep(0.01)

    async def read(self, key: int) -> None:
        while not self.is_over:
            least = self.acknowledged[key]
            found = int(await self.reader.get(f"k{key}") or 0)
            self.reads += 1
            if self.reads >= self._goal:
                self._is_reached.set()
            if found < least:
                self.stale.append(f"k{key}: {found} after {least}")

    async def go_on(self) -> None:
        self._goal, self._is_reached = self.reads + _READS, asyncio.Event()
        async with asyncio.timeout(60):
            await self._is_reached.wait()


@pytest.mark.long
def test_no_read_is_stale_while_nodes_are_killed_and_come_back(survivors: Nodes) -> None:
    run = asyncio.run(killing(survivors))
    assert run.stale == []
    in_one_hop = run.reader.metrics.direct
    print(f"{in_one_hop} of {run.reads} reads in one hop")
    # Some reads coincide with a write in flight, and more do on a slower machine.
    assert in_one_hop > 0
    soak_bound("share of reads in one hop", in_one_hop / run.reads, at_least=0.1)


async def killing(nodes: Nodes) -> Run:
    async with (
        kvclient.AsyncClient(nodes.seeds, timeout=10.0) as writer,
        kvclient.AsyncClient(nodes.seeds, timeout=10.0, session=False) as reader,
    ):
        run = Run(writer, reader)
        async with asyncio.TaskGroup() as tasks:
            for key in range(_KEYS):
                tasks.create_task(run.write(key))
                tasks.create_task(run.read(key))
            for victim in ("n2", "n3"):
                await run.go_on()
                await asyncio.to_thread(nodes.kill, victim)
                await run.go_on()
                await asyncio.to_thread(nodes.start, victim)
            await run.go_on()
            run.is_over = True
        return run


def test_every_read_takes_one_hop_when_replicas_agree(
    survivors: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct_reads, "LATE_S", 60.0)  # No reply counts as late on a busy machine.
    assert asyncio.run(at_rest(survivors)) == [_KEYS] * 50


async def at_rest(nodes: Nodes) -> list[int]:
    """Read all keys repeatedly, and return the number of one-hop reads in each round."""
    async with kvclient.AsyncClient(
        nodes.seeds, timeout=20.0, session=False, bounds=PATIENT_CLIENT
    ) as db:
        keys = [f"still{number}" for number in range(_KEYS)]

        async def read_all() -> int:
            before = db.metrics.direct
            assert await asyncio.gather(*map(db.get, keys)) == [b"v"] * _KEYS
            return db.metrics.direct - before

        await db.put_many([(key, b"v") for key in keys])
        await db.wait_converged(20)
        async with asyncio.timeout(20):
            while await read_all() < _KEYS:  # Wait until the client is connected to all nodes.
                pass
        return [await read_all() for _ in range(50)]
