"""Runs the exchanges that this node initiates, a few at a time, and carries out their steps.

An exchange is one anti-entropy comparison of a partition with a peer. It waits in a queue until
fewer than 8 are running. A paused exchange does not count towards that limit, but at most 64 can be
running or paused.

While the node serves clients, only one exchange runs, and it is throttled
(kvnode.core.base.pacing). Exchanges that a topology change waits for are an exception. Their cost
is mostly network latency, so each one that ends raises their concurrency limit by one. The limit
drops back to one when an exchange streams a full batch of records.

An exchange is aborted if a request or a batch of repairs times out, the peer goes down, the
partition's owners change, or this node may again be missing writes in the partition (becomes
unproven). Its remaining repairs end with it.
kvnode.core.jobs.antientropy.exchange defines the steps, and kvnode.core.jobs.antientropy.schedule
decides what is compared and when.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, assert_never

from kvnode.core.base.batch import Family
from kvnode.core.base.pacing import rests_until
from kvnode.core.jobs.antientropy.exchange import (
    PAGE,
    ExchangeStats,
    FetchDigests,
    FetchHashes,
    FetchKeys,
    KeyPage,
    Pause,
    RepairKeys,
    Step,
    StreamRecords,
    exchange,
)
from kvnode.core.jobs.antientropy.key_repair import KeyRepairer
from kvnode.core.jobs.antientropy.responder import ExchangeStart, Holdings, page_of
from kvnode.core.jobs.antientropy.streaming import StreamReceiver
from kvnode.core.keys import Partition
from kvnode.core.messages.background import HashesRequest, HashesResponse, KeysRequest, KeysResponse
from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.replica.hash_trees import GROUP_LEAVES, GROUPS
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.steps import Ask, Sleep, Steps, Together, Until, Wait

ANSWER_US = 5_000_000
"""How long an anti-entropy request waits for the peer's response, in microseconds."""
_BURST_US = 20_000
"""By how many microseconds streaming may be ahead of its rate limit when an exchange starts."""
_RUNNING_MAX = 8
"""The number of exchanges that run at once. Further partitions wait."""
_OPEN_MAX = 64
"""The maximum number of anti-entropy exchanges in progress, including paused ones. The limit is
high because a paused exchange causes no load.
"""

Name = tuple[NodeNumber, Partition]
"""The peer and the partition of an exchange."""


@dataclass(slots=True)
class Run:
    """The state of one running or paused exchange."""

    begun: ExchangeStart
    since: Instant
    """When the exchange started or last resumed after a pause, plus its round trips to another
    region since then, which are not work.
    """
    tally: ExchangeStats = field(default_factory=ExchangeStats)
    is_pausing: bool = False


class _Aborted(Exception):
    """The peer has not responded as it should, or the exchange's results cannot be trusted."""


OnEnd = Callable[[ExchangeStart, ExchangeStats, bool], None]
"""A callback for the end of an exchange. The boolean is True if every key of the partition was
found equal or was repaired.
"""


