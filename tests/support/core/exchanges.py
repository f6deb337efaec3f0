"""Functions that make replicas of the in-memory cluster differ, and run anti-entropy on them."""

from __future__ import annotations

from collections import Counter

from kvnode.core.jobs.antientropy.responder import PeerClocks
from kvnode.core.keys import Partition, StorageKey, encode_key, partition_of_key
from kvnode.core.messages.background import BackgroundRequests
from kvnode.core.messages.events import NodeNumber, Outbox
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.versions.dvvset import EMPTY, Context, Record
from kvnode.core.versions.record import encode
from tests.support.core.cluster import Cluster
from tests.support.core.host import Host
from tests.support.core.topologies import born
from tests.unit.core.builders import record, version

BITS = 1
SWEEP_S = 10.0
"""The default interval between two rounds of exchanges."""
JOBS = (JobName.ANTI_ENTROPY, JobName.CLEANUP)


def three_owners(*keyspaces: Keyspace, nodes: int = 3, bits: int = BITS) -> Topology:
    """Return a topology that has three nodes and two partitions by default."""
    return born(nodes, *keyspaces, partitions=1 << bits)


def unlinked(
    topology: Topology | None = None, limits: Limits | None = None, *, jobs=JOBS
) -> Cluster:
    """Return a cluster without links, in which only anti-entropy repairs records."""
    return Cluster(topology or three_owners(), limits or Limits(), jobs=jobs, is_connected=False)


def run(cluster: Cluster, seconds: float) -> None:
    """Let the background services notice what the test has changed directly, and advance time."""
    for number, host in cluster.hosts.items():
        host.node.runner.wake()
        cluster.turn(number)
    cluster.advance(seconds)


def answer_requests(host: Host, sender: int, *requests) -> Outbox:
    """Hand requests to a node in one turn, and return the messages of that turn and of the turns
    in which its tasks continue.
    """
    sent, events = Outbox(), [BackgroundRequests(sender, requests)]
    while events:
        out = host.turn(*events).out
        for is_held, messages in ((False, out.peers), (True, out.held_peers)):
            for message in messages.get(sender, ()):
                sent.send(sender, message, durable=is_held)
        events = out.resumes
    return sent


def traffic(cluster: Cluster) -> Counter[str]:
    """Count the messages between different nodes by their type, except those of a rejoin."""
    names = (type(one.message).__name__ for one in cluster.sent if one.sender != one.receiver)
    return Counter(name for name in names if name not in ("ContactRequest", "ContactReport"))


def peer_clocks(host: Host) -> dict[tuple[NodeNumber, Partition], PeerClocks]:
    """Return the node clocks that a node has received from its peers."""
    return host.background.reaper.proof._reports


def keys_of(partition: int, count: int, keyspace: str = "default") -> list[StorageKey]:
    """Return keys of a partition, in order."""
    every = (encode_key(keyspace, b"%d" % each) for each in range(8 * count + 64))
    return sorted([key for key in every if partition_of_key(key, BITS) == partition][:count])


def of(key: StorageKey, *names: str, seen: Context | None = None) -> Record:
    """Return a record with the named versions."""
    return record(*(version(name, key=key) for name in names), seen=seen)


def plant(host: Host, key: StorageKey, state: Record) -> None:
    """Store a record and add its dots to the node clock, as if it had been written here."""
    for each in state.versions:
        host.replica.node_clock.add(partition_of_key(key, BITS), each.dot)
    overwrite(host, key, state)


def overwrite(host: Host, key: StorageKey, state: Record) -> None:
    """Store a record, or remove the key if the record has no versions."""
    old, new = host.stored().pop(key, None), encode(key, state) if state.versions else None
    host.replica.trees.note(key, old, new)
    if new is not None:
        host.stored()[key] = new


def lose(host: Host, partition: int) -> None:
    """Discard all records of a partition, and mark it unproven."""
    for key in [key for key in host.stored() if partition_of_key(key, BITS) == partition]:
        overwrite(host, key, EMPTY)
    host.replica.mark_unproven([Partition(partition)])


def fill(keys: list[StorageKey], *hosts: Host) -> None:
    """Store the same version of each key on the given nodes, with a distinct dot per key."""
    for at, key in enumerate(keys):
        for host in hosts:
            plant(host, key, of(key, f"a{at + 1}"))


def assert_equal(*hosts: Host) -> None:
    first, *others = hosts
    for other in others:
        assert other.stored().keys() == first.stored().keys()
        assert all(other.record(key) == first.record(key) for key in first.stored())
        for partition in map(Partition, range(2)):
            assert other.replica.trees.root(partition, 1) == first.replica.trees.root(partition, 1)
            assert other.replica.node_clock.report(partition) == first.replica.node_clock.report(
                partition
            )
