"""Tests for when and how quickly the failure detector marks a peer suspect, down and up."""

from __future__ import annotations

import pytest

from kvnode.core.membership.liveness.detector import FailureDetector, PeerStateChange
from kvnode.core.membership.liveness.peer import PeerState
from kvnode.core.messages.events import Instant, PeerDown, PeerSuspect, PeerUp
from kvnode.core.settings import Limits
from tests.support.core.heartbeats import MINUTE_US, Pair

S = 1_000_000
MS = 1_000
START = Instant(S)
INCARNATION, LATER_INCARNATION = 7, 8


class Bench:
    """A detector with one peer, node 2, whose echoes take 2 ms unless a test says otherwise."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.now = START
        self.detector = FailureDetector(limits or Limits(), START)
        self.detector.add(2, START)
        self.changes: list[tuple[int, str]] = []
        self.beats: list[int] = []
        self.redials: list[int] = []
        self.answers = True

    def note(self, changes: list[PeerStateChange]) -> None:
        self.changes += [(self.now - START, type(one.event).__name__) for one in changes]
        self.detector.check()

    def open(self, life: int = INCARNATION) -> None:
        self.note(self.detector.on_opened(2, life, self.now))

    def lose(self) -> None:
        self.note(self.detector.on_lost(2, "connection lost", self.now))

    def ask(self) -> None:
        self.detector.on_requests(2, self.now)

    def answer(self, *, has_more: bool = False) -> None:
        self.note(self.detector.on_responses(2, self.now, has_more=has_more))

    def run(self, for_us: int) -> None:
        """Poll the detector whenever it is due, and echo heartbeats if `answers` is set."""
        end = Instant(self.now + for_us)
        while self.detector.next_poll() <= end:
            self.now = max(self.now, self.detector.next_poll())
            self.look()
        self.now = end

    def look(self) -> None:
        look = self.detector.poll(self.now)
        self.note(look.changes)
        self.redials += [self.now] * len(look.redials)
        for node in look.beats:
            self.beats.append(self.now)
            number = self.detector.begin_beat(node, self.now)
            if self.answers:
                echo_at = Instant(self.now + 2 * MS)
                self.note(self.detector.on_echo(node, number, echo_at))

    @property
    def told(self) -> list[str]:
        return [what for _, what in self.changes]

    @property
    def peer_state(self) -> PeerState:
        return self.detector.state(2)


@pytest.fixture
def bench() -> Bench:
    """Return a bench whose peer has been up and idle for a while."""
    bench = Bench()
    bench.open()
    bench.run(2 * MINUTE_US)
    assert bench.told == ["PeerUp"]
    bench.changes.clear()
    bench.beats.clear()
    return bench


# ---- detecting failures --------------------------------------------------------------------------


def test_peer_is_down_until_connected_and_then_immediately_up() -> None:
    bench = Bench()
    bench.run(S)
    assert (bench.peer_state, bench.beats) == (PeerState.DOWN, [])
    bench.open()
    assert bench.peer_state is PeerState.UP
    assert bench.told == ["PeerUp"]


def test_lost_connection_marks_the_peer_down_immediately(bench: Bench) -> None:
    bench.lose()
    assert bench.changes == [(2 * MINUTE_US, "PeerDown")]
    bench.lose()
    assert len(bench.changes) == 1


def test_idle_peer_that_stops_responding_is_down_within_two_seconds(bench: Bench) -> None:
    bench.answers = False
    bench.run(2 * S)
    ((at, what),) = bench.changes
    assert what == "PeerDown"
    assert 750 * MS <= at - 2 * MINUTE_US <= 1_300 * MS


def test_peer_with_outstanding_requests_is_suspect_after_200_ms_and_then_down(bench: Bench) -> None:
    bench.answers = False
    bench.ask()
    bench.run(2 * S)
    (silent, down) = bench.changes
    assert (silent[1], down[1]) == ("PeerSuspect", "PeerDown")
    assert 200 * MS <= silent[0] - 2 * MINUTE_US <= 300 * MS


def test_peer_already_missing_heartbeats_is_suspect_soon_after_a_request(bench: Bench) -> None:
    bench.answers = False
    bench.run(500 * MS)
    assert bench.changes == []
    asked_at = bench.now
    bench.ask()
    bench.run(200 * MS)
    ((at, what),) = bench.changes
    assert what == "PeerSuspect"
    assert 50 * MS <= START + at - asked_at <= 80 * MS


def test_prompt_response_prevents_suspicion_despite_missed_heartbeats(bench: Bench) -> None:
    bench.answers = False
    bench.run(500 * MS)
    bench.ask()
    bench.run(40 * MS)
    bench.answer()
    bench.answers = True
    bench.run(S)
    assert bench.changes == []


def test_peer_that_echoes_heartbeats_is_not_suspected_during_a_slow_request(
    bench: Bench,
) -> None:
    bench.ask()
    bench.run(10 * S)
    assert bench.changes == []


def test_responses_to_requests_count_like_heartbeat_echoes(bench: Bench) -> None:
    bench.answers = False
    bench.ask()
    for _ in range(50):
        bench.run(100 * MS)
        bench.answer(has_more=True)
    assert bench.changes == []


def test_peer_without_outstanding_requests_is_not_suspected_before_it_is_down(bench: Bench) -> None:
    bench.ask()
    bench.answer()
    bench.answers = False
    bench.run(800 * MS)
    assert bench.changes == []


def test_unknown_or_duplicate_echo_does_not_keep_a_peer_up(bench: Bench) -> None:
    bench.answers = False
    number = bench.detector.begin_beat(2, bench.now)
    assert bench.detector.on_echo(2, number, bench.now) == []
    for _ in range(20):
        bench.run(100 * MS)
        bench.note(bench.detector.on_echo(2, number, bench.now))
        bench.note(bench.detector.on_echo(2, number + 1_000, bench.now))
    assert bench.told == ["PeerDown"]


def test_peer_that_stays_unresponsive_is_redialled_once(bench: Bench) -> None:
    bench.answers = False
    bench.run(10 * S)
    (at,) = bench.redials
    assert 3 * S <= at - START - 2 * MINUTE_US <= 3_100 * MS
    assert all(beat <= at for beat in bench.beats)


def test_peer_that_announces_shutdown_is_suspect_until_it_reconnects(bench: Bench) -> None:
    bench.note(bench.detector.on_leaving(2, bench.now))
    bench.run(S)
    assert bench.told == ["PeerSuspect"]
    bench.lose()
    bench.open(LATER_INCARNATION)
    assert bench.told == ["PeerSuspect", "PeerDown", "PeerUp"]
    bench.note(bench.detector.on_leaving(2, bench.now))
    bench.lose()
    bench.note(bench.detector.on_leaving(2, bench.now))
    assert bench.peer_state is PeerState.DOWN


def test_removed_member_is_marked_down_and_forgotten(bench: Bench) -> None:
    bench.note(bench.detector.drop(2, "gone", bench.now))
    assert bench.told == ["PeerDown"]
    detector, now = bench.detector, bench.now
    assert detector.on_opened(2, INCARNATION, now) == detector.on_lost(2, "", now) == []
    assert detector.on_responses(2, now, has_more=False) == detector.on_echo(2, 1, now) == []
    assert detector.on_leaving(2, now) == []
    assert detector.begin_beat(2, now) == 0
    bench.ask()
    assert bench.peer_state is PeerState.DOWN
    assert detector.poll(now) == ([], [], [], [])


# --- heartbeats --------------------------------------------------------------------------------


def test_idle_link_gets_one_heartbeat_per_period(bench: Bench) -> None:
    bench.run(10 * S)
    assert 49 <= len(bench.beats) <= 51


def test_peer_with_outstanding_requests_gets_faster_heartbeats_until_it_responds(
    bench: Bench,
) -> None:
    bench.answers = False
    bench.ask()
    bench.run(200 * MS)
    assert 3 <= len(bench.beats) <= 5
    bench.beats.clear()
    bench.answers = True
    bench.answer()
    bench.run(2 * S)
    assert len(bench.beats) <= 11


def test_steadily_responding_peer_gets_no_extra_heartbeats(bench: Bench) -> None:
    bench.ask()
    for _ in range(1_000):
        bench.run(10 * MS)
        bench.answer(has_more=True)
    assert len(bench.beats) <= 51


# ---- recovery ------------------------------------------------------------------------------------


def accused_in_vain(bench: Bench) -> int:
    """Cause a false suspicion, and return the µs from the peer's first response until it is up."""
    bench.answers = False
    bench.ask()
    while bench.detector.state(2) is PeerState.UP:
        bench.run(10 * MS)
    bench.answers = True
    begun = bench.now
    while bench.detector.state(2) is not PeerState.UP:
        bench.run(10 * MS)
    bench.answer()
    assert bench.told[-2:] == ["PeerSuspect", "PeerResponsive"]
    return bench.now - begun


