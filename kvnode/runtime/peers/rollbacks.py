"""Detects that a node's store has lost writes, because it was wiped or restored from an old copy.

The store cannot know that, so the peers remember two facts, and report them in every handshake:

- The node's newest incarnation. If the store does not know it, the copy is from an earlier run.
  Start numbers could not show this, because an old directory uses them again.
- The node's *progress*: the last turn that an incarnation has announced as durable. Every batch
  stores its turn, so a store that ends earlier is a snapshot from the middle of that run.

Every rollback has the same consequences: the partitions become unproven, the store takes a new id,
and its CRDT records are checked (kvnode.core.jobs.integrity.rollback). No data is discarded.

One rollback can erase several incarnations, and peers can report them at different times. A peer
therefore reports an incarnation together with those that preceded it. All ended before the node
began to catch up, so the node adds them to its history, and a later report of one changes nothing.

Invariants:
- A turn is announced only once it is durable, so a crash never looks like a rollback.
- A peer reports an incarnation's progress until a later one announces its own. A node announces
  none until a detected rollback is durably recorded, so a lost hello or a crash cannot hide it.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.jobs.integrity.rollback import UNCHECKED
from kvnode.core.node import Node
from kvnode.core.replica.proofs import mark_all_unproven
from kvnode.core.replica.record_store import PROGRESS, PROGRESS_FORMAT
from kvnode.storage.port import Engine, StorageFull, StorageStalled, scan_all
from kvproto import peer_pb2

COVERED = b"covered-incarnations"
"""The key in Family.META under which earlier releases stored some of the lost incarnations."""
_LAST_TURNS = b"last-turns"
"""The key in Family.META of the progress with which each earlier incarnation ended."""
_PEER_PROGRESS, _PEER_PROGRESS_END = b"peer-progress/", b"peer-progress0"
_INCARNATIONS_MAX = 64
"""How many of its own recent incarnations a node stores.

If a peer was away for more restarts than this, the node wrongly assumes that it has lost writes,
and needlessly catches up with the other replicas.
"""
EARLIER_MAX = 16
"""How many of the incarnations that preceded its current one a node announces to its peers."""
_SAVE_INTERVAL_US = 1_000_000
_NUMBER = struct.Struct("<Q")


class RollbackDetector:
    """Compares the history in this node's store with the history that its peers report."""

    def __init__(self, node: Node, incarnation: int) -> None:
        self._node, self._incarnation = node, incarnation
        self.incarnations: tuple[int, ...] = (incarnation,)
        """This node's recent incarnations, newest first, including those that are known as lost."""
        self.detected_turn = 0
        """The turn after which a rollback was last detected. Only later turns are announced."""
        self._last_turns: dict[int, int] = {}
        """The last stored turn of each earlier incarnation since the last loss, newest first."""
        self._was_empty = True

    def start(self, engine: Engine, earlier: Sequence[int], batch: WriteBatch) -> None:
        """Load the history of a store that knows the `earlier` incarnations, and add this one."""
        found = engine.multi_get(Family.META, [COVERED, PROGRESS, _LAST_TURNS])
        covered, latest, older = (each if isinstance(each, bytes) else b"" for each in found)
        self._remember(*earlier, *(each for (each,) in _NUMBER.iter_unpack(covered)))
        self._was_empty = not earlier or self._node.limits.memory_store_bytes > 0
        if self._node.limits.memory_store_bytes:
            return  # Every start in memory counts as a loss.
        # A damaged store is already treated as rolled back.
        turns = b"" if engine.damage else latest + older
        turns = turns[: _INCARNATIONS_MAX * PROGRESS_FORMAT.size]
        self._last_turns = dict(PROGRESS_FORMAT.iter_unpack(turns))
        batch.put(Family.META, _LAST_TURNS, turns)
        batch.put(Family.META, PROGRESS, PROGRESS_FORMAT.pack(self._incarnation, 0))
        self._node.replica.progress_id = self._incarnation

    def is_revealed_by(self, hello: peer_pb2.Hello) -> bool:
        """Return whether a peer knows a run or a turn of this node that the store lacks."""
        return hello.known_incarnation not in (0, *self.incarnations) or self._lacks_turns(hello)

    def _lacks_turns(self, hello: peer_pb2.Hello) -> bool:
        last_turn = self._last_turns.get(hello.progress_incarnation)
        return last_turn is not None and last_turn < hello.progress_turn

    def on_rollback(self, hello: peer_pb2.Hello, batch: WriteBatch) -> None:
        """Stop trusting the store. The caller must add `incarnations` to `batch`, and write it."""
        replica = self._node.replica
        self.detected_turn = replica.turn
        # The batch marks the whole store as unproven. The next turn records the single partitions.
        replica.mark_unproven(replica.proofs.owned())
        mark_all_unproven(batch)
        self._node.reset_store_id(self._incarnation, batch)
        self._check_records(batch)
        self._last_turns.clear()
        batch.delete(Family.META, _LAST_TURNS)
        self._remember(hello.known_incarnation, *hello.known_earlier[:EARLIER_MAX])

    def _remember(self, *incarnations: int) -> None:
        """Add incarnations to the history, directly after the current one."""
        history = dict.fromkeys(
            (self._incarnation, *filter(None, incarnations), *self.incarnations)
        )
        self.incarnations = tuple(history)[:_INCARNATIONS_MAX]

    def _check_records(self, batch: WriteBatch) -> None:
        if not self._was_empty:
            batch.put(Family.META, UNCHECKED, b"")
            self._node.background.rollback_check.begin()


