"""Invariants of a whole cluster, checked at the end of each phase.

- After any phase: 7-order-of-repair, 4-floor-is-honest, 9-within-bounds.
- For the healthy core, after the liveness phase: 8-core-is-equal.
- After healing: 1-acknowledged-kept, 2-deleted-stays-deleted, 8-owners-equal, 8-trees-are-true,
  8-nothing-waits, 9-counts-are-true, 10-only-owners-hold.

These checks do not affect the simulation. Checking that a second read of each key returns the same
result and repairs nothing does affect it, so tests/sim/checks/healing.py does that before it calls
`check_full`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from itertools import combinations, filterfalse, islice, permutations
from typing import TYPE_CHECKING

from kvnode.core.base.batch import Family
from kvnode.core.keys import Partition, StorageKey, decode_key, keyspace_of
from kvnode.core.messages.events import Instant, NodeNumber, ReplicaWrite, WriteKind
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Topology
from kvnode.core.versions.dvvset import (
    EMPTY,
    NOTHING_SEEN,
    Dot,
    Record,
    Version,
    covers,
    is_same_state,
)
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import DamagedRecord, Encoded, decode, encode
from kvnode.core.versions.resolve import decide
from kvnode.storage.port import StorageDamaged
from tests.sim.checks.checker import KEY_IN, cores
from tests.sim.checks.excuses import ALL, Excuse, Finding, Granted
from tests.sim.checks.history import Write, is_seen_by
from tests.sim.checks.stores import WriteOutcomes, one_dot
from tests.sim.checks.story import Broken, brief_record, brief_value, brief_version
from tests.sim.checks.turns import check_queues

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

_ORDERS = 24
"""The number of repair orders tried per key, which covers all orders of up to four replicas."""
_AT = Instant(0)
"""The time passed to these trial repairs."""


def check_phase(cluster: Cluster) -> None:
    """Check the invariants that hold at every instant, for all keys."""
    check_bounds(cluster)
    for key in cluster.watch.all_keys():
        states = [state for _, state in states_of(cluster, key)]
        if len(states) > 1 and any(state != states[0] for state in states):
            _check_orders(cluster, key, states)
        _check_floors(cluster, key)


def check_core(cluster: Cluster, nodes: Collection[NodeNumber]) -> None:
    """Check that the replicas among these nodes hold the same data in every partition."""
    for message in differences(cluster, nodes):
        cluster.watch.fail("8-core-is-equal", first_unequal(cluster, nodes), message)


def check_full(cluster: Cluster) -> None:
    """Check all invariants of a cluster whose nodes have been healthy long enough to converge."""
    for message in differences(cluster, cluster.hosts):
        cluster.watch.fail("8-owners-equal", first_unequal(cluster, cluster.hosts), message)
    check_phase(cluster)
    for key in cluster.watch.all_keys():
        check_kept(cluster, key)
    for host in cluster.hosts.values():
        _named(cluster, "8-trees-are-true", host.check_trees)
    if message := busy(cluster):
        raise Broken("8-nothing-waits", f"seed {cluster.seed}: {message}")
    if message := miscounts(cluster):
        raise Broken("9-counts-are-true", f"seed {cluster.seed}: {message}")
    if message := remains(cluster) or misplaced(cluster):
        raise Broken("10-only-owners-hold", f"seed {cluster.seed}: {message}")


def differences(cluster: Cluster, nodes: Collection[NodeNumber]) -> Iterator[str]:
    """Yield a description of each differing partition and each dead or unproven node."""
    for partition, row in enumerate(cluster.topology.owner_numbers):
        place = Partition(partition)
        for (at, a), (beside, b) in combinations(enumerate(row), 2):
            least_n = max(at, beside) + 1
            if a not in nodes or b not in nodes:
                continue
            here, there = cluster.hosts[a].incarnation, cluster.hosts[b].incarnation
            if here is None or there is None:
                yield f"node {a if here is None else b} is dead"
                return
            trees = here.replica.trees, there.replica.trees
            if trees[0].root(place, least_n) != trees[1].root(place, least_n):
                yield f"nodes {a} and {b} differ in partition {partition}"
    for number in nodes if len(nodes) == len(cluster.hosts) else ():
        incarnation = cluster.hosts[number].incarnation
        if incarnation is None or not incarnation.replica.is_proven:
            yield f"node {number} is dead or in doubt"


def first_unequal(cluster: Cluster, nodes: Collection[NodeNumber]) -> StorageKey | None:
    """Return the first key whose replicas among these nodes differ, or None."""
    for key in filterfalse(cluster.is_dropped, cluster.watch.stores.keys):
        held = {core for node, core in cores(cluster, key).items() if node in nodes}
        if len(held) > 1:
            return key
    return None


def miscounts(cluster: Cluster) -> str:
    """Describe a node whose conflict counts are wrong, or return "" if there is none.

    When a damaged record is replaced, the node cannot know whether it had an open conflict. The
    count may then be wrong until conflict resolution's periodic recount.
    """
    for host in cluster.hosts.values():
        if host.incarnation is None:
            continue
        counted = host.incarnation.replica.conflicts
        try:
            host.read_records()
            fresh = host.conflict_log()
        except StorageDamaged as exc:  # any reader would find this and trigger a rebuild
            host.fail(exc)
            return f"node {host.number} is rebuilt"
        here = (counted.open, counted.entries, counted.bytes)
        there = (fresh.open, fresh.entries, fresh.bytes)
        if here != there:
            message = f"counts (open, entries, bytes) {here} of conflicts, there are {there}"
            return f"node {host.number} {message}"
    return ""


def remains(cluster: Cluster) -> str:
    """Describe a node that still stores data of a dropped keyspace, or return ""."""
    newest = cluster.epochs[max(cluster.epochs)] if cluster.epochs else cluster.topology
    gone = {each.stored for each in newest.dropped if newest.stored(each.stored) is None}
    has_flushes = any(each.flushed for each in (*newest.keyspaces, *newest.dropped))
    for topology in cluster.epochs.values() if has_flushes else ():
        gone |= {each.stored for each in topology.keyspaces if newest.stored(each.stored) is None}
    for host in cluster.hosts.values() if gone else ():
        for family, key_in in KEY_IN.items():
            for name in host.engine.spaces.families[family]:  # also what cannot be read
                if keyspace_of(key := key_in(name)) in gone:
                    return f"node {host.number} holds {decode_key(key)} in {family.name}"
    return ""


def misplaced(cluster: Cluster) -> str:
    """Describe unfinished rebalancing, or return "" if there is none.

    That includes missing replicas, transfers in progress, members that have yet to leave, and data
    on a node that does not replicate it.
    """
    topology = cluster.topology
    if lacking := unmade(topology):
        return f"partitions {lacking} lack copies"
    if moving := (*topology.transfers, *topology.goals, *topology.altering):
        return f"{moving[0]} is not over"
    if leaving := [member.id for member in topology.members if not member.stays]:
        return f"{leaving[0]} has yet to leave"
    owned = {number: {*topology.partitions_of(number)} for number in cluster.hosts}
    for number, host in cluster.hosts.items():
        for name in host.engine.spaces.families[Family.RECORDS]:
            key = StorageKey(name)
            keyspace = topology.stored(keyspace_of(key))
            owners = (
                topology.current_replicas(cluster.partition_of(key), keyspace.n) if keyspace else ()
            )
            if keyspace and number not in owners:
                return f"node {number} holds {decode_key(key)}, and does not own it"
        for name in host.engine.spaces.families[Family.FLOORS]:
            if (partition := int.from_bytes(name[:4], "big")) not in owned[number]:
                return f"node {number} has floors of partition {partition}, and does not own it"
    return ""


def unmade(topology: Topology) -> list[int]:
    """Return the under-replicated partitions that a member could take, if no transfer is active."""
    if topology.transfers or topology.goals or topology.altering:
        return []
    owning = {member.number for member in topology.members if member.owns}
    rows = [
        topology.current_replicas(partition, topology.replicas)
        for partition in range(topology.partitions)
    ]
    return [at for at, row in enumerate(rows) if len(row) < min(len(owning), topology.replicas)]


def check_bounds(cluster: Cluster) -> None:
    """Check that every queue is within its limit (9-within-bounds)."""
    for host in cluster.hosts.values():
        if host.incarnation is None:
            continue
        check_queues(host.incarnation, nodes=len(cluster.hosts), seed=cluster.seed)
        _named(cluster, "9-within-bounds", host.incarnation.replica.node_clock.check)
        _named(cluster, "9-counts-are-true", host.incarnation.hints.check)


# ---- keys ------------------------------------------------------------------------------------


def states_of(cluster: Cluster, key: StorageKey) -> list[tuple[NodeNumber, Record]]:
    """Return each replica's record of a key, skipping unreadable ones."""
    found = []
    for node in cluster.owners(key):
        (data,) = cluster.hosts[node].engine.multi_get(Family.RECORDS, [key])
        try:
            if data is None:
                found.append((node, EMPTY))
            elif isinstance(data, bytes):
                found.append((node, decode(key, data)))
        except DamagedRecord:
            continue
    return found