def test_first_false_suspicion_is_cleared_immediately_and_the_second_after_a_delay(
    bench: Bench,
) -> None:
    took = []
    for _ in range(2):
        took.append(accused_in_vain(bench))
        bench.run(5 * S)
    needed = [0, 500]
    assert all(0 <= one - ms * MS <= 150 * MS for one, ms in zip(took, needed, strict=True)), took


def test_flapping_peer_takes_longer_to_be_marked_up_each_time_up_to_30_seconds(
    bench: Bench,
) -> None:
    took = []
    for _ in range(9):
        bench.lose()
        bench.run(10 * MS)
        bench.open()
        opened = bench.now
        while bench.peer_state is not PeerState.UP:
            bench.run(50 * MS)
        took.append(bench.now - opened)
    needed = [0, 250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000]
    assert all(0 <= one - ms * MS <= 300 * MS for one, ms in zip(took, needed, strict=True))


def test_new_connection_is_trusted_immediately_if_the_previous_one_was_stable(bench: Bench) -> None:
    for _ in range(20):  # a brief outage every ten seconds
        bench.answers = False
        bench.run(5 * S)
        assert bench.detector.state(2) is PeerState.DOWN
        bench.answers = True
        bench.lose()
        bench.open()
        assert bench.detector.state(2) is PeerState.UP
        bench.run(4 * S)  # The rest of the five seconds went into detecting the recovery.


