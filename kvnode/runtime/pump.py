"""The node's main loop (the pump): it feeds events to the core and executes the core's decisions.

The pump works in turns. A turn takes the queued events, fetches the records that they need, calls
the core once, writes one batch, and sends the resulting messages. Messages that promise durability
are held until the write-ahead log has been synced past the batch. The pump makes no decisions of
its own, and it gets time and timers from a `Clock`, so the simulator runs this same code.

Invariants:
- Turns run one at a time, and handle events in the order of their arrival.
- A turn sends nothing before its batch is written, and no held message before the batch is durable.
  Only the commit of a Redis transaction or script leaves earlier, through the core's `Uplink`.
- An operation waits at most `read_wait_s` for another operation's record to be read from disk.
- If the store is stalled or the disk is full, the batch is retried and all later turns wait. After
  `failover_ms` the node turns clients and peers away, so that they use other nodes.
- The node also turns them away while a sync or a read hangs
  (kvnode.core.membership.liveness.disk_stall).
- Any other storage error stops the node. So does a corrupt block, but a turn that met it in a point
  read still completes and abstains for those keys (kvnode.lifecycle.serve rebuilds the store).

kvnode.runtime.turns decides when a turn runs. See docs/internals/architecture.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Protocol, TypeVar

from kvnode.core.base.batch import Family
from kvnode.core.constants import COLD_KEYS_MAX, INBOX_EVENTS_MAX
from kvnode.core.keys import StorageKey
from kvnode.core.membership.liveness.clock_skew import NEWS_MS
from kvnode.core.membership.liveness.cluster_time import ClusterTime
from kvnode.core.membership.liveness.disk_stall import DiskStall
from kvnode.core.messages.events import (
    Event,
    Failure,
    Instant,
    NodeNumber,
    Outbox,
    PeerMessage,
    PeerReplies,
    Result,
    SessionId,
    SyncedUpTo,
)
from kvnode.core.messages.feed import ChangesResult
from kvnode.core.messages.scans import ListResult
from kvnode.core.node import Node, Turn
from kvnode.core.tasks.failures import JobName
from kvnode.core.turns.backlog import Backlog
from kvnode.runtime.clock import Clock, LoopClock
from kvnode.runtime.clock import now_us as now_us
from kvnode.runtime.clock import wall_ms as wall_ms
from kvnode.runtime.disk.cold_reads import ColdReads
from kvnode.runtime.disk.threads import Threads
from kvnode.runtime.events import as_events, split_for_turn
from kvnode.runtime.tracing import Span, Tracing
from kvnode.runtime.turns.scheduler import Scheduler, no_gap
from kvnode.storage.port import (
    Engine,
    Position,
    ReadFailure,
    StorageDamaged,
    StorageFull,
    StorageStalled,
)
from kvproto.formats.traces import Trace

log = logging.getLogger(__name__)

Key = TypeVar("Key", bound=bytes)

_LATE_US = 5_000_000
"""Work that has waited this long is reported as late. It equals the clients' default timeout."""
_STALL_RETRY_S = 0.002
_FULL_RETRY_S = 0.05
BLOCKED = "this node cannot store writes at the moment"


def _ignore(*_: object) -> None:
    """Do nothing. This is the default for the pump's callbacks."""


class MessageSender(Protocol):
    """Delivers the pump's output to peers and clients."""

    def to_peer(self, node: NodeNumber, messages: list[PeerMessage]) -> None:
        """Send messages to another node. They are dropped if it is unreachable."""

    def to_peer_now(self, node: NodeNumber, requests: list[PeerMessage], by_us: int) -> bool:
        """Send requests to another node, as `Peer.send_now` in kvnode.runtime.peers.link does."""

    def to_client(self, session: SessionId, results: list[Result]) -> None:
        """Send results to a client. They are dropped if it has disconnected."""

    def to_consumer(self, session: SessionId, page: ChangesResult | Failure) -> None:
        """Send a page of the change feed to a client."""

    def to_lister(self, session: SessionId, page: ListResult | Failure) -> None:
        """Send a scan page to a client. It is dropped if the client has disconnected."""


