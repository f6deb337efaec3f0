"""Properties of kvnode.core.membership.liveness.detector: state changes are rare and always have a
cause.
"""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.membership.liveness.detector import FailureDetector
from kvnode.core.membership.liveness.peer import PeerState
from kvnode.core.messages.events import Instant
from kvnode.core.settings import Limits
from tests.support.core.heartbeats import MINUTE_US, Pair
from tests.support.scale import scaled
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

MOST = 3
S = 1_000_000


@pytest.mark.parametrize("request_every_us", [None, 50_000, 300_000], ids=["idle", "busy", "calm"])
@pytest.mark.parametrize(
    "both_ways", long_except([False, True], True), ids=["one way", "both ways"]
)
def test_peer_state_changes_at_most_three_times_a_minute_with_20_percent_frame_loss(
    rng: random.Random, request_every_us: int | None, both_ways: bool
) -> None:
    for _ in range(scaled(3, soak=100)):
        seed = rng.getrandbits(32)
        pair = Pair(seed)
        pair.wires[1].loss = 0.2
        pair.wires[2].loss = 0.2 if both_ways else 0.0
        if request_every_us is not None:
            pair.start_requests(request_every_us)
        pair.run(3 * MINUTE_US)
        for one in (1, 2):
            most = pair.most_in_a_minute(one, since_us=2 * S)
            assert most <= MOST, f"seed {seed}: {pair.changes[one]}"
            assert "PeerDown" not in pair.event_names(one), f"seed {seed}"


@pytest.mark.parametrize("request_every_us", [None, 20_000], ids=["idle", "busy"])
def test_a_link_that_is_cut_one_way_goes_down_once_on_both_sides_and_stays_down(
    rng: random.Random, request_every_us: int | None
) -> None:
    for _ in range(scaled(5, soak=100)):
        pair = Pair(rng.getrandbits(32))
        if request_every_us is not None:
            pair.start_requests(request_every_us)
        pair.run(rng.randint(2 * S, 20 * S))
        cut = pair.now_us
        pair.wires[1].loss = 1.0
        pair.run(3 * MINUTE_US)
        for one in (1, 2):
            events = pair.event_names(one, since_us=cut)
            assert [what for what in events if what != "PeerSuspect"] == ["PeerDown"]
            assert pair.changes[one][-1][0] - cut <= 2 * S
        pair.wires[1].loss = 0.0
        pair.run(5 * S)
        assert [pair.event_names(one)[-1] for one in (1, 2)] == ["PeerUp", "PeerUp"]


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("wait"), st.integers(0, 90_000_000)),
        st.tuples(st.just("look"), st.integers(0, 60)),
        st.tuples(st.just("open"), st.integers(1, 3)),
        st.tuples(st.sampled_from(["lose", "ask", "answer", "owe", "beat", "leave"]), st.just(0)),
        st.tuples(st.just("echo"), st.integers(0, 5)),
    ),
    max_size=80,
)


def take(detector: FailureDetector, step: str, number: int, now: Instant) -> list[str]:
    """Apply one event, and return the names of the resulting state changes."""
    match step:
        case "look":
            changes = detector.poll(now).changes
        case "open":
            changes = detector.on_opened(2, number, now)
        case "lose":
            changes = detector.on_lost(2, "lost", now)
        case "answer" | "owe":
            changes = detector.on_responses(2, now, has_more=step == "owe")
        case "leave":
            changes = detector.on_leaving(2, now)
        case "echo":
            changes = detector.on_echo(2, number, now)
        case "ask":
            changes = []
            detector.on_requests(2, now)
        case _:
            changes = []
            detector.begin_beat(2, now)
    return [type(change.event).__name__ for change in changes]


NEXT = {
    PeerState.DOWN: {"PeerUp": PeerState.UP},
    PeerState.SILENT: {"PeerResponsive": PeerState.UP, "PeerDown": PeerState.DOWN},
    PeerState.UP: {"PeerSuspect": PeerState.SILENT, "PeerDown": PeerState.DOWN},
}


@given(STEPS)
def test_events_are_valid_transitions_that_match_the_peer_state(
    steps: list[tuple[str, int]],
) -> None:
    now = Instant(1)
    detector, state = FailureDetector(Limits(), now), PeerState.DOWN
    detector.add(2, now)
    for step, number in steps:
        if step == "wait":
            now = Instant(now + number)
            continue
        times = number if step == "look" else 1
        for _ in range(times):
            if step == "look":
                now = max(now, detector.next_poll())
            for what in take(detector, step, number, now):
                state = NEXT[state][what]
            detector.check()
            assert detector.state(2) is state
            assert detector.next_poll() <= now + 1_000 * Limits().heartbeat_ms


@given(STEPS)
def test_two_late_polls_never_make_a_peer_suspect(
    steps: list[tuple[str, int]],
) -> None:
    """A late poll counts for no more than a punctual one, so elapsed time alone suspects no peer.

    Four late polls can (see test_frequently_paused_node_still_detects_a_failed_peer).
    """
    now = Instant(1)
    detector = FailureDetector(Limits(), now)
    detector.add(2, now)
    detector.on_opened(2, 1, now)
    late_polls = 2
    for step, number in steps:
        if step == "look":
            continue
        if step == "wait":
            now = Instant(now + number)
            if number > 200_000 and late_polls:
                late_polls -= 1
                assert take(detector, "look", 0, now) == []
        elif step in ("ask", "answer", "owe", "beat", "echo"):
            assert "PeerDown" not in take(detector, step, number, now)
