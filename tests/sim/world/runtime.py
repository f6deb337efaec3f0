"""Runs the real pump (kvnode.runtime.pump) in a simulated process.

This module replaces only what the pump gets from the operating system: the event loop with its
clocks, the threads that read from disk, and the thread that syncs the log. `CheckedPump` also shows
each turn to the checker, without changing what the pump does.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from kvnode.core.keys import partition_of_key
from kvnode.core.messages.background import BackgroundResponses
from kvnode.core.messages.events import (
    Event,
    Failure,
    Instant,
    NodeNumber,
    PeerMessage,
    PeerReplies,
    PeerRequests,
    ReplicaReadReply,
    Result,
    SessionId,
    Status,
)
from kvnode.core.messages.feed import ChangesResult
from kvnode.core.messages.scans import ListResult
from kvnode.core.node import Node, Turn
from kvnode.core.ring.topology import Topology
from kvnode.runtime.disk.threads import Done, Work
from kvnode.runtime.peers.membership import RestartRequired
from kvnode.runtime.pump import Pump
from kvnode.runtime.settings.toml import ServeError
from kvnode.storage.port import Position, StorageError, StorageFenced
from tests.sim.checks.story import Broken
from tests.sim.checks.turns import check_queues, check_turn, copied_blocks, items_of, vouched_for

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster
    from tests.sim.world.host import Host

_COLD_SHARE = 0.3
"""The fraction of a turn's records that miss the cache, if slow disk reads are simulated."""
_FULL_TURN_US = 1_000
"""The duration of a turn that leaves a backlog, so that other events can happen before the next."""
_HANG_US = 100_000
"""The interval at which a request to a hanging disk checks whether it may complete."""
_WAKES = 20
"""The maximum number of timer-driven turns at one instant."""
_TURNS = 5_000
"""The same for all turns, which include those in which tasks continue."""
_EXITS = (StorageError, ServeError, RestartRequired)
"""The errors with which a node may exit. Any other exception is a bug."""


class VirtualTimer:
    """A callback in virtual time that can be cancelled."""

    def __init__(self) -> None:
        self.is_cancelled = False

    def cancel(self) -> None:
        """Prevent the callback from running."""
        self.is_cancelled = True


