"""Tests for hint delivery: targets, throttling, deletion and wakeups.

Node 5 stores hints for node 2. Nodes 1 to 3 replicate every key unless a test says otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.local_store import TURN_PAIRS, LocalStore
from kvnode.core.base.request_ids import RequestIdAllocator
from kvnode.core.jobs.handoff import Handoff
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import (
    Instant,
    NodeNumber,
    Outbox,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.hints import Hints, hint_key
from kvnode.core.requests.quorum.operations import OPERATION_ID_MAX
from kvnode.core.ring.quorums import Quorum
from kvnode.core.settings import Limits
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.steps import NEVER, Tick
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import Encoded, decode, encode
from tests.unit.core.builders import KEY, NOW, SECOND_US, WALL_MS, context, record, version

ME = 5
AWAY = 2
STATE = record(version("a1"))
NEWER = record(version("a2", ms=1))
TIMEOUT_US = 10 * SECOND_US
SOON_US = 50_000
"""Long enough for the rate limit to allow a delivery."""
HOUR_MS = 3_600_000


class Keeper:
    """A node with hints and a store. It records the messages and scans that it issues."""

    def __init__(self, *, up: Sequence[NodeNumber] = (), age_ms: int = 0, **limits: int) -> None:
        self.store: dict[bytes, bytes] = {}
        self.hints = Hints(bytes_max=1 << 20)
        self.owners: Sequence[NodeNumber] = (1, 2, 3)
        self.limits = replace(Limits(), **limits)
        self.dropped = self.moving = False
        self.regional: tuple[Quorum, ...] = ()
        self.batch = WriteBatch()
        self.runner = Runner(RequestIdAllocator(0), LocalStore(self._scan, lambda: self.batch))
        self.handoff = Handoff(self.runner, self.hints, self.limits, self, number=ME, alarms=[])
        self.handoff.restart()
        self.now = NOW
        self.wall_ms = WALL_MS
        self.is_busy = False
        self.scans = 0
        self.resumes = []
        self.writes: list[tuple[NodeNumber, ReplicaWrite]] = []
        self.reads: list[tuple[NodeNumber, ReplicaRead]] = []
        for node in up:
            self.handoff.on_up(node)
        self.age_ms = age_ms

    def owners_of(self, key: StorageKey) -> Sequence[NodeNumber]:
        return self.owners

    def active(self, nodes):
        return nodes

    def is_dropped(self, key: StorageKey) -> bool:
        return self.dropped

    def is_moving(self, key: StorageKey) -> bool:
        return self.moving

    def regional_holders(self, key: StorageKey, owner: NodeNumber) -> tuple[Quorum, ...]:
        return self.regional

    def _scan(self, family, start, end, limit, **_):
        self.scans += 1
        return sorted(pair for pair in self.store.items() if start <= pair[0] < end)[:limit]

    def next_wake(self) -> Instant | None:
        return None if self.runner.due_at == NEVER else self.runner.due_at

    def turn(self, act: Callable[[], object] = lambda: None) -> None:
        """Handle an event, and run turns until all tasks wait."""
        self.one_turn(act)
        for _ in range(1_000):
            if not self.resumes:
                return
            self.one_turn()
        raise AssertionError("the tasks never come to rest")

    def one_turn(self, act: Callable[[], object] = lambda: None, *, runs: bool = True) -> None:
        """Handle an event, and then run the tasks unless `runs` is false."""
        self.batch, out = WriteBatch(), Outbox()
        self.hints.begin({}, frozenset(), self.batch, self.wall_ms)
        self.runner.tick = Tick(self.now, self.wall_ms, out, self.is_busy)
        act()
        if runs:
            while self.resumes:
                self.runner.on_resume(self.resumes.pop())
            self.runner.run()
        for _, name, value in self.batch.changes:
            if value is None:
                self.store.pop(name, None)
            else:
                self.store[name] = value
        self.hints.check()
        self.resumes += out.resumes
        for node, messages in out.peers.items():
            for message in messages:
                if isinstance(message, ReplicaWrite):
                    self.writes.append((node, message))
                elif isinstance(message, ReplicaRead):
                    self.reads.append((node, message))

    def keep(
        self, count: int = 1, *, owner: NodeNumber = AWAY, state: Record = STATE, w: int = 2
    ) -> None:
        """Store hints. The tasks see them in their next turn."""

        def act() -> None:
            self.hints.begin(self.store, frozenset(), self.batch, self.wall_ms)
            for number in range(count):
                if count == 1:
                    self.hints.keep(owner, KEY, state, w=w)
                    continue
                key = encode_key("default", b"%05d" % number)
                self.hints.keep(owner, key, record(version("a1", key=key)), w=w)

        self.wall_ms -= self.age_ms
        self.one_turn(act, runs=False)
        self.runner.wake(self.now)
        self.wall_ms += self.age_ms

    def wait(self, us: int = SOON_US) -> None:
        """Advance time and run the tasks."""
        self.now = Instant(self.now + us)
        self.turn()

    def up(self, node: NodeNumber) -> None:
        self.turn(lambda: self.handoff.on_up(node))

    def down(self, node: NodeNumber) -> None:
        self.turn(lambda: (self.runner.on_down(node), self.handoff.on_down(node)))

    def change_topology(self) -> None:
        self.turn(lambda: self.handoff.on_topology(frozenset()))

    def receive(self, node: NodeNumber, request: int, status: Status = Status.DONE) -> None:
        reply = ReplicaWriteReply(request, status, Encoded(b""))
        self.turn(lambda: self.runner.on_response(node, reply))

    def receive_read(
        self,
        node: NodeNumber,
        request: int,
        held: Record | None,
        status: Status = Status.DONE,
        data: bytes = b"",
    ) -> None:
        data = data if held is None else encode(KEY, held)
        reply = ReplicaReadReply(request, status, Encoded(data), False)
        self.turn(lambda: self.runner.on_response(node, reply))

    def take_writes(self) -> list[tuple[NodeNumber, ReplicaWrite]]:
        taken, self.writes = self.writes, []
        return taken

    def sent(self) -> ReplicaWrite:
        """Return the single hint delivery sent to the replica since the last call."""
        [(node, write)] = self.take_writes()
        assert node == AWAY
        return write


def delivering(**limits: int) -> tuple[Keeper, ReplicaWrite]:
    """Return a node with one hint, and the unanswered delivery of that hint."""
    keeper = Keeper(up=(1, 2, 3), **limits)
    keeper.keep()
    keeper.wait()
    return keeper, keeper.sent()


# ---- which replicas get deliveries ---------------------------------------------------------------


def test_handoff_is_idle_without_hints() -> None:
    keeper = Keeper(up=(1, 2, 3))
    keeper.wait()
    assert (keeper.next_wake(), keeper.scans, keeper.writes) == (None, 0, [])


def test_hint_for_a_reachable_replica_is_sent_as_a_handoff_write() -> None:
    keeper, write = delivering()
    assert (write.key, write.record) == (KEY, encode(KEY, STATE))
    assert (write.kind, write.fallback_for) == (WriteKind.HANDOFF, 0)
    assert write.deadline_us == keeper.now + TIMEOUT_US
    assert keeper.handoff.in_flight == 1


def test_handoff_request_ids_are_distinct_from_client_operation_ids() -> None:
    _, write = delivering()
    assert write.id > OPERATION_ID_MAX


def test_hints_for_a_down_replica_are_not_scanned() -> None:
    keeper = Keeper(up=(1, 3))
    keeper.keep()
    keeper.wait()
    assert keeper.scans == 1, "one pass looks for keys that have moved"
    keeper.wait(TIMEOUT_US)
    assert (keeper.scans, keeper.writes) == (1, [])


def test_delivery_starts_without_backoff_when_the_replica_returns() -> None:
    keeper = Keeper()
    keeper.keep()
    keeper.wait()
    wakes_at = keeper.next_wake()
    keeper.now = Instant(keeper.now + SOON_US)
    assert wakes_at is not None
    assert keeper.now < wakes_at
    keeper.up(AWAY)
    keeper.wait(SOON_US)
    assert keeper.sent().key == KEY


def test_down_replica_does_not_block_delivery_to_others() -> None:
    keeper = Keeper(up=(3,))
    keeper.keep(owner=AWAY)
    keeper.keep(owner=3)
    keeper.wait()
    assert [node for node, _ in keeper.writes] == [3]


def test_hint_scan_stays_in_its_replicas_range_and_resumes_where_it_stopped() -> None:
    keeper = Keeper(up=(1, 2, 3))
    keeper.keep(40)
    keeper.keep(owner=3)
    keeper.wait()
    names = [hint_key(node, write.key) for node, write in keeper.take_writes()]
    assert sorted(names) == sorted(keeper.store)


def test_hint_of_a_dropped_keyspace_is_sent_to_any_reachable_replica() -> None:
    """The hint uses disk space, and its target replica may be down for a long time."""
    keeper = Keeper(up=(1, 3))
    keeper.dropped = True
    keeper.keep()
    keeper.change_topology()
    keeper.wait()
    [(node, write)] = keeper.take_writes()
    assert node == 1
    keeper.receive(node, write.id)
    assert keeper.store == {}


# ---- what is sent -------------------------------------------------------------------------------


def test_hint_is_sent_with_a_write_that_it_has_received_in_the_same_turn() -> None:
    keeper = Keeper(up=(1, 2, 3))
    keeper.keep()

    def update() -> None:
        keeper.hints.begin(keeper.store, frozenset(), keeper.batch, keeper.wall_ms)
        keeper.hints.keep(AWAY, KEY, NEWER, w=2)

    keeper.turn(update)
    assert decode(KEY, keeper.sent().record).versions == NEWER.versions


def test_hint_that_is_deleted_in_the_turn_of_a_scan_is_not_sent_again() -> None:
    keeper, write = delivering()
    keeper.now = Instant(keeper.now + SECOND_US)
    keeper.receive(AWAY, write.id)
    assert (keeper.store, keeper.writes) == ({}, [])


def test_hint_in_flight_is_not_resent_by_the_next_scan() -> None:
    keeper, _ = delivering()
    for _ in range(3):
        keeper.wait(2 * SECOND_US)
    assert keeper.writes == []


def test_updated_hint_is_sent_while_its_older_state_is_in_flight() -> None:
    keeper, write = delivering()
    keeper.keep(state=NEWER)
    keeper.wait(2 * SECOND_US)
    newer = keeper.sent()
    assert decode(KEY, newer.record).versions == NEWER.versions
    keeper.receive(AWAY, write.id)
    assert keeper.store
    keeper.receive(AWAY, newer.id)
    assert keeper.store == {}


def test_next_pass_begins_a_second_after_the_end_of_a_pass() -> None:
    keeper, _ = delivering()
    assert (keeper.scans, keeper.next_wake()) == (1, keeper.now + SECOND_US)
    keeper.wait(SECOND_US)
    assert keeper.scans == 2


def postponed(keeper: Keeper) -> Keeper:
    """Scan one hint in a turn that has no time left to send the hint's requests."""
    keeper.keep()
    filler = {hint_key(9, b"%d" % number): b"" for number in range(TURN_PAIRS - 40)}
    keeper.store |= filler
    bounds = hint_key(9, b""), hint_key(10, b"")
    keeper.one_turn(lambda: keeper.runner.store.scan(Family.HINTS, *bounds, TURN_PAIRS))
    return keeper


