"""Starts the kvnode cluster under test: real nodes of this checkout, on free ports.

The nodes and their temporary directory are always cleaned up, unless this process is killed with
SIGKILL.
"""

from __future__ import annotations

import dataclasses
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from bench.target import BenchError, Target, Wanted
from kvclient.testing.ports import Ports
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.ring.topology import Durability
from kvnode.runtime.settings.config import ClusterConfig, default_config


@contextmanager
def started(wanted: Wanted) -> Iterator[Target]:
    """Run a cluster that syncs each write before acknowledging it, which is the default.

    Raises:
        BenchError: A node did not start.
    """
    with _started("kvnode", wanted, Durability.FSYNC) as target:
        yield target


@contextmanager
def started_periodic(wanted: Wanted) -> Iterator[Target]:
    """Run a cluster that syncs writes after acknowledging them, even if `wanted.is_synced` is set.

    Raises:
        BenchError: A node did not start.
    """
    with _started("kvnode-periodic", wanted, Durability.PERIODIC) as target:
        yield target


@contextmanager
def started_in_memory(wanted: Wanted) -> Iterator[Target]:
    """Run a cluster that keeps its data only in memory, even if `wanted.is_synced` is set.

    Raises:
        BenchError: A node did not start.
    """
    with _started("kvnode-memory", wanted, Durability.FSYNC, memory_bytes=1 << 30) as target:
        yield target


@contextmanager
def _started(
    name: str, wanted: Wanted, durability: Durability, memory_bytes: int = 0
) -> Iterator[Target]:
    with (
        tempfile.TemporaryDirectory(prefix="kvnode-bench-", dir=wanted.parent) as folder,
        closing(Ports(wanted.nodes)) as ports,
    ):
        settings = configured(wanted.nodes, ports.numbers[0], durability)
        limits = dataclasses.replace(settings.limits, memory_store_bytes=memory_bytes)
        settings = dataclasses.replace(settings, limits=limits)
        cluster = LocalCluster.create(Path(folder) / "cluster", settings)
        try:
            yield serving(name, cluster)
        finally:
            cluster.stop()


def configured(nodes: int, base_port: int, durability: Durability) -> ClusterConfig:
    """Return the configuration of a cluster with n=3, r=w=2 and this durability."""
    settings = default_config(nodes, base_port, "bench")
    keyspaces = (dataclasses.replace(one, durability=durability) for one in settings.keyspaces)
    return dataclasses.replace(settings, keyspaces=tuple(keyspaces))


def serving(name: str, cluster: LocalCluster) -> Target:
    """Start all nodes and wait until they are ready. Raise BenchError if one fails to start."""
    cluster.start(cluster.nodes)
    failed = cluster.wait_ready(cluster.nodes)
    if failed:
        raise BenchError("; ".join(f"{name}: {reason}" for name, reason in failed.items()))
    pids = {name: pid for name, pid in cluster.pids().items() if pid is not None}
    return Target(name=name, where=",".join(cluster.addresses), pids=pids)