def _check_orders(cluster: Cluster, key: StorageKey, states: list[Record]) -> None:
    """Check that the order of repairs does not affect the result (7-order-of-repair).

    Replicas that were repaired in different orders must end with the same record and winner after
    they have merged with each other. Before that, a duplicate of a superseded write may remain:
    only a replica that has met both the duplicate and the superseded version knows to remove it.
    """
    first: Record | None = None
    keyspace, owners = cluster.keyspace_of(key), cluster.owners(key)
    stored = [_stored(key, state) for state in states]  # equal replicas yield the same order
    for order in islice(dict.fromkeys(permutations(stored)), _ORDERS):
        repaired = _repaired(cluster, key, order)
        if first is None:
            first = repaired
        elif repaired != first:
            both = _stored(key, first), _stored(key, repaired)
            here, there = (_repaired(cluster, key, each) for each in permutations(both))
            if here != there:
                message = f"{brief_record(here)}, or {brief_record(there)}"
                cluster.watch.fail(
                    "7-order-of-repair", key, f"left by the order of repair: {message}"
                )
    assert first is not None
    winner = decide(
        first, owners=owners, unanswered=0, now_ms=cluster.wall_ms, resolve=keyspace.resolve
    ).winner
    if first.versions and (winner is None or winner not in first.versions):
        cluster.watch.fail("7-order-of-repair", key, "the winner is none of the survivors")


