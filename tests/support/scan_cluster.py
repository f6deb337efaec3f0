"""An in-memory cluster of node cores for testing scans. Tests fill each store directly.

Messages arrive at once and in order, writes are durable at once, and time advances only when a test
advances it. Client streams, clock skew and message loss are left to tests/sim.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.batch import Family
from kvnode.core.handoff.hints import Hints
from kvnode.core.keys import StorageKey
from kvnode.core.messages import (
    Event,
    Failure,
    Instant,
    Outbox,
    PeerDown,
    PeerMessage,
    PeerSuspect,
    PeerUp,
    Scanned,
    TopologyChanged,
)
from kvnode.core.node import Node
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.scan.slices import SliceReader
from kvnode.core.scan_messages import (
    ClientList,
    ClientLists,
    KeyRange,
    ListedKey,
    ListResult,
    ScanDetail,
    SliceRequest,
    SliceResponse,
)
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import encode
from kvnode.runtime.events import as_events
from tests.support.core.peer_frames import check_sendable
from tests.support.fakes.spaces import Spaces
from tests.unit.core.builders import CLUSTER_KEY, DEFAULT, NOW, SECOND_US, WALL_MS

SESSION = 4


class _RecordingReader(SliceReader):
    """Adds the slices that a node requests from itself, which need no message, to `sent`."""

    def __init__(self, node: Node, sent: list[tuple[int, int, PeerMessage]]) -> None:
        def respond(peer: int, response: SliceResponse) -> None:
            sent.append((peer, peer, response))
            node.pages.on_response(peer, response)

        super().__init__(node.replica, respond)
        self._sent = sent

    def on_request(self, peer: int, request: SliceRequest, out: Outbox) -> None:
        if peer == self._replica.number:
            self._sent.append((peer, peer, request))
        super().on_request(peer, request, out)


class ScanCluster:
    """The nodes of a topology, all connected to each other."""

    def __init__(self, topology: Topology) -> None:
        self.now = NOW
        self.topology = topology
        self.nodes = {m.number: self._node(m.number) for m in topology.members}
        self.stores = {number: Spaces() for number in self.nodes}
        self.deaf: set[int] = set()
        """The nodes that process no events. Their peers are not notified."""
        self.is_doubling = False
        """Whether every peer message is delivered twice."""
        self.sent: list[tuple[int, int, PeerMessage]] = []
        """The sender, receiver and content of every message sent."""
        self.answers: list[ListResult | Failure] = []
        self._inboxes: dict[int, list[Event]] = {number: [] for number in self.nodes}
        for number, node in self.nodes.items():
            node.pages.slices = _RecordingReader(node, self.sent)
            self.enqueue(number, *(PeerUp(other) for other in self.nodes if other != number))
        self.run()

    def _node(self, number: int) -> Node:
        return Node(
            number=number,
            actor=number,
            topology=self.topology,
            limits=Limits(),
            cluster_key=CLUSTER_KEY,
            node_clock=NodeClock(),
            hints=Hints(bytes_max=1 << 20),
        )

    def store(self, key: StorageKey, record: Record, *owners: int) -> None:
        """Store a record on the given nodes, or by default on all replicas of its key."""
        topology = self.topology
        partition = int.from_bytes(key[:8], "big") >> (64 - topology.partition_bits)
        for owner in owners or topology.current_replicas(partition, 3):
            self.stores[owner].apply([(Family.RECORDS, key, encode(key, record))])

    def enqueue(self, number: int, *events: Event) -> None:
        self._inboxes[number] += events

    def lose(self, *numbers: int) -> None:
        """Stop these nodes, and notify all others that they are down."""
        self.deaf |= {*numbers}
        for number in self.nodes.keys() - self.deaf:
            self.enqueue(number, *map(PeerDown, numbers))
        self.run()

    def silence(self, number: int) -> None:
        """Make the running nodes suspect this node."""
        for other in self.nodes.keys() - self.deaf:
            self.enqueue(other, PeerSuspect(number))
        self.run()

    def follow(self, topology: Topology) -> None:
        self.topology = topology
        for number in self.nodes:
            self.nodes[number].replica.follow(topology)
            self.enqueue(number, TopologyChanged(topology))

    def page(self, span: KeyRange, *, at: int = 1, run: bool = True, **changes: object) -> None:
        """Request one page of a scan from a node."""
        request = ClientList(
            id=7,
            keyspace=DEFAULT,
            span=span,
            what=ScanDetail.KEYS,
            r=2,
            limit=4_096,
            deadline_us=self.now + 5 * SECOND_US,
        )
        changed = request._replace(**changes)  # type: ignore[arg-type]
        self.enqueue(at, ClientLists(SESSION, (changed,)))
        if run:
            self.run()

    def listed(self, span: KeyRange, **changes: object) -> list[ListedKey]:
        """Return the keys of all pages of a scan."""
        found: list[ListedKey] = []
        while True:
            self.page(span, **changes)
            page = self.answers.pop()
            assert isinstance(page, ListResult), page
            found += page.listed
            if not page.place:
                return found
            change = {"end" if span.is_reverse else "start": page.place}
            span = span._replace(**change)

    def run(self, *, after_us: int = 0) -> None:
        """Advance time, and run the nodes until they have no pending events."""
        self.now = Instant(self.now + after_us)
        for number in self.nodes.keys() - self.deaf:
            self._turn(number)
        while any(self._inboxes[number] for number in self.nodes.keys() - self.deaf):
            for number in sorted(self.nodes.keys() - self.deaf):
                if self._inboxes[number]:
                    self._turn(number)

    def _turn(self, number: int) -> None:
        node, store = self.nodes[number], self.stores[number]
        events, self._inboxes[number] = self._inboxes[number], []
        needs = node.plan(events)
        turn = node.apply(
            events,
            _read(store, Family.RECORDS, needs.records),
            hints=_read(store, Family.HINTS, needs.hints),
            tombstones=_read(store, Family.TOMBSTONES, needs.tombstones),
            unreadable=frozenset(),
            now=self.now,
            wall_ms=WALL_MS,
        )
        store.apply(turn.batch.changes, turn.batch.ranges)
        for boxes in (turn.out.peers, turn.out.held_peers):
            for other, messages in boxes.items():
                if other != number:
                    check_sendable(messages)
                self.sent += [(number, other, message) for message in messages]
                for _ in range(1 + self.is_doubling):
                    self.enqueue(other, *as_events(number, messages))
        for scan in turn.out.scans:
            self.enqueue(number, Scanned(scan.id, store.answer(scan)))
        self.answers += [answer for _, answer in turn.out.pages]


def keyspace_of(topology: Topology, name: str = "default") -> Keyspace:
    found = topology.keyspace(name)
    assert found is not None
    return found


def _read(store: Spaces, family: Family, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
    found = store.multi_get(family, keys)
    return {
        key: one if isinstance(one, bytes) else None for key, one in zip(keys, found, strict=True)
    }
