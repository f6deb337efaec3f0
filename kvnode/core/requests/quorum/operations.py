"""The state that all reads and writes on one coordinator share.

This state is the table of operations in flight with their ids and timers, the current time and
outbox, and the set of reachable nodes. This module also orders the nodes that an operation may use.

Ids start at a random number in each process, so a late response to an earlier process matches no
operation. kvnode.core.requests.quorum.refusals limits the size of the table.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeVar

from kvnode.core.base.timer_wheel import TimerWheel, at_common_instant
from kvnode.core.constants import SILENT_MS
from kvnode.core.keys import Partition, StorageKey, partition_of_key
from kvnode.core.messages.events import (
    ClientGet,
    ClientWrite,
    DigestResult,
    Failure,
    GetResult,
    Instant,
    NodeNumber,
    Outbox,
    PutResult,
    Result,
    SessionId,
)
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.forward_op import ForwardOp
from kvnode.core.requests.quorum.internal_requests import INTERNAL, InternalRequests
from kvnode.core.requests.quorum.optimistic_read import OptimisticRead
from kvnode.core.requests.quorum.read import ReadOp
from kvnode.core.requests.quorum.routes import Routes
from kvnode.core.requests.quorum.usage import Usage
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.ring.ownership_epochs import OwnershipEpochs
from kvproto.formats.replica_answers import UNREACHED
from kvproto.policy.stragglers import Stragglers
from kvproto.text.formatting import listed

_Request = TypeVar("_Request", ClientGet, ClientWrite)
InFlight = OptimisticRead | ReadOp | WriteOp | ForwardOp

OPERATION_ID_MAX = (1 << 62) - 1
"""The highest id of a client's operation. Higher ids belong to background jobs."""
INTERNAL_MARK = 1 << 61
"""Marks the ids of the node's own reads, so that the replicas do not count them as client load."""
_LAP_US = 1_000_000


