"""Runs the turns of a simulated node, as kvnode.runtime.pump does for a real one.

The driver fetches a turn's records, writes its batch, releases held messages when a flush covers
them, and keeps one timer set to the core's next wake-up time.

Invariants:
- Turns run one at a time, in the order of their events.
- A turn whose batch cannot be written waits, and so do all later turns.
- An unreadable record is reported as a failure once, and then ends the process.
- A paused process does nothing. When it resumes, it handles the queued events in order.
- Callbacks that an ended incarnation had scheduled never run.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from kvnode.core.backlog import Backlog
from kvnode.core.batch import Family
from kvnode.core.event_split import split
from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.messages import (
    Event,
    Instant,
    NodeNumber,
    Outbox,
    PeerMessage,
    PeerReplies,
    PeerRequests,
    ReplicaReadReply,
    Scan,
    Scanned,
    Status,
    SyncedUpTo,
)
from kvnode.core.node import Node, Turn
from kvnode.core.ring.topology import Topology
from kvnode.core.turns.precompute import precompute
from kvnode.runtime.events import as_events
from kvnode.storage.port import (
    ReadFailure,
    StorageDamaged,
    StorageError,
    StorageFenced,
    StorageFull,
    StorageStalled,
)
from tests.sim.disk import Disk
from tests.sim.links import Links
from tests.sim.network import Slot
from tests.sim.story import Broken
from tests.sim.turns import check_queues, check_turn, items_of, vouched_for
from tests.sim.wire import REQUESTS

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

Key = TypeVar("Key", bound=bytes)

BIRTH_MS = 1_700_000_000_000
"""True time at the start of a simulation, in ms since 1970."""
_COLD_SHARE = 0.3
"""The fraction of a turn's records that miss the cache, if slow disk reads are simulated."""
_STALL_RETRY_US = 20_000
_FULL_TURN_US = 1_000
"""The delay after a turn that left a backlog, so that other events can happen in between."""
_ALARMS = 20
_WAKES = 20
"""The maximum number of timer-driven turns at one instant."""


