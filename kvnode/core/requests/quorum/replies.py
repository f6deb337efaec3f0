"""Collects and merges the responses to one read, and finds the stale replicas.

Invariants:
- A replica whose record is unreadable or damaged never counts as reporting the key absent.
- A fallback node without a hint for the key does not count towards r.
- Only replicas are repaired, never fallback nodes.
- While a partition moves, it has two preference lists and reads use one. Records from the other
  list are merged but do not count towards r.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ClientGet, NodeNumber, ReplicaReadReply, ReplyReport, Status
from kvnode.core.versions.context import widen_watermark
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.dvvset import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    clashes,
    covers_all,
    may_have_trimmed,
    split_by_cover,
)
from kvnode.core.versions.merge import merge_hint, sync
from kvnode.core.versions.payloads import majority_payloads, with_payloads
from kvnode.core.versions.record import (
    DamagedRecord,
    Encoded,
    decode,
    encode,
    is_metadata_only,
    metadata_of,
)
from kvnode.core.versions.resolve import Confidence, Decision, decide, rule_for
from kvproto.formats.replica_answers import (
    ABSENT,
    DAMAGED,
    KEEPS_NOTHING,
    PENDING,
    RECORD,
    UNREACHED,
)


class ReadReplies:
    """The responses to one read."""

    __slots__ = (
        "_holders",
        "_is_unanimous",
        "_key",
        "_overdue",
        "_own",
        "_owners",
        "answered",
        "at",
        "failed",
        "is_disputed",
        "merged",
        "metadata_only",
        "reaped",
        "strong",
        "usable",
        "usable_owners",
    )

    def __init__(
        self,
        key: StorageKey,
        owners: Sequence[NodeNumber],
        *,
        own: NodeNumber = 0,
        holders: Sequence[NodeNumber] | None = None,
    ) -> None:
        """Create an empty set of responses.

        Args:
            key: The key that is being read.
            owners: The owners that count towards r.
            own: This node, whose record was verified when it was read.
            holders: All replicas, including pending ones, if the partition is moving.
        """
        self._key = key
        self._own = own
        self._owners = owners
        self._holders = owners if holders is None else holders
        self.answered: dict[NodeNumber, ReplicaReadReply] = {}
        self.at: dict[NodeNumber, int] = {}
        """When each node responded, in microseconds after the read began."""
        self.failed: dict[NodeNumber, str] = {}
        self.usable = 0
        """The number of responses that count towards r: those from caught-up (proven) owners, and
        those from fallback nodes that hold a hint for the key.
        """
        self.usable_owners = 0
        self.strong = 0
        """The number of usable responses from replicas that are not behind."""
        self.metadata_only: dict[NodeNumber, None] = {}
        """The owners that sent only the metadata of their record."""
        self.merged = EMPTY
        self.is_disputed = False
        """Whether the replicas returned different payloads for the same version id (dot). If so,
        `merged` contains the majority's payload.
        """
        self.reaped = NOTHING_SEEN
        """On a retried read, the causal context of the client's session. Its versions may have been
        deleted and purged, so those that no record covers are looked up in the replicas' node
        clocks (summaries of seen writes).
        """
        self._overdue: Sequence[NodeNumber] = ()
        """On a retried read, the nodes that may still respond to an earlier, lower watermark."""
        self._is_unanimous = False

    def add(self, node: NodeNumber, reply: ReplicaReadReply, after_us: int) -> None:
        """Record a node's response, and count it towards r if it is usable."""
        self.at[node] = after_us
        if reply.status not in (Status.DONE, Status.UNPROVEN):
            self.failed[node] = reply.status.name.lower()
        elif node not in self._holders and not reply.record:
            self.failed[node] = KEEPS_NOTHING
        else:
            self.answered[node] = reply
            self.failed.pop(node, None)
            self._count_as_usable(node, reply, 1)
            if is_metadata_only(reply.record):
                self.metadata_only[node] = None

    def renew(self, node: NodeNumber, reply: ReplicaReadReply, after_us: int) -> None:
        """Replace a replica's response with a later one, unless the later one does not count."""
        if reply.status is Status.DONE:
            self._forget(node)
            self.add(node, reply, after_us)

    def has_expired(self) -> bool:
        """Return whether a node has refused the read because its deadline had passed.

        That can happen just before the coordinator's own deadline, because requests carry their
        remaining time in whole milliseconds.
        """
        return Status.REFUSED_LATE.name.lower() in self.failed.values()

    def is_behind(self, node: NodeNumber) -> bool:
        """Return whether a replica has responded that another node may hold hints for it."""
        return node in self.answered and self.answered[node].is_behind

    def may_be_lost(self) -> bool:
        """Return whether no version was found, in a range that a replica cannot vouch for."""
        return not self.merged.versions and any(each.is_lost for each in self.answered.values())

    def is_usable_owner(self, node: NodeNumber) -> bool:
        """Return whether a node is a replica whose response counts towards r."""
        reply = self.answered.get(node)
        return node in self._owners and reply is not None and reply.status is Status.DONE

    def may_have_reaped_version(self) -> bool:
        """Return whether `merged` has a version that no proven replica holds.

        An old data directory or a hint can hold a version that was deleted and reaped long ago. A
        proven replica reveals that only in its reply to a repair.
        """
        if len(self.answered) == self.usable_owners:
            return False
        held: set[Dot] = set()
        for node in filter(self.is_usable_owner, self.answered):
            with suppress(DamagedRecord):  # An absent or undecodable record confirms nothing.
                held.update(each.dot for each in decode(self._key, self.record_of(node)).versions)
        return any(each.dot not in held for each in self.merged.versions)

    def trimmed_owners(self) -> list[NodeNumber]:
        """Return the proven replicas that may have replaced a sibling of `merged`, and have since
        dropped its actor from their context. They too reveal that only in their reply to a repair.
        """
        if len(self.merged.versions) <= 1:
            return []
        found = []
        for node in filter(self.is_usable_owner, self.answered):
            with suppress(DamagedRecord):
                held = decode(self._key, self.record_of(node))
                if any(may_have_trimmed(held, each.dot) for each in self.merged.versions):
                    found.append(node)
        return found

    def forget_unproven(self) -> bool:
        """Discard the responses of the replicas that do not count. Return whether there was one."""
        unproven = [x for x in self.answered if x in self._holders and not self.is_usable_owner(x)]
        for node in unproven:
            self._forget(node)
            self.failed[node] = Status.UNPROVEN.name.lower()
        return bool(unproven)

    def _forget(self, node: NodeNumber) -> None:
        self._count_as_usable(node, self.answered.pop(node), -1)
        self.metadata_only.pop(node, None)

    def discount(self, node: NodeNumber) -> None:
        """Stop counting a node's response towards r. Its record is still merged."""
        if reply := self.answered.get(node):
            self._count_as_usable(node, reply, -1)
            self.answered[node] = reply._replace(status=Status.UNPROVEN)

    def has(self, node: NodeNumber) -> bool:
        """Return whether this node has responded or failed."""
        return node in self.answered or node in self.failed

    def lacks_payload(self) -> bool:
        """Return whether the full record must be fetched from the replicas that sent only metadata.

        The fetch is necessary if their metadata matches no full response. It is also necessary in a
        conflict, because metadata does not include the replicas' votes.
        """
        if not self.metadata_only:
            return False
        if self.is_disputed or len(self.merged.versions) > 1:
            return True
        whole = {
            _metadata(r.record) for n, r in self.answered.items() if n not in self.metadata_only
        }
        return any(self.answered[node].record not in whole for node in self.metadata_only)

    def record_of(self, node: NodeNumber) -> Encoded:
        """Return the record that a node sent.

        If the node sent only metadata, return another node's full record with the same metadata, if
        there is one.
        """
        mine = self.answered[node].record
        if node in self.metadata_only:
            for other, reply in self.answered.items():
                if other not in self.metadata_only and _metadata(reply.record) == mine:
                    return reply.record
        return mine

    def forget_metadata_only(self) -> list[NodeNumber]:
        """Discard the responses that contain only metadata, and return their senders."""
        forgotten, self.metadata_only = [*self.metadata_only], {}
        for node in forgotten:
            self._count_as_usable(node, self.answered.pop(node), -1)
        return forgotten

    def merge(self, *, in_full: bool) -> None:
        """Merge the responses into `merged`. A response that turns out to be damaged stops counting
        towards r.

        Args:
            in_full: Verify every response, even if all are equal.
        """
        records = [(node, reply.record) for node, reply in self.answered.items() if reply.record]
        if len(self.answered) > self.usable_owners:
            # Merge the owners' records before the fallback nodes' hints, because a hinted write
            # supersedes the owners' older versions.
            records.sort(key=lambda pair: pair[0] not in self._holders)
        merged, agreed = EMPTY, False
        self.is_disputed = False
        states = []
        for node, data in records:
            if node in self.metadata_only:
                # This response has only metadata. The values come from another node's full record.
                continue
            held = self._decoded(node, data)
            self.is_disputed |= merged is not EMPTY and bool(clashes(merged, held))
            states.append(held)
            join = sync if node in self._holders else merge_hint
            merged = held if merged is EMPTY else join(merged, held)
            # With a single version there is no conflict, so the votes do not matter. If all
            # responses also have equal metadata, decoding one of them is enough.
            if len(merged.versions) == 1 and node in self.answered and _are_alike(data, records):
                agreed = True
                if not in_full:
                    break
        merged = drop_duplicates(merged, *states) if len(merged.versions) > 1 else merged
        self.merged = self._undisputed(merged) if self.is_disputed else merged
        self._is_unanimous = agreed and all(reply.record for reply in self.answered.values())

    def decide(self, request: ClientGet, *, now_ms: int) -> Decision:
        """Choose the version that the read returns from the merged record, judging expiry at
        `now_ms`.
        """
        decision = decide(
            self.merged,
            owners=self._holders,
            unanswered=len(self._owners) - self.usable_owners,
            now_ms=now_ms,
            resolve=rule_for(request.keyspace, request.key),
        )
        if self.usable_owners >= request.r:
            return decision
        rule = (
            f"{decision.rule}; fewer than r replicas responded, and fallback nodes completed the "
            "quorum"
        )
        agreed = decision.confidence is Confidence.AGREED
        return Decision(
            decision.winner, Confidence.STAND_INS if agreed else decision.confidence, rule
        )

    def learn(self, data: Encoded) -> bool:
        """Merge the record that a replica returned after read repair. Return whether `merged`
        changed.
        """
        try:
            held = decode(self._key, data)
        except DamagedRecord:
            return False
        before = self.merged
        self.merged = drop_duplicates(sync(before, held), before, held)
        return before != self.merged

    def stale(self) -> list[NodeNumber]:
        """Return the replicas whose record differs from the merged one."""
        if self._is_unanimous or self.merged is EMPTY:
            return []
        state = metadata_of(encode(self._key, self.merged))
        return [
            node
            for node, reply in self.answered.items()
            if node in self._holders and _metadata(reply.record) != state
        ]

    def covers_watermark(self) -> bool:
        """Return whether any owner has seen every write in the request's watermark, which
        summarizes the writes that the client's session has seen.
        """
        return any(x.covers and node not in self._overdue for node, x in self.answered.items())

    def covers_session(self, request: ClientGet) -> bool:
        """Return whether the responses cover everything that the session has seen."""
        if not covers_all(self.merged.context, request.seen):
            return False
        return not request.watermark or self.covers_watermark()

    def for_retry(self, seen: Context, outstanding: Sequence[NodeNumber]) -> ReadReplies:
        """Return an empty set of responses for a retry of the read. Only the list of unreachable
        nodes is carried over.

        In the retry, the replicas' records and node clocks (summaries of seen writes) must together
        include the session's causal context `seen`. The `outstanding` nodes have not responded yet.
        """
        fresh = ReadReplies(self._key, self._owners, own=self._own, holders=self._holders)
        fresh.reaped, fresh._overdue = seen, [*self._overdue, *outstanding]
        fresh.failed = {node: why for node, why in self.failed.items() if why == UNREACHED}
        return fresh

    def reports(self, nodes: Sequence[NodeNumber], waited_us: int) -> tuple[ReplyReport, ...]:
        """Return each node's response, for the error that the client receives."""
        return tuple(self.report(node, waited_us) for node in dict.fromkeys(nodes))

    def report(self, node: NodeNumber, waited_us: int) -> ReplyReport:
        """Return one node's response and its latency. If the node has not responded, the latency is
        `waited_us`.
        """
        after = self.at.get(node, waited_us)
        if reply := self.answered.get(node):
            answer = RECORD if reply.record else ABSENT
            return ReplyReport(node, answer, after)
        return ReplyReport(node, self.failed.get(node, PENDING), after)

    def _undisputed(self, merged: Record) -> Record:
        whole = self.answered.keys() - self.metadata_only.keys()
        held = [
            (n, reply.record) for n, reply in self.answered.items() if reply.record and n in whole
        ]
        owners = [decode(self._key, data) for node, data in held if node in self._holders]
        return with_payloads(merged, majority_payloads(owners))

    def _decoded(self, node: NodeNumber, data: Encoded) -> Record:
        try:
            return decode(self._key, data, is_verified=node == self._own)
        except DamagedRecord as exc:
            self._count_as_usable(node, self.answered.pop(node), -1)
            self.failed[node] = f"{DAMAGED}: {exc}"
            return EMPTY

    def _count_as_usable(self, node: NodeNumber, reply: ReplicaReadReply, step: int) -> None:
        if reply.status is not Status.DONE:
            return
        if node in self._owners:
            self.usable += step
            self.usable_owners += step
            self.strong += 0 if reply.is_behind else step
        # A fallback node counts towards r. A replica that is only in the other preference list of a
        # moving partition does not, because the quorum must come from the list that reads use.
        elif node not in self._holders:
            self.usable += step


def with_node_clock_check(request: ClientGet, found: Context) -> ClientGet | None:
    """Return a copy of the request that looks for the session's missing writes in the owners' node
    clocks, or None if the records' context `found` lacks none.

    Only the missing writes move into the request's watermark. A node clock passes a write only once
    it has all of the actor's earlier writes to the partition, which a record does not need.
    """
    covered, missing = split_by_cover(found, request.seen)
    if missing == NOTHING_SEEN:
        return None
    return request._replace(watermark=widen_watermark(request.watermark, missing), seen=covered)


def _metadata(data: Encoded) -> bytes:
    return metadata_of(data) if data else b""


def _are_alike(sound: Encoded, records: Sequence[tuple[NodeNumber, Encoded]]) -> bool:
    """Return whether all records have the same metadata as the verified record `sound`.

    The others are compared by prefix and not parsed, because they may be truncated.
    """
    core = metadata_of(sound)
    return all(data.startswith(core) for _, data in records)
