"""Fills a cluster with millions of records by writing directly to its storage engines.

The records are those that the load phase of kvnode/bench would produce: the same keys and values,
one version each, with the votes of all replicas. They are written while the nodes are stopped, so
ten million take minutes instead of hours. All replicas are identical, so the nodes find nothing to
repair.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Set
from contextlib import ExitStack
from itertools import islice
from random import Random

from bench import usage
from kvnode.bench.workload import key_at, thread_of, values
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.replica.hash_trees import trees_of
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.ring.topology import Topology
from kvnode.core.versions.dvvset import Context, Dot, Record, Vote
from kvnode.core.versions.hlc import Timestamp, timestamp
from kvnode.core.versions.record import Encoded, encode, make_version
from kvnode.lifecycle.cluster_key import load as load_cluster_key
from kvnode.runtime.settings.config import initial_topology
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.engine import open_engine
from kvnode.storage.port import Engine, StorageStalled

_ACTOR = 0x66696C6C6564  # "filled" in ASCII: the actor id of every record.
_BATCH = 2_000
_STALL_S = 0.01
_AT_REST = 0.25
"""A cluster is considered idle when its nodes together use no more than this many cores."""
_REST_S_MOST = 300.0


def fill(cluster: LocalCluster, keys: int, value_bytes: int, seed: int, *, thread: int = 0) -> None:
    """Write `keys` records to the stores of their replicas.

    Every node must have been started once, and must be stopped now. `thread` is the number of keys
    per collection, or 0 for plain keys. Records are generated only once for nodes that own the same
    partitions.
    """
    birth = load_cluster_key(cluster.directory)
    topology = initial_topology(cluster.settings, birth.cluster_id, host_racks=birth.host_racks)
    with ExitStack() as stack:
        engines: dict[frozenset[int], list[Engine]] = {}
        for node in cluster.nodes.values():
            folder = DataDirectory.open(
                node.folder, cluster_id=birth.cluster_id.hex(), node_id=node.id
            )
            stack.callback(folder.close)
            stack.callback(folder.mark_clean_stop)
            engine = open_engine(folder.store_path)
            stack.callback(engine.close)
            member = topology.member(node.id)
            assert member is not None
            owned = frozenset(topology.partitions_of(member.number))
            engines.setdefault(owned, []).append(engine)
        # One timestamp for all nodes, so that their replicas are identical.
        stamp = timestamp(time.time_ns() // 1_000_000)
        for owned, alike in engines.items():
            written = _records(topology, owned, stamp, keys, value_bytes, seed, thread)
            for batch in _batches(topology, written):
                for each in alike:
                    _write(each, batch)


def let_rest(pids: Mapping[str, int]) -> None:
    """Wait until the nodes are idle, which means that compaction of the bulk load has finished."""
    deadline = time.monotonic() + _REST_S_MOST
    used = math.inf
    while used > _AT_REST and time.monotonic() < deadline:
        before, began = usage.read(pids), time.monotonic()
        time.sleep(1.0)
        busy_s = sum(usage.read(pids).since(before).processes.values())
        used = busy_s / (time.monotonic() - began)


def _write(engine: Engine, batch: WriteBatch) -> None:
    while True:
        try:
            engine.write(batch)
        except StorageStalled:
            time.sleep(_STALL_S)  # Wait for compaction to catch up.
        else:
            return


def _batches(
    topology: Topology, written: Iterator[tuple[StorageKey, Dot, Encoded]]
) -> Iterator[WriteBatch]:
    """Yield write batches with the records and the matching updates to hash trees and node
    clock.
    """
    trees, node_clock = trees_of(topology), NodeClock()
    while some := list(islice(written, _BATCH)):
        batch = WriteBatch()
        for key, dot, encoded in some:
            batch.put(Family.RECORDS, key, encoded)
            trees.note(key, None, encoded)
            node_clock.add(partition_of_key(key, topology.partition_bits), dot)
        trees.save(batch)
        node_clock.save(batch)
        yield batch


def _records(
    topology: Topology,
    owned: Set[int],
    stamp: Timestamp,
    keys: int,
    value_bytes: int,
    seed: int,
    thread: int,
) -> Iterator[tuple[StorageKey, Dot, Encoded]]:
    pool = values(value_bytes, Random(seed))
    counters = [0] * topology.partitions
    for number in range(keys):
        collection = thread_of(number, value_bytes, thread)
        name = key_at(number, value_bytes)
        key = encode_key("default", *((collection, name) if collection else (name,)))
        partition = partition_of_key(key, topology.partition_bits)
        if partition not in owned:
            continue
        counters[partition] += 1
        dot = Dot(_ACTOR, counters[partition])
        version = make_version(
            key,
            dot=dot,
            timestamp=stamp,
            write_id=number.to_bytes(16, "big"),
            value=pool[number % len(pool)],
        )
        votes = tuple(
            Vote(owner, dot) for owner in topology.current_replicas(partition, topology.replicas)
        )
        record = Record(Context({dot.actor: dot.counter}), (version,), votes)
        yield key, dot, encode(key, record)
