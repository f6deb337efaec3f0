"""Opens a node's store, rebuilding it if necessary, and starts the node on it.

Invariants:
- A damaged store is rebuilt into a new directory (kvnode.storage.rebuild) before anything is served
  from it.
- A store is unproven wherever it may have lost acknowledged writes. That is everywhere if its log
  or its metadata has lost something, and otherwise only in the partitions of the unreadable keys.

See docs/operate/disk-failures.md.
"""

from __future__ import annotations

import logging
import resource
import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from kvnode.core.jobs.eviction.memory import reclaimable_bytes
from kvnode.core.jobs.rebalance.rebalancer import DiskUsage
from kvnode.core.node import Node
from kvnode.core.ring.racks import is_rack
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
from kvnode.storage.damage import add_loss
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.engine import RocksEngine, open_engine
from kvnode.storage.log_repair import repair_logs
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.port import StorageDamaged
from kvnode.storage.rebuild import (
    finish_rebuild,
    is_rebuilt,
    narrow_damage,
    rebuild,
)
from kvnode.storage.rocks import Tuning
from kvnode.storage.wal_format import LOGS
from kvnode.storage.wal_tail import tail_of

log = logging.getLogger(__name__)

OPENS = "the node is opening its store"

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
        StorageDamaged: The store is unreadable even after several rebuilds.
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
    rebuild_store = partial(_rebuild_store, folder, tuning, report, has_peers=len(config.nodes) > 1)
    _check_files(folder)
    if (why := folder.rebuild_reason()) and is_rebuilt(folder.store_path, why):
        folder.rebuild_done()  # The rebuild finished just before a crash.
    elif why:
        rebuild_store(why)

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

    while True:  # The number of consecutive rebuilds is limited.
        try:
            return begin()
        except StorageDamaged as exc:
            rebuild_store(str(exc))


def _check_files(folder: DataDirectory) -> None:
    """Check the store's files before opening it, and record the damage that RocksDB would miss."""
    store = folder.store_path
    finish_rebuild(store)
    (torn, missing), changed = tail_of(store), folder.changed_files()
    if (missing or changed or folder.lost_store()) and repair_logs(store):
        (torn, missing), changed = tail_of(store), folder.changed_files()
    if torn is not None:
        # The incomplete last write was never acknowledged, so dropping it needs no repair.
        log.warning(
            "log_torn file=%s dropped_bytes=%d note=discarded the incomplete end of the "
            "write-ahead log",
            torn.log,
            torn.dropped,
        )
    if any(store.glob("*.sst")) and not any(store.glob(LOGS)):  # RocksDB always keeps one.
        missing = "the write-ahead log is missing"
        log.error("alarm store_changed what=%s; this node may be missing writes", missing)
    if missing:
        add_loss(store, missing)
    wrong = f"files changed since the clean stop: {', '.join(changed)}" if changed else ""
    if wrong := wrong or folder.lost_store():
        log.error("alarm store_changed what=%s; this node may be missing writes", wrong)
        if changed and all(name.endswith((".sst", ".blob")) for name in changed):
            folder.request_rebuild(wrong)  # The manifest shows which keys those files held.
        else:
            store.mkdir(exist_ok=True)
            add_loss(store, wrong)
    folder.break_seal()  # Discard the clean-stop fingerprints only after any mismatch is recorded.


def _rebuild_store(
    folder: DataDirectory, tuning: Tuning, report: Report, why: str, *, has_peers: bool
) -> None:
    """Rebuild the store into a new directory. The result may lack writes until it is repaired."""
    report("the node's store was damaged and is being rebuilt")
    log.error("alarm store_rebuilds why=%s", " ".join(why.split()))
    with SIGNALS.ending_at_once():
        salvage = rebuild(folder.store_path, why, tuning=tuning, has_peers=has_peers)
    folder.rebuild_done()
    narrow_damage(folder.store_path, salvage)
    log.warning("store_rebuilt what=%s", salvage)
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
        open_racks=frozenset(node.id for node in config.nodes if not is_rack(node.rack)),
        config_epoch=config.epoch,
        job_failures=inherited_failures(),
        disk_usage=lambda: DiskUsage(engine.size_bytes(), engine.free_bytes),
        disk_bytes=shutil.disk_usage(folder.path).total,
    )
    first = initial_topology(config, cluster_key.cluster_id, host_racks=cluster_key.host_racks)
    planned = replace(first, epoch=PLANNED_EPOCH)
    begun = start_incarnation(engine, folder, start, born=planned)
    if isinstance(engine, MemoryStore):
        replica = begun.node.replica
        replica.has_repair_space = lambda: engine.free_bytes > 0
        replica.live_bytes.dropped_memory = partial(engine.keyspace_bytes, replica.is_dropped_name)
        engine.reclaimable_bytes = partial(reclaimable_bytes, replica.live_bytes)
    else:
        engine.end_start(config.limits.min_free_bytes)
    folder.note_begun()
    return OpenedStore(begun.node, begun.identity, begun.peers, engine)
