"""Reads in one hop: r owners of a key are asked at once, and that they agree is the answer.

The first owner is asked for the value, and the others for a digest of what they hold. Each vouches
for no more than its own record, and only as far as a coordinator would believe it
(kvnode.core.quorum.direct).

    asked --the first owner had rather coordinated the read, and has--> finished
      |---r digests are equal------------------------------------------> finished
      '---they differ, or one is missing--> asked once more, as a read that a node coordinates

Of a batch, keys with the same owners are asked for together, and what is told of them is taken and
compared as one. Once anything is unusual of one of them, each goes on by itself.

Laws: decides and never acts; a value is the result only where r owners, by one topology, have told
the same digest, each asked once; whatever else becomes of a read is as without this. An owner that
does not vouch, or is much later than the first, is left out for a while.
Tests: tests/unit/client/routing/test_direct_reads.py; as whole clusters: tests/sim/test_direct.py.
Source: DeCandia et al., "Dynamo" (2007), section 6.4 (client-driven coordination).
Left out: where reads go that a node coordinates (`attempts`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from operator import attrgetter

from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient._routing.router import Router
from kvclient.results import Metrics

REST_S = 1.0
"""For so long an owner is not asked for digests that did not vouch."""
REST_LATE_S = 0.1
"""The same of one that was late."""
REST_LEAST_S = 0.01
"""For so long none of a partition is, after owners have differed; up to the above, if they do again
and again."""
TIMES_WORTH = 8
"""So many reads settled make up for one that had to be asked twice. It costs as much as three save;
and who asks owners of what is being written waits for their logs."""
LATE_S = 0.005
TIMES_LATE = 3.0
"""An owner is late that answers so much after the first one, or so many times what that takes."""
_agreement_of = attrgetter("direct")


class DigestMatch:
    """What the owners of one key have told so far, or of several: the same of each."""

    __slots__ = (
        "asked", "digest", "digests", "epoch", "ids", "is_over", "lead", "missing", "together",
    )  # fmt: skip

    def __init__(self, asked: tuple[NodeConnection, ...], epoch: int) -> None:
        self.asked = asked
        """Whoever was ever asked: nobody's word counts twice."""
        self.lead: NodeConnection | None = asked[0]
        """Who is asked for the value; None: it has come."""
        self.missing = asked[1:]
        """Who has yet to tell a digest."""
        self.epoch = epoch
        """Of the topology by which all are asked."""
        self.digest = 0
        """That all have told so far; 0: nobody has told one."""
        self.is_over = False
        """Nothing can come of it any more."""
        self.together: Sequence[Operation] = ()
        """The reads that share this, if there are several, in the order in which they are asked."""
        self.ids: list[int] = []
        """Theirs."""
        self.digests: list[int] = []
        """Of each, in the place of `digest`."""

    def take(self, digest: int) -> None:
        """An owner has told this digest; 0: it does not vouch for what it holds."""
        self.is_over |= not digest or self.digest not in (0, digest)
        self.digest = digest

    def wants_value_of(self, lane: NodeConnection) -> bool:
        """Say whether a node is asked for no more than its own record."""
        return lane is self.lead and not self.is_over

    def may_take(self, digests: list[int], epoch: int) -> bool:
        """Say whether an owner has told all of several what others have, by this topology."""
        is_alike = self.digests in ([], digests) and 0 not in digests
        return is_alike and self.epoch == epoch and not self.is_over

    def part(self) -> None:
        """Have each read go on by itself, with what was told of it."""
        together, self.together = self.together, ()
        digests = self.digests or [0] * len(together)
        for operation, digest in zip(together, digests, strict=True):
            own = operation.direct = DigestMatch(self.asked, self.epoch)
            own.lead, own.missing = self.lead, self.missing
            own.is_over, own.digest = self.is_over, digest


class _Rest:
    """For how long a partition's reads are coordinated, since its owners have differed. Where a key
    is written all the time they do so again and again, and each time a read is asked twice: so it
    lasts twice as long each time, unless enough reads have been settled in between."""

    __slots__ = ("_length_s", "_settled", "until")

    def __init__(self, now: float) -> None:
        self._length_s = REST_LEAST_S
        self._settled = 0
        self.until = now + REST_LEAST_S

    def on_failure(self, now: float) -> None:
        """Owners have differed again."""
        if now >= self.until:  # else it was asked before that began
            self._length_s = min(2 * self._length_s, REST_S)
            self._settled, self.until = 0, now + self._length_s

    def is_over(self) -> bool:
        """Count a read that was settled; say whether that makes up for the one that was not."""
        self._settled += 1
        return self._settled >= TIMES_WORTH


