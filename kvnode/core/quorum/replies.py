"""What one read has heard: replies, failures, the join of it all, and who is behind that join.

Laws: an owner that abstains, or whose reply is damaged, has not said "absent"; a stand-in that
keeps nothing has said nothing at all; only owners are ever stale. While a key's copies move, what
those of its other row hold is used, and does not count towards r.
Tests: tests/unit/core/quorum/test_read.py. Source: docs/internals/read-path.md.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.keys import StorageKey
from kvnode.core.messages import ClientGet, NodeNumber, ReplicaReadReply, ReplyReport, Status
from kvnode.core.versions.context import widen_watermark
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.dvvset import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Record,
    clashes,
    covers_all,
    sync,
    take_over,
)
from kvnode.core.versions.payloads import prevailing, with_payloads
from kvnode.core.versions.record import DamagedRecord, Encoded, core_of, decode, encode, is_core
from kvnode.core.versions.resolve import Confidence, Decision, decide

KEEPS_NOTHING = "keeps nothing"
UNREACHED = "unreached"


class ReadReplies:
    """Replies to one read."""

    __slots__ = (
        "_holders",
        "_is_unanimous",
        "_key",
        "_own",
        "_owners",
        "answered",
        "at",
        "believed",
        "cores",
        "failed",
        "is_disputed",
        "merged",
        "owners_believed",
        "reaped",
    )

    def __init__(
        self,
        key: StorageKey,
        owners: Sequence[NodeNumber],
        *,
        own: NodeNumber = 0,
        holders: Sequence[NodeNumber] | None = None,
    ) -> None:
        """Begin with none.

        Args:
            key: of the record.
            owners: those that reads ask.
            own: this node, whose answers were checked as they were read.
            holders: all who hold the key, where these are more.
        """
        self._key = key
        self._own = own
        self._owners = owners
        self._holders = owners if holders is None else holders
        self.answered: dict[NodeNumber, ReplicaReadReply] = {}
        self.at: dict[NodeNumber, int] = {}
        """Microseconds after the read began."""
        self.failed: dict[NodeNumber, str] = {}
        self.believed = 0
        """How many count towards r: proven owners, and stand-ins that keep something."""
        self.owners_believed = 0
        self.cores: dict[NodeNumber, None] = {}
        """Owners that sent the core of their record alone."""
        self.merged = EMPTY
        self.is_disputed = False
        """One dot names several payloads: those that most owners hold are in the join."""
        self.reaped = NOTHING_SEEN
        """What the session has seen and floors cover, if the read is answered."""
        self._is_unanimous = False

    def add(self, node: NodeNumber, reply: ReplicaReadReply, after_us: int) -> None:
        """Take a reply."""
        self.at[node] = after_us
        if reply.status not in (Status.DONE, Status.UNPROVEN):
            self.failed[node] = reply.status.name.lower()
        elif node not in self._holders and not reply.record:
            self.failed[node] = KEEPS_NOTHING
        else:
            self.answered[node] = reply
            self.failed.pop(node, None)
            self._believe(node, reply, 1)
            if is_core(reply.record):
                self.cores[node] = None

    def has(self, node: NodeNumber) -> bool:
        """Say whether this node's answer is known: what it holds, or that it does not say."""
        return node in self.answered or node in self.failed

    def lacks_payload(self) -> bool:
        """Say whether the core of a record was sent and is not enough: nobody has sent all of an
        equal one, or there is something to choose, and cores say nothing of votes."""
        if not self.cores:
            return False
        if self.is_disputed or len(self.merged.versions) > 1:
            return True
        whole = {_core(r.record) for n, r in self.answered.items() if n not in self.cores}
        return any(self.answered[node].record not in whole for node in self.cores)

    def record_of(self, node: NodeNumber) -> Encoded:
        """Return what a node that answered holds; where it sent the core alone, all of an equal
        record if there is one."""
        mine = self.answered[node].record
        if node in self.cores:
            for other, reply in self.answered.items():
                if other not in self.cores and _core(reply.record) == mine:
                    return reply.record
        return mine

    def forget_cores(self) -> list[NodeNumber]:
        """Take those that sent a core alone as not heard; return them."""
        forgotten, self.cores = [*self.cores], {}
        for node in forgotten:
            self._believe(node, self.answered.pop(node), -1)
        return forgotten

    def merge(self, *, in_full: bool) -> None:
        """Join what was heard; a reply that turns out damaged counts as an abstention.

        Args:
            in_full: check every reply, also where the first says all.
        """
        records = [(node, reply.record) for node, reply in self.answered.items() if reply.record]
        if self.believed > self.owners_believed:
            # What owners hold first: what stand-ins keep supersedes what is older there.
            records.sort(key=lambda pair: pair[0] not in self._holders)
        merged, agreed = EMPTY, False
        self.is_disputed = False
        states = []
        for node, data in records:
            if node in self.cores:
                continue  # another's record is equal to it
            held = self._decoded(node, data)
            self.is_disputed |= merged is not EMPTY and bool(clashes(merged, held))
            states.append(held)
            join = sync if node in self._holders else take_over
            merged = held if merged is EMPTY else join(merged, held)
            # One version needs no votes: where all hold it under one context, one reply says all.
            if len(merged.versions) == 1 and node in self.answered and _are_alike(data, records):
                agreed = True
                if not in_full:
                    break
        merged = drop_duplicates(merged, *states) if len(merged.versions) > 1 else merged
        self.merged = self._undisputed(merged) if self.is_disputed else merged
        self._is_unanimous = agreed and all(reply.record for reply in self.answered.values())

    def decide(self, request: ClientGet, *, now_ms: int) -> Decision:
        """Return what the join comes to, as of cluster time `now_ms`."""
        decision = decide(
            self.merged,
            owners=self._holders,
            unheard=len(self._owners) - self.owners_believed,
            now_ms=now_ms,
            resolve=request.keyspace.resolve,
        )
        if self.owners_believed >= request.r:
            return decision
        rule = f"{decision.rule}; fewer than r owners answered, stand-ins made up the number"
        agreed = decision.confidence is Confidence.AGREED
        return Decision(
            decision.winner, Confidence.STAND_INS if agreed else decision.confidence, rule
        )

    def learn(self, data: Encoded) -> bool:
        """Join what an owner that was mended holds beyond that. Says whether it is news."""
        try:
            held = decode(self._key, data)
        except DamagedRecord:
            return False
        before = self.merged
        self.merged = drop_duplicates(sync(before, held), before, held)
        return before != self.merged

    def stale(self) -> list[NodeNumber]:
        """Return the owners that hold another state than the join."""
        if self._is_unanimous or self.merged is EMPTY:
            return []
        state = core_of(encode(self._key, self.merged))
        return [
            node
            for node, reply in self.answered.items()
            if node in self._holders and _core(reply.record) != state
        ]

    def covers_watermark(self) -> bool:
        """Say whether an owner has seen all of the request's watermark."""
        return any(reply.covers for reply in self.answered.values())

    def covers_session(self, request: ClientGet) -> bool:
        """Say whether the join has all that the request's session has seen."""
        if not covers_all(self.merged.context, request.seen):
            return False
        return not request.watermark or self.covers_watermark()

    def anew(self, seen: Context) -> ReadReplies:
        """Return one that knows but who cannot be reached; floors are to cover `seen`."""
        fresh = ReadReplies(self._key, self._owners, own=self._own, holders=self._holders)
        fresh.reaped = seen
        fresh.failed = {node: why for node, why in self.failed.items() if why == UNREACHED}
        return fresh

    def reports(self, nodes: Sequence[NodeNumber], waited_us: int) -> tuple[ReplyReport, ...]:
        """Return what each node answered, once each, for whoever is told of a failure."""
        return tuple(self.report(node, waited_us) for node in dict.fromkeys(nodes))

    def report(self, node: NodeNumber, waited_us: int) -> ReplyReport:
        """Return what a node answered and when; `waited_us` is how long that took so far."""
        after = self.at.get(node, waited_us)
        if reply := self.answered.get(node):
            answer = "record" if reply.record else "absent"
            return ReplyReport(node, answer, after)
        return ReplyReport(node, self.failed.get(node, "pending"), after)

    def _undisputed(self, merged: Record) -> Record:
        whole = self.answered.keys() - self.cores.keys()
        held = [
            (n, reply.record) for n, reply in self.answered.items() if reply.record and n in whole
        ]
        owners = [decode(self._key, data) for node, data in held if node in self._holders]
        return with_payloads(merged, prevailing(owners))

    def _decoded(self, node: NodeNumber, data: Encoded) -> Record:
        try:
            return decode(self._key, data, is_verified=node == self._own)
        except DamagedRecord as exc:
            self._believe(node, self.answered.pop(node), -1)
            self.failed[node] = f"damaged: {exc}"
            return EMPTY

    def _believe(self, node: NodeNumber, reply: ReplicaReadReply, step: int) -> None:
        if reply.status is not Status.DONE:
            return
        if node in self._owners:
            self.believed += step
            self.owners_believed += step
        elif node not in self._holders:  # r of the other row would be no quorum of this one
            self.believed += step


def asking_floors(request: ClientGet) -> ClientGet | None:
    """Return the request as one that asks whether floors cover what its session has seen of the
    key; None: it is one already."""
    if request.seen == NOTHING_SEEN:
        return None
    wanted = widen_watermark(request.watermark, request.seen)
    return request._replace(watermark=wanted, seen=NOTHING_SEEN)


def _core(data: Encoded) -> bytes:
    return core_of(data) if data else b""


def _are_alike(sound: Encoded, records: Sequence[tuple[NodeNumber, Encoded]]) -> bool:
    """Say whether all begin with the core of a sound one; the others may be cut short."""
    core = core_of(sound)
    return all(data.startswith(core) for _, data in records)
