"""Measures how much the memory and the thread count of a node grow. It needs Linux."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from kvclient.testing import Cluster

MEMORY_BOUND, THREADS_BOUND = 256 << 20, 5
"""The most that callers may add to a node before they have authenticated."""


@dataclass
class Growth:
    """The most by which a process has grown."""

    memory: int = 0
    threads: int = 0


@contextmanager
def growth_of(cluster: Cluster) -> Iterator[Growth]:
    process = Path(f"/proc/{cluster.pid('n1')}")

    def read(name: str) -> int:
        return int((process / "status").read_text().partition(f"{name}:")[2].split()[0])

    def sample() -> None:
        while not done.wait(0.01):
            growth.threads = max(growth.threads, read("Threads") - threads)

    (process / "clear_refs").write_text("5")  # The kernel's high-water mark starts again.
    growth, done, memory, threads = Growth(), threading.Event(), read("VmRSS"), read("Threads")
    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield growth
    finally:
        done.set()
        sampler.join()
        growth.memory = (read("VmHWM") - memory) << 10
