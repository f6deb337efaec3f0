"""One write at its coordinator: counts acknowledgements, says which of three outcomes it had.

    WAITING --w owners of each row durable--> ok
       |--w can no longer be met, or for 0.1 s only by silent nodes, or deadline--> uncertain
       '--(before any effect: too few owners reachable) --> not applied, decided by the coordinator

An owner and its stand-ins are one slot: whichever of them holds the write durably, it counts once.
What a node acknowledged is on the disk that it had then: one that was gone and is back is asked
anew. While a key's copies move it has two rows of owners, and w slots of each must be filled; who
is in both fills one of each. So it is while its keyspace gets other numbers: each has its own w.

Laws: a slot counts once in a row; `ok` needs w distinct slots of each row whose logs are durable;
an acknowledgement is worth no more than the term in which its node held the key; once the write
has had any effect it is never called `not applied`. Context and rivals of those who acknowledge
come back with the result.
Tests: tests/unit/core/quorum/test_put_op.py; as whole clusters: tests/sim/.
Source: Dynamo (SOSP 2007), section 4.5; docs/internals/write-path.md.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from kvnode.core.constants import WRITER_DOTS_MAX
from kvnode.core.messages import (
    ClientPut,
    ErrorCode,
    Failure,
    Instant,
    NodeNumber,
    Outcome,
    PutResult,
    ReplicaWrite,
    ReplyReport,
    WriteKind,
)
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context, Record, Version, join, trim_context
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.merge import newest_rival
from kvnode.core.versions.touch_note import touched_after
from kvnode.core.versions.types.counter import COUNTER, CounterState, merge


class WriteQuorum(NamedTuple):
    """Owners of whom so many must hold a write."""

    nodes: tuple[NodeNumber, ...]
    w: int


Rows = tuple[WriteQuorum, ...]
"""What a write needs while its key's copies move, or its keyspace gets other numbers; none: w of
its holders."""


def lacking(rows: Rows, slots: Collection[NodeNumber], w: int) -> int:
    """Return how many more slots it takes beside these, each of another holder, in the row that
    lacks most."""
    if not rows:
        return max(0, w - len(slots))
    return max(0, *(row.w - sum(node in slots for node in row.nodes) for row in rows))


def latest(context: Context, most: int) -> Context:
    """Return the context with no more than so many single dots of each actor: its latest."""
    if len(context.dots) <= most:
        return context
    of_each = groupby(sorted(context.dots), key=lambda dot: dot.actor)
    kept = frozenset(dot for _, dots in of_each for dot in [*dots][-most:])
    return Context(context.vector, kept)


def by_need(rows: Rows, holders: Sequence[NodeNumber]) -> Sequence[NodeNumber]:
    """Return holders in the order in which they get stand-ins, should there be few: first those
    whose slot counts in all rows."""
    if not rows:
        return holders
    return sorted(holders, key=lambda node: not all(node in row.nodes for row in rows))


class PutOp:
    """A write that has been applied at its coordinator and sent to the other owners."""

    __slots__ = (
        "_acked",
        "_context",
        "_failed",
        "_merges",
        "_merging_at",
        "_newer",
        "_own",
        "_silent",
        "_slot_of",
        "_stands_alone",
        "_version",
        "count",
        "epoch",
        "holders",
        "late_until_us",
        "latest",
        "message",
        "origin",
        "request",
        "rows",
        "started_us",
    )

    def __init__(
        self,
        request: ClientPut,
        message: ReplicaWrite,
        version: Version,
        record: Record,
        *,
        origin: int,
        holders: Sequence[NodeNumber],
        started_us: Instant,
        epoch: int,
        rows: Rows = (),
    ) -> None:
        self.request = request
        self.message = message
        """What owners are sent, and stand-ins for those who turn out to be away."""
        self.origin = origin
        self.holders = holders
        self.rows = rows
        self.epoch = epoch
        """Of the topology by which it was last asked for: an acknowledgement is worth as much as
        the term in which that node held the key then."""
        self.started_us = started_us
        self._version = version
        self._slot_of: dict[NodeNumber, NodeNumber] = {}
        """Whom each stand-in stands in for."""
        self._acked: dict[NodeNumber, int] = {}
        self._failed: dict[NodeNumber, ReplyReport] = {}
        self._silent: dict[NodeNumber, None] = {}
        self._context: Context = NOTHING_SEEN
        self._merges = 0
        self._merging_at: NodeNumber | None = None
        self._newer = Timestamp(0)
        self._own = frozenset((version.dot,))
        """This write's dots: more than one where an earlier attempt is held too."""
        self._stands_alone = True
        self.count: CounterState | None = None
        """Of a counter: what all who have acknowledged hold of it, together."""
        self.latest = 0
        """As LocalWrite has it."""
        self.late_until_us = 0
        """Until when only silent nodes are waited for; 0: there are others."""
        self._learn(record)

    def is_awaiting(self, node: NodeNumber) -> bool:
        """Say whether this node's answer is still out."""
        is_ours = node in self.holders or node in self._slot_of
        return is_ours and node not in self._acked and node not in self._failed

    def takes_part(self, node: NodeNumber) -> bool:
        """Say whether this node was asked to hold the write, for itself or for another."""
        return node in self.holders or node in self._slot_of

    def slot_of(self, node: NodeNumber) -> NodeNumber:
        """Return the owner whose slot a node fills: its own, or that of whom it stands in for."""
        return self._slot_of.get(node, node)

    def wants_stand_in(self, owner: NodeNumber) -> bool:
        """Say whether nobody who is likely to answer fills this owner's slot."""
        return not any(
            node in self._acked or (self.is_awaiting(node) and node not in self._silent)
            for node in self._fillers(owner)
        )

    def add_stand_in(self, owner: NodeNumber, node: NodeNumber) -> None:
        """A node was asked to keep the write for an owner."""
        assert not self.takes_part(node)
        self._slot_of[node] = owner

    def on_silent(self, node: NodeNumber) -> None:
        """A node is taking suspiciously long; it may yet answer."""
        self._silent[node] = None

    def is_left_to_the_silent(self) -> bool:
        """Say whether w slots can only be filled by nodes that have been silent for too long."""
        likely = [each for each in self.holders if not self.wants_stand_in(each)]
        return lacking(self.rows, likely, self.request.w) > 0

    def on_late(self, now: Instant) -> Failure:
        """The silent have had their moment: another coordinator may reach others."""
        return self._uncertain("the others are not responding", now)

    def on_ack(self, node: NodeNumber, state: Record | None, now: Instant) -> PutResult | None:
        """A node holds the write durably; `state` is what it holds if that is not what was
        sent. Returns the result once w slots are filled."""
        if not self.takes_part(node) or node in self._acked:
            return None
        self._acked[node] = now - self.started_us
        self._failed.pop(node, None)
        if state is not None:
            self._learn(state)
        return self._result_if_met()

    def recall(self, node: NodeNumber) -> bool:
        """A node is back, perhaps on another disk: what it acknowledged does not count until it
        does so again. Returns whether it had."""
        self._silent.pop(node, None)
        return self._acked.pop(node, None) is not None

    def expect_merge(self, coordinator: NodeNumber) -> None:
        """What an owner brought back is on its way to the coordinator's own store. Until it is
        durable the coordinator does not count: a crash would take back that it ever knew what
        this write supersedes, and an older write could win once that owner is away."""
        self._merges += 1
        self._merging_at = coordinator

    def on_merged(self) -> PutResult | None:
        """The coordinator holds durably what an owner brought back."""
        self._merges = max(0, self._merges - 1)
        return self._result_if_met()

    def on_failure(self, node: NodeNumber, answer: str, now: Instant) -> Failure | None:
        """A node refused or cannot be reached. Returns a failure once w is out of reach."""
        if not self.is_awaiting(node):
            return None
        self._failed[node] = ReplyReport(node, answer, now - self.started_us)
        open_slots = [
            slot
            for slot in self.holders
            if any(each not in self._failed for each in self._fillers(slot))
        ]
        if not lacking(self.rows, open_slots, self.request.w):
            return None
        return self._uncertain("too few replicas can still acknowledge", now)

    def follow(
        self, holders: Sequence[NodeNumber], rows: Rows, lasting: Collection[NodeNumber]
    ) -> PutResult | None:
        """Others hold the key now. What counts on is what those have acknowledged who have held it
        all the while (`lasting`), or whose stand-ins have; everybody else is to be asked. Returns
        the result if that is enough."""
        if self._merges and self._merging_at is not None:
            self._acked.pop(self._merging_at, None)  # it is asked behind what it has to merge
        self._merges = 0
        self.holders, self.rows, self.late_until_us = holders, rows, 0
        self._slot_of = {
            node: slot
            for node, slot in self._slot_of.items()
            if slot in lasting and node not in holders and node not in self._failed
        }
        counted = {*lasting, *self._slot_of}
        self._acked = {node: after for node, after in self._acked.items() if node in counted}
        self._failed, self._silent = {}, {}
        return self._result_if_met()

    def missing(self) -> list[NodeNumber]:
        """Return who has yet to answer, in the order in which they are asked."""
        everybody = (*by_need(self.rows, self.holders), *self._slot_of)
        return [node for node in everybody if self.is_awaiting(node)]

    def on_deadline(self, now: Instant) -> Failure:
        """The deadline has passed without w acknowledgements."""
        return self._uncertain("the deadline passed", now)

    def result_context(self) -> Context:
        """Return what the writer may say that it has seen: its own write and what that
        superseded, never a sibling that survives beside it."""
        if self._stands_alone:
            return trim_context(self._context, self._own)
        if self.message.kind is not WriteKind.WRITE and not self.request.is_touch:
            return self.request.seen
        seen = latest(self.request.seen, WRITER_DOTS_MAX)
        return trim_context(join(seen, Context({}, self._own)), self._own)

    def _learn(self, state: Record) -> None:
        if self.message.kind is not WriteKind.WRITE and not self.request.is_touch:
            self._stands_alone = False  # what replaced this write, its writer has not seen
            return
        if self.request.is_touch:
            later = touched_after(state.versions, self._version, self.request.timestamp)
            self._newer = max(self._newer, Timestamp(later))
        if self._version.type_tag == COUNTER.tag:
            self.count = merge(self.count or CounterState(), COUNTER.state_of(state.versions))
        if len(state.versions) == 1 and state.versions[0].dot == self._version.dot:
            self._context = join(state.context, self._context)
            return
        self._stands_alone = False
        write_id = self._version.write_id
        self._own |= {held.dot for held in state.versions if held.write_id == write_id}
        if not (self._version.is_explicit or self.request.is_touch):
            self._newer = max(self._newer, newest_rival(state, self._version))

    def _fillers(self, owner: NodeNumber) -> list[NodeNumber]:
        return [owner, *(node for node, slot in self._slot_of.items() if slot == owner)]

    def _result_if_met(self) -> PutResult | None:
        if len(self._acked) < self.request.w and not self.rows:
            return None  # nearly always
        counted = [n for n in self._acked if not (self._merges and n == self._merging_at)]
        if self._slot_of:
            counted = list({self.slot_of(node): None for node in counted})
        return None if lacking(self.rows, counted, self.request.w) else self._result()

    def _result(self) -> PutResult:
        # The context is sealed by the coordinator, which holds the cluster's key.
        return PutResult(self.request.id, b"", tuple(self._acked), self._newer, self.latest)

    def _uncertain(self, why: str, now: Instant) -> Failure:
        w = self.request.w
        filled = w - lacking(self.rows, {self.slot_of(node) for node in self._acked}, w)
        text = (
            f"write quorum not met: {max(0, filled)} of {w} required replicas acknowledged; {why}"
        )
        return Failure(
            self.request.id, ErrorCode.UNCERTAIN, Outcome.UNCERTAIN, text, 0, self._replies(now)
        )

    def _replies(self, now: Instant) -> tuple[ReplyReport, ...]:
        waited = now - self.started_us
        return tuple(
            ReplyReport(node, "acknowledged", self._acked[node])
            if node in self._acked
            else self._failed.get(node, ReplyReport(node, "pending", waited))
            for node in (*self.holders, *self._slot_of)
        )


