"""An in-memory cluster of two regions, whose link has a delay, a bandwidth and a bounded queue."""

from __future__ import annotations

import heapq
from itertools import count, groupby

from kvnode.core.keys import encode_key
from kvnode.core.messages.background import EXCHANGE_REQUESTS, EXCHANGE_RESPONSES
from kvnode.core.messages.events import Instant, PeerRoundTrip
from kvnode.core.ring.topology import Consistency, Keyspace, Resolve, Topology
from kvnode.core.settings import Limits
from kvnode.core.versions.record import encode
from kvnode.runtime.admin.regions import RegionReport
from kvnode.runtime.events import as_events
from kvnode.runtime.peers.link import payload
from tests.support.core.cluster import Cluster
from tests.support.core.topologies import born_in_regions
from tests.unit.core.builders import SECOND_US, record, version

_TICK_US = 20_000


def two_regions(size: int, *, partitions: int = 4) -> Topology:
    """Return the regions eu and us with `size` nodes each, and a `local` default keyspace."""
    keyspace = Keyspace(name="default", consistency=Consistency.LOCAL, resolve=Resolve.NEWEST)
    small = born_in_regions(keyspace, eu=size, us=size)
    return Topology.initial(
        cluster_id=small.cluster_id, name=small.name, partitions=partitions,
        members=small.members, keyspaces=small.keyspaces, regions=small.regions,
    )  # fmt: skip


class WideCluster(Cluster):
    """Messages between regions take time. As on real nodes, a full send queue ends its link."""

    def __init__(self, topology, limits=None, *, delay_ms=40, bytes_per_s=10**12):
        self.overflows = 0
        self.crossed_bytes = 0
        self._limits = limits or Limits()
        self._delay_us, self._bytes_per_s = 1_000 * delay_ms, bytes_per_s
        self._crossing = []
        self._free_at = {}
        self._order = count()
        super().__init__(topology, self._limits)
        self._pairs = [(a, b) for a in self.hosts for b in self.hosts if topology.is_remote(a, b)]
        for here, there in self._pairs:
            self.turn(here, PeerRoundTrip(there, 2 * self._delay_us))

    def cut(self, region):
        """Break the link, and lose the messages on it."""
        self._crossing, self._free_at = [], {}
        super().cut(region)

    def fill(self, names, nodes):
        """Store the same record on these nodes for each of the distinct numbers in `names`."""
        for name in names:
            key = encode_key("default", b"%d" % name)
            data = encode(key, record(version(f"a{name + 1}", key=key)))
            for number in nodes:
                self[number].replica.trees.note(key, None, data)
                self[number].stored()[key] = data

    def status(self, number):
        """Return the part of a node's status that describes the regions."""
        return RegionReport(self[number].node, {}, lambda: self.now).status()

    def seconds_to_agree(self, most, *, every_tenth=lambda: None):
        """Advance until all nodes hold the same records, and return how long that took."""
        for tenths in range(10 * most):
            trees = [host.replica.trees for host in self.hosts.values()]
            partitions = range(self.topology.partitions)
            if all(len({tree.root(at, 1) for tree in trees}) == 1 for at in partitions):
                return tenths / 10
            every_tenth()
            self.advance(0.1)
            self.sent.clear()
        raise AssertionError(f"the replicas still differ after {most} s")

    def _cross(self, envelope):
        pair, size = envelope[:2], payload(envelope.message)
        if not self._is_linked(*pair):
            return
        self.crossed_bytes += size
        free_at = max(self.now, self._free_at.get(pair, 0)) + SECOND_US * size // self._bytes_per_s
        self._free_at[pair] = free_at
        heapq.heappush(self._crossing, (free_at + self._delay_us, next(self._order), envelope))
        if (free_at - self.now) * self._bytes_per_s > SECOND_US * self._limits.outbox_bytes:
            self.overflows += 1
            self.cut("us")
            self.heal()

    def deliver(self):
        """Deliver the messages within the regions, and those that have crossed the link."""
        while self.network or self.resumes or (self._crossing and self._crossing[0][0] <= self.now):
            while self.resumes:
                self.step()
            arrived = []
            while self.network:
                envelope = self.network.popleft()
                if self.crosses_regions(*envelope):
                    self._cross(envelope)
                elif self._is_linked(*envelope[:2]) and not self.drops(*envelope):
                    arrived.append(envelope)
            while self._crossing and self._crossing[0][0] <= self.now:
                arrived.append(heapq.heappop(self._crossing)[2])
            # Messages share turns as they do in a frame, which makes long repairs much cheaper.
            for (sender, receiver, kind), frame in groupby(arrived, lambda e: (*e[:2], type(e[2]))):
                messages = [each.message for each in frame]
                if kind in (*EXCHANGE_REQUESTS, *EXCHANGE_RESPONSES):
                    for message in messages:
                        self.receive(sender, receiver, message)
                else:
                    self.turn(receiver, *as_events(sender, messages))

    def advance(self, seconds):
        """Let time pass. Timers fire up to 20 ms late, so that they share turns."""
        end = self.now + round(seconds * SECOND_US)
        self.deliver()
        while self.now < end:
            arrives_at = self._crossing[0][0] if self._crossing else end
            due = max(self.now + _TICK_US, min(map(self._next_wake, self.running)))
            self.now = Instant(min(due, arrives_at, end))
            for number in self.running:
                if self._next_wake(number) <= self.now:
                    self.turn(number)
            self.deliver()
