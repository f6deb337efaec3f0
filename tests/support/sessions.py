"""The load of a session store: new keys that expire, at a fixed rate, small ones with a few large.

Decides how keys are written and what is noted of it. Laws: each put begins when it is due, whatever
became of earlier ones, and its time is counted from then. Its test file is
tests/cluster/test_sessions.py.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from kvclient._api.async_client import AsyncClient
from kvclient.errors import KVError

_LOOK_S = 1.0
_LARGE_EVERY = 500
"""Keys, of which one has a value from 1 kB to 1 MB, and the others from 10 B to 1 kB."""
_BYTES = random.Random(1).randbytes(1_000_000)


@dataclass(slots=True)
class Sessions:
    """What became of the puts.

    Attributes:
        looks: what `look` returned each second.
        took_ms: of each put, in the order in which they ended.
    """

    rate: int
    ttl_s: float
    seed: int
    took_ms: list[float] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    looks: list[dict[str, float]] = field(default_factory=list)

    async def run(
        self, seeds: str, seconds: float, look: Callable[[int], dict[str, float]]
    ) -> None:
        """Put keys for so long, and look at the cluster every second, told which one it is."""
        chance, waiting = random.Random(self.seed), set[asyncio.Task[None]]()
        async with AsyncClient(seeds.split(","), timeout=10.0) as client:
            began = time.monotonic()
            looking = asyncio.create_task(self._look(seconds, look))
            for number in range(round(seconds * self.rate)):
                due = began + number / self.rate
                if (wait := due - time.monotonic()) > 0:
                    await asyncio.sleep(wait)
                low, high = (1e3, 1e6) if number % _LARGE_EVERY == 0 else (10, 1e3)
                size = round(low * (high / low) ** chance.random())
                task = asyncio.create_task(self._put(client, f"session {number}", size, due))
                waiting.add(task)
                task.add_done_callback(waiting.discard)
            await asyncio.gather(looking, *waiting)

    async def _put(self, client: AsyncClient, key: str, size: int, due: float) -> None:
        try:
            await client.put(key, _BYTES[:size], ttl=self.ttl_s)
        except KVError as error:
            self.failed.append(f"{key}: {error}")
        self.took_ms.append(1_000 * (time.monotonic() - due))

    async def _look(self, seconds: float, look: Callable[[int], dict[str, float]]) -> None:
        began = time.monotonic()
        for number in range(round(seconds / _LOOK_S)):
            await asyncio.sleep(max(0.0, began + number * _LOOK_S - time.monotonic()))
            self.looks.append(await asyncio.to_thread(look, number))

    def p99_ms(self, first: float, last: float) -> float:
        """Return the 99th percentile of those that ended in this part of the run."""
        count = len(self.took_ms)
        part = sorted(self.took_ms[int(first * count) : int(last * count)])
        return part[len(part) * 99 // 100]

    def most(self, figure: str, first: float, last: float) -> float:
        """Return the highest of a figure in this part of the run."""
        count = len(self.looks)
        return max(look[figure] for look in self.looks[int(first * count) : int(last * count)])
