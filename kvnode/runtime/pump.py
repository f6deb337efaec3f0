"""The pump: feeds events to the core, turn by turn, and carries out what it decides.

One turn: the events since the last one (no more than keep the loop for a moment), one multi-get,
one decision, one write batch, one outbox per destination. What must be durable first waits for its
position in the log; the storage thread flushes for all that wait. Dumb on purpose: every decision
is the core's.

Laws: turns run one after another in the order of their events; nothing of a turn is sent before
its batch is written, nothing held before it is durable; nobody waits for another's record to come
from the disk; a batch that finds the store stalled or the disk's reserve used up waits, and all
turns behind it, and after `failover_ms` nobody is left to wait with it; any other storage failure
stops the node, and so does a record whose block is bad: once, abstaining, its turn goes on
(kvnode.runtime.lifecycle.serve has the store rebuilt).
Tests: tests/unit/runtime/test_pump.py, test_pump_storage.py. Source:
docs/internals/architecture.md.
Left out: when turns run (kvnode.runtime.turns).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol, TypeVar

from kvnode.core.backlog import Backlog
from kvnode.core.batch import Family
from kvnode.core.constants import COLD_KEYS_MAX, INBOX_EVENTS_MAX, SCAN_BYTES
from kvnode.core.jobs.failures import JobFailed
from kvnode.core.keys import StorageKey
from kvnode.core.messages import (
    Event,
    Failure,
    Instant,
    NodeNumber,
    Outbox,
    PeerMessage,
    PeerReplies,
    Result,
    Scan,
    Scanned,
    SessionId,
    SyncedUpTo,
)
from kvnode.core.node import Node, Turn
from kvnode.core.scan_messages import ListResult
from kvnode.core.turns.precompute import precompute
from kvnode.runtime.clock import now_us as now_us
from kvnode.runtime.clock import wall_ms as wall_ms
from kvnode.runtime.disk.cold_reads import ColdReads
from kvnode.runtime.events import as_events, for_a_turn
from kvnode.runtime.tracing import Tracing
from kvnode.runtime.turns.scheduler import Scheduler
from kvnode.storage.port import (
    Engine,
    Position,
    ReadFailure,
    StorageDamaged,
    StorageError,
    StorageFull,
    StorageStalled,
)

Key = TypeVar("Key", bound=bytes)

_LATE_US = 5_000_000
"""As long as clients wait for an answer, unless they say otherwise."""
_STALL_RETRY_S = 0.002
_FULL_RETRY_S = 0.05
BLOCKED = "this node cannot store writes at the moment"


class MessageSender(Protocol):
    """Carries messages away."""

    def to_peer(self, node: NodeNumber, messages: list[PeerMessage]) -> None:
        """Send to another node; what cannot be sent is dropped."""

    def to_client(self, session: SessionId, results: list[Result]) -> None:
        """Answer a client; if it is gone the answers are dropped."""

    def to_lister(self, session: SessionId, page: ListResult | Failure) -> None:
        """Give a client the page of a listing; likewise."""


class Pump:
    """Drives one node's core."""

    def __init__(
        self,
        node: Node,
        engine: Engine,
        post: MessageSender,
        *,
        request_sync: Callable[[Position], None],
        request_later: Callable[[Position], None],
        on_alarm: Callable[[str], None],
    ) -> None:
        self._node = node
        self._engine = engine
        self._post = post
        self._request_sync = request_sync
        self._request_later = request_later
        self._on_alarm = on_alarm
        self._loop = asyncio.get_running_loop()
        self._inbox: list[Event] = []
        self._room = asyncio.Event()
        """Set by whatever turn leaves room in the inbox."""
        self.scheduler = Scheduler(self._run, node.next_wake)
        self._is_closed = False
        self._stalled: Turn | None = None
        self._stalled_at = Instant(0)
        """Since when no batch has found room; 0: they do."""
        self.is_blocked = False
        """Whether that has been so for `failover_ms`: no turn runs, and nobody is to wait here."""
        self.on_blocked: Callable[[], None] = _ignore
        """Hears that it has become so."""
        self.cold_reads = ColdReads(engine, node.plan, submit=self._hear_again, on_crash=self.fail)
        self.cold_reads.foresee = partial(precompute, node.replica)
        self._backlog = Backlog(node.plan, self._fetch)
        self._unreadable: set[bytes] = set()
        """Keys of which this turn's reads failed."""
        self._scans: deque[Scan] = deque()
        self._held: deque[tuple[Position, Instant, Outbox]] = deque()
        """What waits for a position in the log, and since when."""
        self._unsynced: deque[tuple[Position, int]] = deque()
        self._waits_since = self._held_since = Instant(0)
        """When the first began to wait for a turn, and for the log; 0: nothing does."""
        self.failed: asyncio.Future[None] = self._loop.create_future()
        self.tracing = Tracing(node.coordinator.asked_by)
        self._synced_turn = self.turns = self.events = 0
        self.on_wanted: Callable[[list[StorageKey]], None] = _ignore
        """Hears which records a turn wants."""
        self.on_decided: Callable[[bytes], None] = _ignore
        """Hears which topology was agreed on, to put it in force."""
        self.on_restored: Callable[[int, bool], None] = _ignore
        """Hears which `ConflictsRestored` is durable, and whether there was room."""

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits for a turn or for the log."""
        is_waiting = self._held or self._backlog or self.cold_reads.readers.waiting
        return not self._inbox and not is_waiting and self._stalled is None

    @property
    def why_late(self) -> str:
        """Why what was asked is not carried out in time; empty: it is. Any thread may ask."""
        now = now_us()
        for since, why in (
            (self._waits_since, "operations have been queued"),
            (self.cold_reads.readers.since, "a disk read has been pending"),
            (self._held_since, "a disk sync has been pending"),
        ):
            if since and now - since > _LATE_US:
                return f"{why} for {(now - since) // 1_000_000} s"
        return ""

    def submit(self, event: Event) -> None:
        """Hear an event: at once, if it needs no turn and nothing waits before it."""
        if type(event) is not PeerReplies or not self._hear_at_once(event):
            self._inbox.append(event)
            self.wake()

    def _hear_at_once(self, event: PeerReplies) -> bool:
        if self._inbox or self.scheduler.is_scheduled or self._stalled is not None or self._is_over:
            return False
        try:
            if (out := self._node.apply_acks(event, now_us(), wall_ms())) is None:
                return False
            self._send(out)
        except Exception as exc:  # noqa: BLE001 (handed on: it ends the node)
            self.fail(exc)
        return True

    async def has_room(self) -> None:
        """Return once no more waits for a turn, or for the disk, than may: whoever brings what
        other nodes ask waits for it."""
        while self.is_crowded:
            self._room.clear()
            await self._room.wait()

    @property
    def is_crowded(self) -> bool:
        """Whether too much is waiting for a turn or for the disk, so that `has_room` would wait."""
        waiting = self.cold_reads.readers.waiting + len(self._backlog)
        return len(self._inbox) > INBOX_EVENTS_MAX or waiting > COLD_KEYS_MAX

    def wake(self) -> None:
        """Have a turn run soon: an operator asked for what no event tells of."""
        self.scheduler.wake()

    def fail(self, exc: BaseException) -> None:
        """Something that must not break has broken: end the node, loudly."""
        if not self.failed.done():
            self.failed.set_exception(exc)

    def close(self) -> None:
        """Run no turn any more: the store is about to be closed."""
        self._is_closed = True
        self.cold_reads.readers.close()
        self.scheduler.disarm()

    def on_synced(self, position: Position) -> None:
        """The log is durable up to `position`: let go of what waited for it."""
        turn = 0
        while self._unsynced and self._unsynced[0][0] <= position:
            turn = self._unsynced.popleft()[1]
        if turn:
            # No turn of its own: the next one begins with it, whatever that is for.
            self._synced_turn = turn
        while self._held and self._held[0][0] <= position:
            self._let_go(self._held.popleft()[2])
        self._held_since = self._held[0][1] if self._held else Instant(0)

    def _run(self) -> None:
        """Run one turn; an exception in it is a bug, and ends or restarts the node."""
        if self._stalled is not None or self._is_over:
            return
        try:
            self._turn()
        except Exception as exc:  # noqa: BLE001 (handed on: it ends the node)
            self.fail(exc)

    @property
    def _is_over(self) -> bool:
        return self._is_closed or self.failed.done()

    def _turn(self) -> None:
        fresh, self._inbox = for_a_turn(self._inbox)
        self._room.set()
        is_full = bool(self._inbox)
        if self._synced_turn:
            fresh.insert(0, SyncedUpTo(self._synced_turn))
            self._synced_turn = 0
        # In every turn: a busy node uses up the reserve within a few of them.
        engine = self._engine
        self._node.replica.note_room(is_full=engine.is_full, is_exhausted=engine.is_exhausted)
        needs = self._node.plan(fresh)
        if needs.records or needs.hints:
            self.on_wanted(needs.records)
            if (fewer := self.cold_reads.without_cold(fresh, needs.records)) is not fresh:
                fresh, needs = fewer, self._node.plan(fewer)
        self._unreadable.clear()
        portion = self._backlog.take(fresh, needs, now_us())
        self._waits_since = self._backlog.since or Instant(0)
        turn = self._node.apply(
            portion.events,
            portion.records,
            hints=portion.hints,
            tombstones=portion.tombstones,
            unreadable=self._unreadable,
            now=now_us(),
            wall_ms=wall_ms(),
        )
        self.turns += 1
        self.events += len(portion.events)
        self._carry_out(turn)
        if is_full or self._backlog:
            self.scheduler.hurry()

    def _hear_again(self, events: list[Event]) -> None:
        """What these need has come from the disk."""
        self._backlog.put(events, now_us())
        self.wake()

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

    def _carry_out(self, turn: Turn) -> None:
        if turn.batch:
            try:
                position = self._engine.write(turn.batch)
            except (StorageStalled, StorageFull) as exc:
                self._wait_for_room(turn, exc)
                return
            self._stalled_at, self.is_blocked = Instant(0), False
            self._unsynced.append((position, turn.number))
            if not turn.out.is_holding:
                self._request_later(position)  # only what somebody waits for is hurried
        self._send(turn.out)
        for alarm in self._node.take_alarms():
            self._on_alarm(alarm)
        if (decided := self._node.proposer.take_decided()) is not None:
            self.on_decided(decided)
        self._scans.extend(turn.out.scans)
        self._scan_on()
        self.scheduler.rearm()

    def _scan_on(self) -> None:
        """Read slices for the next turn; after that one others, if these are long."""
        size = 0
        while self._scans and size < SCAN_BYTES:
            scan = self._scans.popleft()
            try:
                pairs = self._engine.scan(
                    scan.family,
                    scan.start,
                    scan.end,
                    scan.limit,
                    is_reverse=scan.is_reverse,
                    keyspace=scan.keyspace,
                )
            except StorageDamaged as exc:
                self._on_alarm(f"a range cannot be read: {exc}")
                self.fail(exc)
                return
            except Exception as exc:
                job = self._node.jobs.owner_of_scan(scan.id)
                if job is None or isinstance(exc, StorageError):
                    raise
                raise JobFailed(job) from exc  # The job asked for a scan that the store rejects.
            size += sum([len(value) for _, value in pairs])
            self.submit(Scanned(scan.id, pairs))

    def _wait_for_room(self, turn: Turn, why: StorageStalled | StorageFull) -> None:
        """Nothing was applied. No other turn may run before this one is written."""
        now = now_us()
        self._stalled = turn
        self._stalled_at = self._stalled_at or now
        is_long = now - self._stalled_at >= 1_000 * self._node.limits.failover_ms
        if is_long and not self.is_blocked:
            self.is_blocked = True
            self._on_alarm(f"{BLOCKED}, so requests bypass it: {why}")
            self.on_blocked()
        retry_s = _FULL_RETRY_S if isinstance(why, StorageFull) else _STALL_RETRY_S
        self._loop.call_later(retry_s, self._retry)

    def _retry(self) -> None:
        turn, self._stalled = self._stalled, None
        if turn is None or self._is_over:
            return
        try:
            self._carry_out(turn)
        except Exception as exc:  # noqa: BLE001 (handed on: it ends the node)
            self.fail(exc)
        self._run()

    def _send(self, out: Outbox) -> None:
        for session, results in out.clients.items():
            self._post.to_client(session, results)
        for session, page in out.pages:
            self._post.to_lister(session, page)
        if out.peers:
            self._deliver(out.peers)
        if out.is_holding:
            if self._engine.durable >= self._engine.written:
                self._let_go(out)
            else:
                self._held.append((self._engine.written, now_us(), out))
                self._held_since = self._held[0][1]
                self._hurry(out)

    def _hurry(self, out: Outbox) -> None:
        """Have the log synced: after what leaves at once, which others sync at the same time."""
        if out.peers:
            self._loop.call_soon(self._request_sync, self._engine.written)
        else:
            self._request_sync(self._engine.written)

    def _let_go(self, out: Outbox) -> None:
        """What a turn had held is durable."""
        for session, results in out.held_clients.items():
            self._post.to_client(session, results)
        self._deliver(out.held_peers)
        for restored in out.held_restored:
            self.on_restored(*restored)

    def _deliver(self, boxes: dict[NodeNumber, list[PeerMessage]]) -> None:
        own = self._node.number
        for node, messages in boxes.items():
            if node == own:
                self._loop_back(messages)
            else:
                self._post.to_peer(node, messages)

    def _loop_back(self, messages: list[PeerMessage]) -> None:
        for event in as_events(self._node.number, messages):
            self.submit(event)


def _ignore(*_: object) -> None:
    """Take no note."""
