"""The client's view of the topology, and the choice of a coordinator for each attempt.

Operations that start together go to as few replicas as possible, because each network message costs
more than an operation in it, both from the client and between nodes. The first operation of such a
group determines the coordinator, so over time the load is spread over all replicas. The replicas of
a hot key take turns in serving its reads (kvproto.policy.hot_reads), until this client writes the
key.

A node that cannot reach a quorum for a partition is avoided for a while, for that partition only:
in a network partition it may still reach a quorum for other keys. The nodes that it did reach are
probably on its side of the network partition, so the refused operation tries the other nodes first.
A node whose clock is wrong is avoided for all partitions, and so is a straggler.

With several regions, a `local` operation goes only to the nodes of the region in use. Other
operations try those nodes first, except that a conditional one prefers its keyspace's home region.

Invariants:
- A replica that is ready and not avoided is preferred to any other node of its region.
- A node that refused an operation, or has not answered it yet, is tried again only after all other
  nodes.
- If all nodes are avoided, they are tried in their normal order.

See DeCandia et al., "Dynamo" (2007), section 4.5 (partition-aware clients).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence, Set, Sized
from dataclasses import dataclass, field, replace
from typing import Protocol, TypeVar

from kvclient._base.key_names import Name
from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient.bounds import BOUNDS, Bounds
from kvproto.formats.token import TOKEN_BITS, token
from kvproto.policy.hot_reads import COUNTED_KEYS_MAX, HOT_READS, in_turn
from kvproto.policy.stragglers import Stragglers

DEFAULT_REGION = "default"
_READY = ConnectionState.READY  # cached, because looking up an enum member is slow


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster, as listed in the topology.

    Attributes:
        id: The node's id, such as `n1`.
        number: The node's numeric id, which never changes and is never reused.
        address: The `host:port` at which clients reach the node.
        rack: The node's rack, or empty. A partition's replicas are placed in different racks where
            possible.
        weight: The node's share of the partitions, relative to the other members' weights.
        state: `joining`, `joined`, `leaving`, or `withdrawing` (leaving before it had joined).
        region: The node's region.
    """

    id: str
    number: int
    address: str
    rack: str = ""
    weight: float = 1.0
    state: str = ""
    region: str = DEFAULT_REGION


@dataclass(frozen=True, slots=True)
class Region:
    """A group of nodes that holds its own replicas of every key.

    Attributes:
        name: The region's name.
        replicas: The number of replicas of each key in this region.
        state: `joining`, `joined` or `leaving`.
    """

    name: str
    replicas: int
    state: str = "joined"


@dataclass(frozen=True, slots=True)
class KeyspaceSettings:
    """A keyspace's name and the defaults for its requests.

    Attributes:
        name: The keyspace's name.
        n: The replication factor: the number of replicas of each key.
        r: The number of replicas that must answer a read, unless the call passes its own `r`.
        w: The number of replicas that must acknowledge a write, unless the call passes its own `w`.
        is_sloppy: Whether fallback nodes may take the place of unreachable replicas in a quorum.
        resolve: How concurrent versions are resolved: `majority`, `newest` or `siblings`.
        ttl_ms: The TTL in milliseconds of a write that gives none; 0 for no expiry.
        durability: `fsync` if replicas sync a write to disk before they acknowledge it, or
            `periodic` if they sync it shortly afterwards.
        isolate_commands: Whether concurrent Redis commands on the same keys are isolated.
        feed_s: The retention of the change feed in seconds; 0 for no feed.
        notify_keyspace_events: The flags that select Redis's keyspace notifications.
        max_bytes: The limit on the live keys and values that each node holds; 0 for no limit.
        evict: `lru` if keys are evicted at the limit, or `none` if writes are refused.
        consistency: The level of a call that names none: `local`, `global` or `each`.
        home: The region in which conditional calls are proposed; empty for the first region.
    """

    name: str
    n: int
    r: int
    w: int
    is_sloppy: bool = True
    resolve: str = "majority"
    ttl_ms: int = 0
    durability: str = "fsync"
    isolate_commands: bool = True
    feed_s: int = 0
    notify_keyspace_events: str = ""
    max_bytes: int = 0
    evict: str = "none"
    consistency: str = "global"
    home: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Topology:
    """The members and keyspaces of a cluster, and the preference list of each partition.

    Attributes:
        cluster_id: The id that distinguishes this cluster from all others.
        name: The cluster's name.
        epoch: The topology's version number, which increases with every change.
        partitions: The number of partitions, a power of two.
        members: The nodes of the cluster, including those that are joining or leaving.
        keyspaces: The settings of each keyspace, by name.
        walks: The preference list of each partition, as node numbers.
        generations: For each keyspace, a number above 0 that changes when the keyspace is dropped
            and created again.
        regions: The regions in the order of their creation; empty if none was ever declared.
    """

    cluster_id: bytes
    name: str
    epoch: int
    partitions: int
    members: tuple[Member, ...]
    keyspaces: Mapping[str, KeyspaceSettings] = field(default_factory=dict)
    walks: tuple[tuple[int, ...], ...] = ()
    generations: Mapping[str, int] = field(default_factory=dict)
    regions: tuple[Region, ...] = ()

    @property
    def region_names(self) -> tuple[str, ...]:
        """The names of the regions that have members; only `default` if none was declared."""
        present = {each.region for each in self.members}
        return tuple(each.name for each in self.regions if each.name in present) or (
            DEFAULT_REGION,
        )

    @property
    def partition_bits(self) -> int:
        """The base-2 logarithm of the number of partitions."""
        return self.partitions.bit_length() - 1


