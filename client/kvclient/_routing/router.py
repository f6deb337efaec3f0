"""Who is asked first: the cluster's topology and the choice of a coordinator.

Decides the node for each attempt. What begins together goes to as few owners as possible: frames
cost more than operations, from here to the nodes and between them. Which owner that is, the first
of the operations says: over time all of them.
A node that cannot reach enough owners of a partition is avoided for that partition for a while:
who is cut off with few owners of one key may be with most owners of another. Whom it did reach is
probably on its side of a cut: the operation that it refused goes to the others first.
Laws: an owner that is ready and not avoided comes before any other node; a node that refused this
attempt, or still owes it an answer, is not asked again before the others were; with all avoided,
none is.
Tests: tests/unit/client/routing/test_router.py.
Source: DeCandia et al., "Dynamo" (2007), section 4.5 (partition-aware clients); docs/client.md.
Left out: computing ownership; the topology names each partition's nodes in order.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field

from kvclient._base.key_names import Name
from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient.bounds import BOUNDS, Bounds
from kvclient.errors import InvalidRequest
from kvproto.address import read_address
from kvproto.token import TOKEN_BITS, token

_READY = ConnectionState.READY  # looked up once: an enum's members are slow to reach


@dataclass(frozen=True, slots=True)
class Member:
    """A node as the topology knows it."""

    id: str
    number: int
    address: str
    rack: str = ""
    weight: float = 1.0
    state: str = ""


@dataclass(frozen=True, slots=True)
class KeyspaceSettings:
    """A keyspace and what its requests default to."""

    name: str
    n: int
    r: int
    w: int
    is_sloppy: bool = True
    resolve: str = "majority"
    ttl_ms: int = 0
    durability: str = "fsync"


@dataclass(frozen=True, slots=True, kw_only=True)
class Topology:
    """Who the members are and in which order they are asked for each partition.

    Attributes:
        partitions: a power of two.
        walks: node numbers for each partition, in order of preference.
        generations: for each keyspace, a number above 0 that changes when the keyspace is dropped
            and created again.
    """

    cluster_id: bytes
    name: str
    epoch: int
    partitions: int
    members: tuple[Member, ...]
    keyspaces: Mapping[str, KeyspaceSettings] = field(default_factory=dict)
    walks: tuple[tuple[int, ...], ...] = ()
    generations: Mapping[str, int] = field(default_factory=dict)

    @property
    def partition_bits(self) -> int:
        """log2 of the number of partitions."""
        return self.partitions.bit_length() - 1


_MUCH = 64
"""Unanswered operations of a node."""


class Router:
    """For each partition all lanes, in the order in which they should be asked.

    Cost: kept are the owners alone, made anew at each topology, while every operation waits: 50 ms
    for 16,384 partitions. All nodes are put in order only where the first owner will not do.
    """

    def __init__(self, bounds: Bounds = BOUNDS) -> None:
        self.topology: Topology | None = None
        self._company = bounds.company_operations
        self._avoid_s = bounds.avoid_ms / 1000
        self._avoided: dict[int, dict[NodeConnection, float]] = {}
        """By partition: who is avoided, until when. No more than there are of both."""
        self._n_of: dict[str, int] = {}
        self._r_of: dict[str, int] = {}
        self._lanes: Mapping[int, NodeConnection] = {}
        self._walks: Sequence[tuple[int, ...]] = ()
        self.owners_of: Sequence[tuple[NodeConnection, ...]] = ()
        """By partition: the lanes to all who own something of it."""
        self._shift = TOKEN_BITS

    def install(self, topology: Topology, lanes: Mapping[int, NodeConnection]) -> None:
        """Route by a topology; `lanes` has one for each member's number. Who is avoided stays so:
        while copies move there is another topology each moment."""
        self.topology = topology
        self._shift = TOKEN_BITS - topology.partition_bits
        here = frozenset(lanes.values())
        self._avoided = {
            partition: {lane: until for lane, until in avoided.items() if lane in here}
            for partition, avoided in self._avoided.items()
        }
        self._n_of = {name: settings.n for name, settings in topology.keyspaces.items()}
        self._r_of = {name: settings.r for name, settings in topology.keyspaces.items()}
        self._lanes = lanes
        self._walks = topology.walks or ((),) * topology.partitions
        self.owners_of = [
            tuple([lanes[number] for number in walk if number in lanes]) or self.order(partition)
            for partition, walk in enumerate(self._walks)
        ]

    def partition(self, keyspace: str, key: Name) -> int:
        """Return the partition of a key."""
        return token(keyspace, key if isinstance(key, bytes) else key.collection) >> self._shift

    @property
    def avoided(self) -> Set[int]:
        """The partitions for which some node is avoided."""
        return self._avoided.keys()

    def avoid(self, partition: int, lane: NodeConnection, now: float) -> None:
        """A node cannot reach enough owners of a partition: rather ask others, for a while."""
        self._avoided.setdefault(partition, {})[lane] = now + self._avoid_s

    def go_across(self, operation: Operation, reached: Collection[str]) -> None:
        """One that cannot reach enough has reached these: rather ask the others."""
        order = self.order(operation.partition)
        operation.beside = tuple(lane for lane in order if lane.node in reached)

    def choose(self, operation: Operation, now: float) -> NodeConnection | None:
        """Return the lane for the next attempt, dialling owners on the way; None if all are out."""
        is_avoiding = operation.partition in self._avoided
        owners = self.owners_of[operation.partition]
        if owners and owners[0].state is _READY and not operation.attempts and not is_avoiding:
            return self._in_company(owners, operation)  # nearly always
        order = self.order(operation.partition)
        if is_avoiding:
            order = self._avoided_last(operation.partition, order, now)
        if operation.beside:
            order = tuple(sorted(order, key=operation.beside.__contains__))
        lane = _first_ready(order, operation) or _least_bad(order, operation)
        if lane is None and operation.refused:
            operation.refused = operation.beside = ()  # all were asked: begin again
            lane = _first_ready(order, operation) or _least_bad(order, operation)
        return lane

    def _avoided_last(
        self, partition: int, order: tuple[NodeConnection, ...], now: float
    ) -> tuple[NodeConnection, ...]:
        avoided = self._avoided[partition]
        for lane in [lane for lane, until in avoided.items() if until <= now]:
            del avoided[lane]
        if not avoided:
            del self._avoided[partition]
            return order
        return tuple(sorted(order, key=avoided.__contains__))

    def _in_company(
        self, owners: tuple[NodeConnection, ...], operation: Operation
    ) -> NodeConnection:
        """Return the first owner's lane, or one of another owner that a frame is about to leave by.

        Not where the first one has much to answer: its frames are well filled anyway, and puts of
        one key that are under way together meet there, not as rivals at two nodes.
        All lanes count as owners' up to the keyspace's n, also those in trouble: as nodes count.
        """
        if not owners[0].outbox and len(owners[0].unanswered) < _MUCH:
            for lane in owners[1 : self._n_of.get(operation.keyspace, 1)]:
                if lane.outbox and lane.state is _READY and len(lane.outbox) < self._company:
                    return lane
        return owners[0]

    def has_another(self, operation: Operation) -> bool:
        """Say whether an owner of the key, or one of as many others (who may stand in, or reach
        them), has not refused this operation yet."""
        order = self.order(operation.partition)
        first = order[: 2 * self._n_of.get(operation.keyspace, 1)]
        return any(lane not in operation.refused for lane in first)

    def owners(self, operation: Operation) -> tuple[NodeConnection, ...]:
        """Return the lanes to the owners of an operation's key."""
        return self.order(operation.partition)[: self._n_of.get(operation.keyspace, 1)]

    def first_owners(self, operation: Operation) -> tuple[NodeConnection, ...]:
        """Return the same, and nobody else where there are too few nodes. Costs a slice."""
        return self.owners_of[operation.partition][: self._n_of.get(operation.keyspace, 1)]

    def generation_of(self, keyspace: str) -> int:
        """Return the generation of a keyspace; 0 if the topology in use does not have it."""
        return self.topology.generations.get(keyspace, 0) if self.topology else 0

    def r_of(self, keyspace: str) -> int:
        """Return how many owners a keyspace's reads ask."""
        return self._r_of.get(keyspace, 1)

    @property
    def epoch(self) -> int:
        """Of the topology that is routed by."""
        return self.topology.epoch if self.topology else 0

    def order(self, partition: int) -> tuple[NodeConnection, ...]:
        """Return all lanes in the order for a partition. Cost: 0.1 us a node."""
        return _order(self._walks[partition], self._lanes, start=partition)


