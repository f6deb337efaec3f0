"""Resolves disputes, in which owners hold different payloads for one version id (dot).

All the payloads have valid checksums, so a dispute can only result from a bug, or from corruption
before the checksum was computed. The payload that most owners hold wins, and a tie goes to the
payload that sorts last bytewise, so every node reaches the same result in any order.

An owner notices a dispute when it refuses a peer's record because of such a payload. It then
requests the records of all n owners, and overwrites the records that differ from the result. If any
owner does not respond, the query is retried after a pause. An owner whose payload is overwritten
raises an alarm and keeps its votes. Reads apply the same rule to the responses that they receive
(kvnode.core.quorum.replies).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from kvnode.core.constants import DISPUTED_KEYS_MAX
from kvnode.core.integrity.inquiry import TIMEOUT_US, Inquiries, Inquiry
from kvnode.core.jobs.service import NewId
from kvnode.core.keys import StorageKey
from kvnode.core.messages import (
    Instant,
    NodeNumber,
    Outbox,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    Status,
    WriteKind,
)
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.merge import sync
from kvnode.core.versions.payloads import majority_payloads, with_payloads
from kvnode.core.versions.record import DamagedRecord, decode, encode, metadata_of
from kvnode.core.versions.record_size import fits

_WINDOW = 8
"""The maximum number of disputes (keys whose replicas hold different payloads for one version) that
are being resolved at the same time.
"""


@dataclass(slots=True)
class _Job(Inquiry):
    """The records that the owners have returned for a key with differing payloads under one version
    id.
    """

    owners: tuple[NodeNumber, ...]
    held: dict[NodeNumber, Record] = field(default_factory=dict)


class Disputes:
    """Resolves the keys for which this node has noticed differing payloads under one version id."""

    __slots__ = ("_inquiries", "_owners_of", "settled")

    def __init__(
        self,
        owners_of: Callable[[StorageKey], tuple[NodeNumber, ...]],
        new_id: NewId,
    ) -> None:
        """`owners_of` returns a key's n owners, or nothing if this node is not one of them."""
        self._owners_of = owners_of
        self._inquiries: Inquiries[_Job] = Inquiries(
            new_id, self._begin, window=_WINDOW, waiting_most=DISPUTED_KEYS_MAX
        )
        self.settled = 0

    @property
    def open(self) -> int:
        """The number of keys for which this node has seen different payloads under one version id,
        and has not yet chosen between them.
        """
        return self._inquiries.keys

    def on_dispute(self, key: StorageKey, now: Instant) -> None:
        """Queue a key for resolution, because a peer's copy of one of its versions has a different
        payload than this node's copy.
        """
        self._inquiries.add(key, now)

    def on_time(self, now: Instant, out: Outbox) -> None:
        """Time out outstanding queries, and start new ones up to the concurrency limit."""
        self._inquiries.on_time(now, out)

    def next_wake(self) -> Instant | None:
        """Return when `on_time` must be called next, or None if no key is queued or being
        queried.
        """
        return self._inquiries.next_wake()

    def on_read_reply(
        self, sender: NodeNumber, reply: ReplicaReadReply, now: Instant, out: Outbox
    ) -> None:
        """Collect an owner's record. Once all owners have replied, choose the majority payload and
        overwrite the records that differ.
        """
        job = self._inquiries.get(reply.id)
        if job is None or sender not in job.owners:
            return
        if reply.status not in (Status.DONE, Status.UNPROVEN):
            return  # The query will time out and be retried.
        try:
            job.held[sender] = decode(job.key, reply.record) if reply.record else EMPTY
        except DamagedRecord:
            return
        if len(job.held) == len(job.owners):
            self._inquiries.close(job)
            self._settle(job, now, out)

    def _settle(self, job: _Job, now: Instant, out: Outbox) -> None:
        chosen = majority_payloads([job.held[node] for node in job.owners])
        if not chosen:
            return  # The owners' payloads agree now, so another node has already repaired them.
        joined = EMPTY
        for node in job.owners:
            joined = sync(joined, with_payloads(job.held[node], chosen))
        if not fits(joined):
            # The merged record exceeds the record limits, so no owner could store it. A client must
            # merge the siblings first.
            return
        self.settled += 1
        state, deadline = encode(job.key, joined), Instant(now + TIMEOUT_US)
        for node in job.owners:
            mine = job.held[node]
            if mine == EMPTY or metadata_of(encode(job.key, mine)) != metadata_of(state):
                write = ReplicaWrite(job.id, job.key, state, deadline, WriteKind.OVERRULE, 0)
                out.send(node, write)

    def _begin(self, inquiry: Inquiry, out: Outbox) -> _Job | None:
        owners = self._owners_of(inquiry.key)
        if not owners:
            return None
        for node in owners:
            out.send(node, ReplicaRead(inquiry.id, inquiry.key, inquiry.ends_at, b""))
        return _Job(inquiry.key, inquiry.id, inquiry.ends_at, inquiry.attempt, owners)
