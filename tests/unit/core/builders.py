"""Builders for the dots, versions, records and requests that the core tests use.

A dot is written as a letter and a number: `a3` is the third write of actor a (number 1). Instants
are offsets from NOW and wall-clock times are offsets from WALL_MS, so tests show only differences.
The builders contain none of the behaviour that the tests check.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import ClientGet, ClientWrite, Instant, ReplicaWrite, WriteKind
from kvnode.core.replica.replica import AppliedWrite
from kvnode.core.requests.conditional.acceptor import KeyAcceptor
from kvnode.core.requests.conditional.eligibility import Eligibility
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.ring.changes import CreateKeyspace, DropKeyspace, changed
from kvnode.core.ring.features import PeerLevels
from kvnode.core.ring.topology import Durability, Keyspace, Member, NodeId, Resolve, Topology
from kvnode.core.ring.types import Consistency, Region
from kvnode.core.versions.dvvset import Context, Dot, Record, Version, Vote
from kvnode.core.versions.hlc import Timestamp, timestamp
from kvnode.core.versions.record import encode, make_version
from kvnode.core.writes.put import Delete, Put

NOW = Instant(1_000_000_000)
WALL_MS = 1_700_000_000_000
SECOND_US = 1_000_000
CLUSTER_KEY = b"k" * 32

DEFAULT = Keyspace(name="default")
PERIODIC = Keyspace(name="periodic", durability=Durability.PERIODIC)
SIBLINGS = Keyspace(name="siblings", resolve=Resolve.SIBLINGS)
NEWEST = Keyspace(name="newest", resolve=Resolve.NEWEST)

KEY = encode_key("default", b"k")


def at(offset_us: int) -> Instant:
    return Instant(NOW + offset_us)


def stamp(offset_ms: int = 0, logical: int = 0) -> Timestamp:
    return timestamp(WALL_MS + offset_ms, logical)


def dot(name: str) -> Dot:
    return Dot(ord(name[0]) - ord("a") + 1, int(name[1:]))


def context(*names: str, single: tuple[str, ...] = ()) -> Context:
    return Context({dot(name).actor: dot(name).counter for name in names}, frozenset(dots(*single)))


def dots(*names: str) -> tuple[Dot, ...]:
    return tuple(map(dot, names))


def write_id(name: str) -> bytes:
    return name.encode().ljust(16, b"\x00")


def version(
    name: str, value: bytes | None = None, ms: int = 0, *, key: StorageKey = KEY, **more: Any
) -> Version:
    """Return a checksummed version. Its value and write id default to its name."""
    fields: dict[str, Any] = {"write_id": write_id(name)} | more
    return make_version(
        key,
        dot=dot(name),
        timestamp=stamp(ms),
        value=name.encode() if value is None else value,
        **fields,
    )


def tombstone(name: str, ms: int = 0, **more: Any) -> Version:
    return version(name, b"", ms, is_tombstone=True, **more)


def record(
    *versions: Version, seen: Context | None = None, votes: tuple[tuple[int, str], ...] = ()
) -> Record:
    """Return a record whose context is `seen`, or the smallest that covers its versions."""
    least: dict[int, int] = {}
    for each in versions:
        least[each.dot.actor] = max(each.dot.counter, least.get(each.dot.actor, 0))
    return Record(
        Context(least) if seen is None else seen,
        tuple(sorted(versions)),
        tuple(sorted(Vote(owner, dot(name)) for owner, name in votes)),
    )


def names(state: Record) -> list[str]:
    return [f"{chr(v.dot.actor + ord('a') - 1)}{v.dot.counter}" for v in state.versions]


def topology(count: int = 3, **changes: Any) -> Topology:
    keyspaces = changes.pop("keyspaces", [DEFAULT, PERIODIC, SIBLINGS, NEWEST])
    return Topology.initial(
        cluster_id=b"c" * 16,
        name="test",
        partitions=changes.pop("partitions", 16),
        members=[
            Member(id=NodeId(f"n{number}"), number=number, address=f"127.0.0.1:{7000 + number}")
            for number in range(1, count + 1)
        ],
        keyspaces=keyspaces,
    )


def regional_topology(
    replicas: Mapping[str, int] | None = None, *, spare: int = 0, **settings: Any
) -> Topology:
    """Return a topology with these replicas per region, by default three each in eu and us.

    Nodes are numbered region by region, and each region has `spare` more nodes than replicas. The
    only keyspace is `local` and resolves by `newest`, unless `settings` say otherwise.
    """
    replicas = replicas or {"eu": 3, "us": 3}
    n = sum(replicas.values())
    places = [name for name, size in replicas.items() for _ in range(size + spare)]
    settings = {"consistency": Consistency.LOCAL, "resolve": Resolve.NEWEST} | settings
    return Topology.initial(
        cluster_id=b"c" * 16,
        name="test",
        partitions=16,
        members=[
            Member(id=NodeId(f"n{i}"), number=i, address=f"127.0.0.1:{7000 + i}", region=region)
            for i, region in enumerate(places, 1)
        ],
        keyspaces=[Keyspace(name="default", n=n, r=n // 2 + 1, w=n // 2 + 1, **settings)],
        regions=[Region(*each) for each in replicas.items()],
    )


def generations_of_carts(count: int = 3, **settings: Any) -> tuple[Topology, Topology, Topology]:
    """Return three epochs in which the keyspace `carts` is created, dropped and created again."""
    made = changed(topology(count), [CreateKeyspace("carts", settings)], b"made")
    dropped = changed(made, [DropKeyspace("carts")], b"dropped")
    return made, dropped, changed(dropped, [CreateKeyspace("carts", settings)], b"again")


def cart(of: Topology, name: bytes = b"k") -> StorageKey:
    """Return a key in the given topology's generation of the keyspace `carts`."""
    found = of.keyspace("carts")
    assert found is not None
    return encode_key("carts", name, generation=found.generation)


