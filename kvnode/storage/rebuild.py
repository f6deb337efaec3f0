"""Replaces a damaged store with a readable one (kvnode.storage.salvage), safely across crashes.

    store            the damaged store, and afterwards the rebuilt one
    store.new        the new store, which is discarded if the rebuild is interrupted
    store.old        the damaged store (kvnode.storage.old_stores)
    store.rebuilds   one line with the reason for each rebuild, until the store is proven

If the disk has no space for the readable entries of a damaged table, the new store begins without
its records. If the damaged store cannot be opened at all, the new one is empty. The other replicas
then refill it, and the node deletes the old store once it needs the space and they have everything.

Invariants:
- Everything in the new store was really written at some time, and it lists the ranges of records
  that it may lack (`lost_ranges.UNREADABLE`).
- The new store reports itself as damaged as a whole (`RocksEngine.damage`) until `narrow_damage`.
- A crash at any point leaves either the old store or the finished new one in place.
- At most `REBUILDS_MAX` rebuilds run without the store being proven in between, because a disk that
  keeps failing should not be used.

A rebuild reads the whole store once, and runs before the node serves.
"""

from __future__ import annotations

import errno
import logging
import shutil
from pathlib import Path

from kvnode.storage.damage import known_damage, note_damage
from kvnode.storage.durable import remove_file, sync_folder, write_file
from kvnode.storage.log_repair import repair_logs
from kvnode.storage.old_stores import set_aside
from kvnode.storage.port import StorageDamaged, StorageFull
from kvnode.storage.rocks import Tuning
from kvnode.storage.salvage import Salvage, Salvager

log = logging.getLogger(__name__)

REBUILDS_MAX = 5
_MARK = "rebuilt: "


def _rebuilds(store: Path) -> Path:
    return store.with_name(f"{store.name}.rebuilds")


def _new_store(store: Path) -> Path:
    return store.with_name(f"{store.name}.new")


def finish_rebuild(store: Path) -> None:
    """Complete or discard a rebuild that a crash interrupted. Call this before opening the
    store.
    """
    new = _new_store(store)
    if not new.exists():
        return
    if store.exists() or not known_damage(new):
        shutil.rmtree(new)  # unfinished or not swapped in, so the old store is still in place
    else:
        new.rename(store)
    sync_folder(store.parent)


def forget_rebuilds(store: Path) -> None:
    """Reset the count of consecutive rebuilds, once the store has caught up with the other
    replicas.
    """
    remove_file(_rebuilds(store))


def is_rebuilt(store: Path, why: str) -> bool:
    """Return whether the store was rebuilt for this reason, and no node has started on it since."""
    entry = " ".join(f"{_MARK}{why};".split())
    return any(line.startswith(entry) for line in known_damage(store))


def narrow_damage(store: Path, salvage: Salvage) -> None:
    """After a rebuild that has kept the node's state, leave only the lost ranges in doubt."""
    if not salvage.has_lost_state:
        note_damage(store, known_damage(store)[:-1])


def rebuild(store: Path, why: str, *, tuning: Tuning, has_peers: bool = False) -> Salvage:
    """Replace a store with one that has its readable data, and is closed and durable on return.

    Args:
        store: The directory of a store that is not open.
        why: A description of the damage, which the new store reports in `damage`.
        tuning: The settings for both stores.
        has_peers: Whether other nodes may be able to refill the store.

    Raises:
        StorageDamaged: The store was rebuilt too often without being proven in between.
        StorageFull: There is not enough space. The old store is unchanged.
    """
    rebuilds = _rebuilds(store)
    before = rebuilds.read_text("utf-8", "replace") if rebuilds.exists() else ""
    if before.count("\n") >= REBUILDS_MAX:
        raise StorageDamaged(
            f"{store} has been rebuilt {REBUILDS_MAX} times and is damaged again ({why}): use "
            f"another disk. Copy this node's data directory there, without {rebuilds.name}, "
            "start the node there once with --restored, and keep the original, which may hold "
            "data that no other node has"
        )
    new = _new_store(store)
    try:
        salvage = _fill(store, Salvager(store, new, why, tuning), has_peers=has_peers)
        entry = " ".join(f"{_MARK}{why}; {salvage}".split())
        write_file(rebuilds, f"{before}{entry}\n")
        # Write the damage file last, because its presence marks the new store as finished.
        note_damage(new, (*known_damage(store), entry))
    except BaseException as exc:
        shutil.rmtree(new, ignore_errors=True)
        if isinstance(exc, OSError) and exc.errno == errno.ENOSPC:
            raise StorageFull(f"no space to rebuild {store}") from exc
        raise
    _swap(store, new)
    return salvage


def _swap(store: Path, new: Path) -> None:
    sync_folder(new)
    if store.exists():
        set_aside(store)
    new.rename(store)
    sync_folder(store.parent)


def _fill(store: Path, salvager: Salvager, *, has_peers: bool) -> Salvage:
    try:
        return _keep_readable(store, salvager)
    except StorageFull:
        if not has_peers:
            raise
        log.error("alarm store_set_aside why=the disk has no space to salvage a damaged table")
        return salvager.keep_readable(with_records=False)
    except StorageDamaged as exc:
        log.error("alarm store_set_aside why=%s", " ".join(str(exc).split()))
        return salvager.start_empty()


def _keep_readable(store: Path, salvager: Salvager) -> Salvage:
    try:
        return salvager.keep_readable()
    except StorageDamaged:
        if not repair_logs(store):
            raise
    return salvager.keep_readable()
