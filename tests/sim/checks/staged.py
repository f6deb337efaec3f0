"""A correct cluster whose checker is fed made-up events, for testing the checker itself.

Unlike mutants (tests/sim/mutants.py), this patches nothing in the store's code.
"""

from __future__ import annotations

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import (
    ClientGet,
    ClientWrite,
    GetResult,
    Instant,
    PutResult,
)
from kvnode.core.replica.hints import Hint, encode_hint, hint_key
from kvnode.core.ring.topology import Keyspace, Resolve
from kvnode.core.versions.context import sign_context
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context, Dot, Record
from kvnode.core.versions.record import encode
from kvnode.core.writes.put import Put
from tests.sim.checks.checker import OK, Read, Write
from tests.sim.world.cluster import CLUSTER_KEY, Cluster
from tests.unit.core.builders import record, stamp, tombstone, version, write_id

STRICT = Keyspace(name="default", sloppy=False)
SLOPPY = Keyspace(name="default")
SIBLINGS = Keyspace(name="default", sloppy=False, resolve=Resolve.SIBLINGS)
NAME = encode_key("default", b"k")


class World:
    """A correct cluster, with methods that feed made-up events to its checker."""

    def __init__(self, seed: int, keyspace: Keyspace = STRICT) -> None:
        self.cluster = Cluster(seed, keyspace=keyspace)
        self.cluster.run(2_000_000)
        self.watch = self.cluster.watch
        self.owners = self.cluster.owners(NAME)
        self._requests = 0

    def stores(self, node: int, *changes: tuple[Family, bytes, bytes | None]) -> None:
        """Write and sync changes on a node's disk."""
        batch = WriteBatch()
        for family, name, data in changes:
            if data is None:
                batch.delete(family, name)
            else:
                batch.put(family, name, data)
        disk = self.cluster.hosts[node].disk
        self.watch.on_write(node, disk, batch)
        disk.write(batch)
        disk.flush()

    def holds(self, node: int, state: Record | None) -> None:
        """Store a record on a replica, or remove its record if `state` is None."""
        data = None if state is None else encode(NAME, state)
        self.stores(node, (Family.RECORDS, NAME, data))

    def hints(self, node: int, owner: int, state: Record | None) -> None:
        """Store a hint for a replica on a fallback node, or delete it if `state` is None."""
        value = None if state is None else encode_hint(Hint(0, 2, encode(NAME, state)))
        self.stores(node, (Family.HINTS, hint_key(owner, NAME), value))

    def writes(
        self,
        name: str,
        *,
        deletes: bool = False,
        seen: Context = NOTHING_SEEN,
        is_explicit: bool = False,
        ms: int = 0,
        expires_ms: int = 0,
        lasts_us: int = 1_000,
        outcome: str = OK,
        at: tuple[int, ...] | None = None,
        client: int | None = None,
    ) -> Write:
        """Simulate a client write of the named version (see `builders.version`).

        The version is stored on the replicas `at` (default: all), and the caller receives
        `outcome`.
        """
        now_us = self.cluster.now_us
        value = None if deletes else name.encode()
        write = Write(NAME, value, is_explicit, seen, now_us, [write_id(name)], [stamp(ms)])
        write.client = client
        self.watch.began(write)
        made = (tombstone if deletes else version)(
            name, ms=ms, key=NAME, is_explicit=is_explicit, expires_ms=expires_ms
        )
        for node in self.owners if at is None else at:
            self.holds(node, record(made, seen=_over(seen, made.dot)))
        self.cluster.run(lasts_us)
        write.outcome, write.ended_us = outcome, self.cluster.now_us
        write.acked_dot = made.dot
        self.watch.ended(write)
        self.cluster.run(1_000)
        return write

    def reads(
        self,
        value: bytes | None,
        *,
        seen: Context,
        siblings: tuple[bytes | None, ...] = (),
        client: int | None = None,
    ) -> None:
        """Simulate a client read that returns this value and context."""
        read = Read(NAME, self.cluster.now_us, OK, value, seen, frozenset((value, *siblings)))
        read.client = client
        self.watch.began(read)
        self.cluster.run(1_000)
        self.watch.ended(read)

    def is_acknowledged(self, name: str, seen: Context, *, by: tuple[int, ...] = ()) -> None:
        """Simulate an `ok` for the named write, acknowledged `by` (default: two replicas)."""
        self._requests += 1
        put = ClientWrite(
            self._requests, NAME, STRICT, 2, Instant(1 << 60), NOTHING_SEEN,
            write_id(name), stamp(), Put(name.encode()),
        )  # fmt: skip
        sealed = sign_context(CLUSTER_KEY, NAME, seen)
        self.watch.on_request(self.owners[0], 1, put)
        acked = by or self.owners[:2]
        self.watch.on_answer(self.owners[0], 1, PutResult(put.id, sealed, acked, 0))

    def is_shown(self, value: bytes, seen: Context) -> None:
        """Simulate a node returning a value to a client."""
        self._requests += 1
        get = ClientGet(self._requests, NAME, STRICT, 2, Instant(1 << 60), NOTHING_SEEN, b"", False)
        sealed = sign_context(CLUSTER_KEY, NAME, seen)
        self.watch.on_request(self.owners[0], 1, get)
        self.watch.on_answer(self.owners[0], 1, GetResult(get.id, value, sealed, 0, 0, None))


def _over(seen: Context, dot: Dot) -> Context:
    vector = dict(seen.vector)
    vector[dot.actor] = max(dot.counter, vector.get(dot.actor, 0))
    return Context(vector, seen.dots)


def ctx(*dots: str) -> Context:
    """Return the context up to these dots."""
    return record(*(version(name, key=NAME) for name in dots)).context


def raise_floors(world: World, name: str, *, at: tuple[int, ...] | None = None) -> None:
    for node in world.owners if at is None else at:
        incarnation = world.cluster.hosts[node].incarnation
        assert incarnation is not None
        partition = incarnation.replica.trees.partition_of(NAME)
        incarnation.replica.node_clock.add(partition, version(name, key=NAME).dot)


def holds_unseen(world: World, *states: Record) -> None:
    """Write one of these records to each replica's disk without notifying the checker."""
    world.writes("a1", at=())
    for node, state in zip(world.owners, states, strict=False):
        batch = WriteBatch()
        batch.put(Family.RECORDS, NAME, encode(NAME, state))
        world.cluster.hosts[node].disk.write(batch)


def neighbour(cluster: Cluster) -> StorageKey:
    """Return another key of the same partition."""
    bits = 64 - cluster.topology.partition_bits
    names = (encode_key("default", b"%d" % number) for number in range(1_000))
    place = int.from_bytes(NAME[:8], "big") >> bits
    return next(name for name in names if int.from_bytes(name[:8], "big") >> bits == place)
