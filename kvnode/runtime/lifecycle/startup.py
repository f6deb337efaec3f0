"""A life begins on an open store: what it says is loaded, and who this is becomes durable.

On any engine, with no folder, clock or loop of its own: so a simulated node opens as a real one.
Laws: what cannot be read is damage and never an absence: no floor, no start number and no topology
is taken for unknown because its block is bad. Floors of a store that has lost records are not used.
Nothing is issued before the start number is durable, nothing served before the doubts are. Who owns
what is as the store knows it: were it taken from a file that was edited since, owners that never
had a record would say, believed, that there is none. Tests:
tests/unit/runtime/lifecycle/test_opening.py; with power cuts and damage: tests/sim/test_world.py.
Source: docs/cli.md.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.handoff.hints import Hints
from kvnode.core.jobs.failures import JobFailures
from kvnode.core.keys import Partition
from kvnode.core.messages import NodeNumber
from kvnode.core.node import Node
from kvnode.core.paxos.acceptor import BALLOT, VOTER, Acceptor
from kvnode.core.paxos.proposer import Proposer
from kvnode.core.paxos.recovery import RECOVERY
from kvnode.core.replica.conflict_log import ConflictLog
from kvnode.core.replica.hash_trees import trees_of
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.record_count import RECORDS
from kvnode.core.ring.topology import FIRST_EPOCH, Keyspace, Member, NodeId, Topology
from kvnode.core.settings import Limits
from kvnode.runtime.clock import wall_ms as this_wall_ms
from kvnode.runtime.lifecycle.store_completeness import Marker, judge
from kvnode.runtime.peers.identity import NodeIdentity, known_peers
from kvnode.runtime.peers.membership import Later
from kvnode.runtime.peers.topology_follower import TOPOLOGY, on_loop
from kvnode.runtime.settings.toml import ServeError
from kvnode.runtime.topology_codec import decode_topology, encode_topology
from kvnode.storage.port import Engine, ReadFailure, StorageDamaged, scan_all
from kvproto import kv_pb2

log = logging.getLogger(__name__)

_KEPT = (Family.RECORDS, Family.HINTS, Family.FLOORS)
"""What a node keeps by who owns what."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StartOptions:
    """Who begins, and where."""

    node_id: str
    """A member's."""
    incarnation: int
    """Fresh, 64 bits at most, not 0."""
    limits: Limits
    cluster_key: bytes
    """Seals contexts."""
    boot: bytes
    """As kvnode.runtime.lifecycle.store_completeness says."""
    place: str
    """As kvnode.runtime.peers.incarnations says."""
    is_restored: bool = False
    """Its operator vouches that the life known at another place is over."""
    meant: tuple[str, ...] = ()
    """For whom the cluster's key was made, as kvnode.core.ring.bootstrap says."""
    config_epoch: int = 0
    """The epoch that cluster.toml describes if a command generated it, and otherwise 0."""
    job_failures: JobFailures = field(default_factory=dict)
    """The background jobs that failed before this process restarted itself."""


@dataclass(frozen=True, slots=True)
class StartedNode:
    """A life that has begun."""

    node: Node
    identity: NodeIdentity


def begin_life(
    engine: Engine,
    marker: Marker,
    start: StartOptions,
    *,
    born: Topology,
    wall_ms: Callable[[], int] = this_wall_ms,
    later: Later = on_loop,
) -> StartedNode:
    """Begin a life on a store that was just opened.

    Args:
        engine: the store.
        marker: of its last clean stop.
        start: who begins.
        born: what cluster.toml says; the store may know better. Planned, unless its cluster is
            known to be founded.
        wall_ms: the physical clock.
        later: does something after so many seconds.

    Raises:
        StorageDamaged: something that must be known cannot be read.
        ServeError: `born` is not what this store's cluster was born as, or the node has left it.
    """
    topology = _known_topology(engine, born, start.config_epoch)
    node, are_trees_whole = _known_node(engine, topology, start)
    identity = NodeIdentity(
        node,
        NodeId(start.node_id),
        engine,
        start.incarnation,
        place=start.place,
        is_restored=start.is_restored,
        meant=start.meant,
        wall_ms=wall_ms,
        later=later,
    )
    identity.begin_life()
    mark = judge(engine, marker, topology, boot=start.boot)
    _admit_doubts(node, engine, mark, are_trees_whole=are_trees_whole)
    return StartedNode(node, identity)


def _known_node(engine: Engine, topology: Topology, start: StartOptions) -> tuple[Node, bool]:
    """Return the node that the store tells of, and whether its trees do for all that it holds."""
    member = topology.member(start.node_id)
    if member is None:  # cluster.toml names it, and is older than what the store knows
        raise ServeError(
            f"{start.node_id} is no member of {topology.name} any more: it was removed while the "
            f"cluster ran, by epoch {topology.epoch}"
        )
    trees, limits = trees_of(topology), start.limits
    are_whole = trees.load(scan_all(engine, Family.TREES)) and not engine.damage
    counted = engine.multi_get(Family.META, [RECORDS])[0] if are_whole else None
    counted = None if isinstance(counted, ReadFailure) else counted
    trees.recount(counted, estimate=engine.approximate_count())
    node = Node(
        number=member.number,
        actor=start.incarnation,
        topology=topology,
        limits=limits,
        cluster_key=start.cluster_key,
        floors=_known_floors(engine),
        hints=_known_hints(engine, limits.hint_bytes),
        trees=trees,
        conflicts=_known_conflicts(engine, limits.conflict_log_bytes),
        agreement=_known_agreement(engine, topology, member.number, start.incarnation),
        job_failures=start.job_failures,
    )
    return node, are_whole


