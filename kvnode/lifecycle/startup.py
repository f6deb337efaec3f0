"""Starts a node on an open store: loads its state and durably records this run (incarnation).

This works with any engine and needs no directory, clock or event loop of its own, so the simulator
starts nodes with the same code.

Invariants:
- Unreadable state counts as damage, never as absent. This covers the node clock (the summary of the
  writes seen), the start number (the count of starts) and the topology.
- The node clock of a store that has lost records is not used.
- No version id (dot) is issued before the start number is durable. Nothing is served before the set
  of unproven partitions, which may be missing writes, is durable.
- Partition ownership comes from the store, not from cluster.toml. If an edited file could change
  it, replicas that never had a record would wrongly answer that it does not exist.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.log_shares import Share, log_shares
from kvnode.core.jobs.integrity.rollback import ONLY_UNPROVEN, UNCHECKED
from kvnode.core.jobs.rebalance.rebalancer import DiskUsage
from kvnode.core.keys import Partition
from kvnode.core.membership.paxos.acceptor import BALLOT, VOTER, Acceptor
from kvnode.core.membership.paxos.proposer import Proposer
from kvnode.core.membership.paxos.recovery import RECOVERY
from kvnode.core.messages.events import NodeNumber
from kvnode.core.node import Node
from kvnode.core.replica.conflict_log import ConflictLog
from kvnode.core.replica.fences import FENCES
from kvnode.core.replica.hash_trees import trees_of
from kvnode.core.replica.hints import Hints
from kvnode.core.replica.journal_format import STATE, STATE_END
from kvnode.core.replica.journal_origin import ORIGIN, JournalOrigin
from kvnode.core.replica.live_bytes import TOTALS, TOTALS_END
from kvnode.core.replica.lost_ranges import LOST, LOST_END, UNREADABLE, decode_spans
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.paxos_marks import PaxosMarks, marks_key
from kvnode.core.replica.record_count import RECORDS
from kvnode.core.ring.racks import is_renaming, racks_after_moves
from kvnode.core.ring.topology import FIRST_EPOCH, Member, NodeId, Topology
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobFailures
from kvnode.lifecycle.store_completeness import Completeness, Marker, judge
from kvnode.runtime.clock import wall_ms as this_wall_ms
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.known_peers import KnownPeers, known_peers
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.runtime.settings.toml import ServeError
from kvnode.runtime.topology_codec import decode_topology, encode_topology
from kvnode.storage.port import Engine, ReadFailure, StorageDamaged, scan_all
from kvproto import kv_pb2

log = logging.getLogger(__name__)

_KEPT = (Family.RECORDS, Family.HINTS, Family.FLOORS)
"""The column families whose contents depend on partition ownership."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StartOptions:
    """The identity and settings with which a node starts."""

    node_id: str
    """The id of a cluster member."""
    incarnation: int
    """The id of this run of the node: a fresh, non-zero number of at most 64 bits."""
    limits: Limits
    cluster_key: bytes
    """The secret key that signs the causal contexts (vector clocks) given to clients."""
    boot: bytes
    """Identifies the current boot of the machine (kvnode.lifecycle.store_completeness)."""
    place: str
    """Identifies the machine and data directory (kvnode.runtime.peers.incarnations)."""
    is_restored: bool = False
    """The operator confirms that the node's previous instance, at another location, is gone."""
    meant: tuple[str, ...] = ()
    """The initial nodes listed in cluster.key (kvnode.core.ring.bootstrap)."""
    addresses: Mapping[str, str] = field(default_factory=dict)
    """The address of each node in cluster.toml."""
    open_racks: frozenset[str] = frozenset()
    """The nodes to which cluster.toml gives no rack."""
    config_epoch: int = 0
    """The topology epoch that a generated cluster.toml describes; 0 if a person wrote the file."""
    job_failures: JobFailures = field(default_factory=dict)
    """The background jobs that failed before this process restarted itself."""
    disk_usage: Callable[[], DiskUsage] = DiskUsage
    """Returns the used and free space that the node reports to the other members."""
    disk_bytes: int = 0
    """The size of the disk that holds the data directory, or 0 if it is unknown."""


@dataclass(frozen=True, slots=True)
class StartedNode:
    """A node whose state has been loaded, with its identity and its known peers."""

    node: Node
    identity: NodeIdentity
    peers: KnownPeers


