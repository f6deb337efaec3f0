"""The coordinator's part where operations come together: puts of keys with the same owners are
written as one.

Most puts of a frame are common ones (kvnode.core.replica.fast_path), of keys whose owners are
all there. Each set of owners gets one bundle: a message each, an acknowledgement each. Whatever
else a put may need, it goes by itself, from the beginning or from when that shows.

Laws: those of kvnode.core.quorum.coordinator; while an owner is away or silent nothing is bundled
with it, and once anything becomes of a node or of the topology each write minds that by itself.
Tests: tests/unit/core/quorum/put_batch/test_coordinator.py; as whole clusters:
tests/sim/test_bundles.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvnode.core.keys import StorageKey
from kvnode.core.messages import (
    ClientPut,
    Instant,
    NodeNumber,
    Outbox,
    PeerMessage,
    PutResult,
    ReplicaWrite,
    ReplicaWriteReply,
    SessionId,
    Status,
    WriteKind,
)
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.quorum.put_batch.batch import PutBatch
from kvnode.core.quorum.put_op import PutOp
from kvnode.core.ring.topology import Keyspace
from kvnode.core.timer_wheel import earliest
from kvnode.core.versions.context import sign_vector
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.versions.record import Encoded, decode, vector_of

_NOTHING = Encoded(b"")
_PATIENCE_US = 1_000_000
"""After so long members go by themselves, and mind their deadlines."""
Row = tuple[NodeNumber, ...]
_Made = tuple[list[ClientPut], list[Encoded]]


class BatchingCoordinator(Coordinator):
    """A coordinator that takes a client's puts together."""

    __slots__ = ("_members", "_open")

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._open: dict[int, PutBatch] = {}
        """By first id, the oldest first."""
        self._members: dict[int, PutBatch] = {}
        """By id; those that go by themselves are in the table of operations."""

    def asked_by(self, op_id: int) -> tuple[int, int] | None:
        """As `Operations.asked_by`."""
        bundle = self._members.get(op_id)
        if bundle is None:
            return self._ops.asked_by(op_id)
        return bundle.origin, bundle.puts[op_id - bundle.first].id

    @property
    def in_flight(self) -> int:
        """How many operations are in progress."""
        return len(self._ops.table) + len(self._members)

    # ---- clients -------------------------------------------------------------------------

    def on_puts(self, session: SessionId, puts: Sequence[ClientPut]) -> None:
        """Begin the writes of a client's frame."""
        has_room = self.in_flight + len(puts) <= self._limits.operations_in_flight
        if puts and has_room and not self.clock_is_off:
            puts = self._bundle(session, puts)
        for put in puts:
            self.on_put(session, put)

    def _bundle(self, session: SessionId, puts: Sequence[ClientPut]) -> Sequence[ClientPut]:
        """Write what is common of a client's puts; return the others, each key's in order."""
        replica, now = self._replica, self._ops.now
        latest = replica.clock.latest_ms(self._ops.wall_ms) << LOGICAL_BITS
        patient = now + _PATIENCE_US
        shift, rows = 64 - replica.topology.partition_bits, replica.topology.owner_numbers
        owners: dict[Row, Row] = {}
        made: dict[tuple[Row, int], _Made] = {}
        others: dict[StorageKey, list[ClientPut]] = {}
        current: Keyspace | None = None
        for put in puts:
            if put.keyspace is not current and self._goes_by(put.keyspace):
                current = put.keyspace
            kept = None
            is_usual = put.timestamp < latest and put.deadline_us > patient
            if put.keyspace is current and is_usual and put.key not in others:
                row = rows[int.from_bytes(put.key[:8]) >> shift][: current.n]
                if row not in owners:
                    owners[row] = self._in_order(row)
                row = owners[row]
                if put.w <= len(row) and not (put.is_increment or put.is_touch):
                    kept = replica.renew(put, now)
            if kept is None:  # what comes after it is to find it there
                others.setdefault(put.key, []).append(put)
                continue
            if (members := made.get((row, put.w))) is None:
                members = made[row, put.w] = ([], [])
            members[0].append(put)
            members[1].append(kept.record)
        for (row, w), (together, records) in made.items():
            self._send_out(session, row, w, together, records)
        return [put for of_key in others.values() for put in of_key]

    def _goes_by(self, keyspace: Keyspace) -> bool:
        """Say whether these are the keyspace's numbers, and none of its copies move."""
        topology = self._replica.topology
        if topology.transfers or keyspace.other is not None:
            return False
        return topology.keyspace(keyspace.name) is keyspace

    def _in_order(self, row: Row) -> Row:
        """Return the owners that a row names, whatever their order there; nobody, unless all are
        likely to answer, and this node is one of them."""
        is_whole = self._replica.number in row and all(map(self._ops.is_healthy, row))
        return tuple(sorted(row)) if is_whole else ()

    def _send_out(
        self, session: SessionId, row: Row, w: int, puts: list[ClientPut], records: list[Encoded]
    ) -> None:
        ops, number = self._ops, self._replica.number
        first = self._take_ids(len(puts))
        bundle = PutBatch(
            first, puts, records, origin=session, holders=row, w=w, started_us=ops.now,
            epoch=ops.epoch,
        )  # fmt: skip
        self._open[first] = bundle
        self._members.update(dict.fromkeys(bundle.ids, bundle))
        messages: list[PeerMessage] = [
            ReplicaWrite(member, put.key, record, put.deadline_us, WriteKind.WRITE, 0)
            for member, put, record in zip(bundle.ids, puts, records, strict=True)
        ]
        for node in row:
            if node != number:
                ops.out.peers.setdefault(node, []).extend(messages)
        own = ReplicaWriteReply(first, Status.DONE, _NOTHING, len(puts) - 1)
        durable = any(self._replica.is_dirty(put.key) for put in puts)
        ops.out.send(number, own, durable=durable)

    def _take_ids(self, count: int) -> int:
        """Return the first of so many ids that follow each other."""
        while True:
            first, *more = [self._ops.take_id() for _ in range(count)]
            if not more or more[-1] == first + count - 1:
                return first  # always, but once in an age

    # ---- replies -------------------------------------------------------------------------

    def hear_acks(
        self,
        node: NodeNumber,
        replies: Sequence[ReplicaWriteReply],
        out: Outbox,
        now: Instant,
        wall_ms: int,
    ) -> bool:
        """Count acknowledgements outside of a turn. Returns whether that was all there is to them;
        if not, nothing was heard, and a turn is to hear them."""
        if not all(map(self._ops.is_mere_ack, replies)):
            return False
        self._ops.begin(out, now, wall_ms)
        for reply in replies:
            self.on_write_reply(node, reply)
        return True

    def on_write_reply(self, node: NodeNumber, reply: ReplicaWriteReply) -> None:
        """A node took one write or several, of one bundle, of several or of none; or refused it."""
        at, end = reply.id, reply.id + reply.more + 1
        is_done = reply.status is Status.DONE and not reply.record
        while at < end:
            bundle = self._members.get(at)
            if bundle is not None and is_done:
                ids = range(at, min(end, bundle.ids.stop))
                if bundle.on_acks(node, ids):
                    self._finish(bundle)
                for member in [each for each in bundle.released if each in ids]:
                    super().on_write_reply(node, reply._replace(id=member, more=0))
                at = ids.stop
                continue
            if bundle is not None:
                self._release(bundle, at)
            if at in self._ops.table:  # else it is over: this owner was the last
                super().on_write_reply(node, reply._replace(id=at, more=0) if reply.more else reply)
            at += 1

    def _finish(self, bundle: PutBatch) -> None:
        """Answer all members that are here."""
        key, acked, results = self._cluster_key, bundle.acked, []
        for member, put, record in zip(bundle.ids, bundle.puts, bundle.records, strict=True):
            if member not in bundle.released:
                del self._members[member]
                context = sign_vector(key, put.key, vector_of(record))
                results.append(PutResult(put.id, context, acked, 0))
        del self._open[bundle.first]
        self._ops.out.clients.setdefault(SessionId(bundle.origin), []).extend(results)

    # ---- those that go by themselves -----------------------------------------------------

    def _release(self, bundle: PutBatch, member: int) -> None:
        """Have a member go on by itself, with the acknowledgements that it has."""
        if self._members.pop(member, None) is None:
            return
        put, record = bundle.puts[member - bundle.first], bundle.records[member - bundle.first]
        state = decode(put.key, record, is_verified=True)
        op = self._ops.table[member] = PutOp(
            put,
            ReplicaWrite(member, put.key, record, put.deadline_us, WriteKind.WRITE, 0),
            state.versions[0],
            state,
            origin=bundle.origin,
            holders=bundle.holders,
            started_us=bundle.started_us,
            epoch=bundle.epoch,
        )
        self._ops.wake_at_deadline(put, member)
        has_moved = self._ops.has_moved(op)
        for node in bundle.release(member):
            if has_moved:  # what that is worth is for its present owners' rows to say: `follow`
                op.on_ack(node, None, self._ops.now)
            else:
                super().on_write_reply(node, ReplicaWriteReply(member, Status.DONE, _NOTHING))
        if len(bundle.released) == len(bundle.puts):
            self._open.pop(bundle.first, None)
        elif bundle.is_held and bundle.epoch == self._ops.epoch:
            self._finish(bundle)

    def _release_all(self, *, until: Instant | None = None) -> None:
        """Have all go on by themselves, or those that began at this instant or before."""
        for bundle in [*self._open.values()]:
            if until is not None and bundle.started_us > until:
                return
            for member in bundle.ids:
                self._release(bundle, member)

    def next_wake(self) -> Instant | None:
        """Return the earliest instant at which `on_time` has something to do."""
        oldest = next(iter(self._open.values()), None)
        due_at = None if oldest is None else Instant(oldest.started_us + _PATIENCE_US)
        return earliest(super().next_wake(), due_at)

    def on_time(self) -> None:
        """Wake every operation that asked for an instant that has come, and what takes long."""
        if self._open:
            self._release_all(until=Instant(self._ops.now - _PATIENCE_US))
        super().on_time()

    def follow(self) -> None:
        """Another topology is in force."""
        self._ops.follow()
        self._release_all()
        super().follow()

    def on_peer_up(self, node: NodeNumber) -> None:
        """The link to a node is open."""
        self._release_all()
        super().on_peer_up(node)

    def on_peer_silent(self, node: NodeNumber) -> None:
        """What a silent node owes is asked of others, too."""
        self._release_all()
        super().on_peer_silent(node)

    def on_peer_down(self, node: NodeNumber) -> None:
        """What is unanswered by this node will stay so."""
        self._release_all()
        super().on_peer_down(node)
