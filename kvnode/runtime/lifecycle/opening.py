"""A node's store is opened, and a life begins on it (kvnode.runtime.lifecycle.startup).

Laws: a damaged store is rebuilt beside (kvnode.storage.rebuild) before anything is served from it,
and the new one is not proven; a store that is not as its clean stop left it is not proven either.
Tests: tests/unit/runtime/lifecycle/test_opening.py, tests/unit/runtime/lifecycle/test_server.py.
Source: docs/disk-failures.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from kvnode.core.node import Node
from kvnode.core.ring.topology import PLANNED_EPOCH
from kvnode.runtime.lifecycle.cluster_key import ClusterKey
from kvnode.runtime.lifecycle.job_failures import inherited_failures
from kvnode.runtime.lifecycle.signals import SIGNALS
from kvnode.runtime.lifecycle.startup import StartOptions, begin_life
from kvnode.runtime.lifecycle.store_completeness import this_boot
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.incarnations import place_of
from kvnode.runtime.settings.config import ClusterConfig, topology_at_birth
from kvnode.storage.compaction_policy import disk_bytes
from kvnode.storage.damage import add_damage
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.engine import RocksEngine, open_engine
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

OPENS = "it opens its store"
_OLD_KEPT_S = 86_400

Tell = Callable[[str], None]
"""Hears what a start is at."""


@dataclass(frozen=True, slots=True)
class OpenedStore:
    """A life that has begun."""

    node: Node
    identity: NodeIdentity
    engine: RocksEngine


def open_node(
    *,
    node_id: str,
    config: ClusterConfig,
    birth: ClusterKey,
    folder: DataDirectory,
    incarnation: int,
    sync_journal: Path | None,
    is_restored: bool,
    tell: Tell,
) -> OpenedStore:
    """Open the store, rebuilt if it is damaged, and begin a life. `tell` hears what takes long.

    Raises:
        StorageDamaged: it was rebuilt and cannot be read all the same.
        StorageFull: there is no room to rebuild it.
        StorageError: it cannot be opened now.
    """
    disk = disk_bytes(folder.store_path.parent)
    tuning = Tuning(block_cache=config.limits.block_cache_bytes).fit(disk)
    prepare_store(folder, tuning, tell)

    def begin() -> OpenedStore:
        engine = open_engine(
            folder.store_path, tuning=tuning, is_start=True, sync_journal=sync_journal
        )
        try:
            return _begin_life(
                engine, folder, config, birth, node_id, incarnation, is_restored=is_restored
            )
        except BaseException:
            engine.close(clean=False)
            raise

    try:
        return begin()
    except StorageDamaged as exc:
        rebuild_store(folder, tuning, str(exc), tell)
        return begin()


def prepare_store(folder: DataDirectory, tuning: Tuning, tell: Tell) -> None:
    """Have the store in a state in which it may be opened."""
    store = folder.store_path
    finish_rebuild(store)
    torn, missing = tail_of(store)
    if torn is not None:
        # Nothing in it was acknowledged: no reason for doubt.
        log.warning("log_torn file=%s dropped_bytes=%d", torn.log, torn.dropped)
    if missing:
        add_damage(store, missing)  # before RocksDB opens the store around it
    if wrong := folder.check_seal() or folder.lost_store():
        log.error("alarm store_changed what=%s", wrong)
        store.mkdir(exist_ok=True)
        add_damage(store, wrong)
    folder.break_seal()  # only now: what it has told must not get lost with it
    if (why := folder.rebuild_asked()) and is_rebuilt(store, why):
        folder.rebuild_done()  # a crash came between: once more would lose what was kept aside
    elif why:
        rebuild_store(folder, tuning, why, tell)


def may_forget_old(node: Node) -> bool:
    """Say whether what is held was compared with other owners since it was rebuilt. Where this node
    owns keys alone nobody could tell what it lacks: the damaged store may be all there is."""
    return node.replica.is_proven and all(
        min(keyspace.n, len(node.topology.members)) > 1 for keyspace in node.topology.keyspaces
    )


async def let_old_go(store: Path) -> None:
    """Forget what led to the latest rebuild, now that its outcome has been proven; then the damaged
    store that was kept aside, which takes as much room as this one.

    That a day later, if the next start is not sooner: where all owners were rebuilt at once, it may
    be all that is left of what none of them could read then.
    """
    with suppress(OSError):
        await asyncio.to_thread(forget_rebuilds, store)
        await asyncio.sleep(_OLD_KEPT_S)
        await asyncio.to_thread(forget_old, store)


def rebuild_store(folder: DataDirectory, tuning: Tuning, why: str, tell: Tell) -> None:
    """Rebuild the store beside; what follows is a new life that is not proven."""
    tell("its store was damaged and is being rebuilt")
    log.error("alarm store_rebuilds why=%s", " ".join(why.split()))
    with SIGNALS.ending_at_once():
        salvage = rebuild(folder.store_path, why, tuning=tuning)
    folder.rebuild_done()
    log.warning("store_rebuilt what=%s old=%s", salvage, old_store(folder.store_path))
    tell(OPENS)


def _begin_life(
    engine: RocksEngine,
    folder: DataDirectory,
    config: ClusterConfig,
    birth: ClusterKey,
    node_id: str,
    incarnation: int,
    *,
    is_restored: bool,
) -> OpenedStore:
    start = StartOptions(
        node_id=node_id,
        incarnation=incarnation,
        limits=config.limits,
        cluster_key=birth.key,
        boot=this_boot(),
        place=place_of(folder.path),
        is_restored=is_restored,
        meant=birth.nodes,
        config_epoch=config.epoch,
        job_failures=inherited_failures(),
    )
    planned = replace(topology_at_birth(config, birth.cluster_id), epoch=PLANNED_EPOCH)
    begun = begin_life(engine, folder, start, born=planned)
    engine.end_start(config.limits.min_free_bytes)
    folder.note_begun()
    if may_forget_old(begun.node):
        forget_old(folder.store_path)
    return OpenedStore(begun.node, begun.identity, engine)
