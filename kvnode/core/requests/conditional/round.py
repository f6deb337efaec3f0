"""The state of the conditional operations that a proposer holds for one key."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from operator import attrgetter

from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.events import ClientWrite, Instant, NodeNumber, Status
from kvnode.core.requests.conditional.apply import Attempt
from kvnode.core.ring.quorums import Quorum
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context
from kvnode.core.versions.paxos_note import NO_BALLOT, Ballot
from kvnode.core.versions.record import Encoded
from kvproto.formats.conditional import ConditionalResult

NOT_SET = Instant(0)
_is_answered = attrgetter("is_answered")


class Phase(Enum):
    """The step that a key's Paxos round is in."""

    WAITING = auto()
    """No request is outstanding. The next round starts in this turn, or after a backoff."""
    PREPARE = auto()
    ACCEPT = auto()


@dataclass(slots=True)
class Call:
    """A client's operation that waits for its result."""

    origin: int
    """The client's session id, or the negated number of the node that forwarded the operation."""
    write: ClientWrite
    attempt: Attempt
    is_proposed: bool = False
    """Whether a proposal has included this operation as a success, so that it may take effect."""
    is_answered: bool = False

    def as_retry(self) -> Attempt:
        """Return the attempt for the rounds after a proposal has included it as a success.

        The operation then no longer counts as a first attempt. If it fails in a later round, the
        failure must be recorded, because the proposal may still be chosen.
        """
        return self.attempt._replace(request=self.attempt.request._replace(is_first=False))


@dataclass(slots=True)
class Round:
    """The queue of one key, and the Paxos round that decides the operations at its front."""

    key: StorageKey
    partition: Partition
    calls: list[Call] = field(default_factory=list)
    size: int = 0
    """How many of `calls` the current round decides. Calls that arrive later must wait, because a
    read may be answered only from replies that were requested after the read began.
    """
    id: int = 0
    """The id of the current phase's requests and timers. Each phase has a new one."""
    phase: Phase = Phase.WAITING
    began_at: Instant = NOT_SET
    """When the latest round began. It is not set while the key waits for a new ballot."""
    due_at: Instant = NOT_SET
    """When the phase times out, or the backoff ends."""
    failures: int = 0
    """The number of consecutive rounds that have failed."""
    ballot: Ballot = NO_BALLOT
    quorums: tuple[Quorum, ...] = ()
    """The quorums for ACCEPT. The first is the quorum for PREPARE."""
    regional: tuple[Quorum, ...] = ()
    """The further quorums that the current phase waits for (`plain_quorums`)."""
    excused: tuple[NodeNumber, ...] = ()
    """The replicas that have failed this batch, and on which `regional` must not depend."""
    pending: dict[NodeNumber, None] = field(default_factory=dict)
    """The replicas that were sent this phase's request and have not replied."""
    granted: dict[NodeNumber, Encoded] = field(default_factory=dict)
    """The replicas that have granted this phase's request, with the records that they returned."""
    closed: Ballot = NO_BALLOT
    """The highest `closed` among the replicas that have granted PREPARE and hold nothing of the
    key. A proposal below it has failed, or was superseded and purged.
    """
    refused: dict[NodeNumber, Status] = field(default_factory=dict)
    """The replicas that have refused the latest request."""
    results: list[ConditionalResult] = field(default_factory=list)
    """The results to return once the proposal is chosen."""
    context: Context = NOTHING_SEEN
    """The causal context of the proposal."""
    losses: int = 0
    """How often this node had lost records of the partition when it stored the proposal."""

    @property
    def needed(self) -> tuple[Quorum, ...]:
        """The quorums that the current phase must reach."""
        return (self.quorums[:1] if self.phase is Phase.PREPARE else self.quorums) + self.regional

    @property
    def is_admitted(self) -> bool:
        """Whether the batch has a write of an admitted command (kvnode.core.base.moment)."""
        return any(call.write.moment.is_admitted for call in self.calls[: self.size])

    @property
    def is_raw(self) -> bool:
        """Whether the operations of the current round are raw (`ConditionalRequest.is_raw`)."""
        return self.size > 0 and self.calls[0].attempt.request.is_raw

    def take_batch(self, most: int) -> None:
        """Choose the operations that the next round decides.

        They are all raw or all not, because the others must never see a manifest as a value.
        """
        kinds = [call.attempt.request.is_raw for call in self.calls[:most]]
        self.size = kinds.index(not kinds[0]) if any(kinds) and not all(kinds) else len(kinds)

    def is_met_by(self, nodes: dict[NodeNumber, Encoded] | list[NodeNumber]) -> bool:
        """Return whether these replicas include every quorum that the current phase needs."""
        has = nodes.__contains__
        for replicas, size in self.needed:  # noqa: SIM110 (a generator takes twice as long)
            if sum(map(has, replicas)) < size:
                return False
        return True

    def excuse_failed(self, now: Instant) -> None:
        """Excuse the replicas that cannot take part, or that have let a repeated round time out."""
        unable = [node for node, why in self.refused.items() if why is not Status.REFUSED_BALLOT]
        silent = self.pending if self.failures and now >= self.due_at else ()
        self.excused = tuple(dict.fromkeys((*self.excused, *unable, *silent)))

    def drop_answered(self) -> None:
        """Remove the operations that have timed out.

        They may have been reported as not applied, so no proposal may include them.
        """
        if any(map(_is_answered, self.calls)):
            self.size -= sum(map(_is_answered, self.calls[: self.size]))
            self.calls = [call for call in self.calls if not call.is_answered]

    def is_awaiting(self, node: NodeNumber) -> bool:
        """Return whether the current phase is waiting for a replica's reply."""
        return node in self.pending
