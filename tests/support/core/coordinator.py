"""Drives one `Coordinator` directly. The test plays its peers, and can give any reply."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.messages.events import (
    ClientWrite,
    Failure,
    GetResult,
    Instant,
    NodeNumber,
    Outbox,
    PeerMessage,
    PutResult,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Result,
    Status,
)
from kvnode.core.replica.fallback import Fallback
from kvnode.core.replica.hints import Hints
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.ring.topology import Topology
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded, encode
from tests.unit.core.builders import (
    CLUSTER_KEY,
    KEY,
    NOW,
    WALL_MS,
    at,
    coordinator_of,
    get,
    put,
    topology,
)

ME = 1
SESSION = 4
FIRST_ID = 100
"""The coordinator's operations get the ids that follow this one."""


def ring(key: StorageKey, cluster: Topology) -> list[NodeNumber]:
    """Return a key's replicas, followed by its fallbacks."""
    partition = partition_of_key(key, cluster.partition_bits)
    return [member.number for member in cluster.preference(partition)]


class CoordinatorRig:
    """Node 1's coordinator with its local replica. Each call is one turn, whose outbox is `out`."""

    def __init__(
        self,
        cluster: int | Topology = 3,
        key: StorageKey = KEY,
        *,
        away: Sequence[NodeNumber] = (),
        silent: Sequence[NodeNumber] = (),
        **limits: int,
    ) -> None:
        """Requests default to `key`. Peers are up unless `away`, and suspect if `silent`."""
        cluster = topology(cluster) if isinstance(cluster, int) else cluster
        self.key = key
        self.limits = Limits(**limits)
        clock = HybridClock(max_skew_ms=self.limits.max_skew_ms)
        self.replica = Replica(ME, 1, cluster, clock, NodeClock())
        self.hints = Hints(bytes_max=self.limits.hint_bytes)
        self.fallback = Fallback(self.replica, self.hints)
        self.coordinator = coordinator_of(
            self.replica, self.fallback, self.limits, cluster_key=CLUSTER_KEY, first_id=FIRST_ID
        )
        self.owners, self.fallbacks = ring(key, cluster)[:3], ring(key, cluster)[3:]
        self.others = [node for node in self.owners if node != ME]
        self.spare = [node for node in self.fallbacks if node != ME]
        self.held: dict[StorageKey, bytes | None] = {key: None}
        """The records that each turn is given."""
        self.kept: dict[bytes, bytes | None] = dict.fromkeys(self.fallback.names_of(key))
        """The hints that each turn is given."""
        self.unreadable: set[bytes] = set()
        self.out = Outbox()
        self.last = FIRST_ID + 1
        """The id of the latest request to a replica, which replies answer by default."""
        for member in cluster.members:
            if member.number not in (ME, *away):
                self.coordinator.on_peer_up(member.number)
        for node in silent:
            self.coordinator.on_peer_suspect(node)

    def begin(self, now: Instant = NOW) -> Coordinator:
        self.out = Outbox()
        self.replica.begin(self.held, self.unreadable, WALL_MS, tombstones=dict.fromkeys(self.held))
        self.hints.begin(self.kept, self.unreadable, self.replica.batch, WALL_MS)
        self.coordinator.begin(self.out, now, WALL_MS)
        return self.coordinator

    def end(self) -> None:
        self.coordinator.end()
        for family, name, value in self.replica.end().changes:
            if family is Family.RECORDS:
                self.held[name] = value
            elif family is Family.HINTS:
                self.kept[name] = value
        self.last = max([self.last, *(one.id for box in self.out.peers.values() for one in box)])

    def turn(self, act: Callable[[Coordinator], object], after_us: int = 10) -> list[Result]:
        """Run one turn, and return the responses to the client."""
        act(self.begin(at(after_us)))
        self.end()
        return self.answers

    # ---- events --------------------------------------------------------------------------

    def get(self, now: Instant = NOW, origin: int = SESSION, **changes: Any) -> None:
        self.begin(now).on_get(origin, get(**({"key": self.key} | changes)))
        self.end()

    def put(self, now: Instant = NOW, origin: int = SESSION, **changes: Any) -> None:
        self.begin(now).on_writes(origin, [put(**({"key": self.key} | changes))])
        self.end()

    def receive_write(
        self,
        node: NodeNumber,
        status: Status = Status.DONE,
        state: Record | None = None,
        *,
        op_id: int = 0,
        data: bytes = b"",
    ) -> None:
        data = data if state is None else encode(self.key, state)
        reply = ReplicaWriteReply(op_id or self.last, status, Encoded(data))
        self.turn(lambda it: it.on_write_reply(node, reply))

    def receive_read(
        self,
        node: NodeNumber,
        state: Record | None = None,
        status: Status = Status.DONE,
        *,
        op_id: int = 0,
    ) -> None:
        data = b"" if state is None else encode(self.key, state)
        reply = ReplicaReadReply(op_id or self.last, status, Encoded(data), False)
        self.turn(lambda it: it.on_read_reply(node, reply))

    def receive_forward(self, node: NodeNumber, reply: PutResult | Failure) -> None:
        self.turn(lambda it: it.on_forward_reply(node, reply))

    def silence(self, node: NodeNumber) -> None:
        self.turn(lambda it: it.on_peer_suspect(node))

    def lose(self, node: NodeNumber) -> None:
        self.turn(lambda it: it.on_peer_down(node))

    def regain(self, node: NodeNumber) -> None:
        self.turn(lambda it: it.on_peer_up(node))

    def follow(self, cluster: Topology) -> None:
        self.replica.follow(cluster)
        self.turn(lambda it: it.follow())

    def wait(self, after_us: int) -> None:
        self.turn(lambda _: None, after_us)

    # ---- the output of the last turn -----------------------------------------------------

    def sent(self, node: NodeNumber) -> list[PeerMessage]:
        return self.out.peers.get(node, []) + self.out.held_peers.get(node, [])

    def contacted(self, kind: type) -> list[NodeNumber]:
        """Return the nodes that were sent a message of this kind."""
        boxes = self.out.peers.items()
        return sorted(node for node, box in boxes if any(isinstance(one, kind) for one in box))

    @property
    def slots(self) -> dict[NodeNumber, NodeNumber]:
        """For each node that was sent the write, the replica it substitutes for, or 0 for none."""
        return {
            node: message.fallback_for
            for node, messages in self.out.peers.items()
            for message in messages
            if isinstance(message, ReplicaWrite) and node != ME
        }

    @property
    def passed_on(self) -> dict[NodeNumber, int]:
        """The nodes to which the client's write was forwarded, with the request id."""
        return {
            node: message.id
            for node, messages in self.out.peers.items()
            for message in messages
            if isinstance(message, ClientWrite)
        }

    @property
    def answers(self) -> list[Result]:
        return self.out.clients.get(SESSION, [])

    def failure(self) -> Failure:
        return self._only_answer(Failure)

    def result(self) -> PutResult:
        return self._only_answer(PutResult)

    def value(self) -> GetResult:
        return self._only_answer(GetResult)

    def _only_answer(self, kind: type) -> Any:
        [answer] = self.answers
        assert isinstance(answer, kind), answer
        return answer
