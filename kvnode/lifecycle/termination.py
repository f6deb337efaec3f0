"""Stops a node without a signal: after a crash, the loss of its data directory, or its removal."""

from __future__ import annotations

import asyncio
import logging
import time

from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.links import Links
from kvnode.runtime.pump import Pump
from kvnode.storage.data_directory import DataDirectory

log = logging.getLogger(__name__)

_FOLDER_POLL_S = 0.5
_REMOVED_POLL_S = 0.05
_REMOVED_S = 30.0
"""The most seconds that a node keeps running after its removal from the cluster."""


async def watch_for_the_end(pump: Pump, folder: DataDirectory) -> None:
    """Raise when the main loop or the storage thread crashes, or the data directory disappears.

    A node without its directory would look healthy, and could not be stopped through its pid file.
    """
    while not pump.failed.done():
        await asyncio.wait((pump.failed,), timeout=_FOLDER_POLL_S)
        folder.check_there()
    await pump.failed


async def end_if_removed(identity: NodeIdentity, links: Links, stop: asyncio.Event) -> None:
    """Stop this node after its removal from the cluster, once most peers know of the removal.

    Until then it keeps running, so that peers can still get the new topology from it.
    """
    while not identity.is_removed:
        await identity.wait_for(identity.topology.epoch + 1)
    epoch, deadline = identity.topology.epoch, time.monotonic() + _REMOVED_S
    log.warning("removed epoch=%d note=this node was removed from the cluster and will stop", epoch)
    while time.monotonic() < deadline:
        peers = links.peers.values()
        if 2 * sum(peer.epoch >= epoch for peer in peers) > len(peers):
            break
        await asyncio.sleep(_REMOVED_POLL_S)
    stop.set()
