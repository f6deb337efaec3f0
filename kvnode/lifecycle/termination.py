"""Stops a node without a signal: after a crash, or after its removal from the cluster.

It also bounds the time that any stop takes, because a stalled disk never lets the store close.
"""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import threading
import time
from collections.abc import Callable

from kvnode.runtime.peers.links import Links
from kvnode.runtime.peers.local_member import LocalMember
from kvnode.runtime.pump import Pump

log = logging.getLogger(__name__)

_REMOVED_POLL_S = 0.05
_REMOVED_S = 30.0
"""The most seconds that a node keeps running after its removal from the cluster."""
DISK_GRACE_S = 3.0
"""How long after `drain_ms` a stopping node still waits for its pending syncs and reads."""
_EXIT_GRACE_S = 10.0
"""How long after `drain_ms` a stopping process exits, whatever it is doing."""


class DiskHangs(Exception):
    """A stopping node cannot close its store, because the disk does not respond."""


def wait_for_disk(finish: Callable[[], None], deadline: float, why: str) -> None:
    """Call `finish` in another thread, and wait for it until `DISK_GRACE_S` after `deadline`.

    Raises:
        DiskHangs: `finish` has not returned, for the reason `why`. The process must exit without
            closing the store, which other threads are still using.
    """
    thread = threading.Thread(target=finish, name="closing", daemon=True)
    thread.start()
    thread.join(max(0.0, deadline - time.monotonic()) + DISK_GRACE_S)
    if thread.is_alive():
        raise DiskHangs(f"the store cannot be closed: {why}")


async def exit_if_stop_hangs(stop: asyncio.Event, drain_s: float) -> None:
    """Print every thread's stack and exit with status 1, unless cancelled soon after `stop`.

    The main thread itself can hang on the disk, in a write to the log or while RocksDB closes and
    holds the interpreter lock. Only faulthandler's timer runs without that lock.
    """
    await stop.wait()
    faulthandler.dump_traceback_later(drain_s + _EXIT_GRACE_S, exit=True, file=2)  # stderr
    try:
        await asyncio.Event().wait()
    finally:
        faulthandler.cancel_dump_traceback_later()


async def watch_for_the_end(pump: Pump) -> None:
    """Raise when the main loop or the storage thread crashes."""
    await asyncio.shield(pump.failed)


async def end_if_removed(local: LocalMember, links: Links, stop: asyncio.Event) -> None:
    """Stop this node after its removal from the cluster, once most peers know of the removal.

    Until then it keeps running, so that peers can still get the new topology from it.
    """
    while not local.installer.is_removed:
        await local.installer.wait_for_change()
    epoch, deadline = local.topology.epoch, time.monotonic() + _REMOVED_S
    log.warning("removed epoch=%d note=this node was removed from the cluster and will stop", epoch)
    while time.monotonic() < deadline:
        peers = links.peers.values()
        if 2 * sum(peer.epoch >= epoch for peer in peers) > len(peers):
            break
        await asyncio.sleep(_REMOVED_POLL_S)
    stop.set()
