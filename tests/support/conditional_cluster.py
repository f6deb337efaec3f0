"""An in-memory cluster of node cores for testing conditional operations step by step.

Messages arrive in order, and only when a test lets them. A node's writes become durable just before
its held messages leave. Random faults are left to tests/sim.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from itertools import count

from kvnode.core.batch import Family
from kvnode.core.handoff.hints import Hints
from kvnode.core.keys import partition_of_key
from kvnode.core.messages import (
    ClientOps,
    ClientWrite,
    Instant,
    PeerDown,
    PeerUp,
    PutResult,
    SyncedUpTo,
    TopologyChanged,
)
from kvnode.core.node import Node
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.record import decode
from kvnode.core.writes.conditional import Conditional
from kvnode.runtime.events import as_events
from kvproto.conditional import ConditionalRequest, decode_result
from tests.unit.core.builders import CLUSTER_KEY, KEY, NOW, SECOND_US, WALL_MS, topology

SESSION = 4


class ConditionalCluster:
    """Nodes that are all connected. `replicas` lists the key's replicas, first the proposer."""

    def __init__(self, members=3, *, key=KEY, keyspace="default", is_enabled=True, **changes):
        self.topology = replace(topology(members, **changes), has_conditional_writes=is_enabled)
        self.key, self.keyspace = key, self.topology.keyspace(keyspace)
        self.partition = partition_of_key(key, self.topology.partition_bits)
        self.replicas = self.topology.current_replicas(self.partition, self.keyspace.n)
        self.now = NOW
        self.nodes, self.stores = {}, {}
        self.network = deque()
        """The messages in flight, as (sender, receiver, message)."""
        self.sent = []
        """Every message that has left a node, as (sender, receiver, message, was held)."""
        self.results = {}
        self.scans = deque()
        """The scans that background jobs have requested, as (node, scan)."""
        self.drops = lambda sender, receiver, message: False
        self._ids = count(1)
        numbers = range(1, members + 1)
        for number in numbers:
            self.stores[number] = {}
            self.nodes[number] = Node(
                number=number,
                actor=2 * number + 1,
                topology=self.topology,
                limits=Limits(),
                cluster_key=CLUSTER_KEY,
                node_clock=NodeClock(),
                hints=Hints(bytes_max=1 << 20),
            )
        for number in numbers:
            self.turn(number, *(PeerUp(peer) for peer in numbers if peer != number))
        self.settle()
        self.sent.clear()

    @property
    def wall_ms(self):
        return WALL_MS + (self.now - NOW) // 1_000

    def turn(self, number, *events):
        node, store = self.nodes[number], self.stores[number]
        needs = node.plan(events)
        turn = node.apply(
            events,
            {key: store.get((Family.RECORDS, key)) for key in needs.records},
            hints={key: store.get((Family.HINTS, key)) for key in needs.hints},
            tombstones={key: store.get((Family.TOMBSTONES, key)) for key in needs.tombstones},
            unreadable=frozenset(),
            now=self.now,
            wall_ms=self.wall_ms,
        )
        store.update({(family, key): value for family, key, value in turn.batch.changes})
        for boxes, is_held in ((turn.out.peers, False), (turn.out.held_peers, True)):
            for receiver, messages in boxes.items():
                self.network += [(number, receiver, message) for message in messages]
                self.sent += [(number, receiver, message, is_held) for message in messages]
        for results in (*turn.out.clients.values(), *turn.out.held_clients.values()):
            for result in results:
                assert result.id not in self.results, "an operation got two results"
                self.results[result.id] = result
        self.scans += [(number, scan) for scan in turn.out.scans]
        if turn.out.is_holding:
            self.turn(number, SyncedUpTo(turn.number))

    def settle(self):
        """Deliver messages until there are none. Only reads, writes and their results travel."""
        while self.network:
            sender, receiver, message = self.network.popleft()
            is_foreground = type(message).__module__.endswith(("messages", "operation", "results"))
            is_background = "background" in type(message).__module__
            if is_foreground and not is_background and not self.drops(sender, receiver, message):
                self.turn(receiver, *as_events(sender, [message]))

    def advance(self, ms):
        """Let time pass in small steps, and run the timers that become due."""
        end = self.now + 1_000 * ms
        while self.now < end:
            self.now = Instant(min(end, self.now + 5_000))
            for number, node in self.nodes.items():
                if (due := node.coordinator.next_wake()) is not None and due <= self.now:
                    self.turn(number)
            self.settle()

    def disconnect(self, number):
        """Break a node's links in both directions."""
        peers = [peer for peer in self.nodes if peer != number]
        self.turn(number, *map(PeerDown, peers))
        for peer in peers:
            self.turn(peer, PeerDown(number))

    def connect(self, number):
        peers = [peer for peer in self.nodes if peer != number]
        self.turn(number, *map(PeerUp, peers))
        for peer in peers:
            self.turn(peer, PeerUp(number))

    def install(self, following):
        self.topology = following
        for number in self.nodes:
            self.turn(number, TopologyChanged(following))

    def purge(self, number):
        """Remove the key's record from a replica, as the reaper does."""
        replica, store = self.nodes[number].replica, self.stores[number]
        replica.begin({self.key: store[Family.RECORDS, self.key]}, frozenset(), self.wall_ms)
        replica.remove(self.key, self.record(number), is_known_everywhere=True)
        store.update({(family, key): value for family, key, value in replica.end().changes})

    def write(self, operation, *, like=None, timeout_s=5):
        """Return a client's write. With `like`, it is another attempt of that write."""
        number = next(self._ids)
        write_id = like.write_id if like else b"client-1" + number.to_bytes(8)
        stamp = like.timestamp if like else timestamp(self.wall_ms, number)
        deadline = Instant(self.now + timeout_s * SECOND_US)
        return ClientWrite(
            number, self.key, self.keyspace, self.keyspace.w, deadline, NOTHING_SEEN, write_id,
            stamp, operation,
        )  # fmt: skip

    def attempt(self, *arguments, like=None, **fields):
        """Return a conditional operation's first attempt or, with `like`, its retry."""
        request = ConditionalRequest(*arguments, is_first=like is None, **fields)
        return self.write(Conditional.of(request), like=like)

    def send(self, *writes, to=None):
        self.turn(to or self.replicas[0], ClientOps(SESSION, (), writes))

    def result(self, write):
        """Return the decoded result of a conditional operation, or its failure."""
        found = self.results[write.id]
        return decode_result(found.number) if isinstance(found, PutResult) else found

    def run(self, write, *, to=None):
        self.send(write, to=to)
        self.settle()
        is_conditional = isinstance(write.operation, Conditional)
        return self.result(write) if is_conditional else self.results[write.id]

    def call(self, *arguments, to=None, **fields):
        return self.run(self.attempt(*arguments, **fields), to=to)

    def record(self, number):
        data = self.stores[number].get((Family.RECORDS, self.key))
        return decode(self.key, data) if data else EMPTY

    def stats(self, number=None):
        return self.nodes[number or self.replicas[0]].coordinator.conditional.stats