class VirtualClock:
    """The clock and event loop of one incarnation (kvnode.runtime.clock.Clock)."""

    def __init__(self, host: Host, world: Cluster) -> None:
        self._host = host
        self._world = world
        self.busy_until_us = 0
        """The time before which the event loop does not make another pass."""
        self.is_in_timer = False

    def now_us(self) -> Instant:
        """Return the virtual time."""
        return Instant(self._world.now_us)

    def wall_ms(self) -> int:
        """Return the corrected wall-clock time."""
        return self._host.corrected_ms

    def machine_ms(self) -> int:
        """Return the machine's wall-clock time, which may be wrong."""
        return self._host.wall_ms

    def correct(self, correction_ms: int) -> None:
        """Set the correction, which lasts for this incarnation."""
        self._host.correction_ms = correction_ms

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Run a callback on the next pass. Events that arrive until then share a turn."""
        now, turn_us = self._world.now_us, self._world.turn_us
        if self.busy_until_us > now:
            self._host.later(self.busy_until_us - now, callback)
        else:
            self._host.later(-now % turn_us if turn_us else 0, callback)

    def call_soon_threadsafe(self, callback: Callable[[], None]) -> None:
        """Run a callback from a simulated thread, after the current simulation step."""
        self._host.later(0, callback)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> VirtualTimer:
        """Run a callback after a delay in seconds."""
        timer = VirtualTimer()
        self._host.later(round(1e6 * delay_s), partial(self._fire, timer, callback))
        return timer

    def _fire(self, timer: VirtualTimer, callback: Callable[[], None]) -> None:
        if not timer.is_cancelled:
            self.is_in_timer = True
            try:
                callback()
            finally:
                self.is_in_timer = False


class ReaderThreads:
    """Simulates the threads that read from disk, and decides which records miss the cache.

    A read runs at once and completes after a random delay, so that its record may have changed by
    the time a turn uses it.
    """

    def __init__(self, host: Host, world: Cluster) -> None:
        self._host = host
        self._world = world
        self._chance = world.chance(f"cold {host.slot}")

    def is_cold(self) -> bool:
        """Decide whether one record misses the cache."""
        may_miss = bool(self._world.cold_us) or self._host.disk.hangs == "read"
        return may_miss and self._chance.random() < _COLD_SHARE

    def run(self, work: Work, done: Done) -> None:
        """Run a read, and report it later."""
        cold_us = self._world.cold_us
        delay_us = self._chance.randrange(cold_us) if cold_us else 0
        work()
        self._host.later(delay_us, partial(self._complete, done))

    def close(self) -> None:
        """Do nothing, because no read is ever running."""

    def _complete(self, done: Done) -> None:
        if self._host.disk.hangs == "read":
            self._host.later(_HANG_US, partial(self._complete, done))
        else:
            done(None)


class SyncThread:
    """Simulates the thread that syncs the log (kvnode.storage.committer)."""

    def __init__(self, host: Host, world: Cluster, notify: Callable[[Position], None]) -> None:
        self._host = host
        self._world = world
        self._notify = notify
        self._is_flushing = False
        self._due_us: int | None = None
        """When the next flush is due."""

    def request(self, position: Position) -> None:
        """Start a flush now, or after the flush in progress."""
        self._sync_within(0)

    def request_later(self, position: Position) -> None:
        """Start a flush within `periodic_sync_ms`."""
        self._sync_within(1_000 * self._world.limits.periodic_sync_ms)

    def _sync_within(self, delay_us: int) -> None:
        at = self._world.now_us + delay_us
        if self._due_us is None or at < self._due_us:
            self._due_us = at
            if not self._is_flushing:
                self._host.later(delay_us, self._begin_flush)

    def _begin_flush(self) -> None:
        if self._is_flushing or self._due_us is None or self._due_us > self._world.now_us:
            return
        self._is_flushing, self._due_us = True, None
        disk = self._host.disk
        takes_us = disk.sync_us
        if disk.noise_us:
            takes_us += self._world.chance(f"flushes {self._host.slot}").randrange(disk.noise_us)
        self._host.later(takes_us, partial(self._end_flush, disk.written))

    def _end_flush(self, position: Position) -> None:
        host = self._host
        if host.disk.hangs == "sync":
            host.later(_HANG_US, partial(self._end_flush, position))
            return
        self._is_flushing = False
        try:
            host.disk.sync(position)
        except StorageFenced as fenced:
            # The kernel may or may not still write the unsynced pages.
            host.disk.crash(host.crash_chance())
            host.fail(fenced)
            return
        if self._due_us is not None:
            host.later(self._due_us - self._world.now_us, self._begin_flush)
        self._notify(position)


class Sender:
    """Passes the pump's output to the links and to the simulated client service."""

    def __init__(self, host: Host, world: Cluster) -> None:
        self._host = host
        self._world = world

    def to_peer(self, node: NodeNumber, messages: list[PeerMessage]) -> None:
        """Send messages to a peer."""
        assert self._host.links is not None
        self._host.links.send(node, messages)

    def to_peer_now(self, node: NodeNumber, requests: list[PeerMessage], by_us: int) -> bool:
        """Send requests to a peer at once, or return False if it is too late."""
        assert self._host.links is not None
        return self._host.links.send_now(node, requests, by_us)

    def to_client(self, session: SessionId, results: list[Result]) -> None:
        """Send results to a client."""
        self._world.answer(self._host.number, session, results)

    def to_lister(self, session: SessionId, page: ListResult | Failure) -> None:
        """Send a scan page to a client."""
        if (front := self._world.front(self._host.number)) is not None:
            front.on_page(session, page)

    def to_consumer(self, session: SessionId, page: ChangesResult | Failure) -> None:
        """Send a page of the change feed to a consumer."""
        if (front := self._world.front(self._host.number)) is not None:
            front.on_changes(session, page)