class Progress(NamedTuple):
    """The last turn that an incarnation of a peer has announced as durable, or 0."""

    incarnation: int = 0
    turn: int = 0


class PeerProgress:
    """Remembers the progress of each peer, in order to report it when the peer reconnects."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.turns: dict[int, int] = {}
        """The progress of each incarnation in `_current`. The receiver of a frame raises it
        directly, which saves a call.
        """
        self._current: dict[str, int] = {}
        """The incarnation in each peer's last accepted hello."""
        self._previous: dict[str, Progress] = {}
        self._saved: dict[str, Progress] = {}
        self.save_at = 0
        """The monotonic time at which `save` is due."""

    def load(self) -> None:
        """Load the stored progress at startup."""
        for key, data in scan_all(self._engine, Family.META, _PEER_PROGRESS, _PEER_PROGRESS_END):
            peer = key.removeprefix(_PEER_PROGRESS).decode()
            self._previous[peer] = self._saved[peer] = Progress(*PROGRESS_FORMAT.unpack(data))

    def track(self, peer: str, incarnation: int) -> None:
        """Follow the progress of an incarnation whose hello this node has accepted."""
        self._previous[peer] = latest = self.latest(peer)
        self.turns.pop(self._current.get(peer, 0), None)
        self._current[peer] = incarnation
        self.turns[incarnation] = latest.turn if latest.incarnation == incarnation else 0

    def latest(self, peer: str) -> Progress:
        """Return the progress of the peer's last incarnation that has announced any."""
        incarnation = self._current.get(peer, 0)
        if turn := self.turns.get(incarnation):
            return Progress(incarnation, turn)
        return self._previous.get(peer, Progress())

    def save(self, now: int) -> None:
        """Write the changes without a sync. If the store is stalled or full, the next call does."""
        self.save_at = now + _SAVE_INTERVAL_US
        batch, changed = WriteBatch(), {}
        for peer in self._current:
            if (progress := self.latest(peer)).turn and progress != self._saved.get(peer):
                changed[peer] = progress
                key = _PEER_PROGRESS + peer.encode()
                batch.put(Family.META, key, PROGRESS_FORMAT.pack(*progress))
        if changed:
            with suppress(StorageStalled, StorageFull):
                self._engine.write(batch)
                self._saved |= changed
