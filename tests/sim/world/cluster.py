"""A whole cluster in one thread: the real core and codecs, with simulated disks and virtual time.

This module orders all events, driven by one seed. Each node (tests/sim/world/host.py) runs the real
pump and links on the virtual clock.

Invariants:
- The same seed and the same calls produce the same trace, in any process.
- Time advances only in `run`.
- Each purpose has its own random stream.
- Every incarnation of a node has its own actor.
- Nodes communicate only through encoded bytes.
"""

from __future__ import annotations

import contextlib
import hashlib
import heapq
import itertools
import random
import struct
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NoReturn

from kvnode.core.keys import Partition, StorageKey, keyspace_of, partition_of_key
from kvnode.core.membership.liveness.detector import PeerStateChange
from kvnode.core.membership.liveness.peer import PeerState
from kvnode.core.membership.paxos.proposal import Proposal, ProposalOutcome
from kvnode.core.messages.events import (
    Failure,
    Instant,
    NodeNumber,
    PeerMessage,
    PutResult,
    ReplicaReadReply,
    ReplicaWriteReply,
    Result,
    SessionId,
)
from kvnode.core.node import Node
from kvnode.core.replica.dots import new_actor
from kvnode.core.ring.changes import Change as TopologyChange
from kvnode.core.ring.topology import Keyspace, Member, NodeId, ReplicationSettings, Topology
from kvnode.core.ring.types import DEFAULT_REGION, VACANT, Region
from kvnode.core.settings import Limits
from kvnode.runtime.events import as_events
from kvnode.runtime.topology_codec import encode_topology
from kvnode.storage.port import StorageFenced, StorageFull, StorageStalled
from tests.sim.checks.checker import Watch
from tests.sim.checks.story import Broken, Stories
from tests.sim.checks.votes import Votes
from tests.sim.workloads.passing import Passing
from tests.sim.workloads.plan import Layout, rack_of
from tests.sim.world.front import Front
from tests.sim.world.host import BIRTH_MS as BIRTH_MS
from tests.sim.world.host import CLUSTER_KEY as CLUSTER_KEY
from tests.sim.world.host import Host as Host
from tests.sim.world.keys import has_own_rules
from tests.sim.world.network import Network
from tests.sim.world.sockets import Sockets
from tests.support.core.topologies import ungrouped

PARTITIONS = 8
GHOSTS = 100
"""The first network slot for machines that run a copy of a member's data directory."""
_HEAD = struct.Struct("<QHHI")
_PENDING_TRACE_BYTES = 1 << 16
_WITHOUT_KEY = frozenset((ReplicaWriteReply, ReplicaReadReply, PutResult, Failure))
_PLAIN = frozenset((str, int, bool, bytes, type(None)))


class Hosts(dict[NodeNumber, Host]):
    """The members' machines by node number, according to the newest topology on any node.

    Indexing also finds nodes that have left, because other nodes may not know of that yet.
    """

    def __init__(self) -> None:
        super().__init__()
        self.left: dict[NodeNumber, Host] = {}

    def __missing__(self, number: NodeNumber) -> Host:
        return self.left[number]