class CheckedPump(Pump):
    """The real pump, with hooks that check each turn, each batch and each message."""

    clock: VirtualClock

    def __init__(self, host: Host, world: Cluster, node: Node, on_decided) -> None:
        syncs, threads = SyncThread(host, world, self.on_synced), ReaderThreads(host, world)
        super().__init__(
            node,
            host.disk,
            Sender(host, world),
            request_sync=syncs.request,
            request_later=syncs.request_later,
            on_alarm=lambda _: None,
            on_decided=on_decided,
            on_restored=lambda *response: host.restored.append(response),
            on_blocked=host.turn_away,
            clock=VirtualClock(host, world),
            reader_threads=threads,
        )
        self._host = host
        self._world = world
        host.disk.is_cold = threads.is_cold
        node.apply = self._checked_apply  # type: ignore[method-assign]
        world.watch.conditional.steps.observe(host, node)
        self.known_before: Topology | None = None
        """The topology before the turn that is responding now, or None for the current one."""
        self._last_topology: Topology | None = None
        """The topology at the end of the last turn. A newer one applies before a turn sees it."""
        self._first_queued: Event | None = None
        """The head of the backlog before this turn."""
        self._turns_now = self._turned_us = 0
        self._woken_us = self._wakes = 0
        """When a timer last started a turn, and how many it had already started at that instant."""

    @property
    def is_stalled(self) -> bool:
        """Whether a turn's batch is waiting to be written."""
        return self._stalled is not None

    def submit(self, event: Event) -> None:
        """Show the responses from peers to the checker, and queue the event."""
        if type(event) is PeerReplies and event.sender != self._number:
            responses = (*event.writes, *event.reads, *event.forwards)
            self._world.note_messages(event.sender, self._number, responses)
        elif type(event) is BackgroundResponses and event.sender != self._number:
            self._world.note_messages(event.sender, self._number, event.responses)
        super().submit(event)

    def _report_failure(self, exc: BaseException) -> None:
        """End the process after the current step, as a real one ends on its loop's next pass."""
        if not isinstance(exc, _EXITS):
            raise exc
        self._world.after(0, self._exit, exc)

    def _exit(self, exc: BaseException) -> None:
        if self._host.pump is self:
            self._host.fail(exc)

    def _decide(self, now: Instant) -> Turn:
        if self.clock.is_in_timer:
            self._wakes = self._wakes + 1 if self._woken_us == now else 0
            self._woken_us = now
            if self._wakes > _WAKES:
                self._broken("9-timers-rest", f"wakes again and again at {now} us")
        self._turns_now = self._turns_now + 1 if self._turned_us == now else 0
        self._turned_us = now
        if self._turns_now > _TURNS:
            self._broken("9-timers-rest", f"has turn after turn at {now} us")
        self._first_queued = self._backlog.first
        self.known_before = self._last_topology
        return super()._decide(now)

    def _checked_apply(self, events: list[Event], records: Mapping[Any, Any], **more: Any) -> Turn:
        """Call `Node.apply`, and check the bounds on its work and on the node's queues."""
        node, world, first = self._node, self._world, self._first_queued
        if first is not None and first is self._backlog.first:
            self._broken("9-heard-in-time", f"has no turn for {type(first).__name__}")
        waiting = node.coordinator.in_flight
        store, scans = node.runner.store, []
        scan = store._scan

        def counted(*arguments: Any, **options: Any) -> Any:
            scans.append(len(pairs := scan(*arguments, **options)))
            return pairs

        store._scan = counted
        try:
            turn = Node.apply(node, events, records, **more)
        finally:
            store._scan = scan
        check_turn(
            turn,
            items=items_of(events),
            scans=scans,
            copied=copied_blocks(events),
            waiting=waiting,
            fetched=len(records) + len(more["hints"]),
            limits=world.limits,
            topology=node.topology,
            incarnations=world.incarnations,
        )
        check_queues(node, nodes=len(node.topology.members), seed=world.seed)
        if self._host.is_member:
            world.watch.commits.on_turn(self._number, events, turn.batch)
        if not node.replica.is_proven:
            self._check_honest(events, turn)
        if self._backlog:
            self.clock.busy_until_us = world.now_us + _FULL_TURN_US
        return turn

    def _check_honest(self, events: list[Event], turn: Turn) -> None:
        """Assert that the node gives no authoritative response for an unproven partition."""
        requested = {
            (event.sender, read.id): read.key
            for event in events
            if isinstance(event, PeerRequests)
            for read in event.reads
            if not read.is_fallback
        }
        bits, proofs = self._world.topology.partition_bits, self._node.replica.proofs
        for box in (turn.out.peers, turn.out.held_peers):
            for target, messages in box.items():
                for message in messages:
                    if isinstance(message, ReplicaReadReply) and message.status is Status.DONE:
                        key = requested.get((target, message.id))
                        if key is not None and not proofs.is_proven(partition_of_key(key, bits)):
                            claim = f"node {self._number} counts, and is in doubt"
                            self._world.fail(key, claim, name="5-unproven-says-so")
        for key in vouched_for(events, turn.out):
            if not proofs.is_proven(partition_of_key(key, bits)):
                claim = f"node {self._number} vouches for what it holds, and is in doubt"
                self._world.fail(key, claim, name="5-unproven-says-so")

    def _execute(self, turn: Turn, now: Instant) -> None:
        disk, topology = self._host.disk, self._node.topology
        is_futile_retry = self._stalled_since is not None and (disk.is_stalled or disk.is_exhausted)
        if turn.batch and self._host.is_member and not is_futile_retry:
            self._world.watch.on_write(self._number, disk, turn.batch)
        super()._execute(turn, now)
        if not self.is_stalled:
            self.known_before, self._last_topology = None, topology

    def _deliver(self, boxes: dict[NodeNumber, list[PeerMessage]]) -> None:
        host, world = self._host, self._world
        assert host.transport is not None
        host.transport.note_ballots(boxes)
        if (conditional := world.watch.conditional.steps).calls_by_id:
            for target, messages in boxes.items():
                for message in messages:
                    conditional.on_sent(host, target, message)
        if host.is_member:
            for target, messages in boxes.items():
                world.watch.on_sent(self._number, target, messages)
                if target == self._number:
                    world.note_messages(target, target, messages)
        super()._deliver(boxes)

    def _broken(self, invariant: str, what: str) -> None:
        raise Broken(invariant, f"seed {self._world.seed}: node {self._number} {what}")
