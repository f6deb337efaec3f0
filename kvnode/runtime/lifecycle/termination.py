"""What ends a node that nobody told to stop: a crash within, its folder's loss, or its removal.

Tests: tests/cluster/test_life.py, tests/unit/runtime/lifecycle/test_server.py.
"""

from __future__ import annotations

import asyncio
import logging
import time

from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.links import Links
from kvnode.runtime.pump import Pump
from kvnode.storage.data_directory import DataDirectory

log = logging.getLogger(__name__)

_FOLDER_LOOK_S = 0.5
_REMOVED_LOOK_S = 0.05
_REMOVED_S = 30.0
"""Until a node that was removed ends at the latest."""


async def watch_for_the_end(pump: Pump, folder: DataDirectory) -> None:
    """Raise what ends the node: a crash of the pump or of the storage thread, or that its folder is
    gone, which nobody could tell from a node that is well, nor stop by its pid file."""
    while not pump.failed.done():
        await asyncio.wait((pump.failed,), timeout=_FOLDER_LOOK_S)
        folder.check_there()
    await pump.failed


async def end_if_removed(identity: NodeIdentity, links: Links, stop: asyncio.Event) -> None:
    """Stop a node that its cluster has given up, once most others know: until then they may need it
    to hear of that."""
    while not identity.is_removed:
        await identity.wait_for(identity.topology.epoch + 1)
    epoch, deadline = identity.topology.epoch, time.monotonic() + _REMOVED_S
    log.warning("removed epoch=%d", epoch)
    while time.monotonic() < deadline:
        peers = links.peers.values()
        if 2 * sum(peer.epoch >= epoch for peer in peers) > len(peers):
            break
        await asyncio.sleep(_REMOVED_LOOK_S)
    stop.set()
