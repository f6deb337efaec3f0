"""What all operations in progress at a node share: the table, ids, instants, the turn's outbox, and
who can be reached.

Laws: ids start at random in each life, so that an answer to an earlier one is not taken for one to
this, and stay below those of upkeep; the table's bound is held by kvnode.core.quorum.refusals.
Tests: tests/unit/core/quorum/test_operations.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

from kvnode.core.constants import SILENT_MS
from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.messages import (
    ClientGet,
    ClientPut,
    DigestResult,
    Failure,
    GetResult,
    Instant,
    NodeNumber,
    Outbox,
    ReplicaWriteReply,
    Result,
    SessionId,
)
from kvnode.core.quorum.put_op import ForwardOp, PutOp, Rows, WriteQuorum
from kvnode.core.quorum.read import ReadOp
from kvnode.core.quorum.replies import UNREACHED
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.ownership_epochs import OwnershipEpochs
from kvnode.core.timer_wheel import TimerWheel, at_common_instant
from kvproto.formatting import listed

_Request = TypeVar("_Request", ClientGet, ClientPut)
Operation = ReadOp | PutOp | ForwardOp

OPERATION_ID_MAX = (1 << 62) - 1
"""Higher ids belong to upkeep."""
_LAP_US = 1_000_000


class Operations:
    """The operations in progress at one node."""

    __slots__ = (
        "_next_id",
        "_replica",
        "_row_epochs",
        "now",
        "out",
        "reachable",
        "suspects",
        "table",
        "wall_ms",
        "wheel",
    )

    def __init__(self, replica: Replica, *, first_id: int) -> None:
        self._replica = replica
        self._row_epochs = OwnershipEpochs(replica.topology)
        self._next_id = first_id
        self.table: dict[int, Operation] = {}
        self.wheel = TimerWheel()
        self.out = Outbox()
        self.now = Instant(0)
        self.wall_ms = 0
        self.reachable: set[NodeNumber] = set()
        """Nodes with an open link, this one not among them."""
        self.suspects: set[NodeNumber] = set()
        """Those of them that have been silent for too long."""

    def begin(self, out: Outbox, now: Instant, wall_ms: int) -> None:
        """Start a turn."""
        self.out = out
        self.now = now
        self.wall_ms = wall_ms

    def take_id(self) -> int:
        """Return the next id."""
        self._next_id = self._next_id % OPERATION_ID_MAX + 1
        return self._next_id

    def asked_by(self, op_id: int) -> tuple[int, int] | None:
        """Return whose operation this is, as for `answer`, and its id there; None: it is over."""
        op = self.table.get(op_id)
        return None if op is None else (op.origin, op.request.id)

    def answer(self, origin: int, result: Result) -> None:
        """Answer whoever asked: a client's session, or (negative) the node that sent a write on."""
        if type(result) is Failure:
            result = self._naming_down_nodes(result)
        if origin >= 0:
            self.out.answer(SessionId(origin), result)
        else:
            assert not isinstance(result, GetResult | DigestResult)  # only writes are sent on
            self.out.send(-origin, result)

    def _naming_down_nodes(self, failure: Failure) -> Failure:
        """Return the failure with the unreachable replicas named in its message, once."""
        numbers = [reply.node for reply in failure.replies if reply.answer == UNREACHED]
        members = filter(None, map(self._replica.topology.by_number, sorted(numbers)))
        names = [member.id for member in members]
        if not names or failure.message.endswith(" down"):  # A forwarded write has them already.
            return failure
        verb = "is" if len(names) == 1 else "are"
        return failure._replace(message=f"{failure.message}; {listed(names)} {verb} down")

    def is_mere_ack(self, reply: ReplicaWriteReply) -> bool:
        """Say whether nothing comes of an answer but that a client's write is counted once more, or
        is done; or nothing at all, as that was over."""
        if reply.status or reply.record or reply.id > OPERATION_ID_MAX:
            return False
        op = self.table.get(reply.id)
        return op is None or (type(op) is PutOp and op.count is None)

    @property
    def epoch(self) -> int:
        """The epoch of the topology in force."""
        return self._replica.topology.epoch

    def owners(self, key: StorageKey, n: int) -> tuple[NodeNumber, ...]:
        """Return the key's first n owners that reads ask."""
        topology = self._replica.topology
        return topology.row(partition_of_key(key, topology.partition_bits), n)

    def holders(self, key: StorageKey, n: int) -> tuple[NodeNumber, ...]:
        """Return all who must hold the key: its owners, then those of its other row."""
        topology = self._replica.topology
        partition = partition_of_key(key, topology.partition_bits)
        if not topology.transfers:
            return topology.row(partition, n)  # nearly always, and for each write
        return topology.holders(partition, n)

    def rows(self, request: ClientPut) -> Rows:
        """Return what a write needs of each row while its key's copies move, the one that is read
        first, or by each n while its keyspace gets another; else nothing."""
        topology, keyspace = self._replica.topology, request.keyspace
        if not topology.transfers and keyspace.other is None:
            return ()  # nearly always, and for each write
        partition = partition_of_key(request.key, topology.partition_bits)
        transfer, needs = topology.transfer(partition), [(keyspace.n, request.w)]
        if transfer is None and keyspace.other is None:
            return ()
        if keyspace.other is not None:
            n, _, w = keyspace.other
            needs.append((n, w if request.w >= keyspace.w else min(w, request.w)))
        rows = [topology.owner_numbers[partition], *([transfer.row] if transfer else ())]
        return tuple(WriteQuorum(row[:n], w) for row in rows for n, w in needs)

    def renewed(self, request: _Request) -> _Request:
        """Return a request by the numbers that its keyspace has now: it was read by older ones if
        they have changed meanwhile. What was asked for by name stays, as far as it can."""
        old = request.keyspace
        now = self._replica.topology.keyspace(old.name)
        if now is old or now is None or (now.life, now.since) == (old.life, old.since):
            return request  # nearly always
        if isinstance(request, ClientPut):
            return request._replace(keyspace=now, w=now.w_for(request.w, old))
        return request._replace(keyspace=now, r=now.r_for(request.r, old))

    def follow(self) -> None:
        """Another topology is in force."""
        self._row_epochs.follow(self._replica.topology)

    def has_moved(self, op: ReadOp | PutOp) -> bool:
        """Say whether others hold an operation's key than when it was asked for, or one of them has
        begun anew since: what it said or took before is worth nothing."""
        bits = self._replica.topology.partition_bits
        return self._row_epochs.since(partition_of_key(op.request.key, bits)) > op.epoch

    def lasting(self, op: PutOp) -> tuple[NodeNumber, ...]:
        """Return those who held an operation's key when it was asked for, and have ever since."""
        topology, key = self._replica.topology, op.request.key
        keyspace = op.request.keyspace
        if keyspace.since > op.epoch:
            return ()  # nobody knows who held it by all the numbers that it has had
        partition = partition_of_key(key, topology.partition_bits)
        present = topology.holders(partition, keyspace.copies)
        return tuple(node for node in present if topology.term(partition, node) <= op.epoch)

    def is_healthy(self, node: NodeNumber) -> bool:
        """Say whether a node, or this one, is likely to answer."""
        if node == self._replica.number:
            return True
        return node in self.reachable and node not in self.suspects

    def nearest(self, owners: Sequence[NodeNumber]) -> list[NodeNumber]:
        """Return the owners that can be reached: this node, the healthy, the suspects.

        Before others come those to which this turn speaks already: a frame costs more than what is
        in it, and reads of one turn can mostly ask the same node.
        """
        near = [node for node in owners if node in self.reachable]
        if self.out.peers:
            near.sort(key=self.out.peers.__contains__, reverse=True)
        if self.suspects:
            near.sort(key=self.suspects.__contains__)
        if self._replica.number in owners:
            near.insert(0, self._replica.number)
        return near

    def nearest_holders(
        self, request: ClientPut, holders: Sequence[NodeNumber]
    ) -> list[NodeNumber]:
        """Return who may coordinate a write, as `nearest` does; those whom no read asks come after
        others that are as healthy: newcomers have yet to hear what the key holds."""
        near = self.nearest(holders)
        if self._replica.topology.transfers or request.keyspace.other is not None:
            owners = self.owners(request.key, request.keyspace.n)
            near.sort(key=lambda node: (node in self.suspects, node not in owners))
        return near

    def stand_ins(self, key: StorageKey, holders: Sequence[NodeNumber]) -> list[NodeNumber]:
        """Return the healthy nodes that own nothing of the key, in the order of the ring."""
        topology = self._replica.topology
        partition = partition_of_key(key, topology.partition_bits)
        return [
            member.number
            for member in topology.preference(partition)
            if member.number not in holders and self.is_healthy(member.number)
        ]

    def wake_at_deadline(self, request: ClientPut, op_id: int) -> None:
        """Wake a write at its deadline, or before."""
        # In laps: most writes are long gone by their deadline, and the wheel forgets them sooner.
        lap = at_common_instant(self.now + _LAP_US, now=self.now)
        self.wheel.add(min(request.deadline_us, lap), op_id)

    def wait_for_late(self, op_id: int, op: PutOp | ForwardOp) -> None:
        """Only silent nodes can still do a write: they are given a moment more."""
        if op.late_until_us <= self.now:
            op.late_until_us = until = Instant(self.now + 1_000 * SILENT_MS)
            self.wheel.add(until, op_id)
