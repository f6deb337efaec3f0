"""A source of cached values that is invalidated while many callers read it."""

from __future__ import annotations

import asyncio

from kvclient._routing.kinds import DELETE
from kvclient._routing.operation import Operation

READERS = 20


class Source:
    """A number that grows with each invalidation, and the record of the reads and computations."""

    def __init__(self, nodes, *, compute_s=0.5, invalidated=b"k"):
        self.nodes, self.compute_s, self.invalidated = nodes, compute_s, invalidated
        self.number = self.computations = self.running = self.most = 0
        self.durations = []

    def invalidate(self):
        self.number += 1
        self.nodes.apply(Operation("default", self.invalidated, DELETE))

    def begin(self):
        self.computations, self.running = self.computations + 1, self.running + 1
        self.most = max(self.most, self.running)
        return b"%d" % self.number

    async def compute(self):
        value = self.begin()
        try:
            await asyncio.sleep(self.compute_s)
        finally:
            self.running -= 1
        return value

    def compute_blocking(self):
        value = self.begin()
        self.nodes.sleep(self.compute_s)
        self.running -= 1
        return value

    async def read(self, get):
        began, least = self.nodes.loop.time(), self.number
        assert int(await get()) >= least
        self.durations.append(self.nodes.loop.time() - began)

    def run(self, get, *, seconds=2.5, pause_s=0.01):
        """Let all readers call `get` again and again, with four invalidations a second."""

        async def keep_reading(start_s):
            await asyncio.sleep(start_s)
            while self.nodes.loop.time() < seconds:
                await self.read(get)
                await asyncio.sleep(pause_s)

        async def main():
            readers = asyncio.gather(*(keep_reading(n / 50) for n in range(READERS)))
            while not (await asyncio.wait([readers], timeout=0.25))[0]:
                self.invalidate()
            await readers

        self.nodes.run(main())

    def assert_shared(self, longest_s=1.4):
        assert self.most == 1
        assert max(self.durations) < longest_s
        assert len(self.durations) > 4 * self.computations


async def fetch():
    return b"v"
