"""A simulated cluster in which a test scripts a history of conditional calls on one key.

The nodes, the clients and the checker are those of random plans. The test only decides which links
are cut and which messages are held back. Repairs of the key are held back from the start, so that
replicas differ for as long as the history needs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count

from kvnode.core.background_messages import RootsRequest
from kvnode.core.batch import Family
from kvnode.core.messages import ClientWrite, PeerMessage, ReplicaRead, ReplicaWrite, WriteKind
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvproto.conditional import ConditionalRequest
from tests.sim.checks.history import OK
from tests.sim.checks.linearizability import ConditionalCall
from tests.sim.workloads.conditional_workloads import READ
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.conditional_calls import run_call, start_call
from tests.sim.world.keys import storage_key

SECOND_US = 1_000_000
KEY, NEIGHBOUR = b"room/?key", b"room/?neighbour"
"""Two keys of one partition."""
NAME = storage_key("default", KEY)
STRICT = Keyspace(name="default", sloppy=False)
LIMITS = Limits(max_skew_ms=1_000, exchange_interval_ms=500)

Selector = Callable[[PeerMessage], bool]


def is_accept(message: PeerMessage) -> bool:
    """Select the ACCEPT requests of conditional writes."""
    return type(message) is ReplicaWrite and message.kind is WriteKind.PROPOSAL


def is_prepare(message: PeerMessage) -> bool:
    """Select the PREPARE requests of conditional writes."""
    return type(message) is ReplicaRead and bool(message.ballot)


def is_forward(message: PeerMessage) -> bool:
    """Select the calls that one node passes to another."""
    return type(message) is ClientWrite


def is_repair(message: PeerMessage) -> bool:
    """Select the requests by which anti-entropy fetches or repairs the key."""
    if type(message) is ReplicaRead:
        return message.key == NAME and not message.ballot
    is_write = type(message) is ReplicaWrite and message.key == NAME
    return is_write and message.kind is WriteKind.REPAIR


def is_exchange(message: PeerMessage) -> bool:
    """Select the requests that begin an anti-entropy exchange."""
    return type(message) is RootsRequest


def is_topology_vote(message: PeerMessage) -> bool:
    """Select the messages by which nodes agree on the next topology epoch."""
    return type(message) is Ballot


class Stage:
    """A cluster with conditional writes enabled. `nodes` begins with the key's replicas."""

    def __init__(self, *, nodes: int = 3, keyspace: Keyspace = STRICT) -> None:
        self.world = Cluster(1, nodes=nodes, keyspace=keyspace, limits=LIMITS)
        self.nodes = tuple(dict.fromkeys((*self.world.owners(NAME), *self.world.hosts)))
        self.partition = self.world.partition_of(NAME)
        self._numbers = count(1)
        self._holds: list[tuple[Selector, int | None, int | None]] = []
        for pair, link in self.world.network.links.items():
            link.holds = partial(self._is_held, *pair)
        self.world.run(SECOND_US // 10)
        assert self.call(self.nodes[0], READ, key=b"?elsewhere").outcome == OK
        self.hold(is_repair)

    # ---- calls -----------------------------------------------------------------------------

    def client(self, *nodes: int) -> Client:
        """Return a new client that reaches only these nodes."""
        client = Client(self.world, next(self._numbers))
        for node in self.world.hosts.keys() - {*nodes}:
            client.cut(node)
            client.streams[node].end("unreachable")
        return client

    def call(
        self, node: int, request: ConditionalRequest, *, key: bytes = KEY, timeout_ms: int = 400
    ) -> ConditionalCall:
        """Make a call through one node, and wait for its end."""
        return run_call(self.client(node), key, request, at=node, timeout_us=1_000 * timeout_ms)

    def lose_response(self, request: ConditionalRequest) -> Callable[[], ConditionalCall]:
        """Let a write succeed, and cut its client off before the response arrives.

        Returns a function that lets the client retry, and returns the call when it has ended.
        """
        node = self.nodes[0]
        client = self.client(node)
        call = start_call(client, KEY, request, at=node, timeout_us=60 * SECOND_US)
        self.until(lambda: bool(call.proposed))
        client.cut(node)
        self.world.run(SECOND_US // 10)
        client.streams[node].end("lost")

        def retry() -> ConditionalCall:
            client.reconnect(node)
            self.until(lambda: call.outcome is not None)
            return call

        return retry

    # ---- messages and faults ---------------------------------------------------------------

    def hold(self, select: Selector, source: int | None = None, target: int | None = None) -> None:
        """Hold back the selected messages, by default on all links."""
        self._holds.append((select, source, target))

    def allow(self, select: Selector) -> None:
        """Stop holding back a kind of message. Those that were held stay so."""
        self._holds = [each for each in self._holds if each[0] is not select]

    def deliver(self, select: Selector, source: int, target: int) -> None:
        """Deliver the first selected message that was held back on a link."""
        held = self.world.network.links[source, target].held
        self.world.inject(source, target, next(filter(select, held)))
        self.world.run(SECOND_US // 10)

    def _is_held(self, source: int, target: int, message: PeerMessage) -> bool:
        return any(
            select(message) and here in (None, source) and there in (None, target)
            for select, here, there in self._holds
        )

    def separate(self, some: tuple[int, ...], others: tuple[int, ...]) -> None:
        """Cut the links between two groups of nodes, and wait until they have noticed."""
        for a in some:
            for b in others:
                self.world.cut(a, b)
        self.world.run(3 * SECOND_US // 2)

    def heal(self) -> None:
        """Restore all links."""
        self.world.heal()
        self.world.run(SECOND_US // 2)

    def wipe(self, node: int) -> None:
        """Restart a node with an empty disk."""
        host = self.world.hosts[node]
        host.kill()
        host.wipe()
        host.start()

    # ---- state -----------------------------------------------------------------------------

    def until(self, condition: Callable[[], bool], *, seconds: int = 40) -> None:
        """Run until a condition holds, which the history relies on."""
        assert self.world.run(seconds * SECOND_US, until=condition), "the history went otherwise"

    def stored(self, node: int) -> bytes | None:
        """Return a node's encoded record of the key."""
        return self.world.hosts[node].engine.multi_get(Family.RECORDS, (NAME,))[0]

    def is_reaped(self) -> bool:
        """Return whether no node holds anything of the key."""
        return not any(map(self.stored, self.nodes))

    def is_proven(self, node: int) -> bool:
        """Return whether a node has caught up on the key's partition."""
        incarnation = self.world.hosts[node].incarnation
        is_member = incarnation.topology.has_conditional_writes
        return is_member and incarnation.replica.proofs.is_proven(self.partition)

    def is_named(self, node: int) -> bool:
        """Return whether a node's topology lists its current store."""
        incarnation = self.world.hosts[node].incarnation
        is_member = incarnation.topology.has_conditional_writes
        return is_member and incarnation.replica.proofs.fences.is_named

    def check(self) -> None:
        """Check that the history so far is linearizable."""
        self.world.watch.conditional.check_histories()
