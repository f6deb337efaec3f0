"""The stage: a simulated cluster on which a test scripts a history, step by step.

The nodes, the clients and the checker are those of random plans. The test only decides which links
are cut, which messages are held back, and when time passes. A subclass adds the calls and the final
check for one kind of key: conditional_stage.py, counter_stage.py and typed_stage.py. feed_stage.py
adds a consumer of the change feed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import count, product

from kvnode.core.keys import StorageKey
from kvnode.core.messages.background import RootsRequest
from kvnode.core.messages.events import (
    Instant,
    NodeNumber,
    PeerMessage,
    ReplicaRead,
    ReplicaWrite,
    WriteKind,
)
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

SECOND_US = 1_000_000
Nodes = Sequence[NodeNumber]
Selector = Callable[[PeerMessage], bool]


def is_write(message: PeerMessage) -> bool:
    """Select the writes to a replica."""
    return type(message) is ReplicaWrite


def is_read(message: PeerMessage) -> bool:
    """Select the reads from a replica."""
    return type(message) is ReplicaRead


def is_request(message: PeerMessage) -> bool:
    """Select both reads and writes."""
    return is_write(message) or is_read(message)


def is_handoff(message: PeerMessage) -> bool:
    """Select the deliveries of hints."""
    return is_write(message) and message.kind is WriteKind.HANDOFF


def is_exchange(message: PeerMessage) -> bool:
    """Select the requests that begin an anti-entropy exchange."""
    return type(message) is RootsRequest


class Stage:
    """A cluster and one key in it. `nodes` begins with the key's replicas."""

    def __init__(self, world: Cluster, key: StorageKey) -> None:
        self.world, self.key = world, key
        self.nodes = tuple(dict.fromkeys((*world.owners(key), *world.hosts)))
        self._numbers = count(1)
        self._holds: dict[tuple[int, int], set[Selector]] = {}

    def client(self, *nodes: NodeNumber, lag_ms: int = 0) -> Client:
        """Return a new client that reaches only these nodes."""
        client = Client(self.world, next(self._numbers), lag_ms=lag_ms)
        for node in self.world.hosts.keys() - {*nodes}:
            client.cut(node)
            client.streams[node].end("unreachable")
        return client

    def run(self, seconds: float) -> None:
        """Let time pass."""
        self.world.run(int(seconds * SECOND_US))

    def until(self, condition: Callable[[], object]) -> None:
        """Run until a condition holds, which the history relies on."""
        is_reached = self.world.run(60 * SECOND_US, until=lambda: bool(condition()))
        assert is_reached, "the history went otherwise"

    # ---- messages --------------------------------------------------------------------------

    def hold(self, select: Selector, sources: Nodes = (), targets: Nodes = ()) -> None:
        """Hold back the selected messages between these nodes, by default on all links."""
        for pair in self._links(sources, targets):
            self._holds.setdefault(pair, set()).add(select)
            self.world.network.links[pair].holds = partial(self._is_held, pair)

    def allow(self, select: Selector) -> None:
        """Stop holding back a kind of message. Those that were held stay so."""
        for selectors in self._holds.values():
            selectors.discard(select)

    def release(self, sources: Nodes = (), targets: Nodes = ()) -> None:
        """Allow all messages on these links, and reconnect so that no node waits for a held one."""
        for pair in self._links(sources, targets):
            if self._holds.pop(pair, None):
                self.world.cut(*pair)
                self.world.reconnect(*pair)

    def deliver(self, select: Selector, source: int, target: int) -> None:
        """Deliver the first selected message that was held back on a link."""
        held = self.world.network.links[source, target].held
        self.world.inject(source, target, next(filter(select, held)))
        self.world.run(SECOND_US // 10)

    def repair(self, source: NodeNumber, target: NodeNumber, record: bytes) -> None:
        """Deliver an encoded record of the key to a node, as a repair does."""
        deadline_us = Instant(self.world.now_us + SECOND_US)
        write = ReplicaWrite(0, self.key, record, deadline_us, WriteKind.REPAIR, 0)
        self.world.inject(source, target, write)

    def _links(self, sources: Nodes, targets: Nodes) -> list[tuple[int, int]]:
        return [(a, b) for a, b in product(sources or self.nodes, targets or self.nodes) if a != b]

    def _is_held(self, pair: tuple[int, int], message: PeerMessage) -> bool:
        return any(select(message) for select in self._holds.get(pair, ()))

    # ---- faults ----------------------------------------------------------------------------

    def detach(self, some: Nodes, others: Nodes) -> None:
        """Keep two groups of nodes from reading and writing each other's records."""
        self.hold(is_request, some, others)
        self.hold(is_request, others, some)

    def separate(self, some: Nodes, others: Nodes = ()) -> None:
        """Cut some nodes off from others, by default from all, and wait until they have noticed."""
        for pair in product(some, others or [node for node in self.nodes if node not in some]):
            self.world.cut(*pair)
        self.run(1.5)

    def reconnect(self) -> None:
        """Restore the links that are cut. Selected messages are still held back."""
        self.world.heal()
        self.run(0.5)

    def heal(self) -> None:
        """End all network faults."""
        self.release()
        self.reconnect()

    def restart(self, *nodes: NodeNumber) -> None:
        """Kill the processes of some nodes, and start them again."""
        for node in nodes:
            self.world.hosts[node].end("killed")
        for node in nodes:
            self.world.hosts[node].start()
        self.run(0.5)

    def wipe(self, node: int) -> None:
        """Restart a node with an empty disk."""
        host = self.world.hosts[node]
        host.kill()
        host.wipe()
        host.start()
