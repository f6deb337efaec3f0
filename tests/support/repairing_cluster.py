"""A `ConditionalCluster` whose nodes also run anti-entropy and reaping, and can lose their disks.

Nodes do not agree on topologies here: a test installs the epoch that names a new store.
"""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.background_messages import (
    EXCHANGE_REQUESTS,
    EXCHANGE_RESPONSES,
    BackgroundRequests,
    BackgroundResponses,
)
from kvnode.core.batch import Family, WriteBatch
from kvnode.core.handoff.hints import Hints
from kvnode.core.messages import Instant, PeerClock, Scanned
from kvnode.core.node import Node
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.ring.ballots import Ballot
from kvnode.core.settings import Limits
from kvnode.runtime.events import as_events
from tests.support.conditional_cluster import ConditionalCluster
from tests.support.fakes.spaces import Spaces
from tests.unit.core.builders import CLUSTER_KEY, SECOND_US


class RepairingCluster(ConditionalCluster):
    """Nodes that deliver all messages but those of topology changes, and run all their timers."""

    def __init__(self, *arguments, **options):
        self.down = set()
        super().__init__(*arguments, **options)
        self._report_clocks()

    def step(self):
        """Answer one scan or deliver one message."""
        if self.scans:
            number, scan = self.scans.popleft()
            spaces = Spaces()
            spaces.apply([(*name, value) for name, value in self.stores[number].items()])
            self.turn(number, Scanned(scan.id, spaces.answer(scan)))
            return
        sender, receiver, message = self.network.popleft()
        is_cut = sender != receiver and self.down & {sender, receiver}
        if not (is_cut or isinstance(message, Ballot) or self.drops(sender, receiver, message)):
            self.deliver(sender, receiver, message)

    def deliver(self, sender, receiver, message):
        if isinstance(message, EXCHANGE_REQUESTS):
            self.turn(receiver, BackgroundRequests(sender, [message]))
        elif isinstance(message, EXCHANGE_RESPONSES):
            self.turn(receiver, BackgroundResponses(sender, [message]))
        else:
            self.turn(receiver, *as_events(sender, [message]))

    def settle(self):
        while self.network or self.scans:
            self.step()

    def run_for(self, seconds):
        """Let time pass, and run every timer that becomes due."""
        end = self.now + int(seconds * SECOND_US)
        self.settle()
        while (due := min(node.next_wake() for node in self.nodes.values())) <= end:
            self.now = Instant(max(self.now + 1, due))
            for number, node in self.nodes.items():
                if node.next_wake() <= self.now:
                    self.turn(number)
            self.settle()
        self.now = Instant(max(self.now, end))

    def disconnect(self, number):
        self.down.add(number)
        super().disconnect(number)

    def connect(self, number):
        self.down.discard(number)
        super().connect(number)
        self._report_clocks()

    def start(self, number):
        """Replace a node with a new process on an empty store, which has met no peer yet."""
        actor = self.nodes[number].replica.actor + 100
        self.stores[number] = {}
        self.nodes[number] = node = Node(
            number=number,
            actor=actor,
            topology=self.topology,
            limits=Limits(),
            cluster_key=CLUSTER_KEY,
            node_clock=NodeClock(),
            hints=Hints(bytes_max=1 << 20),
        )
        return node

    def wipe(self, number):
        """Restart a node, still disconnected, on an empty store with a new id."""
        self.disconnect(number)
        node = self.start(number)
        node.replica.mark_unproven(node.replica.proofs.owned())
        node.reset_store_id(node.replica.actor, WriteBatch())

    def naming(self):
        """Return the next topology, which names every node's current store."""
        members = tuple(
            replace(each, voter=self.nodes[each.number].proposer.voter.store_id)
            for each in self.topology.members
        )
        return replace(self.topology, epoch=self.topology.epoch + 1, members=members)

    def marks(self, number):
        return self.nodes[number].replica.marks.of(self.partition)

    def can_prepare(self, number):
        return self.nodes[number].acceptor.eligibility.can_prepare(self.partition, self.key)

    def remains(self, number):
        """Return the families in which a node stores anything about the key."""
        return [
            Family(family)
            for (family, name), value in self.stores[number].items()
            if value is not None and self.key in name
        ]

    def _report_clocks(self):
        for number in self.nodes:
            peers = [peer for peer in self.nodes if peer != number]
            self.turn(number, *(PeerClock(peer, self.wall_ms, self.now) for peer in peers))
