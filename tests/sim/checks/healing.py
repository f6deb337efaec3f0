"""The final phase of a simulation: with all faults ended, the cluster must converge.

This module waits until hints are delivered, replicas are equal and tombstones are reaped. It then
reads every key twice from all replicas, and checks every invariant. Anything that is still wrong
after the timeout counts as a violation. The caller must end its own faults first.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from kvnode.core.base.batch import Family
from kvnode.core.jobs.integrity.damaged import Integrity
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import NodeNumber
from tests.sim.checks.history import OK, Read
from tests.sim.checks.invariants import (
    awaits_node_clock,
    busy,
    check_full,
    differences,
    first_unequal,
    miscounts,
    misplaced,
    remains,
)
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key

_SECOND_US = 1_000_000
_STEP_US = 200_000
"""The polling interval."""
_LATEST_US = 12 * _SECOND_US
"""The time by which everything that was in flight when the faults ended has completed."""
_WAIT_US = 120 * _SECOND_US
"""The time within which healed nodes must deliver hints, converge and reap."""
_REAP_US = 25 * _SECOND_US
_EXPIRY_US = 200 * _SECOND_US
"""The time by which every value that a plan gave a TTL has expired and been reaped."""
READERS = 90
"""The first number of the clients that perform the final reads."""


def end_well(world: Cluster, keys: Iterable[tuple[str, bytes]]) -> Client:
    """Wait until a healed cluster converges, read all keys, and check every invariant.

    `keys` are (keyspace, key) pairs. Returns a client that has read all of them.
    """
    # These clients have the default bounds, so their sessions remember every read.
    readers = [Client(world, READERS + number) for number in range(2)]
    let_end(world, lambda: not world.watch.is_awaiting and not busy(world))
    let_data_arrive(world)
    world.watch.healed_us = world.now_us
    for _ in range(2):  # replicas reap independently, at different times
        wait_until(world, lambda: describe_differences(world, world.hosts), "8-owners-equal")
        if not _graves(world) or 1_000 * world.limits.max_skew_ms > _REAP_US:
            break
        _let_graves_go(world, _REAP_US)
    wait_until(world, lambda: describe_differences(world, world.hosts), "8-owners-equal")
    for keyspace, key in keys:
        read_in_full(world, readers, keyspace, key)
    _let_repairs_end(world)
    # These reads, or the scrub, may have found a damaged record and so discarded a node clock.
    end_us = world.now_us + _timeout_us(world)
    while awaits_node_clock(world) and world.now_us < end_us:
        world.run(_STEP_US)
        _let_repairs_end(world)
    # An exchange may have begun meanwhile, so wait until the nodes are idle and equal together.
    wait_until(
        world, lambda: busy(world) or describe_differences(world, world.hosts), "8-nothing-waits"
    )
    check_full(world)
    return readers[0]


def let_data_arrive(world: Cluster) -> None:
    """Run until all hints are delivered and all rebalancing is over."""
    wait_until(world, lambda: _describe_hints(world), "8-nothing-waits")
    wait_until(world, lambda: _describe_regions(world), "8-nothing-waits")
    wait_until(world, lambda: misplaced(world), "10-only-owners-hold")


def _describe_regions(world: Cluster) -> str:
    """Describe the regions that are still joining or leaving, or return "" if there is none."""
    changing = [each for each in world.topology.regions if each.state != "joined"]
    return ", ".join(f"region {each.name} is {each.state}" for each in changing)


def _let_repairs_end(world: Cluster) -> None:
    """Run until the nodes are idle, their counts are right and the replicas are equal."""
    for link in world.network.links.values():
        link.distance_us = 0  # On slow links, some periodic exchange is in flight at any instant.
    wait_until(world, lambda: miscounts(world), "9-counts-are-true")
    wait_until(world, lambda: busy(world), "8-nothing-waits")
    wait_until(world, lambda: remains(world), "10-only-owners-hold")
    # Values may have expired meanwhile, and replicas reap them at different times.
    wait_until(world, lambda: describe_differences(world, world.hosts), "8-owners-equal")


def _timeout_us(world: Cluster) -> int:
    """Return how long a healed cluster may take to reach any one condition."""
    return _WAIT_US + 5 * 1_000 * world.limits.exchange_interval_ms


def let_end(world: Cluster, is_over: Callable[[], bool]) -> None:
    """Run until the operations in flight have completed and delayed frames have arrived."""
    end_us = world.now_us + _LATEST_US
    while world.now_us < end_us and not is_over():
        world.run(_STEP_US)
    world.run(_SECOND_US)


def wait_until(
    world: Cluster, describe: Callable[[], str], name: str, among: Collection[int] = ()
) -> None:
    """Run until `describe` returns an empty string, or report a violation of invariant `name`.

    The report has the event log of the first key that differs `among` these nodes (default: all).
    """
    end_us = world.now_us + _timeout_us(world)
    while message := describe():
        if world.now_us >= end_us:
            key = first_unequal(world, among or world.hosts)
            world.watch.fail(name, key, f"for long {message}")
        world.run(_STEP_US)


def describe_differences(world: Cluster, nodes: Collection[int]) -> str:
    """Describe the first difference between these nodes, or return "" if they are equal."""
    return next(differences(world, nodes), "")


def read_in_full(world: Cluster, readers: list[Client], keyspace: str, key: bytes) -> None:
    """Read a key twice from all replicas; the results must agree and the second repair nothing."""
    name = storage_key(keyspace, key)
    is_open = any(
        h.incarnation and h.incarnation.replica.conflicts.open for h in world.hosts.values()
    )
    repaired = _read_twice(world, readers, keyspace, key)
    if repaired and is_open:  # replicas may have pruned losing siblings between the reads
        repaired = _read_twice(world, readers, keyspace, key)
    if repaired and _graves(world):
        # Replicas reap expired values at different times, so they can differ with no data missing.
        _let_graves_go(world, _EXPIRY_US)
        repaired = _read_twice(world, readers, keyspace, key)
    if repaired:
        message = f"{repaired} were mended again"
        world.fail(name, f"a key that was read in full: {message}", name="8-no-repairs-left")


def _read_twice(
    world: Cluster, readers: list[Client], keyspace: str, key: bytes
) -> tuple[NodeNumber, ...]:
    """Read a key twice from all replicas, and return the nodes that the second read repaired."""
    name, began_ms = storage_key(keyspace, key), world.wall_ms
    first, second = (read_from_all(world, reader, keyspace, key) for reader in readers)
    if first.outcome != OK or second.outcome != OK:
        world.fail(name, "a healed cluster gives no answer", name="8-healed-serves")
    if first.value != second.value and not _has_expired(world, name, began_ms):
        message = f"{first.value!r}, then {second.value!r}, with no write between"
        world.fail(name, f"two full reads differ: {message}", name="7-full-reads-agree")
    return second.repaired


def _has_expired(world: Cluster, name: StorageKey, since_ms: int) -> bool:
    """Return whether any stored version of a key has expired since `since_ms`."""
    held = [world.watch.stores.held.get((node, Family.RECORDS, name)) for node in world.hosts]
    versions = [version for each in held if each is not None for version in each.record.versions]
    lead_ms = world.limits.max_skew_ms
    return any(since_ms <= one.expires_ms <= world.wall_ms + lead_ms for one in versions)


def read_from_all(world: Cluster, reader: Client, keyspace: str, key: bytes) -> Read:
    """Read a key with r = n.

    That fails while a replica's record is damaged, so in that case wait for the repair and retry.
    """
    n = world.keyspace_of(storage_key(keyspace, key)).n
    recovered = sum(each.recovered for each in _recoveries(world))
    level = "global" if world.born.regions else ""
    read = reader.get(key, keyspace=keyspace, r=n, consistency=level, explain=True)
    found = sum(len(each.damaged) + each.recovered for each in _recoveries(world))
    if read.outcome != OK and found > recovered:
        wait_until(world, lambda: _describe_damage(world), "8-nothing-waits")
        read = reader.get(key, keyspace=keyspace, r=n, consistency=level, explain=True)
    return read


def _recoveries(world: Cluster) -> list[Integrity]:
    """Return each running node's component that recovers damaged records."""
    incarnations = [host.incarnation for host in world.hosts.values()]
    return [incarnation.integrity for incarnation in incarnations if incarnation is not None]


def _describe_damage(world: Cluster) -> str:
    """Describe the nodes that have damaged records to recover, or return "" if none has."""
    incarnations = {number: host.incarnation for number, host in world.hosts.items()}
    damaged = {
        n: len(incarnation.integrity.damaged)
        for n, incarnation in incarnations.items()
        if incarnation is not None
    }
    return ", ".join(f"node {n} lacks {count} records" for n, count in damaged.items() if count)


def _describe_hints(world: Cluster) -> str:
    """Describe the nodes that have pending hints, or return "" if none has."""
    incarnations = {number: host.incarnation for number, host in world.hosts.items()}
    waiting = {
        n: incarnation.hints.pending
        for n, incarnation in incarnations.items()
        if incarnation is not None
    }
    return ", ".join(f"node {n} keeps {count} hints" for n, count in waiting.items() if count)


def _let_graves_go(world: Cluster, within_us: int) -> None:
    end_us = world.now_us + within_us
    while _graves(world) and world.now_us < end_us:
        world.run(_STEP_US)


def _graves(world: Cluster) -> bool:
    hosts = world.hosts.values()
    return any(host.engine.scan(Family.TOMBSTONES, b"", None, 1) for host in hosts)
