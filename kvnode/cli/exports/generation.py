"""Detects that a keyspace was flushed or dropped while `export` or `save` was reading it.

A scan's cursor notices that only between two of its own pages. These commands go on with further
scans and gets, which would find the new, empty keyspace without an error.
"""

from __future__ import annotations

import kvclient
from kvclient._transport.topology_codec import topology_of
from kvnode.cli import admin_rpc
from kvnode.cli.errors import CommandError


def require_same_generation(
    client: kvclient.Client | kvclient.AsyncClient, keyspace: str, before: kvclient.Topology
) -> None:
    """Check that a keyspace is still the one that a command began to read. This call blocks.

    Args:
        client: The client that has read the keyspace.
        keyspace: The keyspace's name.
        before: The client's topology before the first read.

    Raises:
        CommandError: The keyspace has been flushed or dropped since.
    """
    # The nodes announce such a change, but the last response can overtake the announcement.
    fetched = admin_rpc.topology(member.address for member in client.topology.members)
    newest = client.topology
    if fetched is not None and fetched.epoch > newest.epoch:
        newest = topology_of(fetched)
    if newest.generations.get(keyspace) != before.generations.get(keyspace):
        raise CommandError(
            f"keyspace {keyspace!r} was flushed or dropped while it was being read, so keys may "
            "be missing; a new run reads only its current contents"
        )