def start_incarnation(
    engine: Engine,
    marker: Marker,
    start: StartOptions,
    *,
    born: Topology,
    wall_ms: Callable[[], int] = this_wall_ms,
) -> StartedNode:
    """Start a new run (incarnation) of a node on a store that was just opened.

    Args:
        engine: The store.
        marker: The store's clean-stop marker.
        start: The node's identity and settings.
        born: The topology from cluster.toml, which a stored topology overrides. It is only
            provisional ("planned") unless the cluster is known to be bootstrapped.
        wall_ms: The wall clock.

    Raises:
        StorageDamaged: Required state cannot be read.
        ServeError: `born` conflicts with the cluster's initial topology, or the node has been
            removed.
    """
    stored = _stored_topology(engine)
    topology = _known_topology(engine, born, start.config_epoch, start.open_racks)
    node, are_trees_whole = _known_node(engine, topology, start)
    identity = NodeIdentity(
        node,
        NodeId(start.node_id),
        engine,
        start.incarnation,
        place=start.place,
        is_restored=start.is_restored,
        meant=start.meant,
        addresses=_other_addresses(start, stored, topology),
        wall_ms=wall_ms,
    )
    peers = KnownPeers(node, identity.id, engine)
    peers.load()
    identity.start_incarnation()
    completeness = judge(engine, marker, topology, boot=start.boot)
    _mark_unproven(node, engine, completeness, are_trees_whole=are_trees_whole)
    return StartedNode(node, identity, peers)


def _known_node(engine: Engine, topology: Topology, start: StartOptions) -> tuple[Node, bool]:
    """Load the node from the store. Also return whether its Merkle trees cover all its records."""
    member = topology.member(start.node_id)
    if member is None:  # cluster.toml still lists the node, but is older than the stored topology
        # The test kit recognizes this failure by the words "was removed".
        raise ServeError(
            f"{start.node_id} is no longer a member of {topology.name}: it was removed in or "
            f"before topology version (epoch) {topology.epoch}"
        )
    trees, limits = trees_of(topology), start.limits
    are_whole = trees.load(scan_all(engine, Family.TREES)) and not engine.damage
    counted, unreadable = engine.multi_get(Family.META, [RECORDS, UNREADABLE])
    if not are_whole or unreadable or isinstance(counted, ReadFailure):
        counted = None
    trees.recount(counted, estimate=engine.approximate_count())
    shares = log_shares(limits, start.disk_bytes)
    proposer = _known_agreement(engine, topology, member.number, start.incarnation)
    marks, fences = _known_paxos_state(engine, topology)
    node = Node(
        number=member.number,
        actor=start.incarnation,
        topology=topology,
        limits=limits,
        cluster_key=start.cluster_key,
        node_clock=_known_node_clock(engine),
        hints=_known_hints(engine, limits.hint_bytes, shares.hints),
        trees=trees,
        marks=marks,
        conflicts=_known_conflicts(engine, shares.conflict_log),
        proposer=proposer,
        job_failures=start.job_failures,
        disk_usage=start.disk_usage,
        scan=engine.scan,
    )
    node.replica.proofs.fences.load(fences)
    (origin,) = _required(engine, "the journal's id", [ORIGIN])
    node.replica.journal.origin = JournalOrigin(proposer.voter.store_id, origin)
    node.replica.journal.share = shares.journal
    node.replica.journal.load(scan_all(engine, Family.META, STATE, STATE_END), topology)
    node.replica.live_bytes.load(scan_all(engine, Family.META, TOTALS, TOTALS_END))
    return node, are_whole


def _required(engine: Engine, what: str, keys: Sequence[bytes]) -> list[bytes | None]:
    """Return the values of some keys in Family.META.

    Raises:
        StorageDamaged: One of them cannot be read, so the store must be rebuilt.
    """
    values: list[bytes | None] = []
    for found in engine.multi_get(Family.META, keys):
        if isinstance(found, ReadFailure):
            raise StorageDamaged(f"{what} cannot be read: {found.reason}")
        values.append(found)
    return values


def _known_paxos_state(engine: Engine, topology: Topology) -> tuple[PaxosMarks, bytes | None]:
    """Return the acceptor state for conditional writes, and the stored fences."""
    keys = [FENCES, *map(marks_key, range(topology.partitions))]
    fences, *stored = _required(engine, "the state of conditional writes", keys)
    marks = PaxosMarks()
    for partition, data in enumerate(stored):
        if data is not None:
            marks.load(Partition(partition), data)
    return marks, fences