class Driver:
    """The part of a process that runs turns. `life` and `links` belong to its current
    incarnation.
    """

    def __init__(self, world: Cluster, number: NodeNumber, slot: Slot) -> None:
        self.number = number
        self.slot = slot
        self.disk = Disk()
        self.disk.on_synced = self._on_synced
        self.ahead_ms = 0
        """How far its physical clock is ahead of true time."""
        self.life: Node | None = None
        self.links: Links | None = None
        self.alarms: list[str] = []
        """The latest alarms that the node has raised for operators, over all incarnations."""
        self.on_decided: Callable[[bytes], None] = lambda _: None
        """Called to apply a topology that the members have agreed on."""
        self.restored: list[tuple[int, bool]] = []
        """The responses to restoring conflicts from a backup: (id, whether there was space)."""
        self._world = world
        self._lives = 0
        self._frozen: list[tuple[Callable[..., None], tuple[object, ...]]] | None = None
        """The callbacks that wait until a paused process is resumed."""
        self._forget()

    def fail(self, exc: BaseException) -> None:
        """End the incarnation because of a refusal or a storage error."""
        raise NotImplementedError

    def turn_away(self) -> None:
        """Close the node's streams, so that waiting clients and peers use other nodes."""
        raise NotImplementedError

    def _forget(self) -> None:
        """Reset all state that belongs to one incarnation."""
        self._inbox: list[Event] = []
        self._backlog: Backlog | None = None
        self._held: deque[tuple[int, Outbox]] = deque()
        """Outboxes that wait for a sync, each with the log position that it needs."""
        self._unsynced: deque[tuple[int, int]] = deque()
        """The log position and turn number of each write that has not been flushed."""
        self._synced_turn = 0
        self._unreadable: set[bytes] = set()
        """The keys that could not be read in this turn."""
        self._is_damaged = False
        """Whether a read has failed, which ends the incarnation."""
        self._stalled: Turn | None = None
        """A turn whose batch could not be written. No other turn may run before it."""
        self._stalled_at: int | None = None
        self.is_blocked = False
        """Whether writes have stalled for so long that the node closes and refuses all streams."""
        self.known_before: Topology | None = None
        """The topology before the turn that is responding now, or None for the current one."""
        self._gone_by: Topology | None = None
        """The topology at the end of the last turn. A newer one applies before a turn sees it."""
        self._is_due = False
        self._is_flushing = False
        self._sync_at: int | None = None
        """When the next flush is due."""
        self._timer_at: int | None = None
        self._woken_us = self._wakes = 0
        """When the timer last started a turn, and how many it had already started at that
        instant.
        """
        self._frozen = None

    @property
    def wall_ms(self) -> int:
        """The node's wall clock, in ms since 1970."""
        return BIRTH_MS + self._world.now_us // 1_000 + self.ahead_ms

    @property
    def is_paused(self) -> bool:
        """Whether its process was stopped (SIGSTOP), and not continued yet."""
        return self._frozen is not None

    @property
    def is_stalled(self) -> bool:
        """Whether a turn's batch is waiting to be written, so that the store lags behind memory."""
        return self._stalled is not None

    @property
    def _is_member(self) -> bool:
        """Whether this is the member's own machine. The checker ignores copied nodes."""
        return self._world.hosts.get(self.number) is self

    def _crash_chance(self) -> random.Random:
        """Return a separate random stream for a power loss at this instant."""
        return self._world.chance(f"crash {self.slot} {self._world.now_us}")

    def _tell(self, what: str, *facts: object) -> None:
        """Add an event to this machine's event log."""
        self._world.tell_of((self.number,), what, self.slot, *facts)

    # ---- turns ---------------------------------------------------------------------------

    def hear(self, event: Event) -> None:
        """Queue an event. Its turn runs after the current simulation step."""
        if self.life is None or (type(event) is PeerReplies and self._hear_at_once(event)):
            return
        self._inbox.append(event)
        self._have_turn_soon()

    def _hear_at_once(self, event: PeerReplies) -> bool:
        if self._inbox or self._is_due or self._stalled is not None:
            return False
        assert self.life is not None
        out = self.life.apply_acks(event, Instant(self._world.now_us), self.wall_ms)
        if out is None:
            return False
        self._post(out)
        return True

    def _have_turn_soon(self) -> None:
        # Events that arrive while the process is busy share one turn.
        turn_us = self._world.turn_us
        self._have_turn(-self._world.now_us % turn_us if turn_us else 0)

    def _have_turn(self, delay_us: int) -> None:
        if not self._is_due:
            self._is_due = True
            self._world.after(delay_us, self._fire, self._lives, self._run)

    def wake(self) -> None:
        """Run a turn without an event, to process an operator's request."""
        if self.life is not None:
            self._have_turn(0)

    def submit(self, event: Event) -> None:
        """Queue an event. kvnode.runtime.peers.identity calls `hear` by this name."""
        self.hear(event)

    def later(self, delay_us: int, act: Callable[[], None]) -> None:
        """Schedule a callback, which is dropped if this incarnation ends first."""
        self._world.after(delay_us, self._fire, self._lives, act)

    def soon(self, act: Callable[[], None]) -> None:
        """Run a callback now, or when the process is resumed if it is paused."""
        self._fire(self._lives, act)

    def take(self, links: Links, hear: Callable[..., None], *args: object) -> None:
        """Handle input from a stream, unless the stream belongs to an earlier incarnation."""
        if links is not self.links:
            return
        if self._frozen is not None:
            self._frozen.append((self.take, (links, hear, *args)))
            return
        try:
            hear(*args)
        except StorageError as exc:
            self.fail(exc)

    def is_life(self, number: int) -> bool:
        """Return whether the incarnation with this number is still running."""
        return self.life is not None and self._lives == number

    def _fire(self, life: int, act: Callable[[], None]) -> None:
        if self._lives != life or self.life is None:
            return
        if self._frozen is not None:
            self._frozen.append((self._fire, (life, act)))
            return
        try:
            act()
        except StorageError as exc:
            self.fail(exc)

    def _run(self) -> None:
        self._is_due = False
        if self._stalled is None:
            self._turn()

    def _turn(self) -> None:
        life, world = self.life, self._world
        assert life is not None
        if self._backlog is None:
            self._backlog = Backlog(life.plan, self._fetch)
        events, self._inbox = self._inbox, []
        if self._synced_turn:
            events.insert(0, SyncedUpTo(self._synced_turn))
            self._synced_turn = 0
        life.replica.note_room(is_full=self.disk.is_full, is_exhausted=self.disk.is_exhausted)
        waiting = life.coordinator.in_flight
        needs = life.plan(events)
        if world.cold_us and (cold := self._cold(needs.records)):
            events = self._put_aside(events, cold)
            needs = life.plan(events)
        self._unreadable.clear()
        first = self._backlog.first
        portion = self._backlog.take(events, needs, Instant(world.now_us))
        self.known_before = self._gone_by
        if first is not None and first is self._backlog.first:
            told = f"seed {world.seed}: node {self.number} has no turn for {type(first).__name__}"
            raise Broken("9-heard-in-time", told)
        turn = life.apply(
            portion.events,
            portion.records,
            hints=portion.hints,
            tombstones=portion.tombstones,
            unreadable=self._unreadable,
            now=Instant(world.now_us),
            wall_ms=self.wall_ms,
        )
        check_turn(
            turn,
            items=items_of(portion.events, life),
            waiting=waiting,
            fetched=len(portion.records) + len(portion.hints),
            limits=world.limits,
            topology=life.topology,
            lives=world.lives,
        )
        check_queues(life, nodes=len(life.topology.members), seed=world.seed)
        if not life.replica.is_proven:
            self._check_honest(portion.events, turn)
        if self._backlog:
            self._have_turn(_FULL_TURN_US)
        self._carry_out(turn)
        if self._is_damaged:
            self._is_damaged = False
            self.fail(StorageDamaged("a record cannot be read"))

    def _cold(self, keys: list[StorageKey]) -> frozenset[bytes]:
        """Randomly choose the records that miss the cache."""
        chance = self._world.chance(f"cold {self.slot}")
        return frozenset(key for key in keys if chance.random() < _COLD_SHARE)

    def _put_aside(self, events: list[Event], cold: frozenset[bytes]) -> list[Event]:
        """Defer the events that need uncached records, and return the others."""
        life, world = self.life, self._world
        assert life is not None
        now, later = split(events, lambda event: not cold.isdisjoint(life.plan([event]).records))
        keys = [StorageKey(key) for key in sorted(cold)]
        for key, held in zip(keys, self.disk.multi_get(Family.RECORDS, keys), strict=True):
            if not isinstance(held, ReadFailure):
                precompute(life.replica, later, key, held, least=0)
        delay_us = world.chance(f"cold {self.slot}").randrange(world.cold_us)
        self.later(delay_us, lambda: self._hear_again(later))
        return now

    def _hear_again(self, events: list[Event]) -> None:
        assert self._backlog is not None
        self._backlog.put(events, Instant(self._world.now_us))
        self._have_turn(0)

    def _check_honest(self, events: list[Event], turn: Turn) -> None:
        """Assert that the node gives no authoritative response for an unproven partition."""
        assert self.life is not None
        asked = {
            (event.sender, read.id): read.key
            for event in events
            if isinstance(event, PeerRequests)
            for read in event.reads
            if not read.is_stand_in
        }
        bits, proving = self._world.topology.partition_bits, self.life.replica.proving
        for box in (turn.out.peers, turn.out.held_peers):
            for target, messages in box.items():
                for message in messages:
                    if isinstance(message, ReplicaReadReply) and message.status is Status.DONE:
                        key = asked.get((target, message.id))
                        if key is not None and not proving.is_proven(partition_of_key(key, bits)):
                            claim = f"node {self.number} counts, and is in doubt"
                            self._world.fail(key, claim, name="5-unproven-says-so")
        for key in vouched_for(events, turn.out):
            if not proving.is_proven(partition_of_key(key, bits)):
                claim = f"node {self.number} vouches for what it holds, and is in doubt"
                self._world.fail(key, claim, name="5-unproven-says-so")

    def _carry_out(self, turn: Turn) -> None:
        life, world = self.life, self._world
        assert life is not None
        if turn.batch:
            try:
                self._write(turn)
            except (StorageStalled, StorageFull):
                self._wait_for_room(turn)
                return
            self._stalled_at, self.is_blocked = None, False
        self._post(turn.out)
        self.known_before, self._gone_by = None, life.topology
        for session, page in turn.out.pages:
            if (front := world.front(self.number)) is not None:
                front.on_page(session, page)
        if alarms := life.take_alarms():
            self.alarms = [*self.alarms, *alarms][-_ALARMS:]
        if (decided := life.proposer.take_decided()) is not None:
            self.on_decided(decided)
        for scan in turn.out.scans:
            self._scan(scan)
        self._wake()

    def _post(self, out: Outbox) -> None:
        self._send(out)
        for session, results in out.clients.items():
            self._world.answer(self.number, session, results)

    def _wait_for_room(self, turn: Turn) -> None:
        world = self._world
        self._stalled = turn
        if self._stalled_at is None:
            self._stalled_at = world.now_us
        is_long = world.now_us - self._stalled_at >= 1_000 * world.limits.failover_ms
        if is_long and not self.is_blocked:
            self.is_blocked = True
            self.turn_away()
        self.later(_STALL_RETRY_US, self._retry)

    def _retry(self) -> None:
        turn, self._stalled = self._stalled, None
        assert turn is not None
        self._carry_out(turn)
        if (self._inbox or self._backlog) and not self._is_due:
            self._run()

    def _fetch(self, family: Family, keys: Sequence[Key]) -> dict[Key, bytes | None]:
        records: dict[Key, bytes | None] = {}
        for key, found in zip(keys, self.disk.multi_get(family, keys), strict=True):
            if self._is_failure(found):
                # This turn still runs and abstains for the key; then the node exits.
                self._unreadable.add(key)
                self._is_damaged = True
            records[key] = found if isinstance(found, bytes) else None
        return records

    def _scan(self, scan: Scan) -> None:
        try:
            pairs = self.disk.scan(
                scan.family,
                scan.start,
                scan.end,
                scan.limit,
                is_reverse=scan.is_reverse,
                keyspace=scan.keyspace,
            )
        except StorageDamaged:
            self._is_damaged = True
        else:
            self.hear(Scanned(scan.id, pairs))

    @staticmethod
    def _is_failure(found: bytes | ReadFailure | None) -> bool:
        """Distinguish a read failure from an absent key."""
        return isinstance(found, ReadFailure)

    # ---- the log -------------------------------------------------------------------------

    def _write(self, turn: Turn) -> None:
        if self._is_member:
            self._world.watch.on_write(self.number, self.disk, turn.batch)
        position = self.disk.write(turn.batch)
        self._unsynced.append((position, turn.number))
        self._sync_within(1_000 * self._world.limits.periodic_sync_ms)

    def _sync_within(self, delay_us: int) -> None:
        """Schedule a flush within the delay, or after the flush in progress if that ends later."""
        at = self._world.now_us + delay_us
        if self._sync_at is None or at < self._sync_at:
            self._sync_at = at
            if not self._is_flushing:
                self.later(delay_us, self._begin_flush)

    def _begin_flush(self) -> None:
        if self._is_flushing or self._sync_at is None or self._sync_at > self._world.now_us:
            return
        self._is_flushing, self._sync_at = True, None
        mark = self.disk.written
        takes_us = self.disk.sync_us
        if self.disk.noise_us:
            takes_us += self._world.chance(f"flushes {self.slot}").randrange(self.disk.noise_us)
        self.later(takes_us, lambda: self._end_flush(mark))

    def _end_flush(self, mark: int) -> None:
        self._is_flushing = False
        try:
            self.disk.sync(mark)
        except StorageFenced as fenced:
            # The kernel may or may not still write the unsynced pages.
            self.disk.crash(self._crash_chance())
            self.fail(fenced)
            return
        if self._sync_at is not None:
            self.later(max(0, self._sync_at - self._world.now_us), self._begin_flush)
        while self._unsynced and self._unsynced[0][0] <= mark:
            # This starts no turn; the next turn receives it as its first event.
            self._synced_turn = self._unsynced.popleft()[1]
        while self._held and self._held[0][0] <= mark:
            self._let_go(self._held.popleft()[1])

    def _on_synced(self) -> None:
        # Also called when a topology is stored, which syncs the whole log and releases held
        # messages.
        if self.life is not None and self._is_member:
            self._world.watch.on_sync(self.number)

    def _send(self, out: Outbox) -> None:
        if out.peers:
            self._deliver(out.peers)
        if not out.is_holding:
            return
        if self.disk.durable < self.disk.written:
            self._held.append((self.disk.written, out))
            self._sync_within(0)
        else:
            self._let_go(out)

    def _let_go(self, out: Outbox) -> None:
        for session, results in out.held_clients.items():
            self._world.answer(self.number, session, results)
        self._deliver(out.held_peers)
        self.restored += out.held_restored

    def _deliver(self, boxes: dict[NodeNumber, list[PeerMessage]]) -> None:
        """Send messages: requests on this node's streams, replies on the peers' streams."""
        assert self.links is not None
        self.links.note_ballots(boxes)
        for target, messages in boxes.items():
            if self._is_member:
                self._world.watch.on_sent(self.number, target, messages)
            if target == self.number:
                self._loop_back(messages)
                continue
            requests = [one for one in messages if type(one) in REQUESTS]
            if requests:
                self.links.request(target, requests)
            if len(requests) < len(messages):
                self.links.reply(target, [one for one in messages if type(one) not in REQUESTS])

    def _loop_back(self, messages: list[PeerMessage]) -> None:
        if self._is_member:
            self._world.note_messages(self.number, self.number, messages)
        assert self.life is not None
        for event in as_events(self.number, messages):
            self.hear(event)

    def _wake(self) -> None:
        """Keep one timer set to the core's next wake-up time."""
        assert self.life is not None
        due = self.life.next_wake()
        if due is not None and (self._timer_at is None or due < self._timer_at):
            self._timer_at = due
            delay_us = max(0, due - self._world.now_us)
            self._world.after(delay_us, self._on_timer, self._lives, due)

    def _on_timer(self, life: int, due: int) -> None:
        if self._lives != life or self.life is None or self._timer_at != due:
            return  # the incarnation has ended, or an earlier timer replaced this one
        if self._frozen is not None:
            self._frozen.append((self._on_timer, (life, due)))
            return
        self._timer_at = None
        if self._is_due or self._stalled is not None:
            return  # a turn will run anyway
        now, wake_at = self._world.now_us, self.life.next_wake()
        if wake_at is None or wake_at > now:
            self._wake()  # the timer is no longer needed now, so a turn would do nothing
            return
        self._wakes = self._wakes + 1 if self._woken_us == now else 0
        self._woken_us = now
        if self._wakes > _WAKES:
            told = f"seed {self._world.seed}: node {self.number} wakes again and again at {now} us"
            raise Broken("9-timers-rest", told)
        self._turn()