class Cluster:
    """Nodes 1 to `nodes`, all started and linked."""

    def __init__(
        self,
        seed: int,
        *,
        nodes: int = 5,
        keyspace: Keyspace | None = None,
        keyspaces: Sequence[Keyspace] = (),
        limits: Limits | None = None,
        regions: Layout = (),
        distance_us: int = 0,
        is_ungrouped: bool = False,
        racks: str = "",
    ) -> None:
        """Create the cluster. The first of several `keyspaces` is the default for operations."""
        self.seed = seed
        self.now_us = 0
        self.limits = limits or Limits()
        self.keyspaces = tuple(keyspaces) or (keyspace or Keyspace(name="default", sloppy=False),)
        self.keyspace = self.keyspaces[0]
        self._layout, self._distance_us = regions, distance_us
        self.regions: dict[NodeNumber, str] = {}
        """The region of every node that has ever been a member."""
        self.racks = racks
        born = _topology(nodes, self.keyspaces, regions, racks)
        self.born = self.topology = ungrouped(born) if is_ungrouped else born
        """The initial topology, and the newest one that any node has applied."""
        self.epochs: dict[int, Topology] = {}
        """Every topology that a node has applied, by epoch."""
        self._numbers: dict[str, dict[ReplicationSettings, None]] = {}
        self._keyspaces: dict[str, Keyspace] = {}
        """Every keyspace that has ever existed, by its stored name."""
        self._note_numbers(self.born)
        self.watch = Watch(self)
        self.passing = Passing(self)
        self.votes = Votes(seed)
        self.stories = Stories()
        self._fronts: dict[NodeNumber, Front] = {}
        self.changes: list[tuple[int, NodeNumber, PeerStateChange]] = []
        """Every change in a node's view of a peer: (time, node, change)."""
        self._trace = hashlib.blake2b(digest_size=16)
        self._pending_trace = bytearray()
        """Bytes that have not been added to the trace hash yet."""
        self._streams: dict[str, random.Random] = {}
        self._order = itertools.count()
        self._agenda: list[tuple[int, int, Callable[..., Any], tuple[object, ...]]] = []
        self.network = Network(self, nodes=nodes, seed=seed)
        self.sockets = Sockets(self)
        self._note_regions(self.born)
        self.turn_us = 0
        """Turns start only at multiples of this interval, so that events in between share a
        turn.
        """
        self.cold_us = 0
        """The maximum latency of a disk read, or 0 if every record is cached."""
        self.supports_digests = False
        """Whether nodes support digest requests, which clients need for direct reads."""
        self.serves_redis = False
        """Whether members run their Redis front ends (tests/sim/world/redis_front.py)."""
        self.on_settling: Callable[[StorageKey], None] = lambda _: None
        """Called when a replica is asked to log the losing siblings of a key."""
        self.incarnations = 0
        """The number of incarnations started so far, over all nodes."""
        self.ghosts: list[Host] = []
        """Extra processes that run from a copy of a member's data directory."""
        self.strangers: dict[NodeNumber, Host] = {}
        """Nodes that were added to cluster.toml without joining, by the number that they assume."""
        self.hosts = Hosts()
        for number in range(1, nodes + 1):
            self.hosts[number] = Host(self, number)
        for host in self.hosts.values():
            host.start()

    # ---- time and randomness -------------------------------------------------------------------

    @property
    def wall_ms(self) -> int:
        """True time, ms since 1970."""
        return BIRTH_MS + self.now_us // 1_000

    def chance(self, purpose: str) -> random.Random:
        """Return the random stream for one purpose."""
        if purpose not in self._streams:
            self._streams[purpose] = random.Random(f"{self.seed} {purpose}")
        return self._streams[purpose]

    def new_actor(self, number: NodeNumber) -> int:
        """Return a fresh 64-bit actor for a new incarnation."""
        chance = self.chance(f"actor {number} {self.now_us}")  # a separate stream for each start
        return new_actor(self.wall_ms, chance.getrandbits(64))

    def later(self, delay_us: int, act: Callable[[], None]) -> None:
        """Schedule a callback."""
        self.after(delay_us, act)

    def after(self, delay_us: int, act: Callable[..., Any], *args: object) -> None:
        """Schedule a call with arguments. As on a real event loop, a negative delay counts as 0."""
        assert type(delay_us) is int, f"a delay is whole microseconds, not {delay_us!r}"
        due_us = self.now_us + max(0, delay_us)
        heapq.heappush(self._agenda, (due_us, next(self._order), act, args))

    def run(self, for_us: int, until: Callable[[], bool] | None = None) -> bool:
        """Advance time by `for_us`, or until `until` holds. Return whether it holds."""
        end, agenda, pop = self.now_us + for_us, self._agenda, heapq.heappop
        while until is None or not until():
            if not agenda or agenda[0][0] > end:
                self.now_us = max(self.now_us, end)  # a nested `run` may have gone further
                return until is not None and until()
            self.now_us, _, act, args = pop(agenda)
            act(*args)
        return True

    # ---- links ---------------------------------------------------------------------------

    def cut(self, a: NodeNumber, b: NodeNumber, *, one_way: bool = False) -> None:
        """Cut the link from a to b (and back): what is sent there is lost, silently."""
        self.trace_nodes((a, b), "cut", a, b, one_way)
        self.network.links[a, b].is_cut = True
        self.network.links[b, a].is_cut |= not one_way

    def isolate(self, node: NodeNumber) -> None:
        """Cut a node off from all others."""
        for other in self.hosts:
            if other != node:
                self.cut(node, other)

    def heal(self) -> None:
        """Restore all links."""
        self.trace("heal")
        for a, b in itertools.combinations(self.hosts, 2):
            self.reconnect(a, b)

    def reconnect(self, a: NodeNumber, b: NodeNumber) -> None:
        """Restore a link that is cut in either direction. Its connections break and are
        reopened.
        """
        there, back = self.network.links[a, b], self.network.links[b, a]
        if not (there.is_cut or back.is_cut):
            return
        self.trace_nodes((a, b), "mend", a, b)
        there.is_cut = back.is_cut = False
        for here, peer in ((a, b), (b, a)):
            if (transport := self.hosts[here].transport) is not None:
                transport.reset(peer)

    def is_linked(self, a: NodeNumber, b: NodeNumber) -> bool:
        """Return whether two nodes consider each other up."""
        here, there = self.hosts[a].links, self.hosts[b].links
        if here is None or there is None:
            return False
        return here.peer_state(b) is PeerState.UP and there.peer_state(a) is PeerState.UP

    def inject(self, source: NodeNumber, target: NodeNumber, message: PeerMessage) -> None:
        """Encode a message and deliver it to a node directly, bypassing the streams."""
        here, there = self.hosts[source], self.hosts[target]
        if source == target:
            for event in as_events(source, [message]):
                here.submit(event)
        elif there.transport is not None and there.wire is not None:
            wire = here.wire or there.wire
            data = wire.codec.encode(wire.begin(), [message])
            there.take(there.transport, there.transport.inject, source, data)

    def note_frame(self, source: NodeNumber, target: NodeNumber, data: bytes) -> None:
        """Add a received frame to the trace."""
        self._pending_trace += _HEAD.pack(self.now_us, source, target, len(data))
        self._pending_trace += data
        if len(self._pending_trace) > _PENDING_TRACE_BYTES:
            self._hash_pending_trace()

    def note_beat(self, source: NodeNumber, target: NodeNumber, number: int) -> None:
        """Add a received heartbeat or heartbeat reply to the trace."""
        self._pending_trace += _HEAD.pack(self.now_us, source, target, number)

    def note_messages(
        self, source: NodeNumber, target: NodeNumber, messages: Iterable[PeerMessage]
    ) -> None:
        """Pass received messages to the checker, and add them to their keys' event logs."""
        for message in messages:
            if type(message) not in _WITHOUT_KEY:
                self.watch.on_message(source, target, message)
            self.stories.note_message(self.now_us, source, target, message)

    def copy_identity(self, source: NodeNumber) -> Host:
        """Copy a node's data directory to another machine, and start it there with the same id."""
        self.trace_nodes((source,), "copy", source)
        ghost = Host(self, source, slot=GHOSTS + len(self.ghosts))
        self.ghosts.append(ghost)
        for number in self.hosts:
            self.network.link(ghost.slot, number)
            self.network.link(number, ghost.slot)
        ghost.disk.restore(self.hosts[source].disk.image())
        ghost.is_on_copy = True
        self.hosts[source].losses.on_store_lost()
        self.watch.loss_reports.on_forgotten(source)
        ghost.start()
        return ghost

    def add_strangers(self, count: int) -> list[Host]:
        """Add nodes to cluster.toml and start them. The existing members do not reread the file."""
        first = max(self.topology.next_number, *(each + 1 for each in (0, *self.strangers)))
        numbers = range(first, first + count)
        self.trace("strangers", count)
        filed = _topology(numbers[-1], self.keyspaces, self._layout, self.racks)
        added = {number: Host(self, number, filed=filed) for number in numbers}
        self.strangers |= added
        for host in added.values():
            for other in (*self.hosts.values(), *added.values()):
                self.network.link(host.slot, other.slot)
                self.network.link(other.slot, host.slot)
        for host in added.values():
            host.start()
        return [*added.values()]

    def change(
        self, node: NodeNumber, change_id: bytes, *changes: TopologyChange
    ) -> list[ProposalOutcome]:
        """Propose a topology change at one node. Return the list that will receive the outcome."""
        host, outcomes = self.hosts[node], list[ProposalOutcome]()
        self.trace("change", node, *(type(change).__name__ for change in changes))
        if host.incarnation is not None:
            ends_at = Instant(self.now_us + 10_000_000)
            host.incarnation.propose(Proposal(change_id, changes, ends_at, outcomes.append))
            host.wake()
        return outcomes

    def note_topology(self, node: NodeNumber, topology: Topology) -> None:
        """Record that a node applied a topology, and check that each epoch has only one
        topology.
        """
        self.trace("follows", node, topology.epoch)
        if self.epochs.setdefault(topology.epoch, topology) != topology:
            text = f"seed {self.seed}: node {node} follows another epoch {topology.epoch}"
            raise Broken("10-one-topology-an-epoch", text)
        self._note_numbers(topology)
        self.watch.levels.followed[node] = topology.epoch
        if topology.epoch > self.topology.epoch:
            self._note_regions(topology)
            self.topology = topology
            numbers = {member.number for member in topology.members}
            for number in numbers.intersection(self.strangers):  # they have joined
                self.hosts[number] = self.strangers.pop(number)
            for number in [number for number in self.hosts if number not in numbers]:
                self.hosts.left[number] = self.hosts.pop(number)

    def _note_regions(self, topology: Topology) -> None:
        self.regions |= {member.number: member.region for member in topology.members}
        for a, b in itertools.permutations(self.regions, 2):
            if self.regions[a] != self.regions[b]:
                self.network.link(a, b).distance_us = self._distance_us

    def nodes_in(self, region: str) -> list[NodeNumber]:
        """Return the members of a region."""
        return [node for node in self.hosts if self.regions[node] == region]

    def host_at(self, number: NodeNumber) -> Host:
        """Return the host at the address of a member, or of a node only added to cluster.toml."""
        return self.strangers[number] if number in self.strangers else self.hosts[number]

    def follow(self, node: NodeNumber, topology: Topology) -> None:
        """Install a newer topology on one node. The others learn of it from that node's frames.

        Nothing happens if the node's disk currently rejects writes.
        """
        self.trace("topology", node, topology.epoch)
        host = self.hosts[node]
        if host.local is None or topology.epoch <= host.local.topology.epoch:
            return
        try:
            with contextlib.suppress(StorageStalled, StorageFull):
                host.local.installer.install(encode_topology(topology))
        except StorageFenced as exc:
            host.fail(exc)

    # ---- clients and event logs ----------------------------------------------------------------

    def front(self, node: NodeNumber) -> Front | None:
        """Return the client service of a node's current incarnation, or None if the node is
        down.
        """
        host = self.hosts[node]
        if host.incarnation is None:
            return None
        front = self._fronts.get(node)
        if front is None or front.is_over:
            front = self._fronts[node] = Front(self, host)
        return front

    def serve_redis(self) -> None:
        """Run the members' Redis front ends from now on."""
        self.serves_redis = True
        for host in self.hosts.values():
            host.serve_redis()

    def answer(self, node: NodeNumber, session: SessionId, results: list[Result]) -> None:
        """Hand the results of a turn to the node's clients."""
        front = self.front(node)
        if front is not None:
            front.answer(session, results)

    def are_owners_equal(self) -> bool:
        """Return whether all nodes are up and proven, and all replicas hold the same data."""
        incarnations = [host.incarnation for host in self.hosts.values()]
        if not all(
            incarnation is not None and incarnation.replica.is_proven
            for incarnation in incarnations
        ):
            return False
        return all(self.is_equal(Partition(each)) for each in range(self.topology.partitions))

    def is_equal(self, partition: Partition, among: Sequence[NodeNumber] = ()) -> bool:
        """Return whether a partition's replicas (or those in `among`) are up and equal."""
        row = self.topology.owner_numbers[partition]
        first: Node | None = None
        for place, number in enumerate(row, start=1):
            if number == VACANT or (among and number not in among):
                continue
            incarnation = self.hosts[number].incarnation
            if incarnation is None:
                return False
            first = first or incarnation
            # The replica at this position stores the keyspaces with n >= place.
            here, there = incarnation.replica.trees, first.replica.trees
            if not (here.is_known(partition) and there.is_known(partition)):
                return False
            if here.root(partition, place) != there.root(partition, place):
                return False
        return True

    def owners(self, key: StorageKey) -> tuple[NodeNumber, ...]:
        """Return the node numbers of a key's current replicas, which serve its reads."""
        return self.topology.current_replicas(self.partition_of(key), self.keyspace_of(key).n)

    def needs(
        self, key: StorageKey, node: NodeNumber, w: int, known: Topology | None = None
    ) -> list[tuple[tuple[NodeNumber, ...], int]]:
        """Return the quorums that a write needs, as (replicas, count), in one node's topology.

        There are two preference lists while the partition moves, and two replication factors while
        the keyspace's n changes. If the keyspace has had other settings, the request's `w` may
        refer to those, so it is capped at the current w.
        """
        topology, partition = known or self.known_to(node), self.partition_of(key)
        keyspace, transfer = self._keyspace_in(topology, key), topology.transfer(partition)
        sets = [*([keyspace.other] if keyspace.other else [])]
        if len(self.numbers_of(key)) > 1:
            w = min(w, keyspace.w)
        rows = [topology.owner_numbers[partition], *([transfer.owners] if transfer else [])]
        numbers = [(keyspace.n, w), *((n, min(w, needed)) for n, _, needed, _ in sets)]
        return [
            (tuple(number for number in row[:n] if number != VACANT), needed)
            for row in rows
            for n, needed in numbers
        ]

    def rows(self, key: StorageKey, node: NodeNumber) -> list[tuple[NodeNumber, ...]]:
        """Return a key's preference lists as a node knows them, first the one that serves reads."""
        return [row for row, _ in self.needs(key, node, 1)]

    def holders(self, key: StorageKey, node: NodeNumber) -> tuple[NodeNumber, ...]:
        """Return a key's current and pending replicas as a node knows them, without duplicates."""
        return tuple(dict.fromkeys(owner for row in self.rows(key, node) for owner in row))

    def known_to(self, node: NodeNumber) -> Topology:
        """Return a node's topology, or the newest if the node is down."""
        incarnation = self.hosts[node].incarnation
        return self.topology if incarnation is None else incarnation.topology

    def numbers_of(self, key: StorageKey) -> Collection[ReplicationSettings]:
        """Return every (n, r, w) that a key's keyspace has had, including pending ones."""
        return self._numbers[keyspace_of(key)]

    def _note_numbers(self, topology: Topology) -> None:
        for keyspace in topology.keyspaces:
            self._keyspaces.setdefault(keyspace.stored, keyspace)
            known = self._numbers.setdefault(keyspace.stored, {})
            known |= dict.fromkeys(filter(None, (keyspace.numbers, keyspace.other)))

    def partition_of(self, key: StorageKey) -> Partition:
        """Return a key's partition."""
        return partition_of_key(key, self.topology.partition_bits)

    def keyspace_of(self, key: StorageKey) -> Keyspace:
        """Return a key's keyspace."""
        return self._keyspace_in(self.topology, key)

    def _keyspace_in(self, topology: Topology, key: StorageKey) -> Keyspace:
        return topology.stored(keyspace_of(key)) or self._keyspaces[keyspace_of(key)]

    def is_dropped(self, key: StorageKey) -> bool:
        """Return whether a key's keyspace has been dropped in the newest topology."""
        return self.topology.stored(keyspace_of(key)) is None

    def is_unchecked(self, key: StorageKey) -> bool:
        """Return whether the rules for single writes skip a key.

        Counters have their own rules (tests/sim/checks/counters.py), and so have conditional keys
        (tests/sim/checks/conditional_checks.py), typed keys (tests/sim/checks/typed_checks.py)
        and dropped keyspaces (tests/sim/workloads/passing.py).
        """
        return has_own_rules(key) or self.is_dropped(key)

    def trace(self, what: str, *facts: object) -> None:
        """Add an event to the trace, and to the event log of the key that it concerns."""
        message = f"{self.now_us} {what}"
        for fact in facts:
            if type(fact) in _PLAIN:
                message = f"{message} {fact}"
            elif (key := getattr(fact, "key", None)) is not None:
                self.stories.note(key, self.now_us, what, facts)
        self._pending_trace += message.encode()

    def trace_nodes(self, nodes: Collection[NodeNumber], what: str, *facts: object) -> None:
        """Add an event to the trace, and to the event log of every key on these nodes."""
        self.trace(what, *facts)
        self.stories.note_machines(nodes, self.now_us, what, facts)

    def digest(self) -> str:
        """Return the hash of the trace so far."""
        self._hash_pending_trace()
        return self._trace.hexdigest()

    def _hash_pending_trace(self) -> None:
        self._trace.update(self._pending_trace)
        self._pending_trace.clear()

    def fail(self, key: StorageKey, claim: str, *, name: str = "assertion") -> NoReturn:
        """Report a broken invariant, with its name, the seed and the key's event log."""
        self.watch.fail(name, key, claim)


def _topology(
    nodes: int, keyspaces: Sequence[Keyspace], layout: Layout, racks: str = ""
) -> Topology:
    names = [name for name, count, _ in layout for _ in range(count)] or [DEFAULT_REGION]
    members = [
        Member(
            id=NodeId(f"n{number}"),
            number=number,
            address=f"sim:{number}",
            region=names[(number - 1) % len(names)],
            rack=rack_of(number, racks),
        )
        for number in range(1, nodes + 1)
    ]
    return Topology.initial(
        cluster_id=b"simulated cluste",
        name="sim",
        partitions=PARTITIONS,
        members=members,
        regions=tuple(Region(name, replicas) for name, _, replicas in layout),
        keyspaces=list(keyspaces),
    )