_BUSY_OPERATIONS = 64
"""The number of unanswered operations at which a node counts as busy. Messages to a busy node are
already large, so its operations are not diverted into another replica's pending message.
"""


class Sender(Protocol):
    """A stream to one node, for plain operations or for commands."""

    @property
    def state(self) -> ConnectionState:
        """The state of the stream."""

    @property
    def outbox(self) -> Sized:
        """The requests for its next message."""

    @property
    def unanswered(self) -> Sized:
        """The requests that await their responses."""


SenderT = TypeVar("SenderT", bound=Sender)


class Router:
    """Orders the node connections by preference for each partition.

    Only the replicas are stored. They are recomputed for each new topology, which blocks all
    operations for 50 ms with 16,384 partitions. The full order of all nodes is computed only when
    the first replica cannot be used.
    """

    def __init__(self, bounds: Bounds = BOUNDS) -> None:
        self.topology: Topology | None = None
        self.epoch = 0
        """The epoch of the current topology; 0 if there is none."""
        self.rollbacks = 0
        """How often the client has seen its cluster return to an earlier topology."""
        self.region = ""
        """The region in use, whose replicas form the quorum of a `local` operation."""
        self.is_multi_region = False
        self.consistency = ""
        """The level of an operation that names none; empty for its keyspace's level."""
        self._own_region = ""
        self._is_joined = True
        self._local_keyspaces: frozenset[str] = frozenset()
        self._bounds = bounds
        self._remote_bounds = replace(
            bounds,
            silence_ms=max(bounds.silence_ms, bounds.remote_silence_ms),
            probe_ms=max(bounds.probe_ms, bounds.remote_silence_ms),
            reset_ms=max(bounds.reset_ms, bounds.remote_reset_ms),
        )
        self._shared_frame_operations = bounds.company_operations
        self._avoid_s = bounds.avoid_ms / 1000
        self._avoided: dict[int, dict[NodeConnection, float]] = {}
        """For each partition, the nodes that recently failed to reach a quorum for it, and the time
        until which each is tried last.
        """
        self._stragglers: Stragglers[NodeConnection] = Stragglers()
        self.slow = self._stragglers.avoided
        """The nodes that are tried last, because they respond much later than the others."""
        self.reads: dict[Name, int] = {}
        """The number of recent reads of each key since this client last wrote it."""
        self._n_of: dict[str, int] = {}
        self.r_of: dict[str, int] = {}
        """Each keyspace's read quorum within the region in use."""
        self.default_ttl_ms: dict[str, int] = {}
        """The default TTL of each keyspace that has one."""
        self._connections: Mapping[int, NodeConnection] = {}
        self._walks: Sequence[tuple[int, ...]] = ()
        self.owners_of: Sequence[tuple[NodeConnection, ...]] = ()
        """For each partition, the connections to all nodes of the region in use that replicate
        it in at least one keyspace.
        """
        self._shift = TOKEN_BITS

    def install(self, topology: Topology, connections: Mapping[int, NodeConnection]) -> None:
        """Start routing by a topology. `connections` maps each member's numeric id to its
        connection.

        The record of which nodes recently failed to reach a quorum is kept, because the topology
        changes constantly during rebalancing.
        """
        self.topology, self.epoch = topology, topology.epoch
        self._shift = TOKEN_BITS - topology.partition_bits
        here = frozenset(connections.values())
        for connection in {*self._connections.values()} - here:
            self._stragglers.forget(connection)
        self._avoided = {
            partition: {
                connection: until for connection, until in avoided.items() if connection in here
            }
            for partition, avoided in self._avoided.items()
        }
        self._n_of = {name: settings.n for name, settings in topology.keyspaces.items()}
        self.r_of = {name: settings.r for name, settings in topology.keyspaces.items()}
        self.default_ttl_ms = {
            name: each.ttl_ms for name, each in topology.keyspaces.items() if each.ttl_ms
        }
        self._connections = connections
        self._walks = topology.walks or ((),) * topology.partitions
        self._install_regions(topology)
        near = {number: each for number, each in connections.items() if each.region == self.region}
        self.owners_of = [
            tuple([near[number] for number in walk if number in near])
            or _order((), near or connections, start=partition)
            for partition, walk in enumerate(self._walks)
        ]
        self._install_partners(len(near))

    def _install_partners(self, nodes: int) -> None:
        sharing: dict[NodeConnection, dict[NodeConnection, None]] = {}
        for owners in dict.fromkeys(self.owners_of):
            for connection in owners:
                sharing.setdefault(connection, {}).update(dict.fromkeys(owners))
        for connection in self._connections.values():
            group = sharing.get(connection, {})
            others = [each for each in group if each is not connection]
            connection.partners = tuple(others) if len(group) < nodes else ()

    def _install_regions(self, topology: Topology) -> None:
        if self.region not in topology.region_names:
            self.region = topology.region_names[0]
        self._own_region = self._own_region or self.region
        self.is_multi_region = len(topology.regions) > 1
        self._local_keyspaces = frozenset(
            name for name, each in topology.keyspaces.items() if each.consistency == "local"
        )
        if self.is_multi_region:
            region = next(each for each in topology.regions if each.name == self.region)
            self.r_of = dict.fromkeys(self.r_of, region.replicas // 2 + 1)
            self._is_joined = region.state == "joined"
        region_of = {each.number: each.region for each in topology.members}
        for number, connection in self._connections.items():
            connection.region = region_of.get(number, self.region)
            connection.request_region = self.region if self.is_multi_region else ""
            connection.is_remote = connection.region != self._own_region
            connection.bounds = self._remote_bounds if connection.is_remote else self._bounds

    def move_to(self, region: str) -> None:
        """Use a region from now on. The first region that a client uses is where it runs, so the
        nodes of any other keep their longer failure timeouts.
        """
        self.region, self._own_region = region, self._own_region or region
        if self.topology is not None:
            self.install(self.topology, self._connections)

    def _is_local(self, keyspace: str, consistency: str) -> bool:
        """Return whether a request needs only the region in use, given the level that it names."""
        if not self._is_joined:
            return False  # The replicas of a region that joins or leaves form no quorum.
        level = consistency or self.consistency
        return level == "local" if level else keyspace in self._local_keyspaces

    def local_region(self, keyspace: str) -> str:
        """Return the one of several regions that serves a keyspace alone, or "" if none does."""
        return self.region if self.is_multi_region and self._is_local(keyspace, "") else ""

    def crosses_regions(self, operation: Operation) -> bool:
        """Return whether an operation may have to wait for another region."""
        return self.is_multi_region and (
            operation.kind.is_conditional
            or not self._is_local(operation.keyspace, operation.consistency)
        )

    def partition(self, keyspace: str, key: Name) -> int:
        """Return the partition of a key."""
        return token(keyspace, key if isinstance(key, bytes) else key.collection) >> self._shift

    @property
    def avoided(self) -> Set[int]:
        """The partitions for which some node is tried last, because it recently failed to reach a
        quorum.
        """
        return self._avoided.keys()

    def avoid(self, partition: int, connection: NodeConnection, now: float) -> None:
        """Prefer other nodes for a while, because this one cannot reach a quorum for the
        partition.
        """
        self._avoided.setdefault(partition, {})[connection] = now + self._avoid_s

    def avoid_everywhere(self, partition: int, connection: NodeConnection, now: float) -> None:
        """Prefer other nodes for a while, because this one refuses every request.

        `partition` is that of the refused request. The others are visited only for the first of
        several refusals.
        """
        if self._avoided.get(partition, {}).get(connection, 0.0) <= now:
            for each, walk in enumerate(self._walks):
                if each == partition or connection.number in walk:
                    self.avoid(each, connection, now)

    def note_late(self, connection: NodeConnection, now: float, weight: float = 1.0) -> None:
        """Count a late response against a node, which may make it a straggler."""
        if self._bounds.hedge_share:
            near = [each for each in self._connections.values() if each.region == connection.region]
            self._stragglers.on_late(connection, near, now, weight)

    def prefer_other_side(self, operation: Operation, reached: Collection[str]) -> None:
        """Make the operation try the `reached` nodes last: they are on the failed coordinator's
        side of a network partition.
        """
        order = self.order(operation.partition)
        operation.same_side = tuple(
            connection for connection in order if connection.node in reached
        )

    def choose(self, operation: Operation, now: float) -> NodeConnection | None:
        """Return the connection for the next attempt, or None if no node is available.

        As a side effect, this starts connecting to any preferred node that was skipped for having
        no connection yet.
        """
        is_avoiding = operation.partition in self._avoided
        owners = self.owners_of[operation.partition]
        if self.slow:
            self._stragglers.expire(now)
            first = owners[: self._n_of.get(operation.keyspace, 1)]
            owners = tuple([each for each in first if each not in self.slow]) or first
        if owners and owners[0].state is _READY and not operation.attempts and not is_avoiding:
            reads, key = self.reads, operation.key
            if operation.is_put:
                reads.pop(key, None)  # The next read goes to the first replica, as this write does.
            elif key in reads:
                reads[key] = count = reads[key] + 1
                if count >= HOT_READS:
                    owners = self._hot_order(owners, operation, count, now)
            elif len(reads) < COUNTED_KEYS_MAX:
                reads[key] = 1
            else:
                reads.clear()
            if not operation.kind.needs_first_replica:
                return self.prefer_open_frame(owners, operation.keyspace)  # the common case
            if not (self.is_multi_region and operation.kind.is_conditional):
                return owners[0]
        order = self.candidates(operation)
        if self.slow:
            order = tuple(sorted(order, key=self.slow.__contains__))
        if is_avoiding:
            order = self._avoided_last(operation.partition, order, now)
        if operation.same_side:
            order = tuple(sorted(order, key=operation.same_side.__contains__))
        connection = _first_ready(order, operation) or _least_bad(order, operation)
        if connection is None and operation.refused:
            operation.refused = operation.same_side = ()  # all nodes were tried: start over
            connection = _first_ready(order, operation) or _least_bad(order, operation)
        return connection

    def _hot_order(
        self, owners: tuple[NodeConnection, ...], operation: Operation, reads: int, now: float
    ) -> tuple[NodeConnection, ...]:
        """Return the healthy replicas of a hot key, beginning with the one whose turn it is."""
        healthy = []
        for connection in owners[: self._n_of.get(operation.keyspace, 1)]:
            if connection.state is ConnectionState.IDLE:
                connection.dial()
            elif connection.state is _READY and connection.digests_from <= now:
                healthy.append(connection)
        return in_turn(healthy, reads) or owners

    def _avoided_last(
        self, partition: int, order: tuple[NodeConnection, ...], now: float
    ) -> tuple[NodeConnection, ...]:
        avoided = self._avoided[partition]
        for connection in [connection for connection, until in avoided.items() if until <= now]:
            del avoided[connection]
        if not avoided:
            del self._avoided[partition]
            return order
        return tuple(sorted(order, key=avoided.__contains__))

    def prefer_open_frame(self, owners: Sequence[SenderT], keyspace: str) -> SenderT:
        """Choose a coordinator: the first replica, or another replica with a queued message that
        the request can join.

        A busy first replica is always chosen. Its messages are large anyway, and concurrent puts of
        one key then go to one coordinator instead of conflicting on two. As on the server, the
        first n nodes count as the replicas even if they are down.
        """
        if not owners[0].outbox and len(owners[0].unanswered) < _BUSY_OPERATIONS:
            for connection in owners[1 : self._n_of.get(keyspace, 1)]:
                if (
                    connection.outbox
                    and connection.state is _READY
                    and len(connection.outbox) < self._shared_frame_operations
                ):
                    return connection
        return owners[0]

    def has_another(self, operation: Operation) -> bool:
        """Return whether any of the first 2n nodes has not refused this operation yet.

        These are the key's replicas and as many further nodes, which may act as fallbacks or reach
        the replicas.
        """
        order = self.candidates(operation)
        first = order[: 2 * self._n_of.get(operation.keyspace, 1)]
        return any(connection not in operation.refused for connection in first)

    def owners(self, operation: Operation) -> tuple[NodeConnection, ...]:
        """Return the connections to the replicas of an operation's key, in all regions."""
        partition = operation.partition
        order = _order(self._walks[partition], self._connections, start=partition)
        return order[: self._n_of.get(operation.keyspace, 1)]

    def replicas(self, partition: int, keyspace: str) -> tuple[NodeConnection, ...]:
        """Return the connections to a partition's replicas in the region in use. This
        is cheaper than `owners`, and does not pad a short replica list with other nodes.
        """
        return self.owners_of[partition][: self._n_of.get(keyspace, 1)]

    def generation_of(self, keyspace: str) -> int:
        """Return a keyspace's generation, which changes if it is dropped and recreated; 0 if the
        keyspace is not in the current topology.
        """
        return self.topology.generations.get(keyspace, 0) if self.topology else 0

    def keyspace_epoch(self, keyspace: str) -> int:
        """Return the oldest epoch in which a node may serve a keyspace.

        A node that has missed a drop or a flush would otherwise read and write the old generation.
        """
        generation = self.generation_of(keyspace or "default")
        return generation - 1 if generation else self.epoch

    def order(self, partition: int) -> tuple[NodeConnection, ...]:
        """Return all connections in order of preference for a partition. Costs 0.1 us per node."""
        order = _order(self._walks[partition], self._connections, start=partition)
        if self.is_multi_region:
            return tuple(sorted(order, key=lambda each: each.region != self.region))
        return order

    def coordinators(
        self, partition: int, keyspace: str, consistency: str = ""
    ) -> tuple[NodeConnection, ...]:
        """Return the connections of `order` that may serve a request at a consistency level."""
        order = self.order(partition)
        if self.is_multi_region and self._is_local(keyspace, consistency):
            return tuple(each for each in order if each.region == self.region)
        return order

    def candidates(self, operation: Operation) -> tuple[NodeConnection, ...]:
        """Return the connections to which an operation may be sent, in order of preference."""
        if not (self.is_multi_region and operation.kind.is_conditional):
            return self.coordinators(operation.partition, operation.keyspace, operation.consistency)
        assert self.topology is not None
        settings = self.topology.keyspaces.get(operation.keyspace)
        home = settings.home if settings and settings.home else self.topology.regions[0].name
        proposers = [each for each in self.owners(operation) if each.region == home]
        return tuple(dict.fromkeys((*proposers, *self.order(operation.partition))))


def _order(
    walk: Iterable[int], connections: Mapping[int, NodeConnection], *, start: int
) -> tuple[NodeConnection, ...]:
    """Return the partition's replicas, then the other nodes, rotated by partition to spread the
    load.
    """
    own = [connections[number] for number in walk if number in connections]
    rest = [connection for connection in connections.values() if connection not in own]
    turn = start % len(rest) if rest else 0
    return (*own, *rest[turn:], *rest[:turn])


def _first_ready(order: tuple[NodeConnection, ...], operation: Operation) -> NodeConnection | None:
    """Choose the first node that is ready, and start connecting to the idle ones before it.

    Rival operations of new clients would miss each other on different nodes, so they wait for a
    first connection. Conditional ones need not, because any node passes them to their proposer.
    """
    must_wait = operation.kind.needs_first_replica and not operation.kind.is_conditional
    worst = ConnectionState.CONNECTING if must_wait else _READY
    for connection in order:
        if connection.state is ConnectionState.IDLE:
            connection.dial()
        is_tried = connection in operation.others or connection in operation.refused
        if connection.state <= worst and not is_tried:
            return connection
    return None


def _least_bad(order: tuple[NodeConnection, ...], operation: Operation) -> NodeConnection | None:
    """Choose the best node when none is ready: for example, one that is still connecting rather
    than one suspected to be down.
    """
    candidates = [
        connection
        for connection in order
        if connection.state is not ConnectionState.DOWN
        and connection not in operation.others
        and connection not in operation.refused
    ]
    return min(candidates, key=_badness, default=None)


def _badness(connection: NodeConnection) -> int:
    return connection.state
