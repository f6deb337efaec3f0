"""One node core on an in-memory disk: the smallest runtime that can drive `Node.apply`.

The node is loaded by the code that starts a real node, so a restart keeps exactly what was synced.
`tests.support.core.cluster` connects several hosts. Tests of a single node use one directly.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import Event, Instant
from kvnode.core.node import Turn
from kvnode.core.replica.conflict_log import ConflictLogEntry, decode_entry
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Topology
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobFailures
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.record import decode
from kvnode.lifecycle.startup import StartOptions, start_incarnation
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.runtime.topology_codec import encode_topology
from kvnode.storage.port import ReadFailure
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.fakes.spaces import Space
from tests.unit.core.builders import CLUSTER_KEY, KEY, NOW, WALL_MS

LIMITS = Limits()


class _NoCleanStop:
    def take_clean_stop(self) -> bool:
        return False


class Host:
    """A node and its store. The store outlives the node's process."""

    def __init__(
        self,
        number: int,
        topology: Topology,
        limits: Limits = LIMITS,
        *,
        actor: int = 1,
        job_failures: JobFailures | None = None,
    ) -> None:
        self.number = number
        self.limits = limits
        self.engine = FaultyEngine()
        self._job_failures = job_failures or {}
        self.start(topology, actor)

    def start(self, topology: Topology, actor: int) -> None:
        """Start a new process on the store. A topology in the store overrides `topology`."""
        options = StartOptions(
            node_id=topology.by_number(self.number).id,
            incarnation=actor,
            limits=self.limits,
            cluster_key=CLUSTER_KEY,
            boot=b"boot",
            place="memory",
            job_failures=self._job_failures,
        )
        self.node = start_incarnation(
            self.engine, _NoCleanStop(), options, born=topology, wall_ms=lambda: WALL_MS
        ).node
        self.replica, self.background = self.node.replica, self.node.background

    def turn(self, *events: Event, now: Instant = NOW, wall_ms: int = WALL_MS) -> Turn:
        """Fetch what the events need, apply them, and write the batch without syncing it."""
        needs, unreadable = self.node.plan(events), set()
        turn = self.node.apply(
            events,
            self._fetch(Family.RECORDS, needs.records, unreadable),
            hints=self._fetch(Family.HINTS, needs.hints, unreadable),
            tombstones=self._fetch(Family.TOMBSTONES, needs.tombstones, unreadable),
            unreadable=unreadable,
            now=now,
            wall_ms=wall_ms,
        )
        if turn.batch:
            self.engine.write(turn.batch)
        return turn

    def run(self, *events: Event, now: Instant = NOW, wall_ms: int = WALL_MS) -> list[Turn]:
        """Run a turn, and further ones until all tasks wait for time to pass or for other nodes."""
        turns = [self.turn(*events, now=now, wall_ms=wall_ms)]
        while resumes := turns[-1].out.resumes:
            turns.append(self.turn(*resumes, now=now, wall_ms=wall_ms))
        return turns

    def save_topology(self, topology: Topology) -> None:
        """Make a topology durable, as the runtime does before the node uses it."""
        batch = WriteBatch()
        batch.put(Family.META, TOPOLOGY, encode_topology(topology).SerializeToString())
        self.engine.write(batch)
        self.engine.flush()

    @contextmanager
    def editing(self, *keys: StorageKey, wall_ms: int = WALL_MS) -> Iterator[Replica]:
        """Let a test call the replica directly for these keys, and store the changes durably."""
        unreadable = set()
        self.replica.begin(self._fetch(Family.RECORDS, keys, unreadable), unreadable, wall_ms)
        yield self.replica
        self.engine.write(self.replica.end())
        self.engine.flush()

    def stored(self, family: Family = Family.RECORDS) -> Space:
        """Return the contents of a column family, sorted by key."""
        return self.engine.spaces.families[family]

    def contents(self) -> dict[tuple[Family, bytes], bytes]:
        """Return a copy of the whole store."""
        return {(each, key): data for each in Family for key, data in self.stored(each).items()}

    def damage(self, key: StorageKey = KEY) -> None:
        """Corrupt the last byte of a stored record."""
        self.stored()[key] = self.stored()[key][:-1] + b"?"

    def record(self, key: StorageKey = KEY) -> Record:
        """Return the stored record of a key, or the empty record."""
        data = self.stored().get(key)
        return decode(key, data) if data else EMPTY

    def conflict_log(self) -> list[ConflictLogEntry]:
        """Return the stored entries of the conflict log."""
        return [decode_entry(*pair) for pair in self.stored(Family.CONFLICT_LOG).items()]

    def _fetch(self, family, keys, unreadable):
        fetched = {}
        for key, found in zip(keys, self.engine.spaces.multi_get(family, keys), strict=True):
            if isinstance(found, ReadFailure):
                unreadable.add(key)
            else:
                fetched[key] = found
        return fetched