def _known_agreement(
    engine: Engine, topology: Topology, number: NodeNumber, incarnation: int
) -> Proposer:
    """Return the node's Paxos state for topology changes, with the promises from its store.

    A damaged store may have lost promises, and takes a new id.
    """
    keys = [VOTER, BALLOT, RECOVERY]
    store_id, ballot, recovery = _required(engine, "the state of topology changes", keys)
    voter = Acceptor()
    if engine.damage:
        batch = WriteBatch()
        voter.reset(incarnation, batch)
        engine.write(batch)  # made durable by the later sync that records this start
    else:
        voter.load(store_id, ballot)
    agreement = Proposer(
        number,
        incarnation,
        topology,
        voter=voter,
        encode=lambda following: encode_topology(following).SerializeToString(),
        decode=lambda data: decode_topology(kv_pb2.Topology.FromString(data)),
    )
    agreement.recovery.load(recovery)
    return agreement


def _mark_unproven(
    node: Node, engine: Engine, completeness: Completeness, *, are_trees_whole: bool
) -> None:
    """Mark the partitions and Merkle trees that cannot be trusted, and sync that before serving."""
    replica, batch = node.replica, WriteBatch()
    replica.proofs.load(completeness.unproven, scan_all(engine, Family.META, LOST, LOST_END))
    unchecked, unreadable = _required(engine, "the record of damage", [UNCHECKED, UNREADABLE])
    if completeness.may_lack_writes:
        partitions = map(Partition, range(node.topology.partitions))
        replica.mark_unproven(partitions, None if completeness.unproven == b"" else ())
    missing = decode_spans(unreadable) if unreadable else ()
    if damage := replica.proofs.lost.partitions_in(missing):
        # Older records may show in place of the lost ones.
        unchecked = ONLY_UNPROVEN if unchecked is None else unchecked
        batch.put(Family.META, UNCHECKED, unchecked)
        batch.delete(Family.META, UNREADABLE)
        replica.mark_unproven(damage, missing)
        for partition in damage:
            replica.trees.mark_unknown(partition)
    if unchecked == b"":
        node.background.rollback_check.begin()
    elif unchecked:
        node.background.rollback_check.begin((*replica.proofs.unproven, *damage))
    # Check the trees too, because damage can destroy records and leave their trees.
    if not are_trees_whole and (_has(engine, Family.RECORDS) or _has(engine, Family.TREES)):
        for each in range(node.topology.partitions):
            replica.trees.mark_unknown(Partition(each))
    if not replica.is_proven:
        log.warning(
            "partitions_in_doubt count=%d note=this node may be missing writes in these "
            "partitions, and does not count towards their read quorums until it has "
            "caught up",
            len(replica.proofs.unproven),
        )
    replica.save(batch)
    engine.write(batch)
    engine.flush()


def _has(engine: Engine, family: Family) -> bool:
    return bool(engine.scan(family, b"", None, 1))


def _known_node_clock(engine: Engine) -> NodeClock:
    node_clock = NodeClock()
    node_clock.load(scan_all(engine, Family.FLOORS))
    return node_clock


def _known_hints(engine: Engine, bytes_max: int, share: Share) -> Hints:
    hints = Hints(bytes_max=bytes_max, share=share)
    hints.load(scan_all(engine, Family.HINTS))
    return hints


def _known_conflicts(engine: Engine, share: Share) -> ConflictLog:
    log = ConflictLog(bytes_max=share.bytes_max, entry_bytes=share.entry_bytes)
    open_now = sum(1 for _ in scan_all(engine, Family.CONFLICTS))
    log.load(open_now, scan_all(engine, Family.CONFLICT_LOG))
    return log


def _stored_topology(engine: Engine) -> Topology | None:
    (found,) = _required(engine, "the topology", [TOPOLOGY])
    return None if found is None else decode_topology(kv_pb2.Topology.FromString(found))


def _other_addresses(
    start: StartOptions, stored: Topology | None, topology: Topology
) -> dict[str, str]:
    """Return where each node may be if it is not at its address in `topology`.

    That is its address in cluster.toml. If the file has just replaced a peer's address in the first
    topology, it is the stored one, because that peer may not have moved yet.
    """
    addresses = dict(start.addresses)
    for before in stored.members if stored is not None else ():
        now = topology.member(before.id)
        if now is not None and now.address != before.address and now.id != start.node_id:
            addresses[now.id] = before.address
    return addresses