class Operations:
    """The operations in flight on one node."""

    __slots__ = (
        "_next_id", "_ownership", "_replica", "clock_is_off", "internal", "now", "out",
        "reachable", "routes", "slow_peers", "stragglers", "suspects", "table", "usage",
        "wall_ms", "wheel", "wrong_clocks",
    )  # fmt: skip

    def __init__(self, replica: Replica, *, first_id: int) -> None:
        self._replica = replica
        self._ownership = OwnershipEpochs(replica.topology)
        self.routes = Routes(replica)
        self._next_id = first_id
        self.table: dict[int, InFlight] = {}
        """The operations by id. A batch of writes is listed under the id of each write."""
        self.usage = Usage()
        self.internal = InternalRequests()
        self.wheel = TimerWheel()
        self.out = Outbox()
        self.now = Instant(0)
        self.wall_ms = 0
        self.reachable: set[NodeNumber] = set()
        """The other nodes to which a link is open."""
        self.suspects: set[NodeNumber] = set()
        """The reachable nodes that the failure detector suspects."""
        self.stragglers: Stragglers[NodeNumber] = Stragglers()
        """The peers whose responses to reads are late at the moment."""
        self.slow_peers: frozenset[NodeNumber] = frozenset()
        """The peers whose heartbeats have been late for many seconds. Only such lasting evidence
        moves the roles that all nodes should give to the same replica, such as a key's proposer.
        """
        self.wrong_clocks: frozenset[NodeNumber] = frozenset()
        """The nodes whose clocks are wrong. They serve as replicas, but coordinate no requests."""
        self.clock_is_off = False
        """Whether this node is one of `wrong_clocks`."""

    @property
    def epoch(self) -> int:
        """The epoch of the current topology."""
        return self._replica.topology.epoch

    # ---- the table -----------------------------------------------------------------------

    def take_id(self, count: int = 1, *, is_internal: bool = False) -> int:
        """Return the first of `count` new consecutive ids."""
        first = self._next_id + 1 if self._next_id + count < INTERNAL_MARK else 1
        self._next_id = first + count - 1
        return first | INTERNAL_MARK if is_internal else first

    def add_writes(self, op: WriteOp) -> None:
        """Give each write of a batch a new id, and add the batch to the operations in flight."""
        op.id = self.take_id(len(op.writes))
        self._enter(op)

    def remove_writes(self, op: WriteOp) -> bool:
        """Remove a batch of writes from the operations in flight. Return False if the batch had
        already completed.
        """
        if op.id not in self.table:
            return False
        for number in range(op.id, op.id + len(op.writes)):
            del self.table[number]
        return True

    def split(self, op: WriteOp, count: int) -> WriteOp:
        """Split off the first `count` writes of a batch, and return them as a new batch in
        flight.
        """
        if count >= len(op.writes):
            return op
        head = op.split(count)
        self._enter(head)
        return head

    def singles(self, op: WriteOp) -> list[WriteOp]:
        """Split a batch into single writes."""
        return [self.split(op, 1) for _ in range(len(op.writes))]

    def each(self) -> list[tuple[int, InFlight]]:
        """Return all operations with their ids, after splitting every batch into single writes."""
        for op in [*self.table.values()]:
            if isinstance(op, WriteOp) and len(op.writes) > 1:
                self.singles(op)
        return [*self.table.items()]

    def _enter(self, op: WriteOp) -> None:
        # The timer uses the batch's last id, because `split` removes writes from the front, so that
        # id keeps referring to `op`.
        ids = range(op.id, op.id + len(op.writes))
        self.table.update(dict.fromkeys(ids, op))
        self.wake_by(op.counts_weak_at if op.acks.weak else op.deadline_us, ids[-1])

    def wake_by(self, deadline_us: Instant, op_id: int) -> None:
        """Wake an operation at its deadline, or after a second if that is sooner.

        Most operations end long before their deadline, so the earlier timer lets the timer wheel
        discard their entries sooner.
        """
        lap = at_common_instant(self.now + _LAP_US, now=self.now)
        self.wheel.add(min(deadline_us, lap), op_id)

    def wait_for_suspects(self, op_id: int, op: WriteOp | ForwardOp) -> None:
        """Start a short timeout for a write that can now succeed only if suspected nodes
        respond.
        """
        if op.late_until_us <= self.now:
            counted = self.routes.of_write(op.request).counted
            wait_us = 1_000 * SILENT_MS + self.round_trip_us(counted)
            op.late_until_us = until = Instant(self.now + wait_us)
            self.wheel.add(until, op_id)

    # ---- results -------------------------------------------------------------------------

    def answer(self, origin: int, result: Result) -> None:
        """Send a result to a client's session, or, if `origin` is negative, to node `-origin`."""
        if type(result) is Failure:
            down = [reply.node for reply in result.replies if reply.answer == UNREACHED]
            result = result._replace(message=self.naming_down(result.message, down))
        if origin == INTERNAL:
            self.internal.results.append(result)
        elif origin > 0:
            self.out.answer(SessionId(origin), result)
        else:
            assert not isinstance(result, GetResult | DigestResult)  # Only writes are forwarded.
            self.out.send(-origin, result)

    def answer_writes(self, origin: int, results: Iterable[PutResult]) -> None:
        """Send the results of successful writes to a client's session, or to node `-origin`."""
        if origin == INTERNAL:
            self.internal.results.extend(results)
        elif origin > 0:
            self.out.clients.setdefault(origin, []).extend(results)  # type: ignore[arg-type]
        else:
            self.out.peers.setdefault(-origin, []).extend(results)

    def naming_down(self, message: str, nodes: Iterable[NodeNumber]) -> str:
        """Append the names of the nodes that are down to an error message."""
        topology = self._replica.topology
        members = filter(None, map(topology.by_number, sorted(nodes)))
        names = [member.id for member in members]
        # The message of a forwarded write already names the nodes.
        if not names or message.endswith(" down"):
            return message
        # The caller may be on the other side of a cut, where those nodes are up.
        region = topology.region_of.get(self._replica.number) if topology.is_multi_region else None
        view = f"as seen from region {region}, " if region else ""
        return f"{message}; {view}{listed(names)} {'is' if len(names) == 1 else 'are'} down"

    # ---- the topology --------------------------------------------------------------------

    def follow(self) -> None:
        """Switch to the local replica's new topology, and discard the cached routes."""
        self._ownership.follow(self._replica.topology)
        self.routes.clear()

    def owners(self, key: StorageKey, n: int) -> tuple[NodeNumber, ...]:
        """Return the key's n current replicas, without any that are still receiving its
        partition.
        """
        topology = self._replica.topology
        return topology.current_replicas(partition_of_key(key, topology.partition_bits), n)

    def holders(self, key: StorageKey, n: int) -> tuple[NodeNumber, ...]:
        """Return all nodes that must store the key: its owners, and then any pending replicas."""
        topology = self._replica.topology
        partition = Partition(int.from_bytes(key[:8]) >> 64 - topology.partition_bits)
        if not topology.transfers:
            return topology.current_replicas(partition, n)
        return topology.holders(partition, n)

    def with_current_keyspace(self, request: _Request) -> _Request:
        """Return the request updated to its keyspace's current n, r and w, which may have just
        changed.

        An r or w that the client chose itself is kept as far as possible. A request never
        moves to a later generation, in which a counter writer's total would be wrong.
        """
        old = request.keyspace
        now = self._replica.topology.keyspace(old.name)
        if now is old or now is None or now.generation != old.generation or now.since == old.since:
            return request
        if isinstance(request, ClientWrite):
            return request._replace(keyspace=now, w=now.w_for(request.w, old))
        return request._replace(keyspace=now, r=now.r_for(request.r, old))

    def has_moved(self, op: ReadOp | WriteOp) -> bool:
        """Return whether the key's replicas have changed since the operation sent its requests.

        A replica that has restarted with an empty store also counts as a change.
        """
        bits = self._replica.topology.partition_bits
        return self._ownership.since(partition_of_key(op.request.key, bits)) > op.epoch

    def lasting_holders(self, op: WriteOp) -> tuple[NodeNumber, ...]:
        """Return the nodes that have replicated the key ever since the write sent its requests."""
        topology, keyspace = self._replica.topology, op.request.keyspace
        if keyspace.since > op.epoch:
            return ()  # The keyspace's n has changed, and its earlier values are not recorded.
        partition = partition_of_key(op.request.key, topology.partition_bits)
        present = topology.holders(partition, keyspace.copies)
        return tuple(node for node in present if topology.term(partition, node) <= op.epoch)

    # ---- choosing nodes ------------------------------------------------------------------

    def is_healthy(self, node: NodeNumber) -> bool:
        """Return whether a node is this one, or is reachable and not suspected."""
        if node == self._replica.number:
            return True
        return node in self.reachable and node not in self.suspects

    def can_coordinate(self, node: NodeNumber) -> bool:
        """Return whether a node is healthy, and its clock is not wrong."""
        # `is_healthy` is inlined here for speed, because this runs for every forwarded write.
        if node in self.wrong_clocks:
            return False
        return node == self._replica.number or (
            node in self.reachable and node not in self.suspects
        )

    def slow_last(self, nodes: Iterable[NodeNumber]) -> list[NodeNumber]:
        """Return the candidates for a role in their order, but with the slow peers at the end."""
        return sorted(nodes, key=self.slow_peers.__contains__)

    def within(self, region: str | None, nodes: Iterable[NodeNumber]) -> list[NodeNumber]:
        """Return those of the nodes that are in a region."""
        region_of = self._replica.topology.region_of
        return [node for node in nodes if region_of.get(node) == region]

    def neighbors(self, node: NodeNumber, nodes: Sequence[NodeNumber]) -> Sequence[NodeNumber]:
        """Return those of the nodes that are in the same region as `node`."""
        topology = self._replica.topology
        if not topology.is_multi_region:
            return nodes
        return self.within(topology.region_of.get(node), nodes)

    def has_suspects_near(self, nodes: Sequence[NodeNumber]) -> bool:
        """Return whether any node is suspected in the regions of these nodes."""
        return any(self.neighbors(suspect, nodes) for suspect in self.suspects)

    def round_trip_us(self, nodes: Iterable[NodeNumber]) -> int:
        """Return the longest round trip to those of the nodes that are remote, or 0."""
        known = self._replica.round_trips_us
        return max([known.get(node, 0) for node in nodes], default=0) if known else 0

    def nearest(self, owners: Sequence[NodeNumber]) -> list[NodeNumber]:
        """Return the reachable replicas: first this node, then healthy nodes, then suspected ones.

        Nearer regions come first, and a region's stragglers come after its other nodes. Among
        equals, nodes that already have messages in the outbox come first, because an extra network
        frame costs more than an extra request in a frame.
        """
        near = [node for node in owners if node in self.reachable]
        if self.out.peers:
            near.sort(key=self.out.peers.__contains__, reverse=True)
        if self.stragglers.avoided:
            self.stragglers.expire(self.now / 1e6)
            near.sort(key=self.stragglers.avoided.__contains__)
        if (topology := self._replica.topology).is_multi_region:
            own, trips = self._replica.number, self._replica.round_trips_us
            if len(self.neighbors(own, near)) < len(near):
                near.sort(key=lambda node: (topology.is_remote(own, node), trips.get(node, 0)))
        if self.suspects:
            near.sort(key=self.suspects.__contains__)
        if self._replica.number in owners:
            near.insert(0, self._replica.number)
        return near

    def nearest_holders(
        self, request: ClientWrite, holders: Sequence[NodeNumber]
    ) -> list[NodeNumber]:
        """Return the replicas that could coordinate a write, best first, as `nearest` orders them.

        Replicas that are still receiving the partition come after equally healthy current replicas,
        since they may not have the record yet.
        """
        near = self.nearest(holders)
        if self.wrong_clocks:
            near = [node for node in near if node not in self.wrong_clocks]
        if self._replica.topology.transfers or request.keyspace.other is not None:
            owners = self.owners(request.key, request.keyspace.n)
            near.sort(key=lambda node: (node in self.suspects, node not in owners))
        return near

    def fallbacks(self, key: StorageKey, holders: Sequence[NodeNumber]) -> list[NodeNumber]:
        """Return the healthy nodes that do not replicate the key, in the order of the ring.

        Hints never cross regions, so only the regions of `holders` are searched.
        """
        topology = self._replica.topology
        partition = partition_of_key(key, topology.partition_bits)
        regions = {*map(topology.region_of.get, holders)}
        return [
            member.number
            for member in topology.preference(partition)
            if member.region in regions
            and member.number not in holders
            and self.is_healthy(member.number)
        ]
