"""The checker's view of what every node stores and has stored durably, from observed writes.

It tracks each node's latest record of each key in the current incarnation, everything that was ever
durable in each slot (a replica, or its fallback nodes), and why each write is no longer live. The
rules are in tests/sim/checks/steps.py.

Invariants:
- Data counts as durable only if it was synced, or was found in the store after a start.
- A record counts as known only while the store holds exactly the observed bytes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.hints import UnreadableHint, decode_hint, hint_key
from kvnode.core.versions.context import open_context
from kvnode.core.versions.duplicates import CLIENT_BYTES, WriteIdentity, decode_replaced
from kvnode.core.versions.dvvset import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    Version,
    covers,
    covers_all,
    join,
)
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.storage.port import Reader, ReadFailure
from tests.sim.world.host import CLUSTER_KEY


class Held(NamedTuple):
    """A stored entry, both encoded and decoded."""

    data: bytes
    record: Record


_REMEMBERED = 512
"""The size of the caches of decoded records and contexts."""
_AND_ITSELF = b"\0"
"""Appended to a write id to get the next larger key, which makes an upper bound inclusive."""

Place = tuple[NodeNumber, Family, bytes]
"""One entry of one node's store."""


class Stores:
    """The contents of all nodes' stores."""

    def __init__(self) -> None:
        self.held: dict[Place, Held] = {}
        self.keys: dict[StorageKey, dict[NodeNumber, None]] = {}
        """Every key that was ever stored, with all nodes that have been its replicas."""
        self.logged: dict[tuple[StorageKey, bytes], dict[NodeNumber, None]] = {}
        """For each losing sibling, by key and write id, the nodes that have logged it durably."""
        self._durable: dict[tuple[NodeNumber, StorageKey], Context] = {}
        self._handed: dict[tuple[NodeNumber, StorageKey], Context] = {}
        """The contexts that fallback nodes have stored durably as hints, by target replica and
        key.
        """
        self._given_up: dict[tuple[NodeNumber, StorageKey], Context] = {}
        """The durable context that each former replica had when it dropped a key."""
        self._waiting: dict[NodeNumber, deque[tuple[int, Callable[[], None]]]] = {}
        """For each node, the callbacks that wait for a log position to become durable."""
        self._records: dict[tuple[StorageKey, bytes], Record] = {}
        self._contexts: dict[tuple[StorageKey, bytes], Context] = {}

    # ---- cached decoding -----------------------------------------------------------------------

    def record(self, key: StorageKey, data: bytes) -> Record:
        """Decode a record, raising DamagedRecord if it is corrupt."""
        found = self._records.get((key, data))
        if found is None:
            if len(self._records) >= _REMEMBERED:
                self._records.clear()
            found = self._records[key, data] = decode(key, data)
        return found

    def context(self, key: StorageKey, data: bytes) -> Context:
        """Decode a context that the cluster issued, raising ForgedContext if it is invalid."""
        found = self._contexts.get((key, data))
        if found is None:
            if len(self._contexts) >= _REMEMBERED:
                self._contexts.clear()
            found = self._contexts[key, data] = open_context(CLUSTER_KEY, key, data)
        return found

    # ---- observations --------------------------------------------------------------------------

    def before(
        self, node: NodeNumber, family: Family, name: bytes, engine: Reader
    ) -> Record | None:
        """Return the record that a write is about to replace, or None if it is unknown."""
        (found,) = engine.multi_get(family, (name,))
        held = self.held.get((node, family, name))
        if found is None and held is None:
            return EMPTY
        if held is None or isinstance(found, ReadFailure) or found != held.data:
            return None
        return held.record

    def note_key(self, key: StorageKey, owners: Sequence[NodeNumber]) -> None:
        """Record that a key with these replicas has been stored."""
        self.keys.setdefault(key, {}).update(dict.fromkeys(owners))

    def give_up(self, node: NodeNumber, key: StorageKey) -> None:
        """Forget a key on a node that no longer replicates it."""
        self.keep(node, Family.RECORDS, key, None)
        self._given_up[node, key] = self._durable.pop((node, key), NOTHING_SEEN)

    def keep(self, node: NodeNumber, family: Family, name: bytes, held: Held | None) -> None:
        """Record that an entry was written, or removed if `held` is None."""
        if held is None:
            self.held.pop((node, family, name), None)
        else:
            self.held[node, family, name] = held

    def empty(self, node: NodeNumber, family: Family, start: bytes, end: bytes | None) -> None:
        """Record that a range of entries was deleted."""
        for place in [place for place in self.held if place[:2] == (node, family)]:
            if start <= place[2] and (end is None or place[2] < end):
                del self.held[place]

    def when_durable(self, node: NodeNumber, position: int, act: Callable[[], None]) -> None:
        """Call `act` once a node's log is durable up to a position."""
        self._waiting.setdefault(node, deque()).append((position, act))

    def on_sync(self, node: NodeNumber, durable: int) -> None:
        """Run the callbacks that waited for a node's log to be durable up to this position."""
        waiting = self._waiting.get(node)
        while waiting and waiting[0][0] <= durable:
            waiting.popleft()[1]()

    def note_durable(self, slot: NodeNumber, key: StorageKey, seen: Context) -> None:
        """Record that a replica has stored a context durably."""
        self._durable[slot, key] = join(self._durable.get((slot, key), NOTHING_SEEN), seen)

    def note_handed(self, slot: NodeNumber, key: StorageKey, seen: Context) -> None:
        """Record that a fallback node has durably stored a context for the replica `slot`."""
        self._handed[slot, key] = join(self._handed.get((slot, key), NOTHING_SEEN), seen)

    def on_start(self, node: NodeNumber, engine: Reader) -> None:
        """Reload a starting node's entries from its store, all of which are now durable."""
        self._waiting.pop(node, None)
        self.held = {place: held for place, held in self.held.items() if place[0] != node}
        for key, owners in self.keys.items():
            if node in owners:
                self._find(node, Family.RECORDS, key, key, engine)
            for owner in owners:
                self._find(node, Family.HINTS, hint_key(owner, key), key, engine)

    def _find(
        self, node: NodeNumber, family: Family, name: bytes, key: StorageKey, engine: Reader
    ) -> None:
        (found,) = engine.multi_get(family, (name,))
        if not isinstance(found, bytes):
            return
        try:
            data = found if family is Family.RECORDS else decode_hint(found).record
            record = decode(key, data)
        except (DamagedRecord, UnreadableHint):
            return
        self.held[node, family, name] = Held(found, record)
        if family is Family.RECORDS:
            self.note_durable(node, key, record.context)
        else:
            owner = int.from_bytes(name[:4], "big")
            self.note_handed(owner, key, record.context)

    def lost_by(self, node: NodeNumber) -> list[tuple[StorageKey, Context]]:
        """Return the keys for which a node has lost durable data, with the contexts it once had."""
        lost = []
        for (slot, key), seen in self._durable.items():
            if slot != node:
                continue
            held = self.held.get((node, Family.RECORDS, key))
            if not covers_all(held.record.context if held else NOTHING_SEEN, seen):
                lost.append((key, seen))
        return lost

    def kept_by(self, node: NodeNumber) -> list[StorageKey]:
        """Return the keys that a node has ever stored durably as a replica."""
        return [key for slot, key in self._durable if slot == node]

    # ---- queries -------------------------------------------------------------------------------

    def has_durable(self, slot: NodeNumber, key: StorageKey, dots: Sequence[Dot]) -> bool:
        """Return whether a replica has ever stored one of these dots durably."""
        seen = self._durable.get((slot, key), NOTHING_SEEN)
        return any(covers(seen, dot) for dot in dots)

    def has_given_up(self, slot: NodeNumber, key: StorageKey, dots: Sequence[Dot]) -> bool:
        """Return whether a former replica had one of these dots durably when it dropped the key."""
        seen = self._given_up.get((slot, key), NOTHING_SEEN)
        return any(covers(seen, dot) for dot in dots)

    def has_handed(self, slot: NodeNumber, key: StorageKey, dots: Sequence[Dot]) -> bool:
        """Return whether a fallback for this replica has ever stored one of these dots durably."""
        seen = self._handed.get((slot, key), NOTHING_SEEN)
        return any(covers(seen, dot) for dot in dots)


