"""Direct reads: the client reads from r replicas itself, which saves the hop through a coordinator.

One replica returns the value, and the others return a digest of their record. Each replica
answers only for its own record, and only if a coordinator would count that answer towards r
(kvnode.core.requests.quorum.direct).

    sent --the first replica chose to coordinate the read itself--> finished
      |---r digests are equal-------------------------------------> finished
      '---they differ, or one is missing--> sent again as a coordinated read

In a batch, keys with the same replicas are requested and compared as one group. As soon as one read
needs special handling, the group is split into single reads.

Invariants:
- This module performs no I/O.
- A value is returned only if r distinct replicas reported the same digest under the same topology.
- With several regions, only `local` reads are direct, and they ask only the region in use.
- In every other case the read behaves like an ordinary coordinated read.
- A replica that gives no authoritative digest, or responds much later than the first replica, is
  skipped for a while.

See DeCandia et al., "Dynamo" (2007), section 6.4 (client-driven coordination).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from itertools import groupby
from operator import attrgetter

from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient._routing.router import Router
from kvclient.results import Metrics
from kvproto.policy.hot_reads import HOT_READS, in_turn
from kvproto.policy.stragglers import CONCLUSIVE

BACKOFF_S = 1.0
"""Seconds for which a replica is not asked for digests after it could not give an authoritative
one.
"""
BACKOFF_LATE_S = 0.1
"""Seconds for which a replica is not asked for digests after it responded late."""
BACKOFF_LEAST_S = 0.01
"""Seconds for which a partition is read through a coordinator, instead of directly from its
replicas, after a digest mismatch. Repeated mismatches double this, up to `BACKOFF_S`.
"""
TIMES_WORTH = 8
"""The number of successful direct (client-coordinated) reads that clear a partition's backoff after
a digest mismatch. A read that must be repeated costs as much as three direct reads save, and a
direct read of a key that is being written also waits for the replicas' write-ahead logs.
"""
LATE_S = 0.005
TIMES_LATE = 3.0
"""A replica's digest counts as late once it lags the data response by both `LATE_S` seconds and
this multiple of the data replica's latency.
"""
LATE_LARGE_S = 0.05
"""Replaces `LATE_S` for a large value. Its digest may wait for other large reads, and then for up
to 25 ms to share a frame.
"""
_match_of, _outbox_of = attrgetter("direct"), attrgetter("outbox")
# Cached, because looking up an enum member is slow.
_READY, _IDLE = ConnectionState.READY, ConnectionState.IDLE


class DigestMatch:
    """The digests received so far for one client-coordinated read, or for a group of reads with the
    same replicas.
    """

    __slots__ = (
        "digest", "digests", "epoch", "ids", "is_over", "lead", "missing", "replicas", "together",
    )  # fmt: skip

    def __init__(self, replicas: tuple[NodeConnection, ...], epoch: int) -> None:
        self.replicas = replicas
        """Every replica that was asked, so that no replica is counted twice."""
        self.lead: NodeConnection | None = replicas[0]
        """The replica that is asked for the value; None once the value has arrived."""
        self.missing = replicas[1:]
        """The replicas whose digests have not arrived yet."""
        self.epoch = epoch
        """The epoch of the topology under which the replicas were asked."""
        self.digest = 0
        """The digest that all replicas have reported so far; 0 before the first one."""
        self.is_over = False
        """Whether the comparison has ended, so that further digests change nothing."""
        self.together: Sequence[Operation] = ()
        """The batched reads whose digests are compared as a group, in request order; empty for a
        single read.
        """
        self.ids: list[int] = []
        """The ids of the reads in `together`."""
        self.digests: list[int] = []
        """For a group of reads, the digest of each read. A single read uses `digest` instead."""

    def take(self, digest: int) -> None:
        """Compare a replica's digest with the earlier ones. A digest of 0 means that the replica
        cannot answer authoritatively.
        """
        self.is_over |= not digest or self.digest not in (0, digest)
        self.digest = digest

    def may_take(self, digests: list[int], epoch: int) -> bool:
        """Return whether a replica's digests for the group match the earlier ones, in the same
        epoch.
        """
        is_equal = self.digests in ([], digests) and 0 not in digests
        return is_equal and self.epoch == epoch and not self.is_over

    def split(self) -> None:
        """Split a group of reads into single reads, each with its own copy of this comparison
        state.
        """
        together, self.together = self.together, ()
        digests = self.digests or [0] * len(together)
        for operation, digest in zip(together, digests, strict=True):
            own = operation.direct = DigestMatch(self.replicas, self.epoch)
            own.lead, own.missing = self.lead, self.missing
            own.is_over, own.digest = self.is_over, digest


class _Backoff:
    """Suspends direct reads of a partition after its replicas' digests differed.

    The digests of a key that is written constantly differ again and again, and each mismatch
    repeats a read. The suspension therefore doubles with each mismatch, unless enough direct reads
    have succeeded in between.
    """

    __slots__ = ("_length_s", "_settled", "until")

    def __init__(self, now: float) -> None:
        self._length_s = BACKOFF_LEAST_S
        self._settled = 0
        self.until = now + BACKOFF_LEAST_S

    def on_failure(self, now: float) -> None:
        """Record another digest mismatch."""
        # Reads that fail during the current backoff were sent before it began, so they do not
        # extend it.
        if now >= self.until:
            self._length_s = min(2 * self._length_s, BACKOFF_S)
            self._settled, self.until = 0, now + self._length_s

    def is_over(self) -> bool:
        """Count a successful direct read, and return whether enough have succeeded to end the
        backoff.
        """
        self._settled += 1
        return self._settled >= TIMES_WORTH


class DirectReads:
    """Tracks the direct reads of one client.

    Args:
        router: Provides the replicas of a key.
        metrics: The client's counters.
        begin: Sends an operation to a coordinator.
    """

    def __init__(
        self, router: Router, metrics: Metrics, *, begin: Callable[[Operation, float], None]
    ) -> None:
        self._router = router
        self._metrics = metrics
        self._begin = begin
        self._waiting: deque[tuple[float, Sequence[Operation]]] = deque()
        """Reads that have their value and still wait for digests. Each is listed once, with the
        deadline for those digests.
        """
        self._digest_timeout_s = LATE_S
        self._backoffs: dict[int, _Backoff] = {}
        """The backoff after digest mismatches, by partition. The number of partitions bounds its
        size.
        """

    def begin(self, operation: Operation, lead: NodeConnection, now: float) -> None:
        """Turn a get that is about to be sent to `lead` into a direct read, if r replicas are
        ready.
        """
        more = (operation.quorum or self._router.r_of.get(operation.keyspace, 1)) - 1
        if more < 1 or operation.flags or not lead.supports_digests:
            return
        if self._router.is_multi_region and self._router.crosses_regions(operation):
            return
        backoff = self._backoffs.get(operation.partition)
        if backoff is not None and backoff.until > now:
            return
        owners = self._router.replicas(operation.partition, operation.keyspace)
        if (reads := self._router.reads.get(operation.key, 0)) >= HOT_READS:
            owners = in_turn(owners, reads)
        ready = _ready(owners, (lead, *self._router.slow), now)
        if len(ready) < more or lead not in owners:
            return
        # Prefer replicas that already have a message queued: adding to a message is cheaper than
        # sending a new one.
        if len(ready) > more and any(map(_outbox_of, ready)):
            ready.sort(key=_has_empty_outbox)
        operation.direct = DigestMatch((lead, *ready[:more]), self._router.epoch)
        for connection in operation.direct.missing:
            connection.queue(operation, now)

    def suspended(self, now: float) -> frozenset[int]:
        """Return the partitions whose direct reads are currently suspended."""
        return frozenset(
            [partition for partition, backoff in self._backoffs.items() if backoff.until > now]
        )

    def join(self, operations: Sequence[Operation], now: float) -> None:
        """Combine batched reads into one group, and request all their digests from the replicas
        chosen for the first read.
        """
        match: DigestMatch | None = operations[0].direct
        if match is not None:
            match.together, match.ids = operations, [each.id for each in operations]
            for connection in match.missing:
                connection.queue_all(operations[1:], now)

    def on_values(self, answered: Iterable[Operation], now: float) -> list[Operation]:
        """Handle a node's responses to gets, and return the operations that are now complete."""
        settled: list[Operation] = []
        for match, group in groupby(answered, _match_of):
            operations = list(group)
            if match is None:
                settled += operations
            elif not match.together or not self._take_values(match, operations, now):
                if match.together:
                    match.split()
                for operation in operations:
                    if self.is_settled(operation, now):
                        settled.append(operation)
            elif match.is_over:
                settled += operations
        return settled

    def _take_values(self, match: DigestMatch, operations: Sequence[Operation], now: float) -> bool:
        """Accept the values for a group of batched reads. Return False if the reads must be handled
        one by one.
        """
        lead, digests = match.lead, [each.digest for each in operations]
        is_whole = [each.id for each in operations] == match.ids
        is_first = {each.connection for each in operations} == {lead}
        if not (lead and is_whole and is_first and match.may_take(digests, self._router.epoch)):
            return False
        match.lead, match.digests = None, digests
        if match.missing:
            self._set_digest_timeout(lead, operations[0], now)
            for operation in operations:
                operation.connection = match.missing[0]
            self._waiting.append((now + self._digest_timeout_s, operations))
        else:
            self._settle(match)
        return True

    def _take_digests(
        self, match: DigestMatch, connection: NodeConnection, digests: list[int]
    ) -> bool:
        """Accept one replica's digests for a group of batched reads. Return False if the reads must
        be handled one by one.
        """
        if not match.may_take(digests, self._router.epoch):
            return False
        for number in match.ids:
            connection.unanswered.pop(number, None)
        match.missing = tuple(each for each in match.missing if each is not connection)
        match.digests = digests
        if match.lead is None and match.missing:
            for operation in match.together:
                operation.connection = match.missing[0]
        elif match.lead is None:
            self._settle(match)
        return True

    def _settle(self, match: DigestMatch) -> None:
        match.is_over = True
        for operation in match.together:
            self._note_settled(operation)

    def is_settled(self, operation: Operation, now: float) -> bool:
        """Handle the value for a single direct read, and return whether the read is complete."""
        match: DigestMatch = operation.direct
        if not operation.digest:  # No digest means that the node ran a full quorum read itself.
            # The node was asked only for its own record, so the direct read failed.
            if not match.is_over:
                self._note_unsettled(operation, now)
            return True
        lead, match.lead = match.lead, None
        assert lead is not None
        match.take(operation.digest)
        # The value came late, and the read has already been sent to another node.
        if operation.connection is not lead:
            operation.others = tuple(
                connection for connection in operation.others if connection is not lead
            )
            return False
        is_result = self._evaluate(operation, match, now)
        if not (is_result or match.is_over):
            self._set_digest_timeout(lead, operation, now)
            self._waiting.append((now + self._digest_timeout_s, (operation,)))
        return is_result

    def _set_digest_timeout(self, lead: NodeConnection, operation: Operation, now: float) -> None:
        """Set how long to wait for digests, given a read whose value has just arrived."""
        if len(operation.value or b"") > lead.bounds.bulk_bytes:
            # A node's average latency leaves out large values.
            self._digest_timeout_s = max(LATE_LARGE_S, TIMES_LATE * (now - operation.sent_at))
        else:
            self._digest_timeout_s = max(LATE_S, TIMES_LATE * lead.answer_ms / 1000)

    def on_digests(
        self, connection: NodeConnection, pairs: Iterable[tuple[int, int]], now: float
    ) -> list[Operation]:
        """Handle a replica's (operation id, digest) pairs, and return the reads that are now
        complete.
        """
        settled: list[Operation] = []
        by_id = dict(pairs)
        ids, digests = [*by_id], [*by_id.values()]
        at = 0
        while at < len(ids):
            operation = connection.unanswered.get(ids[at])
            match: DigestMatch | None = None if operation is None else operation.direct
            if match is not None and match.together:
                end = at + len(match.ids)
                together, is_whole = match.together, ids[at:end] == match.ids
                if is_whole and self._take_digests(match, connection, digests[at:end]):
                    settled += together if match.is_over else ()
                    at = end
                    continue
                match.split()
            if operation is not None and self._on_digest(operation, connection, digests[at], now):
                settled.append(operation)
            at += 1
        return settled

    def _on_digest(
        self, operation: Operation, connection: NodeConnection, digest: int, now: float
    ) -> bool:
        """Handle a replica's digest for a single read, and return whether the read is complete."""
        match: DigestMatch | None = operation.direct
        if match is None or connection not in match.missing:
            # Ignore a digest that is no longer needed. The same node may now be coordinating the
            # read.
            return False
        del connection.unanswered[operation.id]
        at = match.missing.index(connection)
        match.missing = match.missing[:at] + match.missing[at + 1 :]
        match.take(digest)
        if not digest:
            connection.digests_from = now + BACKOFF_S
            self._router.note_late(connection, now, CONCLUSIVE)  # It is probably catching up.
        return match.lead is None and self._evaluate(operation, match, now)

    def poll(self, now: float) -> None:
        """Stop waiting for digests that are overdue."""
        waiting = self._waiting
        for _ in range(len(waiting)):
            until, operations = waiting.popleft()
            if now < until:
                if any(map(_is_open, operations)):
                    waiting.append((until, operations))
                continue
            for operation in filter(_is_open, operations):
                self._give_up(operation, now)

    def _give_up(self, operation: Operation, now: float) -> None:
        """Give up on a read's late digests: try a spare replica, or else a coordinated read."""
        operation.direct.split()
        match: DigestMatch = operation.direct
        for connection in match.missing:
            connection.digests_from = now + BACKOFF_LATE_S
            self._router.note_late(connection, now)
        if not self._request_spare(operation, match, now):
            self._restart_read(operation, now)

    def lose(self, operation: Operation, connection: NodeConnection) -> None:
        """Handle the loss of a digest request, after which the direct read cannot succeed."""
        match = _single_match(operation)
        if match is not None and connection in match.missing:
            match.missing = tuple(each for each in match.missing if each is not connection)
            match.is_over = True

    def end(self, operation: Operation) -> None:
        """Stop waiting for a read's digests, because it has finished or is now coordinated by a
        node.
        """
        match: DigestMatch | None = operation.direct
        if match is None or (match.is_over and not match.missing):
            return  # The common case: no digest is outstanding.
        match = _single_match(operation)
        assert match is not None
        match.is_over = True
        for connection in match.missing:
            _cancel_digest(connection, operation)
            operation.others = tuple(each for each in operation.others if each is not connection)
        match.missing = ()

    def _evaluate(self, operation: Operation, match: DigestMatch, now: float) -> bool:
        """Return whether all digests have arrived and match the value. After a mismatch, restart
        the read through a coordinator.
        """
        if match.is_over or match.epoch != self._router.epoch:
            self._note_unsettled(operation, now)
            self._restart_read(operation, now)
            return False
        if not match.missing:
            self._note_settled(operation)
            return True
        operation.connection = match.missing[0]
        return False

    def _note_unsettled(self, operation: Operation, now: float) -> None:
        """Record a failed direct read, which suspends direct reads of its partition."""
        if (backoff := self._backoffs.get(operation.partition)) is None:
            self._backoffs[operation.partition] = _Backoff(now)
        else:
            backoff.on_failure(now)

    def _note_settled(self, operation: Operation) -> None:
        """Record a successful direct read. Enough of them clear the partition's backoff."""
        operation.direct = None
        self._metrics.direct += 1
        backoff = self._backoffs.get(operation.partition)
        if backoff is not None and backoff.is_over():
            del self._backoffs[operation.partition]

    def _request_spare(self, operation: Operation, match: DigestMatch, now: float) -> bool:
        """Request the digest from a spare replica instead of a late one. Return whether that was
        possible.
        """
        replicas = match.replicas
        owners = self._router.replicas(operation.partition, operation.keyspace)
        spares = _ready(owners, replicas, now)
        if not spares or len(match.missing) > 1:
            return False
        spare = spares[0]
        _cancel_digest(match.missing[0], operation)
        match.replicas = (*replicas, spare)
        match.missing, operation.connection = (spare,), spare
        spare.queue(operation, now)
        self._waiting.append((now + self._digest_timeout_s, (operation,)))
        return True

    def _restart_read(self, operation: Operation, now: float) -> None:
        operation.connection = None
        self.end(operation)
        self._begin(operation, now)


def _single_match(operation: Operation) -> DigestMatch | None:
    """Return a `DigestMatch` for this read alone, splitting the read's group if it is in one."""
    if operation.direct is not None:
        operation.direct.split()
    match: DigestMatch | None = operation.direct
    return match


def _is_open(operation: Operation) -> bool:
    """Return whether a read is still waiting for digests."""
    match: DigestMatch = operation.direct
    return not (operation.is_done or match.is_over) and bool(match.missing)


def _cancel_digest(connection: NodeConnection, operation: Operation) -> None:
    """Cancel the digest request that an operation has on a connection."""
    if connection.unanswered.pop(operation.id, None) is None:
        connection.unqueue(operation)


def _ready(
    replicas: Iterable[NodeConnection], excluded: Container[NodeConnection], now: float
) -> list[NodeConnection]:
    """Return the replicas that can be asked for a digest, and start to connect to idle ones."""
    ready = []
    for connection in replicas:
        if connection in excluded:
            continue
        if connection.state is _IDLE:
            connection.dial()
        if (
            connection.state is _READY
            and connection.supports_digests
            and connection.digests_from <= now
        ):
            ready.append(connection)
    return ready


def _has_empty_outbox(connection: NodeConnection) -> bool:
    return not connection.outbox