def _stored(key: StorageKey, state: Record) -> Encoded | None:
    """Return a record as a store would hold it, or None if it has no versions."""
    return encode(key, state) if state.versions else None


def _repaired(cluster: Cluster, key: StorageKey, stored: Sequence[Encoded | None]) -> Record:
    """Return the record that results from repairing the first state with the others, in order."""
    clock = HybridClock(max_skew_ms=cluster.limits.max_skew_ms)
    owner = Replica(cluster.owners(key)[0], 1, cluster.topology, clock, NodeClock())
    mine, *others = stored
    owner.begin({key: mine}, frozenset(), cluster.wall_ms)
    for theirs in filter(None, others):
        owner.on_write(ReplicaWrite(0, key, theirs, _AT, WriteKind.REPAIR, 0), _AT)
    return owner.peek(key)


def _check_floors(cluster: Cluster, key: StorageKey) -> None:
    """Check that no node clock implies that a live version was superseded (4-floor-is-honest)."""
    watch = cluster.watch
    alive: dict[Dot, bytes] = {}
    states = dict(states_of(cluster, key))
    for state in states.values():
        alive.update((version.dot, version.write_id) for version in state.versions)
    for node, state in states.items():
        host = cluster.hosts[node]
        if host.incarnation is None or host.is_stalled:
            continue
        node_clock = host.incarnation.replica.node_clock
        partition = host.incarnation.replica.trees.partition_of(key)
        for dot, write_id in alive.items():
            if covers(state.context, dot) or not node_clock.has_seen(partition, dot):
                continue
            if not watch.write_outcomes.is_gone(write_id):
                message = f"the floor of node {node} passes {dot} for superseded, which nothing did"
                watch.fail("4-floor-is-honest", key, message)


