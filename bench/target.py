"""Describes a store under test: its address, its client adapter and its processes.

bench/cluster.py starts kvnode, and bench/peers starts the other stores.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeAlias

from kvnode.bench.store import OURS, Options


class BenchError(Exception):
    """The benchmark cannot continue. The message gives the reason in one line."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """A running store."""

    name: str
    where: str
    """The store's address, in the format that its adapter expects."""
    pids: Mapping[str, int]
    """The store's processes. Empty for an external cluster, whose CPU time is then unknown."""
    adapter: str = OURS
    options: Options = field(default_factory=dict)
    generator: str | None = None
    """The store's native benchmark tool, as "module:class". See bench/own.py."""
    victim: Callable[[], Sequence[int]] | None = None
    """Returns the processes of the node whose loss should hurt most. None if any node will do."""
    settle_s: float = 0.0
    """The duration of one pass of the initial warm-up. Stores on a JVM are slow at first."""
    notes: Sequence[str] = ()
    """Caveats to show with the store's results."""

    def victims(self) -> Sequence[int]:
        """Return the processes to kill to simulate the failure of one node."""
        return self.victim() if self.victim is not None else [next(iter(self.pids.values()))]


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """The options for starting a store."""

    parent: Path | None = None
    """The parent of the store's temporary data directory, or None for the system's default."""
    nodes: int = 3
    """The number of kvnode nodes. Other stores always have three."""
    is_synced: bool = True
    """Whether writes are synced before they are acknowledged. False uses the store's defaults."""


Starter: TypeAlias = Callable[[Wanted], AbstractContextManager[Target]]

SYSTEMS: dict[str, str] = {
    "kvnode": "bench.cluster:started",
    "kvnode-periodic": "bench.cluster:started_periodic",
    "kvnode-memory": "bench.cluster:started_in_memory",
    "etcd": "bench.peers.etcd:started",
    "redis": "bench.peers.redis:started",
    "zookeeper": "bench.peers.zookeeper:started",
    "cassandra": "bench.peers.cassandra:started",
    "chain": "bench.peers.chain:started",
}


def starter(system: str) -> Starter:
    """Return the function that starts a store. Raise BenchError if its client is not installed."""
    module, _, function = SYSTEMS[system].partition(":")
    try:
        found: Starter = getattr(importlib.import_module(module), function)
    except ModuleNotFoundError as error:
        raise BenchError(
            f"{system} needs the Python package {error.name}: pip install -e '.[peers]'"
        ) from error
    return found
