"""The stage for conditional calls on one key.

Repairs of the key are held back from the start, so that replicas differ for as long as the history
needs.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.base.batch import Family
from kvnode.core.messages.events import (
    ClientWrite,
    PeerMessage,
    ReplicaRead,
    ReplicaWrite,
    WriteKind,
)
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvproto.formats.conditional import ConditionalRequest
from tests.sim.checks.history import OK
from tests.sim.checks.linearizability import ConditionalCall
from tests.sim.scenarios.stage import SECOND_US, Stage
from tests.sim.workloads.conditional_workloads import READ
from tests.sim.world.cluster import Cluster
from tests.sim.world.conditional_calls import run_call, start_call
from tests.sim.world.keys import storage_key

KEY, NEIGHBOUR = b"room/?key", b"room/?neighbour"
"""Two keys of one partition."""
NAME = storage_key("default", KEY)
STRICT = Keyspace(name="default", sloppy=False)
LIMITS = Limits(max_skew_ms=1_000, exchange_interval_ms=500)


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


def is_topology_vote(message: PeerMessage) -> bool:
    """Select the messages by which nodes agree on the next topology epoch."""
    return type(message) is Ballot


class ConditionalStage(Stage):
    """A cluster with conditional writes enabled. `nodes` begins with the key's replicas."""

    def __init__(self, *, nodes: int = 3, keyspace: Keyspace = STRICT) -> None:
        super().__init__(Cluster(1, nodes=nodes, keyspace=keyspace, limits=LIMITS), NAME)
        self.partition = self.world.partition_of(NAME)
        self.world.run(SECOND_US // 10)
        assert self.call(self.nodes[0], READ, key=b"?elsewhere").outcome == OK
        self.hold(is_repair)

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