def check_kept(cluster: Cluster, key: StorageKey) -> None:
    """Check that a key's replicas are equal, keep acknowledged writes and revive no old ones."""
    watch, states = cluster.watch, states_of(cluster, key)
    joined = states[0][1] if states else EMPTY
    for node, state in states:
        if not is_same_state(joined, state):
            message = f"node {states[0][0]} holds {brief_record(joined)}"
            text = f"{message}, node {node} holds {brief_record(state)}"
            watch.fail("8-owners-equal", key, text)
    for version in joined.versions:
        watch.require(key, partial(_check_alive, cluster, version))
    for write in watch.of(key).acknowledged:
        watch.require(key, partial(_check_write, cluster, write, joined))


def _check_write(
    cluster: Cluster, write: Write, joined: Record, granted: Granted
) -> Finding | None:
    """An acknowledged write is known to all replicas, and is alive or gone for a reason."""
    if cluster.watch.may_be_lost(write, granted):
        return None
    live = {version.write_id for version in joined.versions}
    finding = _check_known(cluster, write, joined, granted)
    if finding is None and live.isdisjoint(write.write_ids):
        return _check_left(cluster, write, live)
    return finding


def _check_known(
    cluster: Cluster, write: Write, joined: Record, granted: Granted
) -> Finding | None:
    """Check that every replica has seen a write, according to the record or its node clock."""
    watch, key = cluster.watch, write.key
    dots = watch.dots_of(write)
    if not dots and watch.has_successor(write):
        return None  # another write in its turn superseded it before it was visible
    for dot in (*dots, *watch.dots_ahead_of(write)):
        if covers(joined.context, dot):
            return None
        lacking = _lacking(cluster, key, dot)
        if not lacking or _may_lack_floor(cluster, key, dot, lacking, granted):
            return None
    what = "a delete" if write.value is None else brief_value(write.value)
    nodes = {node for dot in dots for node in _lacking(cluster, key, dot)} or cluster.owners(key)
    where = f"the record and the node clocks of nodes {sorted(nodes)}"
    return Finding("1-acknowledged-kept", f"{what} was acknowledged, but is missing from {where}")


def _lacking(cluster: Cluster, key: StorageKey, dot: Dot) -> set[NodeNumber]:
    """Return the replicas of a key whose node clocks do not cover a dot."""
    has_seen = cluster.watch.node_clock.has_seen
    return {node for node in cluster.owners(key) if not has_seen(node, key, one_dot(dot))}


def awaits_node_clock(cluster: Cluster) -> bool:
    """Return whether a replica has yet to regain the dot of an acknowledged write from a peer.

    A replica that finds a damaged record discards the partition's node clock, but stays proven. Its
    hash tree is soon equal to its peers' again, whereas the clock returns only with the next
    exchange. This excuses nothing: `check_kept` still requires the dot on every replica.
    """
    watch = cluster.watch
    for key in watch.all_keys():
        states = states_of(cluster, key)
        joined = states[0][1] if states else EMPTY
        for write in watch.of(key).acknowledged:
            dots = (*watch.dots_of(write), *watch.dots_ahead_of(write))
            if (
                any(_can_be_regained(cluster, key, dot) for dot in dots)
                and _check_write(cluster, write, joined, ALL) is not None
            ):
                return True
    return False


def _can_be_regained(cluster: Cluster, key: StorageKey, dot: Dot) -> bool:
    """Return whether some replicas have a dot, and all the others were seen to discard it."""
    lacking = _lacking(cluster, key, dot)
    return 0 < len(lacking) < len(cluster.owners(key)) and all(
        cluster.watch.steps.has_discarded(node, key, dot) for node in lacking
    )