class DirectReads:
    """The reads of one client that are made so.

    Args:
        router: knows the owners.
        metrics: what is counted.
        begin: sends an operation to a node that coordinates it.
    """

    def __init__(
        self, router: Router, metrics: Metrics, *, begin: Callable[[Operation, float], None]
    ) -> None:
        self._router = router
        self._metrics = metrics
        self._begin = begin
        self._waiting: deque[tuple[float, Sequence[Operation]]] = deque()
        """Reads whose value has come, each once, and until when they wait for further digests."""
        self._patience_s = LATE_S
        self._rests: dict[int, _Rest] = {}
        """By partition. No more than there are."""

    def begin(self, operation: Operation, lead: NodeConnection, now: float) -> None:
        """A get is about to be sent to a node: ask others too, if r owners vouch for what they
        hold."""
        more = (operation.quorum or self._router.r_of(operation.keyspace)) - 1
        if more < 1 or operation.flags or not lead.tells_digests:
            return
        rest = self._rests.get(operation.partition)
        if rest is not None and rest.until > now:
            return
        owners = self._router.first_owners(operation)
        ready = [lane for lane in owners if lane is not lead and _is_ready(lane, now)]
        if len(ready) < more or lead not in owners:
            return
        if len(ready) > more:  # a frame costs more than what is in it
            ready.sort(key=_has_no_company)
        operation.direct = DigestMatch((lead, *ready[:more]), self._router.epoch)
        for lane in operation.direct.missing:
            lane.queue(operation, now)

    def resting(self, now: float) -> frozenset[int]:
        """Return the partitions whose reads are coordinated for now."""
        return frozenset([place for place, rest in self._rests.items() if rest.until > now])

    def join(self, operations: Sequence[Operation], now: float) -> None:
        """Ask for all of these whom the first of them was asked of: they share its agreement."""
        agreement: DigestMatch | None = operations[0].direct
        if agreement is not None:
            agreement.together, agreement.ids = operations, [each.id for each in operations]
            for lane in agreement.missing:
                lane.queue_all(operations[1:], now)

    def on_values(self, answered: Iterable[Operation], now: float) -> list[Operation]:
        """A node has answered gets; return those whose result that is."""
        settled: list[Operation] = []
        for agreement, group in groupby(answered, _agreement_of):
            operations = list(group)
            if agreement is None:
                settled += operations
            elif not agreement.together or not self._take_values(agreement, operations, now):
                agreement.part()
                settled += [each for each in operations if self.is_settled(each, now)]
            elif agreement.is_over:
                settled += operations
        return settled

    def _take_values(
        self, agreement: DigestMatch, operations: Sequence[Operation], now: float
    ) -> bool:
        """Take the values of all that share an agreement; False: something is unusual."""
        lead, digests = agreement.lead, [each.digest for each in operations]
        is_whole = [each.id for each in operations] == agreement.ids
        is_first = {each.lane for each in operations} == {lead}
        if not (lead and is_whole and is_first and agreement.may_take(digests, self._router.epoch)):
            return False
        self._patience_s = max(LATE_S, TIMES_LATE * lead.answer_ms / 1000)
        agreement.lead, agreement.digests = None, digests
        if agreement.missing:
            for operation in operations:
                operation.lane = agreement.missing[0]
            self._waiting.append((now + self._patience_s, operations))
        else:
            self._settle(agreement)
        return True

    def _take_digests(
        self, agreement: DigestMatch, lane: NodeConnection, digests: list[int]
    ) -> bool:
        """The same of digests of all."""
        if not agreement.may_take(digests, self._router.epoch):
            return False
        for number in agreement.ids:
            lane.unanswered.pop(number, None)
        agreement.missing = tuple(each for each in agreement.missing if each is not lane)
        agreement.digests = digests
        if agreement.lead is None and agreement.missing:
            for operation in agreement.together:
                operation.lane = agreement.missing[0]
        elif agreement.lead is None:
            self._settle(agreement)
        return True

    def _settle(self, agreement: DigestMatch) -> None:
        agreement.is_over = True
        for operation in agreement.together:
            self._note_settled(operation)

    def is_settled(self, operation: Operation, now: float) -> bool:
        """A node has answered a get that was begun here; say whether that is the result."""
        agreement: DigestMatch = operation.direct
        if not operation.digest:  # of a coordinator
            if not agreement.is_over:  # which was asked for no more than its own record
                self._note_unsettled(operation, now)
            return True
        lead, agreement.lead = agreement.lead, None
        assert lead is not None
        self._patience_s = max(LATE_S, TIMES_LATE * lead.answer_ms / 1000)
        agreement.take(operation.digest)
        if operation.lane is not lead:  # it was late, and another node is asked
            operation.others = tuple(lane for lane in operation.others if lane is not lead)
            return False
        is_result = self._judge(operation, agreement, now)
        if not (is_result or agreement.is_over):
            self._waiting.append((now + self._patience_s, (operation,)))
        return is_result

    def on_digests(
        self, lane: NodeConnection, told: Iterable[tuple[int, int]], now: float
    ) -> list[Operation]:
        """An owner has told digests, each with its operation's id; return what is settled."""
        settled: list[Operation] = []
        rows = [*told]
        ids, digests = [number for number, _ in rows], [digest for _, digest in rows]
        at = 0
        while at < len(ids):
            operation = lane.unanswered.get(ids[at])
            agreement: DigestMatch | None = None if operation is None else operation.direct
            if agreement is not None and agreement.together:
                end = at + len(agreement.ids)
                together, is_whole = agreement.together, ids[at:end] == agreement.ids
                if is_whole and self._take_digests(agreement, lane, digests[at:end]):
                    settled += together if agreement.is_over else ()
                    at = end
                    continue
                agreement.part()
            if operation is not None and self._is_told(operation, lane, digests[at], now):
                settled.append(operation)
            at += 1
        return settled

    def _is_told(self, operation: Operation, lane: NodeConnection, digest: int, now: float) -> bool:
        """An owner has told a digest of one; say whether that settles it."""
        agreement: DigestMatch | None = operation.direct
        if agreement is None or lane not in agreement.missing:
            return False  # it was given up, and perhaps asked for more since
        del lane.unanswered[operation.id]
        agreement.missing = tuple(each for each in agreement.missing if each is not lane)
        agreement.take(digest)
        if not digest:
            lane.vouches_from = now + REST_S
        return agreement.lead is None and self._judge(operation, agreement, now)

    def look(self, now: float) -> None:
        """Wait no longer for owners that are late."""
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
        """Wait no longer for one's digests."""
        operation.direct.part()
        agreement: DigestMatch = operation.direct
        for lane in agreement.missing:
            lane.vouches_from = now + REST_LATE_S
        if not self._ask_another(operation, agreement, now):
            self._ask_anew(operation, now)

    def lose(self, operation: Operation, lane: NodeConnection) -> None:
        """A node that was to tell a digest has lost the question."""
        agreement = _own(operation)
        if agreement is not None and lane in agreement.missing:
            agreement.missing = tuple(each for each in agreement.missing if each is not lane)
            agreement.is_over = True

    def end(self, operation: Operation) -> None:
        """No digest is waited for any more: the read is over, or a node coordinates it."""
        agreement: DigestMatch | None = operation.direct
        if agreement is None or (agreement.is_over and not agreement.missing):
            return  # nearly always
        agreement = _own(operation)
        assert agreement is not None
        agreement.is_over = True
        for lane in agreement.missing:
            _excuse(lane, operation)
            operation.others = tuple(each for each in operation.others if each is not lane)
        agreement.missing = ()

    def _judge(self, operation: Operation, agreement: DigestMatch, now: float) -> bool:
        """The value has come: say whether it is the result."""
        if agreement.is_over or agreement.epoch != self._router.epoch:
            self._note_unsettled(operation, now)
            self._ask_anew(operation, now)
            return False
        if not agreement.missing:
            self._note_settled(operation)
            return True
        operation.lane = agreement.missing[0]
        return False

    def _note_unsettled(self, operation: Operation, now: float) -> None:
        """Owners were asked in vain."""
        if (rest := self._rests.get(operation.partition)) is None:
            self._rests[operation.partition] = _Rest(now)
        else:
            rest.on_failure(now)

    def _note_settled(self, operation: Operation) -> None:
        """Owners have agreed. Where that makes up for what they differed in, begin anew."""
        self._metrics.direct += 1
        rest = self._rests.get(operation.partition)
        if rest is not None and rest.is_over():
            del self._rests[operation.partition]

    def _ask_another(self, operation: Operation, agreement: DigestMatch, now: float) -> bool:
        """Ask another owner in the place of one that is late; say whether there is one."""
        asked, owners = agreement.asked, self._router.first_owners(operation)
        spare = next((o for o in owners if o not in asked and _is_ready(o, now)), None)
        if spare is None or len(agreement.missing) > 1:
            return False
        _excuse(agreement.missing[0], operation)
        agreement.asked = (*asked, spare)
        agreement.missing, operation.lane = (spare,), spare
        spare.queue(operation, now)
        self._waiting.append((now + self._patience_s, (operation,)))
        return True

    def _ask_anew(self, operation: Operation, now: float) -> None:
        operation.lane = None
        self.end(operation)
        self._begin(operation, now)


def _own(operation: Operation) -> DigestMatch | None:
    """Return what is told of a read, which something unusual has come to, and of no other one."""
    if operation.direct is not None:
        operation.direct.part()
    agreement: DigestMatch | None = operation.direct
    return agreement


def _is_open(operation: Operation) -> bool:
    """Say whether digests of a read are still waited for."""
    agreement: DigestMatch = operation.direct
    return not (operation.is_done or agreement.is_over) and bool(agreement.missing)


def _excuse(lane: NodeConnection, operation: Operation) -> None:
    """Have a node owe no digest any more."""
    if lane.unanswered.pop(operation.id, None) is None:
        lane.call_back(operation)


def _is_ready(lane: NodeConnection, now: float) -> bool:
    """Say whether a node may be asked for a digest."""
    if lane.state is ConnectionState.IDLE:
        lane.dial()
    return lane.state is ConnectionState.READY and lane.tells_digests and lane.vouches_from <= now


def _has_no_company(lane: NodeConnection) -> bool:
    return not lane.outbox
