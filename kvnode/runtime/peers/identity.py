"""A node's identity in its cluster: its id, its incarnation and its start number.

Each run of a node is an *incarnation*. Its start number increases with every start, and every peer
remembers it. A peer's hello can therefore reveal that the store has lost writes
(kvnode.runtime.peers.rollbacks).

If a peer reports that another incarnation holds this identity (kvnode.runtime.peers.incarnations),
the node restores its previous start number and exits. A copy that is started repeatedly therefore
never overtakes the original.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Callable, Collection, Mapping

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.node import Node
from kvnode.core.ring.topology import NodeId
from kvnode.runtime.clock import wall_ms as this_wall_ms
from kvnode.runtime.peers.addresses import AddressBook
from kvnode.runtime.peers.rollbacks import COVERED, RollbackDetector
from kvnode.storage.port import Engine, ReadFailure, StorageDamaged
from kvproto import peer_pb2

log = logging.getLogger(__name__)

_NUMBER = struct.Struct("<Q")
_OWN_START = b"start"
_ADDRESS = b"configured-address"
"""The key in Family.META of `AddressBook.previous`."""


class NodeIdentity:
    """This node's id, address and current incarnation, and the history of its earlier ones.

    If a method returns a batch, the caller must write it.
    """

    def __init__(
        self,
        node: Node,
        node_id: NodeId,
        engine: Engine,
        incarnation: int,
        *,
        place: str = "",
        is_restored: bool = False,
        meant: Collection[str] = (),
        addresses: Mapping[str, str] | None = None,
        wall_ms: Callable[[], int] = this_wall_ms,
    ) -> None:
        """Create the identity. `start_incarnation` then makes it durable.

        Args:
            node: The node's core state machine.
            node_id: This node's id.
            engine: The store.
            incarnation: A fresh number that identifies this run of the node.
            place: Identifies the machine and data directory (kvnode.runtime.peers.incarnations).
            is_restored: The operator confirms that the node's instance at another location is gone.
            meant: The initial nodes listed in cluster.key (kvnode.core.ring.bootstrap).
            addresses: The initial contents of the `AddressBook`.
            wall_ms: The wall clock.
        """
        self.id = node_id
        self.incarnation = incarnation
        self.place = place
        self.claimed_ms = wall_ms()
        self.is_restored = is_restored
        self.meant = meant
        self.start_number = 0
        self.addresses = AddressBook(node_id, addresses or {})
        self.rollbacks = RollbackDetector(node, incarnation)
        self._engine = engine
        self._start_before: bytes | None = None

    def start_incarnation(self) -> None:
        """Load this node's earlier incarnations, and durably record the current one.

        This must happen before the node coordinates any write.

        Raises:
            StorageDamaged: The start number cannot be read.
        """
        found, address = self._engine.multi_get(Family.META, [_OWN_START, _ADDRESS])
        if isinstance(found, ReadFailure):
            raise StorageDamaged(
                f"this node's restart counter cannot be read from its store: {found.reason}"
            )
        self._start_before = found
        previous, *incarnations = _unpack_start(found) if found is not None else (0,)
        if isinstance(address, bytes):
            self.addresses.previous = address.decode()
        self.start_number = previous + 1
        batch = WriteBatch()
        self.rollbacks.start(self._engine, incarnations, batch)
        self._save_start(batch)
        self._engine.write(batch)
        self._engine.flush()

    def undo_start(self) -> None:
        """Durably restore the start number that the store had before this incarnation.

        Raises:
            StorageError: The store does not accept the write.
        """
        batch = WriteBatch()
        if self._start_before is None:
            batch.delete(Family.META, _OWN_START)
        else:
            batch.put(Family.META, _OWN_START, self._start_before)
        self._engine.write(batch)
        self._engine.flush()

    def remember_address(self) -> WriteBatch:
        """Record that this node's address in cluster.toml needs no further topology change."""
        batch = WriteBatch()
        self.addresses.previous = self.addresses.own
        batch.put(Family.META, _ADDRESS, self.addresses.own.encode())
        return batch

    def detect_rollback(self, hello: peer_pb2.Hello) -> WriteBatch:
        """Stop trusting the store if a peer's hello shows that it has lost writes."""
        batch = WriteBatch()
        if hello.known_incarnation == self.incarnation and hello.known_start > self.start_number:
            # The peer has accepted this run in place of a later one, but its response was lost.
            self.start_number = hello.known_start
            self._on_rollback(hello, batch)
        elif self.rollbacks.is_revealed_by(hello):
            self._on_rollback(hello, batch)
        return batch

    def on_accepted(self, hello: peer_pb2.Hello) -> WriteBatch:
        """Raise the start number above that of any other incarnation that a peer knows.

        Call this only after the peer has accepted this node. Until then, another copy of this node
        may be running, which must not be displaced.
        """
        batch = WriteBatch()
        knows_another = hello.known_incarnation not in (0, self.incarnation)
        if knows_another and hello.known_start >= self.start_number:
            self.start_number = hello.known_start + 1
            self._save_start(batch)
        return batch

    def _on_rollback(self, hello: peer_pb2.Hello, batch: WriteBatch) -> None:
        """Record that a peer has revealed the store to be an older copy, or wiped."""
        log.error(
            "store_is_older peer=%s knows_start=%d own_start=%d: this node's reads do not "
            "count towards quorums until anti-entropy has repaired its partitions",
            hello.node,
            hello.known_start,
            self.start_number,
        )
        self.rollbacks.on_rollback(hello, batch)
        if self.addresses.previous == self.addresses.own:
            # A run that this store does not know may have registered another address.
            self.addresses.previous = ""
            batch.delete(Family.META, _ADDRESS)
        self._save_start(batch)

    def _save_start(self, batch: WriteBatch) -> None:
        numbers = (self.start_number, *self.rollbacks.incarnations)
        batch.put(Family.META, _OWN_START, b"".join(map(_NUMBER.pack, numbers)))


def is_identity_key(key: bytes) -> bool:
    """Return whether a key of Family.META holds a part of a `NodeIdentity`."""
    return key in (_OWN_START, COVERED, _ADDRESS)


def _unpack_start(data: bytes) -> tuple[int, ...]:
    """Decode this node's stored start count and run ids. Older versions stored only one run id."""
    return tuple(number for (number,) in _NUMBER.iter_unpack(data))