class _Names:
    """An index of the versions of one key that replace one client's writes by write id.

    It evaluates kvnode.core.versions.duplicates.is_replaced_by against all versions at once.
    """

    def __init__(self) -> None:
        self.explicit: dict[bytes, dict[Dot, bytes]] = {}
        """For each explicit put, the versions that have replaced it."""
        self._ends: list[bytes] = []
        """Sorted upper bounds: every plain put with a lower write id has been replaced."""
        self._heirs: list[tuple[Dot, bytes]] = []
        """The dot and write id of the replacing version for each entry of `_ends`."""

    def note_plain(self, end: bytes, heir: tuple[Dot, bytes]) -> None:
        """Record that `heir` replaces every plain put with a write id below `end`."""
        place = bisect_right(self._ends, end)
        self._ends.insert(place, end)
        self._heirs.insert(place, heir)

    def after(self, write_id: bytes) -> dict[Dot, bytes]:
        """Return the versions that have replaced a plain put."""
        return dict(self._heirs[bisect_right(self._ends, write_id) :])


class WriteOutcomes:
    """Tracks why each write is no longer live: which write superseded it, or how it was removed."""

    REAPED, SETTLED = b"reaped", b"settled"

    def __init__(self) -> None:
        self._why: dict[bytes, dict[bytes, None]] = {}
        self.dots: dict[bytes, dict[Dot, None]] = {}
        """The dots of each write's versions, by write id."""
        self._noted: dict[StorageKey, dict[Dot, tuple[bytes, bytes]]] = {}
        """Each recorded version's write id and extension, so that repeats can be skipped."""
        self._names: dict[tuple[StorageKey, bytes], _Names] = {}
        """The index of replaced writes for each key and client."""

    def note_version(self, key: StorageKey, version: Version) -> None:
        """Record an observed version."""
        noted = self._noted.get(key)
        if noted is None:
            noted = self._noted[key] = {}
        write_id, extension = version.write_id, version.extension
        if noted.get(version.dot) == (write_id, extension):
            return
        noted[version.dot] = write_id, extension
        self.dots.setdefault(write_id, {})[version.dot] = None
        memory = decode_replaced(extension)
        heir = version.dot, write_id
        if not version.is_explicit:
            self._names_of(key, write_id).note_plain(write_id, heir)
        for name in memory.plain:
            self._names_of(key, name).note_plain(name + _AND_ITSELF, heir)
        for name in memory.explicit:
            self._names_of(key, name).explicit.setdefault(name, {})[version.dot] = write_id

    def written(self, key: StorageKey) -> set[bytes]:
        """Return the write ids of all observed versions of a key."""
        return {write_id for write_id, _ in self._noted.get(key, {}).values()}

    def _names_of(self, key: StorageKey, write_id: bytes) -> _Names:
        place = key, write_id[:CLIENT_BYTES]
        found = self._names.get(place)
        if found is None:
            found = self._names[place] = _Names()
        return found

    def ahead_of(self, key: StorageKey, write: WriteIdentity) -> dict[Dot, bytes]:
        """Return the versions that replace, by write id, a write or a later one of its client.

        The result maps dots to write ids. A node that stores one of them need not store the write.
        """
        names = self._names.get((key, write.write_id[:CLIENT_BYTES]))
        if names is None:
            return {}
        if write.is_explicit:
            return names.explicit.get(write.write_id, {})
        return names.after(write.write_id)

    def note_gone(self, write_id: bytes, why: bytes) -> None:
        """Record why a write is no longer live: another write's id, REAPED or SETTLED."""
        self._why.setdefault(write_id, {})[why] = None

    def is_gone(self, write_id: bytes) -> bool:
        """Return whether a reason is known for the write to be no longer live."""
        return write_id in self._why

    def heirs(self, write_id: bytes) -> list[bytes]:
        """Return a write's direct and indirect successors, including REAPED and SETTLED."""
        found: dict[bytes, None] = {}
        open_ = [write_id]
        while open_:
            for why in self._why.get(open_.pop(), ()):
                if why not in found:
                    found[why] = None
                    open_.append(why)
        return list(found)


def one_dot(dot: Dot) -> Context:
    """Return the context that covers only this dot."""
    return Context({}, frozenset((dot,)))
