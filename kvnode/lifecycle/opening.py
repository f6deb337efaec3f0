"""Opens a node's store, rebuilding it if necessary, and starts the node on it.

Invariants:
- A damaged store is rebuilt into a new directory (kvnode.storage.rebuild) before anything is served
  from it.
- A rebuilt store is unproven, which means that it may be missing acknowledged writes. So is a store
  whose files changed after its clean stop.

See docs/operate/disk-failures.md.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from kvnode.core.jobs.eviction.memory import reclaimable_bytes
from kvnode.core.jobs.rebalance.rebalancer import DiskUsage
from kvnode.core.node import Node
from kvnode.core.ring.topology import PLANNED_EPOCH
from kvnode.lifecycle.cluster_key import ClusterKey
from kvnode.lifecycle.job_failures import inherited_failures
from kvnode.lifecycle.memory_start import open_memory_store
from kvnode.lifecycle.signals import SIGNALS
from kvnode.lifecycle.startup import StartOptions, start_incarnation
from kvnode.lifecycle.store_completeness import this_boot
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.incarnations import place_of
from kvnode.runtime.peers.known_peers import KnownPeers
from kvnode.runtime.settings.config import ClusterConfig, initial_topology
from kvnode.storage.compaction_policy import disk_bytes
from kvnode.storage.damage import add_damage
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.engine import RocksEngine, open_engine
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.port import StorageDamaged
from kvnode.storage.rebuild import (
    finish_rebuild,
    forget_old,
    forget_rebuilds,
    is_rebuilt,
    old_store,
    rebuild,
)
from kvnode.storage.rocks import Tuning
from kvnode.storage.wal_tail import tail_of

log = logging.getLogger(__name__)

OPENS = "the node is opening its store"
_OLD_KEPT_S = 86_400

Report = Callable[[str], None]
"""Receives a description of the current startup step."""


@dataclass(frozen=True, slots=True)
class OpenedStore:
    """A started node with its open store."""

    node: Node
    identity: NodeIdentity
    peers: KnownPeers
    engine: RocksEngine | MemoryStore


def open_node(
    *,
    node_id: str,
    config: ClusterConfig,
    cluster_key: ClusterKey,
    folder: DataDirectory,
    incarnation: int,
    sync_journal: Path | None,
    is_restored: bool,
    report: Report,
) -> OpenedStore:
    """Open the store, rebuilding it if it is damaged, and start the node.

    `report` is called before each step that may take long.

    Raises:
        StorageDamaged: The store is unreadable even after a rebuild.
        StorageFull: There is not enough disk space for a rebuild.
        StorageError: The store cannot be opened now.
        DataDirectoryError: The directory was used with the other kind of store.
    """
    is_memory = config.limits.memory_store_bytes > 0
    folder.check_kind(is_memory=is_memory)
    if is_memory:
        store = open_memory_store(folder, config.limits)
        return _start_node(
            store, folder, config, cluster_key, node_id, incarnation, is_restored=is_restored
        )
    disk = disk_bytes(folder.store_path.parent)
    tuning = Tuning(block_cache=config.limits.block_cache_bytes).fit(disk)
    tuning = tuning.for_file_limit(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    prepare_store(folder, tuning, report)

    def begin() -> OpenedStore:
        engine = open_engine(
            folder.store_path, tuning=tuning, is_start=True, sync_journal=sync_journal
        )
        try:
            return _start_node(
                engine, folder, config, cluster_key, node_id, incarnation, is_restored=is_restored
            )
        except BaseException:
            engine.close(clean=False)
            raise

    try:
        return begin()
    except StorageDamaged as exc:
        rebuild_store(folder, tuning, str(exc), report)
        return begin()


def prepare_store(folder: DataDirectory, tuning: Tuning, report: Report) -> None:
    """Check the store's files before opening it, and run or finish any pending rebuild."""
    store = folder.store_path
    finish_rebuild(store)
    torn, missing = tail_of(store)
    if torn is not None:
        # The incomplete last write was never acknowledged, so dropping it needs no repair.
        log.warning(
            "log_torn file=%s dropped_bytes=%d note=discarded the incomplete end of the "
            "write-ahead log",
            torn.log,
            torn.dropped,
        )
    if missing:
        # Record the gap now, because RocksDB will open the store without reporting it.
        add_damage(store, missing)
    if wrong := folder.check_seal() or folder.lost_store():
        log.error(
            "alarm store_changed what=%s; this node may be missing writes, and does not count in "
            "reads until it has caught up with the other replicas",
            wrong,
        )
        store.mkdir(exist_ok=True)
        add_damage(store, wrong)
    folder.break_seal()  # Discard the clean-stop fingerprints only after any mismatch is recorded.
    if (why := folder.rebuild_reason()) and is_rebuilt(store, why):
        # The rebuild finished before a crash. Repeating it would discard the old store.
        folder.rebuild_done()
    elif why:
        rebuild_store(folder, tuning, why, report)


