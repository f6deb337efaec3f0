"""What drives one life of a simulated node, as kvnode.runtime.pump does on a real one.

What it decides: nothing of its own: records are fetched for a turn, its batch is written, what is
held leaves when a flush that covers it has ended, and one timer is kept at the core's next instant.
Laws: turns run one after another in the order of their events; a turn that finds no room waits, and
all behind it; a record that cannot be read is a failure once, and the end of the life; nothing
happens to a paused process until it is resumed, then everything that waited, in order; what an
ended life had asked for never happens. Its tests are tests/sim/test_world.py.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from kvnode.core.backlog import Backlog
from kvnode.core.batch import Family
from kvnode.core.event_split import part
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
from kvnode.core.turns.precompute import foresee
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
"""True time when a world begins, ms since 1970."""
_COLD_SHARE = 0.3
"""Of the records that a turn wants, where reads of the disk take long at all."""
_STALL_RETRY_US = 20_000
_FULL_TURN_US = 1_000
"""What a turn takes that had no room for everything: others happen meanwhile."""
_ALARMS = 20
_WAKES = 20
"""Turns at one instant that nothing but the timer asks for."""


class Driver:
    """The part of a process that runs turns; `life` and `links` are its present life's."""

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
        """What people should have heard of it, over all lives; the latest."""
        self.on_decided: Callable[[bytes], None] = lambda _: None
        """Puts in force what members have agreed on."""
        self.restored: list[tuple[int, bool]] = []
        """Which conflicts of a backup are there, and whether there was room."""
        self._world = world
        self._lives = 0
        self._frozen: list[tuple[Callable[..., None], tuple[object, ...]]] | None = None
        """What waits until a paused process is resumed."""
        self._forget()

    def fail(self, exc: BaseException) -> None:
        """Something ends the life: a refusal, or its store."""
        raise NotImplementedError

    def turn_away(self) -> None:
        """Have whoever waits for this node ask others."""
        raise NotImplementedError

    def _forget(self) -> None:
        """What one life had under way is over."""
        self._inbox: list[Event] = []
        self._backlog: Backlog | None = None
        self._held: deque[tuple[int, Outbox]] = deque()
        """By the position in the log that they wait for."""
        self._unsynced: deque[tuple[int, int]] = deque()
        """Position and turn of writes that no flush has covered."""
        self._synced_turn = 0
        self._unreadable: set[bytes] = set()
        """What could not be read in this turn."""
        self._is_damaged = False
        """Something could not be read, and ends the life."""
        self._stalled: Turn | None = None
        """A turn whose batch found no room: no other turn may run before it."""
        self._stalled_at: int | None = None
        self.is_blocked = False
        """Nothing could be stored for long: its streams are ended, and none is let in."""
        self.known_before: Topology | None = None
        """By which topology the turn began that answers now; None: by that in force."""
        self._gone_by: Topology | None = None
        """That at the end of the latest turn: a newer one is in force before any turn hears it."""
        self._is_due = False
        self._is_flushing = False
        self._sync_at: int | None = None
        """When a flush is to begin."""
        self._timer_at: int | None = None
        self._woken_us = self._wakes = 0
        """When the timer last led to a turn, and how often before at that instant."""
        self._frozen = None

    @property
    def wall_ms(self) -> int:
        """What its clock says, ms since 1970."""
        return BIRTH_MS + self._world.now_us // 1_000 + self.ahead_ms

    @property
    def is_paused(self) -> bool:
        """Whether its process was stopped (SIGSTOP), and not continued yet."""
        return self._frozen is not None

    @property
    def is_stalled(self) -> bool:
        """Whether a turn that was decided waits for room: the store is behind the node's memory."""
        return self._stalled is not None

    @property
    def _is_member(self) -> bool:
        """Whether it lives where its identity belongs: the watch follows no copies."""
        return self._world.hosts.get(self.number) is self

    def _crash_chance(self) -> random.Random:
        """Return the stream of a loss of power that happens now: others draw nothing from it."""
        return self._world.chance(f"crash {self.slot} {self._world.now_us}")

    def _tell(self, what: str, *facts: object) -> None:
        """Add to the story of this machine."""
        self._world.tell_of((self.number,), what, self.slot, *facts)

    # ---- turns ---------------------------------------------------------------------------

    def hear(self, event: Event) -> None:
        """Take note of an event; the turn comes as soon as whatever happens now is over."""
        if self.life is None or (type(event) is PeerReplies and self._hear_at_once(event)):
            return
        self._inbox.append(event)
        self._have_turn_soon()

    def _hear_at_once(self, event: PeerReplies) -> bool:
        if self._inbox or self._is_due or self._stalled is not None:
            return False
        assert self.life is not None
        out = self.life.hear(event, Instant(self._world.now_us), self.wall_ms)
        if out is None:
            return False
        self._post(out)
        return True

    def _have_turn_soon(self) -> None:
        # What comes while the process is busy with other things makes one turn.
        turn_us = self._world.turn_us
        self._have_turn(-self._world.now_us % turn_us if turn_us else 0)

    def _have_turn(self, delay_us: int) -> None:
        if not self._is_due:
            self._is_due = True
            self._world.after(delay_us, self._fire, self._lives, self._run)

    def wake(self) -> None:
        """Have a turn that no event calls for: an operator wants something."""
        if self.life is not None:
            self._have_turn(0)

    def submit(self, event: Event) -> None:
        """Hear (kvnode.runtime.peers.identity)."""
        self.hear(event)

    def later(self, delay_us: int, act: Callable[[], None]) -> None:
        """Do something later, unless this life has ended by then."""
        self._world.after(delay_us, self._fire, self._lives, act)

    def soon(self, act: Callable[[], None]) -> None:
        """Do something now, or once the process is resumed."""
        self._fire(self._lives, act)

    def take(self, links: Links, hear: Callable[..., None], *args: object) -> None:
        """Something has come on a stream of one life."""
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
        """Say whether this is still that life."""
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
            items=items_of(portion.events),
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
        """Draw which records have to come from the disk."""
        chance = self._world.chance(f"cold {self.slot}")
        return frozenset(key for key in keys if chance.random() < _COLD_SHARE)

    def _put_aside(self, events: list[Event], cold: frozenset[bytes]) -> list[Event]:
        """Have what needs them heard again later; return the others."""
        life, world = self.life, self._world
        assert life is not None
        now, later = part(events, lambda event: not cold.isdisjoint(life.plan([event]).records))
        keys = [StorageKey(key) for key in sorted(cold)]
        for key, held in zip(keys, self.disk.multi_get(Family.RECORDS, keys), strict=True):
            if not isinstance(held, ReadFailure):
                foresee(life.replica, later, key, held, least=0)
        delay_us = world.chance(f"cold {self.slot}").randrange(world.cold_us)
        self.later(delay_us, lambda: self._hear_again(later))
        return now

    def _hear_again(self, events: list[Event]) -> None:
        assert self._backlog is not None
        self._backlog.put(events, Instant(self._world.now_us))
        self._have_turn(0)

    def _check_honest(self, events: list[Event], turn: Turn) -> None:
        """Assert that no answer counts that is of a partition in doubt."""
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
        if (decided := life.agreement.take_decided()) is not None:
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
                # Once, abstaining, the turn goes on.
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
        """Read failures are told from absences here and nowhere else (a mutant confuses them)."""
        return isinstance(found, ReadFailure)

    # ---- the log -------------------------------------------------------------------------

    def _write(self, turn: Turn) -> None:
        if self._is_member:
            self._world.watch.on_write(self.number, self.disk, turn.batch)
        position = self.disk.write(turn.batch)
        self._unsynced.append((position, turn.number))
        self._sync_within(1_000 * self._world.limits.periodic_sync_ms)

    def _sync_within(self, delay_us: int) -> None:
        """Have a flush begin by then, if none is under way: the next one begins when it ends."""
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
            # What the kernel had not written it may write yet, or not.
            self.disk.crash(self._crash_chance())
            self.fail(fenced)
            return
        if self._sync_at is not None:
            self.later(max(0, self._sync_at - self._world.now_us), self._begin_flush)
        while self._unsynced and self._unsynced[0][0] <= mark:
            # No turn of its own: the next one begins with it.
            self._synced_turn = self._unsynced.popleft()[1]
        while self._held and self._held[0][0] <= mark:
            self._let_go(self._held.popleft()[1])

    def _on_synced(self) -> None:
        # Also where a topology is kept: that syncs all of the log, and what is held leaves then.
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
        """Carry messages away: requests on our own streams, replies on the peers'."""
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
        """Keep one timer at the core's next instant."""
        assert self.life is not None
        due = self.life.next_wake()
        if due is not None and (self._timer_at is None or due < self._timer_at):
            self._timer_at = due
            delay_us = max(0, due - self._world.now_us)
            self._world.after(delay_us, self._on_timer, self._lives, due)

    def _on_timer(self, life: int, due: int) -> None:
        if self._lives != life or self.life is None or self._timer_at != due:
            return  # over, or an earlier one has taken its place
        if self._frozen is not None:
            self._frozen.append((self._on_timer, (life, due)))
            return
        self._timer_at = None
        if self._is_due or self._stalled is not None:
            return  # a turn comes anyway
        now, wake_at = self._world.now_us, self.life.next_wake()
        if wake_at is None or wake_at > now:
            self._wake()  # what it was set for is over: a turn would do nothing
            return
        self._wakes = self._wakes + 1 if self._woken_us == now else 0
        self._woken_us = now
        if self._wakes > _WAKES:
            told = f"seed {self._world.seed}: node {self.number} wakes again and again at {now} us"
            raise Broken("9-timers-rest", told)
        self._turn()