class Pump:
    """Runs the turns of one node.

    Args:
        node: The core.
        engine: The store.
        sender: Delivers messages to peers and clients.
        request_sync: Requests a log sync up to a position, as soon as possible. The caller reports
            completed syncs to `on_synced`.
        request_later: Requests a log sync up to a position, within `periodic_sync_ms`.
        on_alarm: Called with the text of each problem that needs an operator's attention.
        on_proven: Called after a turn in which the node has caught up in some partitions.
        on_scrubbed: Called after a turn with the valid records that the scrub has read in it.
        on_touched: Called after a turn for each key and value that a touch has read in it.
        on_evicted: Called after a turn with the keys that this node has evicted in it.
        on_wanted: Called before a turn with the keys of the records that it needs.
        on_decided: Called with each encoded topology that the members have agreed on.
        on_restored: Called with the id of a `ConflictsRestored` once it is durable, and whether its
            entries fit into the conflict log.
        on_blocked: Called when `is_blocked` becomes true.
        gap_us: Returns the minimum time between a turn that starts now and the next one.
        begin_span: Starts a span for a traced request, if spans are exported.
        clock: The source of time and timers. Defaults to the running asyncio loop.
        reader_threads: Runs disk reads outside the main loop. Defaults to a new thread pool.
        read_wait_s: How long a turn that needs only a few cold records waits for those threads.
    """

    def __init__(
        self,
        node: Node,
        engine: Engine,
        sender: MessageSender,
        *,
        request_sync: Callable[[Position], None],
        request_later: Callable[[Position], None],
        on_alarm: Callable[[str], None],
        on_proven: Callable[[], None] = _ignore,
        on_scrubbed: Callable[[Sequence[tuple[StorageKey, bytes]]], None] = _ignore,
        on_touched: Callable[[StorageKey, bytes], None] = _ignore,
        on_evicted: Callable[[Sequence[StorageKey]], None] = _ignore,
        on_wanted: Callable[[list[StorageKey]], None] = _ignore,
        on_decided: Callable[[bytes], None] = _ignore,
        on_restored: Callable[[int, bool], None] = _ignore,
        on_blocked: Callable[[], None] = _ignore,
        gap_us: Callable[[Instant], int] = no_gap,
        begin_span: Callable[[str, Trace], Span] | None = None,
        clock: Clock | None = None,
        reader_threads: Threads | None = None,
        read_wait_s: float = 0.0,
    ) -> None:
        self._node = node
        self.latches = node.latches
        """The node's latches. They need no storage, so their messages do not wait for a turn."""
        self._number = node.number
        self._engine = engine
        self._sender = sender
        self._request_sync = request_sync
        self._request_later = request_later
        self._on_alarm = on_alarm
        self._on_proven = on_proven
        self._on_scrubbed = on_scrubbed
        self._on_touched = on_touched
        self._on_evicted = on_evicted
        self._on_wanted = on_wanted
        self._on_decided = on_decided
        self._on_restored = on_restored
        self._on_blocked = on_blocked
        self.clock: Clock = clock or LoopClock()
        node.coordinator.connect(sender.to_peer_now)
        self.cluster_time = ClusterTime(node.limits.max_skew_ms)
        self.scheduler = Scheduler(self.clock, self._run, node.next_wake, gap_us)
        self.on_busy: Callable[[Instant], None] | None = None
        """If this is set, it is called after a turn that leaves `is_busy` true."""
        self._inbox: list[Event] = []
        self._next_turn: asyncio.Event | None = None
        """Set by the next turn. It exists only while a caller of `has_room` is waiting."""
        self._is_stopped = False
        self._stalled: Turn | None = None
        """A turn whose batch the store has rejected. No other turn may run before it is written."""
        self._stalled_since: Instant | None = None
        self.is_blocked = False
        """Whether requests must go elsewhere, because the store has rejected writes for
        `failover_ms` or the disk hangs.
        """
        self._rejects_writes = self._steps_aside = False
        self.why_stalled = ""
        """Which request to the disk is overdue, or "". Any thread may read this."""
        self.cold_reads = ColdReads(
            engine,
            node.plan,
            self.clock,
            reader_threads,
            submit=self._resubmit,
            on_crash=self.fail,
            on_heads=node.replica.offer_heads,
            wait_s=read_wait_s,
        )
        self._backlog = Backlog(node.plan, self._fetch)
        self._backlog_since: Instant | None = None
        """When the oldest event in the backlog was queued, as of the last turn."""
        self._unreadable: set[bytes] = set()
        """The keys that could not be read in this turn."""
        self._held: deque[tuple[Position, Instant, Outbox]] = deque()
        """Outboxes that wait for a sync, each with the log position it needs and its start time."""
        self._held_since: Instant | None = None
        self._unsynced: deque[tuple[Position, int]] = deque()
        """The log position and turn number of each batch that is not durable yet."""
        self.tracing = Tracing(
            node.coordinator.origin_of, node.coordinator.conditional.queues.origins_of, begin_span
        )
        self._synced_turn = self.turns = self.events = self.syncs = 0

    @cached_property
    def failed(self) -> asyncio.Future[None]:
        """A future that raises the exception which stopped the node."""
        return asyncio.get_running_loop().create_future()

    @property
    def is_idle(self) -> bool:
        """Whether nothing is waiting for a turn, a disk read or a log sync."""
        is_waiting = self._held or self._backlog or self.cold_reads.readers.waiting
        return not self._inbox and not is_waiting and self._stalled is None

    @property
    def is_busy(self) -> bool:
        """Whether the node waits for its disk, or has recently served a client."""
        is_waiting = self._held or self.cold_reads.readers.waiting or self._stalled
        return bool(is_waiting) or self._node.is_serving(self.clock.now_us())

    @property
    def current_store(self) -> Engine | None:
        """The store, unless it lacks a batch that the core has decided, or the node has stopped."""
        return None if self._stalled or self._is_stopped else self._engine

    @property
    def why_blocked(self) -> str:
        """The reason why work that needs the store makes no progress, or ""."""
        return self.why_stalled or (BLOCKED if self.is_blocked else "")

    @property
    def why_late(self) -> str:
        """The reason why requests are not served in time, or "". Any thread may read this."""
        now = self.clock.now_us()
        for since, why in (
            (self._backlog_since, "operations have been queued"),
            (self.cold_reads.readers.since, "a disk read has been pending"),
            (self._held_since, "a disk sync has been pending"),
        ):
            if since and now - since > _LATE_US:
                return f"{why} for {(now - since) // 1_000_000} s"
        return ""

    def watch_disk(self, stall: DiskStall, now: Instant) -> None:
        """Check whether a sync or a read hangs, and turn requests away if `stall` says so."""
        was_stalled, readers = stall.stalled, self.cold_reads.readers
        stall.poll(now, sync_since=self._held_since or 0, read_since=readers.since)
        if stall.stalled != was_stalled:
            self.why_stalled = stall.stalled and f"a disk {stall.stalled} does not complete"
            if stall.stalled:
                log.warning("disk_stalled request=%s", stall.stalled)
            else:
                log.info("disk_responds")
        if stall.steps_aside != self._steps_aside:
            self._steps_aside = stall.steps_aside
            self._update_blocked()

    def submit(self, event: Event) -> None:
        """Queue an event for the next turn.

        Write acknowledgements need no records, so the core may handle them at once, without a turn,
        if no earlier event is waiting.
        """
        if type(event) is PeerReplies and not (
            self._inbox or self.scheduler.is_scheduled or self._stalled or self._is_stopped
        ):
            try:
                now = self.clock.now_us()
                if (out := self._node.apply_acks(event, now, self.clock.wall_ms())) is not None:
                    self._send(out, now)
                    return
            except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
                self.fail(exc)
                return
        self._inbox.append(event)
        self.scheduler.wake()

    @property
    def is_crowded(self) -> bool:
        """Whether too much is waiting for a turn or for the disk, so that `has_room` would wait."""
        waiting = self.cold_reads.readers.waiting + len(self._backlog)
        return len(self._inbox) > INBOX_EVENTS_MAX or waiting > COLD_KEYS_MAX

    async def has_room(self) -> None:
        """Wait until the queues are within their limits. This applies backpressure to peers."""
        while self.is_crowded:
            self._next_turn = self._next_turn or asyncio.Event()
            await self._next_turn.wait()

    def correct_clock(self) -> None:
        """Compare the machine's clock with those of the peers again, and apply the correction."""
        # In this order, a pause between the two readings cannot move the time forward.
        now, machine_ms = self.clock.now_us(), self.clock.machine_ms()
        self.clock.correct(self.cluster_time.decide(machine_ms - now // 1_000))

    def wake(self) -> None:
        """Schedule a turn without an event, for example to process an operator's request."""
        self.scheduler.wake()

    def fail(self, exc: BaseException) -> None:
        """Stop the node because of an error. Only the first error is reported."""
        self._is_stopped = True
        self._report_failure(exc)

    def _report_failure(self, exc: BaseException) -> None:
        if not self.failed.done():
            self.failed.set_exception(exc)

    def stop(self) -> None:
        """Stop running turns."""
        self._is_stopped = True
        self.scheduler.disarm()

    def close(self) -> None:
        """Stop running turns, and wait for the running disk reads."""
        self.stop()
        self.cold_reads.readers.close()

    def on_synced(self, position: Position) -> None:
        """Release the messages that were waiting for the log to be durable up to `position`."""
        self.syncs += 1
        while self._unsynced and self._unsynced[0][0] <= position:
            # This starts no turn. The next turn reports it to the core as its first event.
            self._synced_turn = self._node.replica.durable_turn = self._unsynced.popleft()[1]
        while self._held and self._held[0][0] <= position:
            self._release(self._held.popleft()[2])
        self._held_since = self._held[0][1] if self._held else None

    # ---- one turn ------------------------------------------------------------------------

    def _run(self, now: Instant) -> None:
        """Run one turn. An exception in it stops or restarts the node."""
        if self._stalled or self._is_stopped:
            return
        try:
            turn = self._decide(now)
            has_more = bool(self._inbox) or self._backlog_since is not None
            self._execute(turn, now)
            if has_more:  # Schedule this last, so that the turn's frames leave before the next one.
                self.scheduler.wake_without_gap()
            if self.on_busy is not None and self.is_busy:
                self.on_busy(now)
        except StorageDamaged as exc:
            self._on_alarm(f"the store is damaged: {exc}")
            self.fail(exc)
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self.fail(exc)

    def _decide(self, now: Instant) -> Turn:
        """Take events from the queues, fetch their records, and apply them to the core."""
        node, wall_ms = self._node, self.clock.wall_ms()
        if not -NEWS_MS <= wall_ms - now // 1_000 - self.cluster_time.offset_ms <= NEWS_MS:
            self.correct_clock()  # The machine's clock has jumped.
            wall_ms = self.clock.wall_ms()
        events = self._inbox
        events, self._inbox = split_for_turn(events) if len(events) > 1 else (events, [])
        if self._next_turn is not None:
            self._next_turn.set()
            self._next_turn = None
        if self._synced_turn:
            events.insert(0, SyncedUpTo(self._synced_turn))
            self._synced_turn = 0
        # Check in every turn, because a busy node uses up the disk's reserve within a few turns.
        if (is_full := self._engine.is_full) or node.replica.refuses is not None:
            node.replica.note_disk_space(
                is_full=is_full,
                is_exhausted=self._engine.is_exhausted,
                reserve_used=self._engine.reserve_used,
            )
        needs = node.plan(events)
        if needs.records or needs.hints:
            self._on_wanted(needs.records)
            if (ready := self.cold_reads.without_cold(events, needs.records)) is not events:
                events, needs = ready, node.plan(ready)
        self._unreadable.clear()
        portion = self._backlog.take(events, needs, now)
        self._backlog_since = self._backlog.since
        turn = node.apply(
            portion.events,
            portion.records,
            hints=portion.hints,
            tombstones=portion.tombstones,
            unreadable=self._unreadable,
            now=now,
            wall_ms=wall_ms,
        )
        self.turns += 1
        self.events += len(portion.events)
        return turn

    def _resubmit(self, events: list[Event]) -> None:
        """Queue deferred events whose records have been read from disk."""
        self._backlog.put(events, self.clock.now_us())
        self.scheduler.wake()

    def _fetch(self, family: Family, keys: Sequence[Key]) -> dict[Key, bytes | None]:
        records: dict[Key, bytes | None] = {}
        for key, found in zip(keys, self._engine.multi_get(family, keys), strict=True):
            if isinstance(found, ReadFailure):
                self._on_alarm(f"a record cannot be read: {found.reason}")
                if found.is_damage:
                    self.fail(StorageDamaged(found.reason))
                self._unreadable.add(key)
                records[key] = None
            else:
                records[key] = found
        return records

    def _execute(self, turn: Turn, now: Instant) -> None:
        """Write a turn's batch, send its messages, and queue the events for its tasks."""
        out = turn.out
        if turn.batch:
            try:
                position = self._engine.write(turn.batch)
            except (StorageStalled, StorageFull) as exc:
                self._stall(turn, exc)
                return
            if self._stalled_since is not None:
                self._stalled_since, self._rejects_writes = None, False
                self._update_blocked()
            self._unsynced.append((position, turn.number))
            if not out.is_holding:
                self._request_later(position)  # No message is waiting for this sync.
        self._send(out, now)
        for alarm in self._node.take_alarms():
            self._on_alarm(alarm)
        if (decided := self._node.proposer.take_decided()) is not None:
            self._on_decided(decided)
        if out.proven:
            self._on_proven()
        if out.scrubbed:
            self._node.jobs.run(JobName.SCRUBBING, self._on_scrubbed, out.scrubbed)
        for key, value in out.touched:
            self._on_touched(key, value)
        if out.evicted:
            self._on_evicted(out.evicted)
        for event in out.resumes:
            self.submit(event)
        self.scheduler.rearm()

    def _stall(self, turn: Turn, why: StorageStalled | StorageFull) -> None:
        """Schedule a retry of a turn whose batch the store has rejected."""
        now = self.clock.now_us()
        self._stalled = turn
        if self._stalled_since is None:
            self._stalled_since = now
        is_long = now - self._stalled_since >= 1_000 * self._node.limits.failover_ms
        if is_long and not self._rejects_writes:
            self._rejects_writes = True
            self._on_alarm(f"{BLOCKED}, so requests go to other nodes: {why}")
            self._update_blocked()
        retry_s = _FULL_RETRY_S if isinstance(why, StorageFull) else _STALL_RETRY_S
        self.clock.call_later(retry_s, self._retry)

    def _update_blocked(self) -> None:
        was_blocked, self.is_blocked = self.is_blocked, self._rejects_writes or self._steps_aside
        if self.is_blocked and not was_blocked:
            self._on_blocked()

    def _retry(self) -> None:
        turn, self._stalled = self._stalled, None
        if turn is None or self._is_stopped:
            return
        try:
            self._execute(turn, self.clock.now_us())
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self.fail(exc)
        if not self._stalled:
            self.scheduler.wake_without_gap()  # Turns that were due during the stall were skipped.

    # ---- sending -------------------------------------------------------------------------

    def _send(self, out: Outbox, now: Instant) -> None:
        """Send the messages that may leave now, and hold the others until the log is synced."""
        for session, results in out.clients.items():
            self._sender.to_client(session, results)
        for session, page in out.pages:
            self._sender.to_lister(session, page)
        for session, changes in out.changes:
            self._sender.to_consumer(session, changes)
        if out.peers:
            self._deliver(out.peers)
        if not out.is_holding:
            return
        written = self._engine.written
        if self._engine.durable >= written:
            self._release(out)
            return
        self._held.append((written, now, out))
        self._held_since = self._held[0][1]
        if out.peers:
            # Let the requests leave first, so that the peers sync at the same time as this node.
            self.clock.call_soon(partial(self._request_sync, written))
        else:
            self._request_sync(written)

    def _release(self, out: Outbox) -> None:
        """Send the held messages of a turn whose batch is durable."""
        for session, results in out.held_clients.items():
            self._sender.to_client(session, results)
        self._deliver(out.held_peers)
        for restored in out.held_restored:
            self._on_restored(*restored)

    def _deliver(self, boxes: dict[NodeNumber, list[PeerMessage]]) -> None:
        for node, messages in boxes.items():
            if node != self._number:
                self._sender.to_peer(node, messages)
            else:
                for event in as_events(node, messages):
                    self.submit(event)