def test_probation_restarts_if_the_peer_stops_responding(bench: Bench) -> None:
    for _ in range(5):
        bench.lose()
        bench.open()
        bench.run(2_500 * MS)
    bench.lose()
    bench.open()  # The probation is now four seconds.
    judged = bench.detector.state
    for _ in range(10):
        bench.answers = True
        bench.run(3 * S)
        bench.answers = False
        bench.run(500 * MS)
    assert judged(2) is PeerState.DOWN
    bench.answers = True
    bench.run(5 * S)
    assert judged(2) is PeerState.UP


def start_probation(bench: Bench, *, is_other_remote: bool = False) -> None:
    """Add a healthy peer, node 3, and let node 2 flap until it is on probation."""
    bench.detector.add(3, bench.now, is_remote=is_other_remote)
    bench.detector.on_opened(3, INCARNATION, bench.now)
    for _ in range(2):
        bench.lose()
        bench.open()
    assert bench.peer_state is PeerState.DOWN


def test_probation_ends_before_the_failure_of_another_peer_is_reported(bench: Bench) -> None:
    start_probation(bench)
    changes = bench.detector.on_lost(3, "connection lost", bench.now)
    assert [(type(event), event.node) for event, _ in changes] == [(PeerUp, 2), (PeerDown, 3)]


