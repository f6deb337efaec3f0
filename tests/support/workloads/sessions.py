"""A session store workload: new keys with a TTL at a fixed rate, mostly small with a few large.

The load is an open loop. Each put starts on schedule, whether or not earlier ones have finished,
and its latency is measured from the scheduled time.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from kvclient._api.async_client import AsyncClient
from kvclient.errors import KVError

_SAMPLE_S = 1.0
_LARGE_EVERY = 500
"""One key in this many has a value of 1 kB to 1 MB. The others have 10 B to 1 kB."""
_BYTES = random.Random(1).randbytes(1_000_000)


@dataclass(slots=True)
class Sessions:
    """The workload and its results.

    Attributes:
        samples: The sample that `sample` returned each second.
        took_ms: The latency of each put, in order of completion.
    """

    rate: int
    ttl_s: float
    seed: int
    took_ms: list[float] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    samples: list[dict[str, float]] = field(default_factory=list)

    async def run(
        self, seeds: str, seconds: float, sample: Callable[[int], dict[str, float]]
    ) -> None:
        """Write keys for `seconds`, and call `sample` every second with the sample's number."""
        rng, waiting = random.Random(self.seed), set[asyncio.Task[None]]()
        async with AsyncClient(seeds.split(","), timeout=10.0) as client:
            began = time.monotonic()
            sampling = asyncio.create_task(self._sample_periodically(seconds, sample))
            for number in range(round(seconds * self.rate)):
                due = began + number / self.rate
                if (wait := due - time.monotonic()) > 0:
                    await asyncio.sleep(wait)
                low, high = (1e3, 1e6) if number % _LARGE_EVERY == 0 else (10, 1e3)
                size = round(low * (high / low) ** rng.random())
                task = asyncio.create_task(self._put(client, f"session {number}", size, due))
                waiting.add(task)
                task.add_done_callback(waiting.discard)
            await asyncio.gather(sampling, *waiting)

    async def _put(self, client: AsyncClient, key: str, size: int, due: float) -> None:
        try:
            await client.put(key, _BYTES[:size], ttl=self.ttl_s)
        except KVError as error:
            self.failed.append(f"{key}: {error}")
        self.took_ms.append(1_000 * (time.monotonic() - due))

    async def _sample_periodically(
        self, seconds: float, sample: Callable[[int], dict[str, float]]
    ) -> None:
        began = time.monotonic()
        for number in range(round(seconds / _SAMPLE_S)):
            await asyncio.sleep(max(0.0, began + number * _SAMPLE_S - time.monotonic()))
            self.samples.append(await asyncio.to_thread(sample, number))

    def p99_ms(self, first: float, last: float) -> float:
        """Return the p99 latency of the puts between the fractions `first` and `last` of the
        run.
        """
        count = len(self.took_ms)
        part = sorted(self.took_ms[int(first * count) : int(last * count)])
        return part[len(part) * 99 // 100]

    def most(self, metric: str, first: float, last: float) -> float:
        """Return the maximum of a sampled metric between two fractions of the run."""
        count = len(self.samples)
        return max(
            sample[metric] for sample in self.samples[int(first * count) : int(last * count)]
        )