def _may_lack_floor(
    cluster: Cluster, key: StorageKey, dot: Dot, lacking: set[NodeNumber], granted: Granted
) -> bool:
    """Return whether these replicas may have forgotten a write whose record was reaped."""
    steps = cluster.watch.steps
    if Excuse.FORGOTTEN_DELETE in granted and covers(steps.unknown.get(key, NOTHING_SEEN), dot):
        return True
    # A replica of a keyspace with a smaller n takes no floors from the nodes that lack that
    # keyspace. It therefore cannot recover a floor that only those nodes still have.
    n = cluster.keyspace_of(key).n
    fewer = max((each.n for each in cluster.topology.keyspaces if each.n < n), default=0)
    return (
        Excuse.MIXED_REPLICATION in granted
        and covers(steps.reaped.get(key, NOTHING_SEEN), dot)
        and lacking <= set(cluster.owners(key)[:fewer])
    )


def _check_left(cluster: Cluster, write: Write, live: set[bytes]) -> Finding | None:
    """Check that a missing write was reaped, logged, or superseded by a write that is accounted
    for.
    """
    watch = cluster.watch
    heirs = [heir for name in write.write_ids for heir in watch.write_outcomes.heirs(name)]
    if live.intersection(heirs) or WriteOutcomes.REAPED in heirs or WriteOutcomes.SETTLED in heirs:
        return None
    ends = [each for each in (*write.write_ids, *heirs) if not watch.write_outcomes.is_gone(each)]
    if any(_may_be_superseded(cluster, end) for end in ends):
        return None  # superseded unobserved: within a turn, or on arrival as a hint
    message = f"{brief_value(write.value)} was acknowledged, and is gone"
    if not heirs:
        return Finding("1-acknowledged-kept", f"{message}: nothing superseded it")
    names = [brief_value(it.value) for h in heirs if (it := watch.writes_by_id.get(h)) is not None]
    text = f"{message}: what superseded it ({', '.join(names)}) is not there either"
    return Finding("1-acknowledged-kept", text)


def _may_be_superseded(cluster: Cluster, write_id: bytes) -> bool:
    write = cluster.watch.writes_by_id.get(write_id)
    return write is not None and cluster.watch.has_successor(write)


def _check_alive(cluster: Cluster, version: Version, granted: Granted) -> Finding | None:
    """Check that no acknowledged write is known to have superseded this live version."""
    watch = cluster.watch
    write = watch.writes_by_id.get(version.write_id)
    if write is None:
        return None
    dots = watch.dots_of(write)
    is_lost = partial(watch.may_be_lost, granted=granted)
    writes, required = watch.of(write.key).before(cluster.now_us + 1, is_lost)
    if not required.has_replaced(dots):
        return None
    is_deleted = any(later.value is None and is_seen_by([later], dots) for later in writes)
    name = "2-deleted-stays-deleted" if is_deleted else "5-superseded-stays-so"
    return Finding(
        name, f"{brief_version(version)} is alive, and an acknowledged write had seen it"
    )


# ---- nodes -----------------------------------------------------------------------------------


def busy(cluster: Cluster) -> str:
    """Describe a node that is dead or still has work in flight, or return "" if all are idle.

    Per-operation state must keep returning to zero (8-nothing-waits).
    """
    for number, host in cluster.hosts.items():
        incarnation, transport = host.incarnation, host.transport
        if incarnation is None or transport is None:
            return f"node {number} is dead"
        # If the conflict log is full, open conflicts cause checks and requests indefinitely.
        for what, count in (
            ("operations", incarnation.coordinator.in_flight),
            ("requests", transport.unanswered() if not incarnation.replica.conflicts.open else 0),
            ("hints under way", incarnation.handoff.in_flight),
            ("hints", incarnation.hints.pending),
            (
                "conflicts",
                0
                if incarnation.replica.conflicts.open
                else incarnation.background.settler.in_flight,
            ),
        ):
            if count:
                return f"node {number} holds {count} {what} long after all has healed"
    return ""


def _named(cluster: Cluster, name: str, run_check: Callable[[], None]) -> None:
    try:
        run_check()
    except AssertionError as error:
        raise Broken(name, f"seed {cluster.seed}: {error}") from error
