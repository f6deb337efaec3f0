"""Opens the store of a node that runs in memory, and so loses its data at every restart.

The node returns as one with a wiped disk does: its partitions are unproven, and it has a new store
id, which voids its ballots for conditional writes and the feed cursors into its journal. Unlike a
wiped node, it has kept its topology and its promises about the next one. It therefore goes on
voting, and a cluster whose nodes have all restarted can register their new ids by itself.
"""

from __future__ import annotations

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.membership.paxos.acceptor import BALLOT, VOTER, Acceptor
from kvnode.core.membership.paxos.recovery import RECOVERY
from kvnode.core.replica.proofs import mark_all_unproven
from kvnode.core.settings import Limits
from kvnode.runtime.peers.identity import is_identity_key
from kvnode.runtime.peers.known_peers import is_known_peers_key
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.memory import MemoryEngine
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.port import scan_all


def open_memory_store(folder: DataDirectory, limits: Limits) -> MemoryStore:
    """Open the store, and record in it that the data of any earlier run is lost."""
    store = MemoryStore(
        folder.state_path,
        is_kept,
        limit_bytes=limits.memory_store_bytes,
        reserve_bytes=limits.reserve_bytes,
    )
    if not folder.state_path.exists() and (lost := folder.lost_store()):
        store.damage = (lost,)
    record_loss(store)
    return store


def record_loss(store: MemoryEngine) -> None:
    """Give a store that holds only the kept keys its next id, and make it unproven."""
    kept = dict(scan_all(store, Family.META))
    if TOPOLOGY in kept:
        acceptor, batch = Acceptor(), WriteBatch()
        acceptor.load(kept.get(VOTER), kept.get(BALLOT))
        acceptor.renew(batch)
        mark_all_unproven(batch)
        store.write(batch)  # made durable by the later sync that records this start


def is_kept(key: bytes) -> bool:
    """Return whether a key of Family.META survives a restart."""
    return (
        key in (VOTER, BALLOT, RECOVERY, TOPOLOGY)
        or is_identity_key(key)
        or is_known_peers_key(key)
    )