def _known_agreement(
    engine: Engine, topology: Topology, number: NodeNumber, incarnation: int
) -> Proposer:
    """Return a member's part in agreeing on topologies, with what its store has promised."""
    found = engine.multi_get(Family.META, [VOTER, BALLOT, RECOVERY])
    agreement = Proposer(
        number,
        incarnation,
        topology,
        voter=_known_voter(engine, found[:2], incarnation),
        encode=lambda following: encode_topology(following).SerializeToString(),
        decode=lambda data: decode_topology(kv_pb2.Topology.FromString(data)),
    )
    if not isinstance(found[2], ReadFailure):
        agreement.recovery.load(found[2])
    return agreement


def _known_voter(
    engine: Engine, found: Sequence[bytes | ReadFailure | None], incarnation: int
) -> Acceptor:
    """Return what the store has promised; one that may have forgotten some of it begins anew."""
    voter = Acceptor()
    life, ballot = found
    if engine.damage or isinstance(life, ReadFailure) or isinstance(ballot, ReadFailure):
        batch = WriteBatch()
        voter.begin_anew(incarnation, batch)
        engine.write(batch)  # durable with the start number
    else:
        voter.load(life, ballot)
    return voter


def _admit_doubts(node: Node, engine: Engine, mark: bytes | None, *, are_trees_whole: bool) -> None:
    """Have the node know what it must not rely on, and have that durable before it serves."""
    replica = node.replica
    if mark == b"":
        replica.doubt(Partition(each) for each in range(node.topology.partitions))
    else:
        replica.proving.load(mark)
    # Trees may outlive the records that they speak of: damage takes what it likes.
    if not are_trees_whole and (_has(engine, Family.RECORDS) or _has(engine, Family.TREES)):
        for each in range(node.topology.partitions):
            replica.trees.doubt(Partition(each))
    if not replica.is_proven:
        log.warning("partitions_in_doubt count=%d", len(replica.proving.unproven))
    batch = WriteBatch()
    replica.save(batch)
    engine.write(batch)
    engine.flush()


def _has(engine: Engine, family: Family) -> bool:
    return bool(engine.scan(family, b"", None, 1))


def _known_floors(engine: Engine) -> NodeClock:
    floors = NodeClock()
    floors.load(scan_all(engine, Family.FLOORS))
    return floors


def _known_hints(engine: Engine, bytes_max: int) -> Hints:
    hints = Hints(bytes_max=bytes_max)
    hints.load(scan_all(engine, Family.HINTS))
    return hints


def _known_conflicts(engine: Engine, bytes_max: int) -> ConflictLog:
    log = ConflictLog(bytes_max=bytes_max)
    open_now = sum(1 for _ in scan_all(engine, Family.CONFLICTS))
    log.load(open_now, scan_all(engine, Family.CONFLICT_LOG))
    return log


def _known_topology(engine: Engine, filed: Topology, config_epoch: int = 0) -> Topology:
    """Return the newest topology that this node has followed; until there is one it is the file's.
    The file may say anew where members are and what else holds in a keyspace."""
    found = engine.multi_get(Family.META, [TOPOLOGY])[0]
    if isinstance(found, ReadFailure):
        raise StorageDamaged(f"the topology cannot be read: {found.reason}")
    known = None if found is None else decode_topology(kv_pb2.Topology.FromString(found))
    if known is not None and known.epoch != FIRST_EPOCH:
        return known
    if known is not None and config_epoch > FIRST_EPOCH:
        # The cluster was changed while this node was down. Its peers will send the new topology.
        return known
    # Else nobody ever went by it, and a first file may have been wrong.
    is_heeded = known_peers(engine) or any(_has(engine, family) for family in _KEPT)
    if known is not None and is_heeded:
        filed = _as_founded(known, filed)
    if not filed.is_planned:
        batch = WriteBatch()
        batch.put(Family.META, TOPOLOGY, encode_topology(filed).SerializeToString())
        engine.write(batch)  # durable with the start number
    return filed


def _as_founded(known: Topology, filed: Topology) -> Topology:
    """Return what the cluster goes by, with what the file may say anew.

    Nodes that were added to the file are not heeded: they serve nobody, and those that hold the
    data go on. Raises: ServeError, if anything else differs that owners depend on.
    """
    if added := [member.id for member in filed.members if known.member(member.id) is None]:
        log.error(
            "alarm nodes_not_heeded nodes=%s why=cluster.toml names them, and %s was founded "
            "without them: kvnode add has them join",
            ",".join(added),
            known.name,
        )
    kept = [member for member in filed.members if member.id not in added]
    members = tuple(replace(member, number=number) for number, member in enumerate(kept, 1))
    before = _grounds(known.partitions, known.members, known.keyspaces)
    now = _grounds(filed.partitions, members, filed.keyspaces)
    for what in now | before:
        if now.get(what) != before.get(what):
            raise ServeError(
                f"cluster.toml was changed: {what} is {now.get(what)}, and was {before.get(what)}. "
                "Who owns what is settled at a cluster's birth: put it back as it was"
            )
    return replace(known, name=filed.name, members=members, keyspaces=filed.keyspaces)


def _grounds(
    partitions: int, members: Iterable[Member], keyspaces: Iterable[Keyspace]
) -> dict[str, object]:
    """Return what owners depend on."""
    grounds: dict[str, object] = {"the number of partitions": partitions}
    for one in members:
        grounds[f"the place of node {one.id} in the list"] = one.number
        grounds[f"the rack of node {one.id}"] = one.rack
        grounds[f"the weight of node {one.id}"] = one.weight
    return grounds | {f"n of keyspace {one.name}": one.n for one in keyspaces}
