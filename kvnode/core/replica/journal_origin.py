"""Decides a journal's id, which shows consumers whether the member has had an earlier journal.

A cursor reads a new member's journal from position 0 of the id 0, and takes any other id for a
loss. The journal's id is normally the store id. However, a new member can take a store id merely as
a precaution for Paxos (kvnode.runtime.peers.topology_installer). Its journal then keeps the id 0.

Only the peers can know that such a member had an earlier store. If that store may have acknowledged
writes, the journal is therefore served only once all of them have been met.

    key in Family.META: "journal/origin"
    value: u64 store id | u32 witnesses (little-endian)

The value counts only while the store has that id.
"""

from __future__ import annotations

import struct
from collections.abc import Container

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.replica.journal_format import JOURNAL
from kvnode.core.ring.topology import Topology

ORIGIN = JOURNAL + b"origin"
_VALUE = struct.Struct("<QI")


class JournalOrigin:
    """The id of this node's journal, and whether a peer may still disprove it."""

    __slots__ = ("_witnesses", "is_confirmed", "journal_id")

    def __init__(self, store_id: int = 0, stored: bytes | None = None) -> None:
        """Start from the store's id, and from the stored value of ORIGIN if there is one."""
        self.journal_id = store_id
        self._witnesses = 0
        """The members with lower numbers than this may remember an earlier store."""
        if stored is not None and (value := _VALUE.unpack(stored))[0] == store_id:
            self.journal_id, self._witnesses = 0, value[1]
        self.is_confirmed = not self._witnesses

    def on_first(self, store_id: int, witnesses: int, batch: WriteBatch) -> None:
        """Record that this store is the member's first, unless one of the members with a lower
        number than `witnesses` remembers another.
        """
        self.journal_id, self._witnesses, self.is_confirmed = 0, witnesses, not witnesses
        if store_id or witnesses:
            batch.put(Family.META, ORIGIN, _VALUE.pack(store_id, witnesses))

    def on_lost(self, store_id: int, batch: WriteBatch) -> None:
        """Take the store's new id, because entries may be lost."""
        self.journal_id, self._witnesses, self.is_confirmed = store_id, 0, True
        batch.delete(Family.META, ORIGIN)

    def on_met(self, topology: Topology, met: Container[str]) -> None:
        """Note the ids of the members that know of no earlier store, including this one."""
        self.is_confirmed = all(
            member.id in met for member in topology.members if member.number < self._witnesses
        )