def _order(
    walk: Iterable[int], lanes: Mapping[int, NodeConnection], *, start: int
) -> tuple[NodeConnection, ...]:
    """The partition's own nodes, then the others, turned so that none is everyone's second."""
    own = [lanes[number] for number in walk if number in lanes]
    rest = [lane for lane in lanes.values() if lane not in own]
    turn = start % len(rest) if rest else 0
    return (*own, *rest[turn:], *rest[:turn])


def _first_ready(order: tuple[NodeConnection, ...], operation: Operation) -> NodeConnection | None:
    for lane in order:
        if lane.state is _READY:
            if lane not in operation.others and lane not in operation.refused:
                return lane
        elif lane.state is ConnectionState.IDLE:
            lane.dial()
    return None


def _least_bad(order: tuple[NodeConnection, ...], operation: Operation) -> NodeConnection | None:
    """Nobody is known to be well: rather a node that is being dialled than one that is silent."""
    candidates = [
        lane
        for lane in order
        if lane.state is not ConnectionState.DOWN
        and lane not in operation.others
        and lane not in operation.refused
    ]
    return min(candidates, key=_badness, default=None)


def _badness(lane: NodeConnection) -> int:
    return lane.state


def parse_seeds(seeds: str | Iterable[str]) -> tuple[str, ...]:
    """Return addresses from one "host:port", a comma list of them, or an iterable.

    Raises: InvalidRequest naming the part that is no address; TypeError for one that is no text.
    """
    parts = [_text(part) for part in (seeds.split(",") if isinstance(seeds, str) else seeds)]
    addresses = tuple(dict.fromkeys(_address(part) for part in parts if part))
    if not addresses:
        raise InvalidRequest("no seed given: say where one node is, as host:port")
    return addresses


def _text(seed: object) -> str:
    if not isinstance(seed, str):
        raise TypeError(f"a seed must be a str, host:port, got {type(seed).__name__}")
    return seed.strip()


def _address(text: str) -> str:
    try:
        return read_address(text)
    except ValueError as fault:
        raise InvalidRequest(f"seed {text!r}: {fault}") from None