def test_postponed_delivery_does_not_wait_for_a_replica_that_has_gone_down() -> None:
    keeper = postponed(Keeper(up=(1, 2, 3)))
    assert (keeper.handoff.in_flight, keeper.writes) == (1, [])
    keeper.down(AWAY)
    assert (keeper.handoff.in_flight, keeper.writes) == (0, [])


def test_postponed_expiry_check_is_skipped_if_the_key_has_begun_to_move() -> None:
    keeper = postponed(Keeper(up=(1, 3), age_ms=4 * HOUR_MS))
    assert (keeper.handoff.in_flight, keeper.reads) == (1, [])
    keeper.moving = True
    keeper.turn()
    assert (keeper.handoff.in_flight, keeper.reads) == (0, [])


# ---- deleting hints ------------------------------------------------------------------------------


def test_hint_is_deleted_only_after_the_replica_acknowledges_it() -> None:
    keeper, write = delivering()
    assert keeper.store
    keeper.receive(AWAY, write.id)
    assert keeper.store == {}
    assert keeper.hints.ledgers[AWAY].delivered == 1
    assert keeper.handoff.in_flight == 0
    keeper.wait(SECOND_US)
    assert (keeper.scans, keeper.next_wake()) == (1, None)


@pytest.mark.parametrize("status", [each for each in Status if each is not Status.DONE])
def test_refused_hint_is_kept_and_resent_after_a_backoff(status: Status) -> None:
    keeper, write = delivering()
    keeper.receive(AWAY, write.id, status)
    keeper.wait(SECOND_US // 2)
    assert (len(keeper.store), keeper.writes) == (1, [])
    keeper.wait(SECOND_US // 2)
    assert keeper.sent().record == write.record


def test_hint_with_a_lost_acknowledgement_is_resent_with_a_new_request_id() -> None:
    keeper, write = delivering()
    assert keeper.next_wake() is not None
    keeper.wait(TIMEOUT_US - 1)
    assert keeper.writes == []
    keeper.wait(1)
    keeper.wait(SECOND_US)
    again = keeper.sent()
    assert again.id != write.id
    keeper.receive(AWAY, write.id)
    assert keeper.store
    keeper.receive(AWAY, again.id)
    assert keeper.store == {}


def test_hint_in_flight_is_resent_after_the_replica_reconnects() -> None:
    keeper, write = delivering()
    keeper.down(AWAY)
    assert keeper.handoff.in_flight == 0
    keeper.wait(2 * SECOND_US)
    assert keeper.writes == []
    keeper.up(AWAY)
    keeper.wait()
    assert keeper.sent().record == write.record


def test_acknowledgement_from_the_wrong_node_or_request_keeps_the_hint() -> None:
    keeper, write = delivering()
    keeper.receive(3, write.id)
    keeper.receive(AWAY, write.id + 1)
    assert keeper.store


# ---- replica changes -----------------------------------------------------------------------------


def rerouted() -> tuple[Keeper, dict[NodeNumber, ReplicaWrite]]:
    keeper = Keeper(up=(1, 2, 3, 4))
    keeper.keep()
    keeper.owners = (1, 3, 4)
    keeper.wait()
    return keeper, dict(keeper.take_writes())


def test_hint_for_a_former_replica_goes_to_all_current_replicas() -> None:
    keeper, writes = rerouted()
    assert list(writes) == [1, 3, 4]
    assert {write.id for write in writes.values()} == {writes[1].id}
    for node in (3, 1):
        keeper.receive(node, writes[node].id)
        assert keeper.store
    keeper.receive(4, writes[4].id)
    assert keeper.store == {}


def test_topology_change_redirects_hints_of_a_down_node_to_the_current_replicas() -> None:
    keeper = Keeper(up=(1, 3, 4))
    keeper.keep()
    keeper.wait()
    assert keeper.take_writes() == []
    keeper.owners = (1, 3, 4)
    keeper.change_topology()
    keeper.wait()
    assert [node for node, _ in keeper.take_writes()] == [1, 3, 4]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_hints_for_a_former_replica_wait_until_all_current_replicas_are_reachable(
    *, is_restarted: bool
) -> None:
    keeper = Keeper(up=(1, 3))
    keeper.keep()
    keeper.owners = (1, 3, 4)
    if not is_restarted:
        keeper.change_topology()
    for _ in range(3):
        keeper.wait()
    assert keeper.take_writes() == []
    keeper.up(4)
    keeper.wait()
    assert [node for node, _ in keeper.take_writes()] == [1, 3, 4]


def test_fallback_that_becomes_a_replica_delivers_the_hint_to_itself_too() -> None:
    keeper = Keeper(up=(1, 3))
    keeper.keep()
    keeper.owners = (1, 3, ME)
    keeper.change_topology()
    keeper.wait()
    assert [node for node, _ in keeper.take_writes()] == [1, 3, ME]


def test_damaged_hint_is_dropped_and_counted_with_an_alarm() -> None:
    keeper = Keeper()
    keeper.keep()
    [(name, value)] = keeper.store.items()
    keeper.store[name] = value[:-1] + bytes((value[-1] ^ 1,))
    keeper.up(AWAY)
    keeper.wait()
    assert (keeper.take_writes(), keeper.store) == ([], {})
    assert keeper.hints.ledgers[AWAY].damaged == 1
    assert len(keeper.handoff.alarms) == 1


def test_duplicate_acknowledgement_does_not_count_for_another_target() -> None:
    keeper, writes = rerouted()
    for node in (1, 3, 3, 1):
        keeper.receive(node, writes[node].id)
    assert keeper.store


def test_acknowledgement_is_discarded_when_its_sender_goes_down() -> None:
    keeper, writes = rerouted()
    keeper.receive(1, writes[1].id)
    keeper.down(1)
    for node in (3, 4):
        keeper.receive(node, writes[node].id)
    assert keeper.store


def test_refusal_by_one_of_several_targets_keeps_the_hint() -> None:
    keeper, writes = rerouted()
    keeper.receive(1, writes[1].id)
    keeper.receive(3, writes[3].id, Status.REFUSED_FULL)
    keeper.receive(4, writes[4].id)
    assert keeper.store
    keeper.wait(SECOND_US)
    assert [node for node, _ in keeper.writes] == [1, 3, 4]


def test_redirected_hint_is_not_sent_while_a_current_replica_is_unreachable() -> None:
    keeper = Keeper(up=(1, 2, 3))
    keeper.keep()
    keeper.owners = (1, 3, 4)
    keeper.wait()
    assert keeper.writes == []
    keeper.up(4)
    keeper.wait(2 * SECOND_US)
    assert [node for node, _ in keeper.writes] == [1, 3, 4]


# ---- window, rate limit and priority of clients --------------------------------------------------


@pytest.mark.parametrize(("is_busy", "most"), [(False, 64), (True, 16)])
def test_deliveries_in_flight_are_limited_by_the_window(is_busy: bool, most: int) -> None:
    keeper = Keeper(up=(1, 2, 3), hint_window=64)
    keeper.is_busy = is_busy
    keeper.keep(100)
    for _ in range(20):
        keeper.wait()
    assert len(keeper.writes) == keeper.handoff.in_flight == most


def test_window_of_one_still_delivers_under_client_load() -> None:
    keeper = Keeper(up=(1, 2, 3), hint_window=1)
    keeper.is_busy = True
    keeper.keep(3)
    for _ in range(10):
        keeper.wait(2 * SECOND_US)
        for node, write in keeper.take_writes():
            keeper.receive(node, write.id)
    assert keeper.store == {}


@pytest.mark.parametrize(("is_busy", "rest_us"), [(True, 3 * 40_000), (False, 0)])
def test_under_client_load_delivery_pauses_three_times_as_long_as_a_slice_took(
    is_busy: bool, rest_us: int
) -> None:
    keeper = Keeper(up=(1, 2, 3), hint_window=16, hint_rate=100_000)
    keeper.is_busy = is_busy
    keeper.keep(100)
    keeper.wait()
    slice_ = keeper.take_writes()
    keeper.now = Instant(keeper.now + 40_000)
    for node, write in slice_:
        keeper.receive(node, write.id)
    if rest_us:
        keeper.wait(rest_us - 1)
        assert keeper.writes == []
    keeper.wait(1 if rest_us else SOON_US)
    assert keeper.writes != []


def test_under_client_load_delivery_pauses_even_if_the_next_turn_has_the_acknowledgement() -> None:
    keeper = Keeper(up=(1, 2, 3), hint_window=4)
    keeper.is_busy = True
    keeper.keep(3)
    keeper.one_turn()
    keeper.now = Instant(keeper.now + 40_000)
    keeper.receive(AWAY, keeper.sent().id)
    assert (keeper.writes, keeper.next_wake()) == ([], keeper.now + 3 * 40_000)


def test_frequent_topology_changes_do_not_use_up_the_rate_limit() -> None:
    keeper = Keeper(up=(1, 2, 3), hint_rate=1)
    keeper.keep()
    for _ in range(10):
        keeper.change_topology()
        keeper.wait()
    assert keeper.sent().key == KEY


def test_pause_after_a_slow_slice_is_capped_at_one_second() -> None:
    keeper = Keeper(up=(1, 2, 3), hint_window=16)
    keeper.is_busy = True
    keeper.keep(100)
    keeper.wait()
    slice_ = keeper.take_writes()
    keeper.now = Instant(keeper.now + 9 * SECOND_US)
    for node, write in slice_:
        keeper.receive(node, write.id)
    keeper.wait(SECOND_US)
    assert keeper.writes != []


def test_under_client_load_next_slice_waits_for_all_acknowledgements() -> None:
    keeper = Keeper(up=(1, 2, 3), hint_window=64)
    keeper.is_busy = True
    keeper.keep(100)
    keeper.wait()
    first, *rest = keeper.take_writes()
    for node, write in rest:
        keeper.receive(node, write.id)
    keeper.wait(SECOND_US)
    assert keeper.writes == []
    keeper.receive(*(first[0], first[1].id))
    keeper.wait(2 * SECOND_US)
    assert keeper.writes != []


@pytest.mark.parametrize("is_busy", [True, False])
def test_handoff_does_not_poll_while_waiting_for_replies(is_busy: bool) -> None:
    keeper = Keeper(up=(1, 2, 3), hint_window=16)
    keeper.is_busy = is_busy
    keeper.keep(100)
    keeper.wait()
    assert keeper.handoff.in_flight > 0
    assert keeper.next_wake() == keeper.now + TIMEOUT_US


def test_low_hint_rate_does_not_cause_busy_polling() -> None:
    keeper = Keeper(up=(1, 2, 3), hint_rate=1)
    keeper.is_busy = True
    keeper.keep(3)
    keeper.turn()
    keeper.wait(2 * SECOND_US)
    ((node, write),) = keeper.take_writes()
    keeper.receive(node, write.id)
    woken = 0
    while not keeper.writes:
        wakes_at = keeper.next_wake()
        assert wakes_at is not None
        keeper.now, woken = wakes_at, woken + 1
        keeper.turn()
    assert woken <= 2


@pytest.mark.parametrize(("is_busy", "rate"), [(True, 100), (False, 400)])
def test_deliveries_per_second_respect_the_rate_limit(is_busy: bool, rate: int) -> None:
    keeper = Keeper(up=(1, 2, 3), hint_rate=100)
    keeper.is_busy = is_busy
    keeper.keep(1_000)
    delivered = 0
    for _ in range(100):
        keeper.wait(10_000)
        for node, write in keeper.take_writes():
            keeper.receive(node, write.id)
            delivered += 1
    burst = rate // 20
    assert rate - burst <= delivered <= rate + burst


def test_burst_after_idle_time_is_capped_at_50_ms_of_the_rate() -> None:
    keeper = Keeper(up=(1, 2, 3), hint_rate=100)
    keeper.keep(1_000)
    keeper.wait(3_600 * SECOND_US)
    assert len(keeper.writes) == 400 // 20


# ---- expired hints -------------------------------------------------------------------------------


def aged(*, up: Sequence[NodeNumber] = (1, 3), w: int = 2) -> Keeper:
    """Return a node with one expired hint for a replica that is down."""
    keeper = Keeper(up=up, age_ms=4 * HOUR_MS)
    keeper.keep(w=w)
    keeper.wait(SECOND_US)
    return keeper


def test_expired_hint_is_checked_against_the_other_replicas() -> None:
    keeper = aged()
    assert [node for node, _ in keeper.reads] == [1, 3]
    assert {(read.key, read.is_fallback, read.watermark) for _, read in keeper.reads} == {
        (KEY, False, b"")
    }
    assert (len(keeper.store), keeper.writes) == (1, [])


def test_hint_is_checked_as_soon_as_it_expires() -> None:
    keeper = Keeper(up=(1, 3), hint_age_ms=1_000)
    keeper.wall_ms += 900 - keeper.wall_ms % 1_000
    keeper.keep()
    keeper.wall_ms += 600  # two seconds later by the ledger's whole seconds
    keeper.wait(2 * SECOND_US)
    assert keeper.reads == []
    keeper.wall_ms += 1_000
    keeper.wait(2 * SECOND_US)
    assert [node for node, _ in keeper.reads] == [1, 3]


def test_expiry_is_noticed_promptly_if_the_replica_went_down_during_a_pass() -> None:
    keeper = Keeper(up=(1, 2, 3), hint_window=1, hint_age_ms=5_000)
    keeper.keep(3)
    keeper.wait()
    for _ in range(3):  # The first pass also looks for keys that have moved.
        keeper.receive(AWAY, keeper.sent().id, Status.REFUSED_LOAD)
    keeper.wait(SECOND_US)
    keeper.down(AWAY)
    keeper.wall_ms += 7_000
    keeper.wait(SECOND_US)
    assert [node for node, _ in keeper.reads] == [1, 3]


def test_expired_hint_is_dropped_only_once_w_replicas_cover_it() -> None:
    keeper = aged()
    request = keeper.reads[0][1].id
    keeper.receive_read(1, request, STATE)
    assert keeper.store
    keeper.receive_read(3, request, record(version("b1", ms=9), seen=context("a1", "b1")))
    assert keeper.store == {}
    assert (keeper.hints.ledgers[AWAY].aged, keeper.hints.ledgers[AWAY].delivered) == (1, 0)


@pytest.mark.parametrize(
    ("held", "status", "data"),
    [
        (record(version("b1")), Status.DONE, b""),
        (None, Status.DONE, b""),
        (None, Status.DONE, b"\x01garbage"),
        (STATE, Status.UNPROVEN, b""),
        (None, Status.ABSTAINED, b""),
    ],
    ids=["other", "absent", "damaged", "unproven", "abstained"],
)
def test_expired_hint_is_kept_if_a_replica_does_not_cover_it(
    held: Record | None, status: Status, data: bytes
) -> None:
    keeper = aged()
    request = keeper.reads[0][1].id
    keeper.receive_read(1, request, STATE)
    keeper.receive_read(3, request, held, status, data)
    assert keeper.store
    assert keeper.handoff.in_flight == 0


def test_duplicate_read_response_does_not_count_for_another_replica() -> None:
    keeper = aged()
    request = keeper.reads[0][1].id
    keeper.receive_read(1, request, STATE)
    keeper.receive_read(1, request, STATE)
    assert keeper.store


def test_replica_that_goes_down_no_longer_counts_as_covering_an_expired_hint() -> None:
    keeper = aged()
    request = keeper.reads[0][1].id
    keeper.receive_read(1, request, STATE)
    keeper.down(1)
    keeper.receive_read(3, request, STATE)
    assert keeper.store


@pytest.mark.parametrize(("holders", "kept"), [((1, 4, 5), 1), ((1, 3), 0)])
def test_expired_hint_is_kept_until_a_majority_of_its_region_has_it(holders, kept) -> None:
    keeper = Keeper(up=(1, 3, 4, 5), age_ms=4 * HOUR_MS)
    keeper.owners, keeper.regional = (1, 2, 3, 4, 5), (Quorum((1, 2, 3), 2),)
    keeper.keep()
    keeper.wait(SECOND_US)
    for node in holders:
        keeper.receive_read(node, keeper.reads[0][1].id, STATE)
    assert len(keeper.store) == kept


def test_expired_hint_is_not_dropped_while_its_partition_is_moving() -> None:
    """Any w of the current and pending replicas may be fewer than w of the new replicas."""
    keeper = Keeper(up=(1, 3), age_ms=4 * HOUR_MS)
    keeper.moving = True
    keeper.keep()
    keeper.wait(SECOND_US)
    assert (keeper.reads, len(keeper.store)) == ([], 1)


def test_expired_hint_is_kept_unchecked_while_too_few_replicas_are_reachable() -> None:
    keeper = aged(up=(1,))
    assert (keeper.reads, len(keeper.store)) == ([], 1)
    keeper.up(3)
    keeper.wait(61 * SECOND_US)
    assert [node for node, _ in keeper.reads] == [1, 3]


def test_new_write_during_the_expiry_check_keeps_the_hint() -> None:
    keeper = aged()
    request = keeper.reads[0][1].id
    keeper.age_ms = 0
    keeper.keep(state=NEWER)
    keeper.receive_read(1, request, STATE)
    keeper.receive_read(3, request, STATE)
    assert keeper.store


def test_expired_hint_is_still_delivered_if_its_replica_is_up() -> None:
    keeper = aged(up=(1, 2, 3))
    assert keeper.reads == []
    assert keeper.sent().key == KEY


def test_unexpired_hint_is_not_checked_against_other_replicas() -> None:
    keeper = Keeper(up=(1, 3), age_ms=2 * HOUR_MS)
    keeper.keep()
    keeper.wait(2 * SECOND_US)
    assert keeper.reads == []


def test_read_response_does_not_acknowledge_a_delivery() -> None:
    keeper, write = delivering()
    keeper.receive_read(AWAY, write.id, STATE)
    assert keeper.store


# ---- wakeups -------------------------------------------------------------------------------------


@pytest.mark.parametrize("up", [(), (1, 3), (1, 2, 3)], ids=["alone", "others", "owner"])
@pytest.mark.parametrize("age_ms", [0, 4 * HOUR_MS], ids=["young", "old"])
def test_minute_without_responses_causes_few_wakeups(
    up: tuple[NodeNumber, ...], age_ms: int
) -> None:
    keeper = Keeper(up=up, age_ms=age_ms)
    keeper.keep(3)
    turns, ends = 0, NOW + 60 * SECOND_US
    while (wakes_at := keeper.next_wake()) is not None and wakes_at < ends:
        keeper.wait(max(0, wakes_at - keeper.now))
        turns += 1
        assert turns < 90
    assert turns > 0


events = st.lists(
    st.tuples(
        st.sampled_from(["up", "down", "keep", "ack", "refuse", "move", "wait", "wait", "long"]),
        st.integers(1, 4),
        st.booleans(),
    ),
    max_size=40,
)


@given(events)
def test_next_wakeup_is_never_in_the_past(
    history: list[tuple[str, NodeNumber, bool]],
) -> None:
    keeper = Keeper(hint_window=4, hint_age_ms=20_000)
    keeper.turn()
    for what, node, is_busy in history:
        keeper.is_busy = is_busy
        step(keeper, what, node)
        wakes_at = keeper.next_wake()
        assert wakes_at is None or wakes_at > keeper.now
        assert wakes_at is not None or not keeper.hints.pending


@given(events)
def test_all_hints_are_delivered_after_any_history_once_replicas_respond(
    history: list[tuple[str, NodeNumber, bool]],
) -> None:
    keeper = Keeper(hint_window=4, hint_age_ms=20_000)
    keeper.turn()
    for what, node, is_busy in history:
        keeper.is_busy = is_busy
        step(keeper, what, node)
    for node in (1, 2, 3, 4):
        keeper.up(node)
    for _ in range(40):
        keeper.wait(SECOND_US)
        for node, write in keeper.take_writes():
            keeper.receive(node, write.id)
    assert (keeper.store, keeper.handoff.in_flight) == ({}, 0)
    assert keeper.next_wake() is None


def step(keeper: Keeper, what: str, node: NodeNumber) -> None:
    """Apply one event. Node 4 is no longer a replica."""
    match what:
        case "up":
            keeper.up(node)
        case "down":
            keeper.down(node)
        case "keep":
            keeper.keep(owner=node)
            keeper.turn()
        case "ack" | "refuse" if keeper.writes:
            status = Status.DONE if what == "ack" else Status.REFUSED_LOAD
            sender, write = keeper.writes.pop(0)
            keeper.receive(sender, write.id, status)
        case "move":
            keeper.change_topology()
        case "wait" | "long":
            keeper.now = Instant(keeper.now + (SOON_US if what == "wait" else TIMEOUT_US))
            keeper.wall_ms += 0 if what == "wait" else 10_000
            keeper.turn()
        case _:
            pass  # no such request is outstanding


def test_hurry_resumes_a_paused_hint_scan() -> None:
    keeper = Keeper(up=[AWAY])
    keeper.keep()
    keeper.wait()
    keeper.receive(AWAY, keeper.writes[-1][1].id, Status.REFUSED_LOAD)
    keeper.wait()  # The scan reaches the end of the range and pauses.
    sent = len(keeper.writes)
    keeper.turn()
    assert len(keeper.writes) == sent
    keeper.turn(keeper.handoff.hurry)
    assert len(keeper.writes) == sent + 1


def test_hurry_does_not_scan_hints_of_a_down_replica() -> None:
    keeper = Keeper(age_ms=4 * HOUR_MS)
    keeper.keep()
    keeper.wait()
    scans = keeper.scans
    keeper.turn(keeper.handoff.hurry)
    assert keeper.scans == scans


def test_hurry_ends_the_pause_after_a_batch_under_client_load() -> None:
    keeper = Keeper(up=(1, 2, 3), hint_window=4)
    keeper.is_busy = True
    keeper.keep(3)
    keeper.wait()
    keeper.wait(SECOND_US)
    keeper.receive(AWAY, keeper.sent().id)
    assert keeper.writes == []
    keeper.turn(keeper.handoff.hurry)
    assert len(keeper.writes) == 1


def test_hurry_does_not_exceed_the_rate_limit() -> None:
    keeper = Keeper(up=(1, 2, 3), hint_rate=100)
    keeper.keep(100)
    keeper.wait()
    for _ in range(3):
        keeper.turn(keeper.handoff.hurry)
    assert len(keeper.writes) == 400 // 20


def test_deliveries_to_other_replicas_continue_when_one_goes_down() -> None:
    keeper = Keeper(up=(1, 2, 3))
    keeper.keep(owner=2)
    keeper.keep(owner=3)
    keeper.wait()
    sent = dict(keeper.take_writes())
    keeper.down(2)
    assert keeper.handoff.in_flight == 1
    keeper.receive(3, sent[3].id)
    assert list(keeper.store) == [hint_key(2, KEY)]
