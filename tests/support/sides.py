"""In-memory replicas that run anti-entropy exchanges, without nodes, links or real clocks.

Each side has the core's hash trees, node clock, unproven partitions, responder, key repairer and
schedule, over a dictionary of records. It merges like a real replica: a version that it has seen
and no longer holds was superseded. Messages are delivered in order, one per turn, and `asked`
counts them by type.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable

from kvnode.core.antientropy.closing import BallotCloser
from kvnode.core.antientropy.exchange import SharedRanges
from kvnode.core.antientropy.responder import ExchangeResponder, Holdings, PeerClocks
from kvnode.core.antientropy.schedule import ExchangeSchedule
from kvnode.core.background_messages import EXCHANGE_REQUESTS, EXCHANGE_RESPONSES
from kvnode.core.batch import Family
from kvnode.core.features import PeerLevels
from kvnode.core.keys import Partition, StorageKey, encode_key, partition_of_key
from kvnode.core.messages import (
    Instant,
    NodeNumber,
    Outbox,
    PeerMessage,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Scan,
    Scanned,
    Status,
    WriteKind,
)
from kvnode.core.replica.hash_trees import HashTrees, fingerprint
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.paxos_marks import PaxosMarks
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.ring.ownership_epochs import changed_partitions
from kvnode.core.ring.topology import Keyspace, Member, NodeId, Topology
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import EMPTY, Context, Dot, Record, covers, find, join
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import Encoded, decode, encode, metadata_of
from tests.support.core.peer_frames import check_sendable
from tests.support.core.services import registry, tick
from tests.support.fakes.spaces import Spaces

BITS = 1


def three_owners(*keyspaces: Keyspace, nodes: int = 3, bits: int = BITS) -> Topology:
    return Topology.initial(
        cluster_id=b"c" * 16,
        name="sides",
        partitions=1 << bits,
        members=[
            Member(id=NodeId(f"n{number}"), number=number, address=f"127.0.0.1:{7000 + number}")
            for number in range(1, nodes + 1)
        ],
        keyspaces=keyspaces or [Keyspace(name="default")],
    )


def keys_of(partition: int, count: int, keyspace: str = "default") -> list[StorageKey]:
    """Return keys of a partition, in order."""
    every = (encode_key(keyspace, b"%d" % each) for each in range(8 * count + 64))
    return sorted([key for key in every if partition_of_key(key, BITS) == partition][:count])


class Side:
    """One replica."""

    def __init__(self, number: NodeNumber, topology: Topology, limits: Limits) -> None:
        self.number = number
        self._store = Spaces()
        self.records = self._store.families[Family.RECORDS]
        self.writes = 0
        """The number of merges that changed a record."""
        self.node_clock = NodeClock()
        n_of = {keyspace.name: keyspace.n for keyspace in topology.keyspaces}
        self.trees = HashTrees(BITS, n_of)
        self.proofs = UnprovenPartitions(number, topology)
        self.peer_clocks: dict[tuple[NodeNumber, Partition], PeerClocks] = {}
        self.topology = topology
        self.marks = PaxosMarks()
        self.marks.follow(topology.epoch)
        self.holdings = Holdings(
            number,
            lambda _: Dot(1_000 + number, 0),
            self.trees,
            self.node_clock,
            self.proofs,
            lambda: self.topology,
            BallotCloser(
                number,
                self.marks,
                self.node_clock,
                self.proofs,
                topology=lambda: self.topology,
                turn=lambda: 0,
            ),
        )
        self.peer_levels = PeerLevels(number)
        self.registry = registry(1_000 + number)
        self.answers = ExchangeResponder(
            self.registry,
            self.holdings,
            self.peer_levels,
            on_peer_floors=self.on_peer_clocks,
            keeps_for=lambda node: self.schedule.former.keeps_for(node),
            alarms=[],
        )
        self.schedule = ExchangeSchedule(
            self.registry,
            self.holdings,
            limits,
            on_peer_floors=self.on_peer_clocks,
            changed_after=lambda _: frozenset(),
            hints_for=lambda _: 0,
            store=self.copy,
            give_up=self.give_up,
        )
        self.repairer = self.schedule.repairer
        self.damaged: set[StorageKey] = set()
        self.proven: list[Partition] = []
        """The partitions that the schedule has reported as proven."""

    def hold(self, key: StorageKey, record: Record) -> None:
        """Store a record and add its dots to the node clock, as if it had been written here."""
        for version in record.versions:
            self.node_clock.add(partition_of_key(key, BITS), version.dot)
        self.keep(key, record)

    def keep(self, key: StorageKey, record: Record) -> None:
        """Store a record, or remove the key if the record has no versions."""
        old, new = self.records.get(key), encode(key, record) if record.versions else None
        self.trees.note(key, old, new)
        if new is None:
            self.records.pop(key, None)
        else:
            self.records[key] = new

    def lose(self, partition: int) -> None:
        """Discard all records of a partition, and mark it unproven."""
        for key in [key for key in self.records if partition_of_key(key, BITS) == partition]:
            self.keep(key, EMPTY)
        self.node_clock.drop(Partition(partition))
        self.marks.drop_closed(Partition(partition))
        self.proofs.mark_unproven([Partition(partition)])

    def follow(self, topology: Topology, now: Instant) -> None:
        """Install a new topology."""
        changed = frozenset(changed_partitions(self.topology, topology))
        self.topology = topology
        self.marks.follow(topology.epoch)
        self.proofs.follow(topology)
        terms = self.proofs.terms(topology)
        began = [each for each in terms if self.node_clock.term(each[0]) != each[1]]
        for partition, epoch in began:
            self.node_clock.begin_term(partition, epoch)
            self.marks.drop_closed(partition)
        self.proofs.mark_unproven([partition for partition, _ in began])
        self.schedule.on_topology(changed, tick(now))
        self.answers.on_topology(changed, tick(now))

    def give_up(self, partition: Partition) -> None:
        """Drop a partition that this node no longer replicates."""
        for key in [key for key in self.records if partition_of_key(key, BITS) == partition]:
            self.keep(key, EMPTY)
        self.node_clock.end_term(partition)

    def copy(self, key: StorageKey, record: Encoded) -> bool:
        """Store a streamed record."""
        self._merge(ReplicaWrite(0, key, record, Instant(0), WriteKind.REPAIR, 0))
        return True

    def state(self, key: StorageKey) -> Record:
        data = self.records.get(key)
        return decode(key, data) if data else EMPTY

    def scan(self, scan: Scan) -> list[tuple[bytes, bytes]]:
        return self._store.answer(scan)

    def take(self, sender: NodeNumber, message: PeerMessage, now: Instant, out: Outbox) -> None:
        """Handle one message."""
        match message:
            case ReplicaRead():
                ok = message.key not in self.damaged
                data = Encoded(self.records.get(message.key, b"") if ok else b"")
                status = Status.DONE if ok else Status.ABSTAINED
                out.send(sender, ReplicaReadReply(message.id, status, data, covers=False))
            case ReplicaWrite():
                out.send(sender, self._merge(message))
            case ReplicaReadReply():
                self.registry.owner_of(message.id).on_read_reply(sender, message, tick(now, out))
            case ReplicaWriteReply():
                self.registry.owner_of(message.id).on_write_reply(sender, message, tick(now, out))
            case _ if isinstance(message, EXCHANGE_REQUESTS):
                self.answers.on_request(sender, message, tick(now, out))
            case _:
                assert isinstance(message, EXCHANGE_RESPONSES)
                self.schedule.on_response(sender, message, tick(now, out))

    def on_scanned(self, scan: Scan, now: Instant, out: Outbox) -> None:
        event = Scanned(scan.id, self.scan(scan))
        self.registry.owner_of(scan.id).on_scanned(event, tick(now, out))

    def sum_up(self) -> None:
        """Compute the collection digests that an exchange needs, each in a single step."""
        sums = self.trees.sums
        while sums.are_wanted:
            start, end = sums.next().next_range()
            held = {key: data for key, data in self.records.items() if start <= key < end}
            prints = {key: fingerprint(key, data) for key, data in held.items()}
            sums.next().on_slice(prints, covered=None)
            sums.finish()

    def on_peer_clocks(self, peer: NodeNumber, view: SharedRanges, clocks: PeerClocks) -> None:
        self.peer_clocks[peer, view.partition] = clocks

    def _merge(self, message: ReplicaWrite) -> ReplicaWriteReply:
        key = message.key
        if key in self.damaged:
            return ReplicaWriteReply(message.id, Status.ABSTAINED, Encoded(b""))
        mine, theirs = self.state(key), decode(key, message.record)
        place = partition_of_key(key, BITS)
        gone = frozenset(
            version.dot
            for version in theirs.versions
            if self.node_clock.has_seen(place, version.dot)
            and not covers(mine.context, version.dot)
            and find(mine, version.dot) is None
        )
        filled = mine._replace(context=join(mine.context, Context({}, gone)))
        merged = sync(filled, theirs)
        self.writes += merged != mine
        self.hold(key, merged)
        for version in theirs.versions:
            self.node_clock.add(place, version.dot)
        data = encode(key, merged)
        is_same = metadata_of(data) == metadata_of(message.record)
        return ReplicaWriteReply(message.id, Status.DONE, Encoded(b"" if is_same else data))


class Sides:
    """All replicas, and the messages in flight between them."""

    def __init__(self, topology: Topology | None = None, limits: Limits | None = None) -> None:
        self.topology = topology or three_owners()
        self.limits = limits or Limits()
        self.now = Instant(1_000_000)
        numbers = [member.number for member in self.topology.members]
        self.sides = {n: Side(n, self.topology, self.limits) for n in numbers}
        self.asked: Counter[str] = Counter()
        self.lines = 0
        self.on_turn: Callable[[], None] = lambda: None
        """Called between messages, so that a test can write concurrently with an exchange."""
        self.lost: Callable[[NodeNumber, NodeNumber, PeerMessage], bool] = lambda *_: False
        self._mail: deque[tuple[NodeNumber, NodeNumber, PeerMessage]] = deque()
        self._scans: deque[tuple[NodeNumber, Scan]] = deque()

    def __getitem__(self, number: NodeNumber) -> Side:
        return self.sides[number]

    def link(self, a: NodeNumber, b: NodeNumber) -> None:
        self.sides[a].schedule.on_up(b, tick(self.now))
        self.sides[b].schedule.on_up(a, tick(self.now))

    def follow(self, topology: Topology) -> None:
        """Install a new topology at all replicas."""
        self.topology = topology
        for side in self.sides.values():
            side.follow(topology, self.now)

    def part(self, a: NodeNumber, b: NodeNumber) -> None:
        for here, there in ((a, b), (b, a)):
            self.sides[here].schedule.on_down(there, tick(self.now))
        self._mail = deque(each for each in self._mail if {each[0], each[1]} != {a, b})

    def run(self, seconds: float) -> None:
        """Advance time. Messages are delivered without delay."""
        end = Instant(self.now + int(seconds * 1e6))
        while True:
            self._deliver_all()
            wakes = [
                at for side in self.sides.values() if (at := side.schedule.next_wake()) is not None
            ]
            if not wakes or min(wakes) > end:
                self.now = end
                return
            self.now = max(Instant(self.now + 1), min(wakes))

    def _deliver_all(self) -> None:
        self._tick()
        while self._mail or self._scans:
            self.on_turn()
            if self._scans:
                number, scan = self._scans.popleft()
                out = Outbox()
                self.sides[number].on_scanned(scan, self.now, out)
                self._post(number, out)
            else:
                source, target, message = self._mail.popleft()
                if not self.lost(source, target, message):
                    out = Outbox()
                    self.sides[target].take(source, message, self.now, out)
                    self._post(target, out)
            self._tick()

    def _tick(self) -> None:
        for number, side in self.sides.items():
            out = Outbox()
            side.schedule.on_time(tick(self.now, out))
            side.sum_up()
            self._post(number, out)

    def _post(self, number: NodeNumber, out: Outbox) -> None:
        self.sides[number].proven += out.proven
        for box in (out.peers, out.held_peers):
            for target, messages in box.items():
                if target != number:
                    check_sendable(messages)
                for message in messages:
                    self._mail.append((number, target, message))
                    if target != number:
                        self.asked[type(message).__name__] += 1
        self._scans.extend((number, scan) for scan in out.scans)
