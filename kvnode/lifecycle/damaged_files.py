"""Deletes the damaged files that a rebuild has kept, once they cannot hold the last copy of a key.

That is when the node has caught up, and no range is lost (kvnode.core.replica.lost_ranges). A node
whose disk is full may be unable to catch up. It deletes the files as soon as its peers have every
acknowledged write that it has lost.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
from contextlib import suppress
from pathlib import Path

from kvnode.core.node import Node
from kvnode.runtime.ticker import Ticker
from kvnode.storage.old_stores import old_stores
from kvnode.storage.port import Engine
from kvnode.storage.rebuild import forget_rebuilds

log = logging.getLogger(__name__)

_POLL_S = 0.5


async def remove_when_unneeded(store: Path, node: Node, engine: Engine, ticker: Ticker) -> None:
    """Run until the files are deleted. New ones appear only while the node starts."""
    replica, lost = node.replica, node.replica.proofs.lost
    copies = (min(each.n, len(node.topology.members)) for each in node.topology.keyspaces)
    # An earlier release has kept its files without recording whether the only replica lost a key.
    folders = old_stores(store, only_tracked=min(copies, default=1) == 1)
    is_counting = True
    while folders or is_counting:
        if is_counting and replica.is_proven:
            is_counting = False
            with suppress(OSError):  # The count then only reaches its limit earlier.
                await asyncio.to_thread(forget_rebuilds, store)
        is_unneeded = replica.is_proven and not lost.reports
        if is_unneeded or (engine.is_full and lost.damaged and lost.is_all_elsewhere()):
            for folder in folders:
                await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
                log.info("damaged_files_removed path=%s", folder)
            folders = []
        await ticker.sleep(_POLL_S)