def get(**changes: Any) -> ClientGet:
    request = ClientGet(
        id=7,
        key=KEY,
        keyspace=DEFAULT,
        r=2,
        deadline_us=at(5 * SECOND_US),
        seen=Context({}),
        watermark=b"",
        explain=False,
    )
    return request._replace(**changes)


def put(
    name: str = "put",
    value: bytes = b"v",
    ms: int = 0,
    *,
    expires_ms: int = 0,
    is_explicit: bool = False,
    is_delete: bool = False,
    **changes: Any,
) -> ClientWrite:
    """Return a put or a delete whose write id is derived from its name."""
    request = ClientWrite(
        id=8,
        key=KEY,
        keyspace=DEFAULT,
        w=2,
        deadline_us=at(5 * SECOND_US),
        seen=Context({}),
        write_id=write_id(name),
        timestamp=stamp(ms),
        operation=Delete(is_explicit) if is_delete else Put(value, expires_ms, is_explicit),
    )
    return request._replace(**changes)


class Written(NamedTuple):
    """An applied write with its record decoded."""

    record: Record
    version: Version
    encoded: bytes
    at: int


def decoded(applied: AppliedWrite, key: StorageKey = KEY) -> Written:
    return Written(*applied.decoded(key)[:2], applied.encoded, applied.index_of_version)


def replica_write(state: Record, written: str | None = None, **changes: Any) -> ReplicaWrite:
    """Return a replica write of the version `written`, or a repair if it is None."""
    kind = WriteKind.REPAIR if written is None else WriteKind.WRITE
    index = 0 if written is None else [each.dot for each in state.versions].index(dot(written))
    message = ReplicaWrite(3, KEY, encode(KEY, state), at(SECOND_US), kind, index)
    return message._replace(**changes)


def owned_by(cluster: Topology, number: int, *, is_owner: bool) -> StorageKey:
    """Return a key in `default` that the node replicates or not, depending on `is_owner`."""
    bits = cluster.partition_bits
    for count in range(1_000):
        key = encode_key("default", b"%d" % count)
        owners = cluster.owner_numbers[int.from_bytes(key[:8], "big") >> (64 - bits)][:3]
        if (number in owners) is is_owner:
            return key
    raise AssertionError("no such key")


Stored = Mapping[StorageKey, bytes | None]


def coordinator_of(replica, fallback, limits, **arguments: Any) -> Coordinator:
    """Return a coordinator for tests of plain reads and writes."""
    acceptor = KeyAcceptor(replica, Eligibility(replica, lambda: False, list))
    arguments |= {"enable_conditional": lambda _: ""}
    arguments["levels"] = PeerLevels(replica.number, lambda: replica.topology)
    return Coordinator(replica, fallback, limits, acceptor=acceptor, **arguments)