def test_flapping_peer_has_no_probation_while_another_peer_is_down(bench: Bench) -> None:
    start_probation(bench)
    bench.lose()
    bench.detector.on_lost(3, "connection lost", bench.now)
    assert bench.peer_state is PeerState.DOWN
    bench.open()
    assert bench.detector.state(2) is PeerState.UP


def test_probation_outlasts_a_failure_in_another_region(bench: Bench) -> None:
    start_probation(bench, is_other_remote=True)
    bench.detector.on_lost(3, "connection lost", bench.now)
    bench.run(100 * MS)
    assert bench.peer_state is PeerState.DOWN


def test_failure_of_another_peer_does_not_mark_an_unresponsive_peer_up(bench: Bench) -> None:
    start_probation(bench)
    bench.answers = False
    bench.run(500 * MS)
    bench.detector.on_lost(3, "connection lost", bench.now)
    assert bench.peer_state is PeerState.DOWN


def test_stable_minute_resets_the_flapping_penalty(bench: Bench) -> None:
    for _ in range(4):
        bench.lose()
        bench.open()
        bench.run(2_500 * MS)
    bench.run(MINUTE_US)
    bench.lose()
    bench.open()
    bench.run(400 * MS)
    assert bench.peer_state is PeerState.UP


def test_minute_of_downtime_resets_the_flapping_penalty(bench: Bench) -> None:
    for _ in range(4):
        bench.lose()
        bench.open()
        bench.run(4 * S)
    bench.lose()
    bench.run(MINUTE_US)
    bench.open()
    bench.run(400 * MS)
    assert bench.peer_state is PeerState.UP


def test_restarted_peer_has_no_flapping_penalty(bench: Bench) -> None:
    for life in range(20, 40):
        bench.lose()
        bench.run(100 * MS)
        bench.open(life)
        assert bench.peer_state is PeerState.UP


