"""Decides whether a restore ends the losses that disk damage has left."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection

from kvclient import Topology
from kvnode.cli.backup.folder import Snapshot
from kvnode.cli.repair.losses import accept_losses, losses_of
from kvproto import kv_pb2


async def end_losses(
    topology: Topology, statuses: list[kv_pb2.Status], names: Collection[str], snapshot: Snapshot
) -> bool:
    """End the losses of restored keyspaces. Return False if the backup may share those losses."""
    if snapshot.may_lack_writes and losses_of(statuses, names):
        print(
            f"kvnode: the loss is still reported, because {snapshot.name} may lack the same keys: "
            "restore an earlier --snapshot with --missing, or accept it with `kvnode recover`",
            file=sys.stderr,
        )
        return False
    await asyncio.to_thread(accept_losses, topology, statuses, names)
    return True