class ExchangeRunner:
    """Queues and runs the exchanges (anti-entropy comparisons of one partition with one peer) that
    this node initiates.
    """

    def __init__(
        self,
        runner: Runner,
        holdings: Holdings,
        repairer: KeyRepairer,
        limits: Limits,
        *,
        copies: StreamReceiver,
        on_end: OnEnd,
        is_yielding: Callable[[], bool],
    ) -> None:
        """Create a runner with an empty queue. The caller must start `run` as a task.

        `on_end` is called when an exchange completes or is aborted. `is_yielding` returns whether
        exchanges must leave time for clients' requests.
        """
        self._runner = runner
        self._holdings, self._limits, self._on_end = holdings, limits, on_end
        self.repairer, self._copies, self._is_yielding = repairer, copies, is_yielding
        self._queue: dict[Name, ExchangeStart] = {}
        self._runs: dict[Name, Run] = {}
        self._tasks: TaskGroup[Name] = TaskGroup(
            runner, JobName.ANTI_ENTROPY, needs_disk_space=True
        )
        self._rested: dict[Name, Callable[[None], None]] = {}
        """The exchanges whose pause has ended, each with the function that resumes it."""
        self._rests_until = Instant(0)
        """While the node serves clients, no exchange starts or resumes before this instant."""
        self._together = _RUNNING_MAX
        """How many exchanges for partitions that are catching up (unproven) may run at once while
        the node serves clients.
        """

    @property
    def in_flight(self) -> int:
        """The number of exchanges that are running, paused or queued."""
        return len(self._runs) + len(self._queue)

    def is_in_flight(self, peer: NodeNumber, partition: Partition) -> bool:
        """Return whether an exchange of this partition with the peer is in progress or queued."""
        return (peer, partition) in self._runs or (peer, partition) in self._queue

    def open_partitions(self) -> set[Partition]:
        """Return the partitions that have a running or paused exchange."""
        return {partition for _, partition in self._runs}

    def is_valid(self, begun: ExchangeStart) -> bool:
        """Return whether the results of a partition's comparison with a peer can still be trusted.

        The results are valid if the hash trees are intact, the owners are the same, and this node
        has not lost, or possibly missed, any writes of the partition since the comparison began.
        """
        partition = begun.view.partition
        proofs = self._holdings.proofs
        if begun.drops != self._holdings.node_clock.drops_of(partition):
            return False
        # The comparison stays valid if the partition has caught up (become proven) meanwhile. If
        # the partition has lost data (become unproven) again, the node clock and records compared
        # so far are stale.
        generation = proofs.unproven_generation(partition)
        is_same_generation = begun.unproven_generation == generation or proofs.is_proven(partition)
        return is_same_generation and self._holdings.compared(begun.peer, partition) == begun.view

    def add(self, begun: ExchangeStart) -> None:
        """Queue the comparison of a partition with a peer."""
        self._queue[begun.peer, begun.view.partition] = begun

    def abort(self, is_meant: Callable[[Name], bool]) -> None:
        """Abort the running and queued exchanges that are selected by their peer and partition."""
        for name in [*filter(is_meant, self._queue)]:
            self._on_end(self._queue.pop(name), ExchangeStats(), False)
        self._tasks.cancel(is_meant)
        for name in [*filter(is_meant, self._runs)]:
            self._end(name, is_complete=False)
        self._runner.wake()  # An operator's cancellation frees places outside any turn.

    # ---- deciding which exchanges run ------------------------------------------------------

    def run(self) -> Steps[None]:
        """Resume or start an exchange whenever the limits allow one more."""
        while True:
            yield Until(self._has_one_to_run)
            # The rate limit must hold across exchanges, because a small partition has one batch.
            free_at = self._copies.free_at - _BURST_US
            if self._now < free_at:
                yield Sleep(free_at)
            elif self._now < self._rests_until and self._is_yielding():
                yield Until(lambda: not self._is_yielding(), self._rests_until)
            elif self._rested:
                name = next(iter(self._rested))
                self._runs[name].is_pausing, self._runs[name].since = False, self._now
                self._rested.pop(name)(None)
            elif (queued := self._next_queued()) is not None:
                self._start(queued)

    def _start(self, name: Name) -> None:
        if self.is_valid(begun := self._queue.pop(name)):
            self._runs[name] = Run(begun, self._now)
            self._tasks.start(name, self._exchange(name))
        else:
            self._on_end(begun, ExchangeStats(), False)

    def _has_one_to_run(self) -> bool:
        if not (self._rested or (self._queue and len(self._runs) < _OPEN_MAX)):
            return False
        running = sum(not run.is_pausing for run in self._runs.values())
        return running < self._running_max and bool(self._rested or self._next_queued())

    @property
    def _now(self) -> Instant:
        return self._runner.tick.now

    @property
    def _running_max(self) -> int:
        is_urgent = any(r.begun.since or r.begun.fence_generation for r in self._runs.values())
        if self._holdings.proofs.is_whole and not is_urgent:
            return 1 if self._is_yielding() else _RUNNING_MAX
        return self._together if self._is_yielding() else max(self._together, _RUNNING_MAX)

    def _next_queued(self) -> Name | None:
        """Return the peer and partition of the exchange to start next, if one may start."""
        return next(iter(self._queue), None)

    def _bridged_leaves(self) -> int:
        """Return how many equal leaves are listed along with the differing ones around them."""
        return 0

    def _repairs_deadline(self, count: int) -> Instant:
        """Return when a batch of repairs times out. All exchanges share one rate limit for them."""
        most_us = 1_000_000 * _RUNNING_MAX * count // self._limits.exchange_keys_per_s
        return Instant(self._now + ANSWER_US + 2 * most_us)

    def _on_timeout(self) -> None:
        """Handle a request to which the peer has not responded."""

    def _rest(self, run: Run) -> None:
        """Delay the next exchange, to leave time for client requests."""
        self._rests_until = max(self._rests_until, rests_until(run.since, self._now))

    def _pause(self, run: Run, until: int) -> Steps[None]:
        """Let other exchanges run until an instant, and then wait for a place among them."""
        run.is_pausing = True
        yield Sleep(until)
        yield Wait(partial(self._rested.__setitem__, (run.begun.peer, run.begun.view.partition)))

    def _end(self, name: Name, *, is_complete: bool) -> None:
        run = self._runs.pop(name)
        self._rested.pop(name, None)
        # An exchange for which a topology change waits causes little load, unless it streams.
        if run.begun.is_awaited:
            self._together = min(self._together + 1, _OPEN_MAX)
        elif not run.is_pausing:
            self._rest(run)
        self._on_end(run.begun, run.tally, is_complete and self.is_valid(run.begun))

    # ---- one exchange ----------------------------------------------------------------------

    def _exchange(self, name: Name) -> Steps[None]:
        run = self._runs[name]
        try:
            is_complete = yield from self._compare(run)
            if is_complete and run.begun.needs_traces:
                yield from self._copy_traces(run.begun)
        except _Aborted:
            is_complete = False
        self._end(name, is_complete=is_complete)

    def _compare(self, run: Run) -> Steps[bool]:
        """Compare and repair the records, and return whether no difference is left."""
        begun, result = run.begun, None
        conversation = exchange(
            self._holdings.trees,
            begun.view,
            run.tally,
            rechecks=begun.peer_floors.is_proven and not (begun.is_awaited or begun.view.guest),
            is_unproven=begun.may_copy,
            bridged=self._bridged_leaves(),
        )
        try:
            while True:
                self._require_valid(begun)
                result = yield from self._carry_out(run, conversation.send(result))
        except StopIteration as stop:
            return bool(stop.value)

    def _copy_traces(self, begun: ExchangeStart) -> Steps[None]:
        request = KeysRequest(0, begun.view.partition, b"", b"", PAGE, wants_traces=True)
        while True:
            page: KeysResponse = yield from self._ask(begun.peer, request, durable=True)
            self._require_valid(begun)
            yield from self._holdings.traces.store(page)
            if page.is_last:
                return
            request = request._replace(start=page.covered + b"\x00")

    def _require_valid(self, begun: ExchangeStart) -> None:
        if not self.is_valid(begun):
            raise _Aborted

    def _carry_out(self, run: Run, step: Step) -> Steps[Any]:
        """Return the result of a step of kvnode.core.jobs.antientropy.exchange."""
        peer, view = run.begun.peer, run.begun.view
        if not isinstance(step, Pause):
            run.since = Instant(run.since + self._holdings.round_trips_us.get(peer, 0))
        match step:
            case FetchHashes(groups):
                response = yield from self._ask(peer, HashesRequest(0, view.partition, groups))
                if len(response.hashes) != (len(groups) * GROUP_LEAVES or GROUPS):
                    raise _Aborted
                return response.hashes
            case FetchKeys(start, end, limit):
                page = self._runner.store.scan(Family.RECORDS, start, end, limit)
                ours = page_of(page, self._holdings.trees, view)
                request = KeysRequest(0, view.partition, start, end or b"", limit)
                return ours, _page_in((yield from self._ask(peer, request)))
            case FetchDigests(collection):
                # On the wire, a request for digests is a request for keys with a limit of 0.
                request = KeysRequest(0, view.partition, collection, b"", 0)
                return _page_in((yield from self._ask(peer, request)))
            case StreamRecords():
                return (yield from self._stream(run, step))
            case Pause():
                if not run.begun.is_awaited:
                    self._rest(run)
                yield from self._pause(run, self._now + 1_000 * self._limits.exchange_grace_ms)
            case RepairKeys():
                return (yield from self._repair(run.begun, step))
            case _:
                assert_never(step)
        return None

    def _ask(
        self, peer: NodeNumber, request: HashesRequest | KeysRequest, *, durable: bool = False
    ) -> Steps[Any]:
        response = (yield Ask({peer: request}, ANSWER_US, durable=durable)).get(peer)
        if response is None:
            self._on_timeout()
        expected = HashesResponse if isinstance(request, HashesRequest) else KeysResponse
        if not (isinstance(response, expected) and response.is_known):
            raise _Aborted
        return response

    def _repair(self, begun: ExchangeStart, step: RepairKeys) -> Steps[int]:
        """Repair a batch of keys, and return how many of the repairs have succeeded."""
        deadline = self._repairs_deadline(len(step.keys))
        repair = partial(self.repairer.repair, is_one_way=begun.view.guest != 0, start_by=deadline)
        results = yield Together([repair(key, begun.peer, is_held=has) for key, has in step.keys])
        if self._now >= deadline:
            raise _Aborted
        return sum(results)

    def _stream(self, run: Run, step: StreamRecords) -> Steps[bytes | None]:
        """Store a batch of the peer's records, and let other exchanges run before the next."""
        limit = self._copies.limit(is_busy=self._is_yielding())
        wanted = (run.begun.view.partition, step.start, step.end or b"", limit)
        # The next batch of records is requested only once the previous batch is durable.
        request = KeysRequest(0, *wanted, wants_records=True)
        batch: KeysResponse = yield from self._ask(run.begun.peer, request, durable=True)
        if len(batch.records) != len(batch.keys):
            raise _Aborted
        keys, check = batch.keys, partial(self._require_valid, run.begun)
        if keys and not (yield from self._copies.store(keys, batch.records, check)):
            raise _Aborted
        run.tally.copied += len(batch.records)
        free_at = self._copies.on_stored(run.begun.peer, batch, self._now)
        if batch.is_last:
            return None
        self._together = 1
        self._rest(run)
        yield from self._pause(run, free_at)
        return batch.covered


def _page_in(response: KeysResponse) -> KeyPage:
    hashes = dict(zip(response.keys, response.hashes, strict=True))
    return KeyPage(hashes, None if response.is_last else response.covered)