def test_false_suspicion_doubles_the_suspicion_timeout(bench: Bench) -> None:
    noticed = []
    for _ in range(3):
        bench.answers = False
        bench.ask()
        requested = bench.now
        while bench.peer_state is PeerState.UP:
            bench.run(5 * MS)
        noticed.append((bench.now - requested) // MS)
        bench.answers = True
        bench.answer()
        bench.run(5 * S)
    doubled = zip(noticed, [200, 400, 800], strict=True)
    assert all(0 <= one - ms <= 100 for one, ms in doubled), noticed


# ---- local pauses --------------------------------------------------------------------------------


@pytest.mark.parametrize("away_us", [100 * MS, S, 60 * S])
def test_local_pause_does_not_make_a_peer_suspect(bench: Bench, away_us: int) -> None:
    bench.ask()
    bench.answers = False  # Frames that arrive during the pause are read after the first poll.
    bench.now = Instant(bench.now + away_us)
    bench.look()
    assert bench.changes == []
    bench.answers = True
    bench.answer()
    bench.run(5 * S)
    assert bench.changes == []


def test_consecutive_local_pauses_do_not_make_a_peer_suspect(bench: Bench) -> None:
    bench.answers = False
    bench.ask()
    for _ in range(2):
        bench.now = Instant(bench.now + 60 * S)
        bench.look()
    assert bench.changes == []


def test_frames_read_right_after_a_local_pause_do_not_delay_later_detection(
    bench: Bench,
) -> None:
    bench.now = Instant(bench.now + 60 * S)
    bench.answer()
    bench.answers = False
    back = bench.now - START
    bench.run(2 * S)
    ((at, what),) = bench.changes
    assert what == "PeerDown"
    assert at - back <= 1_300 * MS


def test_frequently_paused_node_still_detects_a_failed_peer(bench: Bench) -> None:
    bench.answers = False
    for _ in range(60):
        bench.now = Instant(bench.detector.next_poll() + 300 * MS)
        bench.look()
    assert bench.told == ["PeerDown"]


def test_busy_node_that_polls_slightly_late_detects_failure_in_time(bench: Bench) -> None:
    bench.answers = False
    begun = bench.now
    while bench.peer_state is PeerState.UP:
        bench.now = Instant(bench.detector.next_poll() + 45 * MS)
        bench.look()
    assert bench.now - begun <= 2 * S


# ---- lossy, slow and stalled links ---------------------------------------------------------------


def test_paused_peer_is_down_in_two_seconds_and_suspects_no_one_on_resuming(seed: int) -> None:
    pair = Pair(seed)
    pair.start_requests(20 * MS)
    pair.run(30 * S)
    pair.stopped.add(2)
    pair.run(2 * S)
    assert pair.event_names(1) == ["PeerUp", "PeerSuspect", "PeerDown"]
    pair.run(3 * S)
    pair.resume(2)
    pair.run(5 * S)
    assert pair.event_names(1) == ["PeerUp", "PeerSuspect", "PeerDown", "PeerUp"]
    assert pair.event_names(2) == ["PeerUp"]


@pytest.mark.parametrize("delay_ms", [100, 300])
def test_slow_but_steady_link_is_suspected_only_initially(seed: int, delay_ms: int) -> None:
    pair = Pair(seed)
    for wire in pair.wires.values():
        wire.delay_us = (delay_ms * MS // 2, delay_ms * MS // 2 + 2 * MS)
    pair.start_requests(20 * MS)
    pair.run(MINUTE_US)
    assert pair.event_names(1, since_us=10 * S) == []
    assert pair.event_names(1).count("PeerDown") == 0


def test_failure_is_detected_within_two_seconds_on_a_lossy_link(
    seed: int,
) -> None:
    pair = Pair(seed)
    for wire in pair.wires.values():
        wire.loss = 0.2
    pair.run(MINUTE_US)
    pair.stopped.add(2)
    stopped = pair.now_us
    pair.run(2 * S)
    assert pair.event_names(1, since_us=stopped) == ["PeerDown"]


def test_failure_is_detected_within_two_seconds_on_a_high_jitter_link(bench: Bench) -> None:
    bench.answers = False
    for late in range(200):
        number = bench.detector.begin_beat(2, bench.now)
        bench.run(400 * MS if late % 2 else 0)
        bench.note(bench.detector.on_echo(2, number, bench.now))
    received = bench.now - START
    assert bench.changes == []
    bench.run(2 * S)
    ((at, what),) = bench.changes
    assert what == "PeerDown"
    assert 1_750 * MS <= at - received <= 1_850 * MS


@pytest.mark.slow
def test_flapping_peer_is_marked_up_again_on_a_high_jitter_link(seed: int) -> None:
    for number in range(15):
        pair = Pair(seed + number)
        for wire in pair.wires.values():
            wire.delay_us = (MS, 300 * MS)
        pair.run(MINUTE_US)
        for _ in range(4):  # Flapping raises the probation to several seconds.
            pair.stopped.add(2)
            pair.run(3 * S)
            pair.resume(2)
            pair.run(3 * S)
        pair.run(MINUTE_US // 2)
        assert pair.detectors[1].state(2) is PeerState.UP


def test_state_changes_name_the_peer_and_the_reason(bench: Bench) -> None:
    detector, now = bench.detector, bench.now
    (leaving,) = detector.on_leaving(2, now)
    (lost,) = detector.on_lost(2, "gone", now)
    (opened,) = detector.on_opened(2, LATER_INCARNATION, now)
    assert leaving == (PeerSuspect(2), "stopping")
    assert lost == (PeerDown(2), "gone")
    assert opened == (PeerUp(2), "heard")


def test_an_outage_on_an_open_connection_counts_as_a_delay_and_a_crash_does_not():
    bench = Bench()
    bench.open()
    bench.run(S)
    bench.lose()
    bench.open(LATER_INCARNATION)
    health = bench.detector.watched[2]
    assert (health.silences, health.late_echoes) == (0, 0)
    bench.answers = False
    bench.run(2 * S)
    assert bench.peer_state is PeerState.DOWN
    bench.answers = True
    bench.run(S)
    assert (health.silences, health.late_echoes) == (1, 1)