def _known_topology(
    engine: Engine, filed: Topology, config_epoch: int = 0, open_racks: Collection[str] = ()
) -> Topology:
    """Return the newest topology that this node has used, or the file's if there is none.

    Until the first topology change, the file may still change addresses and keyspace settings.
    """
    known = _stored_topology(engine)
    if known is not None and known.epoch != FIRST_EPOCH:
        return known
    if known is not None and config_epoch > FIRST_EPOCH:
        # The cluster was changed while this node was down. Its peers will send the new topology.
        return known
    # Without peers or data, the stored topology was never used, and the file may correct it.
    is_in_use = known_peers(engine) or any(_has(engine, family) for family in _KEPT)
    if known is not None and is_in_use:
        filed = _as_bootstrapped(known, filed, open_racks)
    if not filed.is_planned:
        batch = WriteBatch()
        batch.put(Family.META, TOPOLOGY, encode_topology(filed).SerializeToString())
        engine.write(batch)  # made durable by the later sync that records this start
    return filed


def _as_bootstrapped(known: Topology, filed: Topology, open_racks: Collection[str]) -> Topology:
    """Return the initial topology, updated with the settings that the file may still change.

    Nodes that were added to the file are ignored, so that the nodes with the data keep serving.

    Raises:
        ServeError: The file changes anything else that determines partition ownership, or a
            consistency level that only a staged change may alter.
    """
    if added := [member.id for member in filed.members if known.member(member.id) is None]:
        log.error(
            "alarm nodes_not_heeded nodes=%s why=cluster.toml lists them, but %s was "
            "bootstrapped without them: use kvnode add to add them",
            ",".join(added),
            known.name,
        )
    kept = [member for member in filed.members if member.id not in added]
    stored_racks = {each.id: each.rack for each in known.members if each.id in open_racks}
    members = tuple(
        replace(member, number=number, rack=stored_racks.get(member.id, member.rack))
        for number, member in enumerate(kept, 1)
    )
    before = _placement_settings(known, known.members)
    now = _placement_settings(filed, members)
    for what in now | before:
        if now.get(what) != before.get(what):
            raise ServeError(
                f"cluster.toml was changed: {what} is {now.get(what)}, and was "
                f"{before.get(what)}. This determines data placement and cannot be edited "
                "after bootstrap: restore the old value"
            )
    for keyspace in filed.keyspaces if known.is_multi_region else ():
        stored = known.keyspace(keyspace.name)
        if stored is not None and stored.consistency is not keyspace.consistency:
            raise ServeError(
                f"cluster.toml was changed: the consistency of keyspace {keyspace.name} is "
                f"{keyspace.consistency}, and was {stored.consistency}. Reads could miss earlier "
                "writes: restore the old value, and use `kvnode keyspace alter --consistency`"
            )
    members = _with_moved_racks(known.members, members, open_racks)
    return replace(known, name=filed.name, members=members, keyspaces=filed.keyspaces)


def _with_moved_racks(
    stored: Sequence[Member], filed: Sequence[Member], open_racks: Collection[str]
) -> tuple[Member, ...]:
    """Return the file's members, with the racks that follow them to other hosts.

    If other nodes would then share a rack, replicas must move. The nodes concerned keep their
    stored addresses, until they have registered the new ones (kvnode.runtime.peers.relocation).
    """
    moved = racks_after_moves(stored, {each.id: each.address for each in filed})
    racks = {node: rack for node, rack in moved.items() if node in open_racks}
    if is_renaming(stored, racks):
        return tuple(replace(each, rack=racks.get(each.id, each.rack)) for each in filed)
    return tuple(old if old.id in racks else new for old, new in zip(stored, filed, strict=True))


def _placement_settings(topology: Topology, members: Iterable[Member]) -> dict[str, object]:
    """Return the settings that determine partition ownership, keyed by their descriptions."""
    settings: dict[str, object] = {"the number of partitions": topology.partitions}
    regions = ", ".join(f"{region.name}={region.replicas}" for region in topology.regions)
    settings["the list of regions"] = regions or "empty"
    for one in members:
        settings[f"the position of node {one.id} in the list"] = one.number
        settings[f"the region of node {one.id}"] = one.region
        settings[f"the rack of node {one.id}"] = one.rack
        settings[f"the weight of node {one.id}"] = one.weight
    return settings | {f"n of keyspace {one.name}": one.n for one in topology.keyspaces}