def may_forget_old(node: Node) -> bool:
    """Return whether the damaged store from the last rebuild may be deleted.

    That requires that this node has caught up with the other replicas. If any keyspace has only one
    replica, the damaged store may hold the only copy of some keys.
    """
    return node.replica.is_proven and all(
        min(keyspace.n, len(node.topology.members)) > 1 for keyspace in node.topology.keyspaces
    )


async def clean_up_after_rebuild(store: Path) -> None:
    """Clean up after a store rebuild, once the node has caught up with the other replicas.

    This clears the rebuild history at once. It deletes the damaged store, which is as large as the
    new one, a day later unless a restart does so first. The delay matters if all replicas were
    rebuilt at the same time: the old store may then hold the only copy of data that none could
    read.
    """
    with suppress(OSError):
        await asyncio.to_thread(forget_rebuilds, store)
        await asyncio.sleep(_OLD_KEPT_S)
        await asyncio.to_thread(forget_old, store)


def rebuild_store(folder: DataDirectory, tuning: Tuning, why: str, report: Report) -> None:
    """Rebuild the store into a new directory. The result may lack writes until it is repaired."""
    report("the node's store was damaged and is being rebuilt")
    log.error("alarm store_rebuilds why=%s", " ".join(why.split()))
    with SIGNALS.ending_at_once():
        salvage = rebuild(folder.store_path, why, tuning=tuning)
    folder.rebuild_done()
    log.warning("store_rebuilt what=%s old=%s", salvage, old_store(folder.store_path))
    report(OPENS)


def _start_node(
    engine: RocksEngine | MemoryStore,
    folder: DataDirectory,
    config: ClusterConfig,
    cluster_key: ClusterKey,
    node_id: str,
    incarnation: int,
    *,
    is_restored: bool,
) -> OpenedStore:
    start = StartOptions(
        node_id=node_id,
        incarnation=incarnation,
        limits=config.limits,
        cluster_key=cluster_key.key,
        boot=this_boot(),
        place=place_of(folder.path),
        is_restored=is_restored,
        meant=cluster_key.nodes,
        addresses={node.id: node.address for node in config.nodes},
        config_epoch=config.epoch,
        job_failures=inherited_failures(),
        disk_usage=lambda: DiskUsage(engine.size_bytes(), engine.free_bytes),
        disk_bytes=shutil.disk_usage(folder.path).total,
    )
    planned = replace(initial_topology(config, cluster_key.cluster_id), epoch=PLANNED_EPOCH)
    begun = start_incarnation(engine, folder, start, born=planned)
    if isinstance(engine, MemoryStore):
        replica = begun.node.replica
        replica.has_repair_space = lambda: engine.free_bytes > 0
        replica.live_bytes.dropped_memory = partial(engine.keyspace_bytes, replica.is_dropped_name)
        engine.reclaimable_bytes = partial(reclaimable_bytes, replica.live_bytes)
    else:
        engine.end_start(config.limits.min_free_bytes)
    folder.note_begun()
    if may_forget_old(begun.node):
        forget_old(folder.store_path)
    return OpenedStore(begun.node, begun.identity, begun.peers, engine)