@dataclass(slots=True)
class ForwardOp:
    """A write that an owner coordinates for this node's client.

    Sent to a second one when the first is silent: it is one write, by its id. From then on nobody
    can say that it was not applied.
    """

    request: ClientPut
    origin: int
    sent_to: list[NodeNumber]
    epoch: int
    """Of the topology by which it was last sent on."""
    over: dict[NodeNumber, Outcome] = field(default_factory=dict)
    """Who answered that it failed, and how; UNCERTAIN also for those whose answer is lost."""
    late_until_us: int = 0
    """As that of a PutOp."""

    def is_awaiting(self, node: NodeNumber) -> bool:
        """Say whether this owner's answer is still out."""
        return node in self.sent_to and node not in self.over

    def on_answer(self, node: NodeNumber, reply: PutResult | Failure) -> PutResult | Failure | None:
        """An owner has the outcome; returns what the client is told, if that is settled."""
        if isinstance(reply, Failure):
            self.over[node] = reply.outcome
            if len(self.over) < len(self.sent_to):
                return None
            if reply.outcome is Outcome.NOT_APPLIED and self._may_be_applied():
                return self.on_lost(
                    "an earlier replica that stopped responding may have applied it"
                )
        return reply._replace(id=self.request.id)

    def on_unreachable(self, node: NodeNumber, why: str) -> Failure | None:
        """The link to an owner is gone; returns what the client is told if nobody is left."""
        self.over[node] = Outcome.UNCERTAIN
        return None if len(self.over) < len(self.sent_to) else self.on_lost(why)

    def on_lost(self, why: str) -> Failure:
        """Its owner, or the time, is gone: it may have been applied there."""
        text = f"the write was forwarded to a replica of the key, but {why}"
        return Failure(self.request.id, ErrorCode.UNCERTAIN, Outcome.UNCERTAIN, text, 0, ())

    def _may_be_applied(self) -> bool:
        return any(outcome is not Outcome.NOT_APPLIED for outcome in self.over.values())
