"""Tests for reporting the clocks of peers and deciding whether the local clock is skewed."""

from __future__ import annotations

import pytest

from kvnode.core.membership.liveness.clock_skew import (
    AGREED_TIMES_MAX,
    NEWS_MS,
    ClockSkews,
    PeerClockReport,
)
from kvnode.core.messages.events import NodeNumber, PeerClock
from tests.support.core.topologies import born_in_regions
from tests.unit.core.builders import NOW, WALL_MS, at

A, B, C = NodeNumber(2), NodeNumber(3), NodeNumber(4)
MAX_MS = 60_000


def clock(node: NodeNumber, ahead_ms: int, *agreed_ms: int) -> PeerClock:
    return PeerClock(node, WALL_MS + ahead_ms, NOW, tuple(WALL_MS + each for each in agreed_ms))


def reported(news: PeerClockReport, ahead_ms: int) -> PeerClock | None:
    return news.on_clock(WALL_MS + ahead_ms, NOW)


def skews(*up: NodeNumber, members: int = 4) -> ClockSkews:
    found = ClockSkews(NodeNumber(1), members=members, max_skew_ms=MAX_MS)
    found.begin(NOW, WALL_MS)
    for node in up:
        found.on_up(node)
    return found


def test_first_reading_of_a_peer_clock_is_reported() -> None:
    assert reported(PeerClockReport(A), -7) == clock(A, -7)


def test_drift_is_reported_once_it_exceeds_the_threshold_since_the_last_report() -> None:
    news = PeerClockReport(A)
    steps = range(0, 2 * NEWS_MS + 2, NEWS_MS // 2)
    assert [step for step in steps if reported(news, step)] == [0, NEWS_MS * 3 // 2]


@pytest.mark.parametrize("sign", [1, -1])
def test_clock_change_within_the_threshold_is_not_reported(sign: int) -> None:
    news = PeerClockReport(A)
    reported(news, 0)
    assert reported(news, sign * NEWS_MS) is None
    assert reported(news, sign * (NEWS_MS + 1)) == clock(A, sign * (NEWS_MS + 1))


def test_normal_passage_of_time_is_not_reported() -> None:
    news = PeerClockReport(A)
    reported(news, 0)
    assert news.on_clock(WALL_MS + 5_000, at(5_000_000)) is None


def test_peer_clock_is_reported_again_after_forget() -> None:
    news = PeerClockReport(A)
    reported(news, 5)
    news.forget()
    assert reported(news, 5) == clock(A, 5)


def test_node_without_peer_clock_reports_trusts_its_clock() -> None:
    assert not skews().is_off
    assert not skews(A, B).is_off


@pytest.mark.parametrize(
    ("ahead_ms", "is_off"),
    [
        ((MAX_MS,), False),
        ((MAX_MS + 1,), True),
        ((-MAX_MS - 1,), True),
        ((MAX_MS + 1, 0), False),
        ((MAX_MS + 1, -MAX_MS - 1, 0), True),
    ],
)
def test_clock_is_skewed_if_it_differs_from_most_reporting_peers(
    ahead_ms: tuple[int, ...], is_off: bool
) -> None:
    found = skews(A, B, C)
    for node, ahead in zip((A, B, C), ahead_ms, strict=False):
        found.on_clock(clock(node, ahead))
    assert found.is_off is is_off


def test_peer_clock_counts_only_while_the_peer_is_up_even_if_reported_earlier() -> None:
    found, off = skews(), []
    found.on_clock(clock(A, 2 * MAX_MS))
    for step in (lambda _: None, found.on_up, found.on_down, found.on_up):
        step(A)
        off.append(found.is_off)
    assert off == [False, True, False, False]  # A returning peer must report its clock again.


def test_local_clock_jump_is_detected_without_new_peer_reports() -> None:
    found = skews(A, B)
    for node in (A, B):
        found.on_clock(clock(node, 0))
    found.begin(at(1_000), WALL_MS + 1 + 2 * MAX_MS)
    assert found.is_off
    found.begin(at(2_000), WALL_MS + 2)
    assert not found.is_off


@pytest.mark.parametrize(
    ("members", "ahead_ms", "is_confirmed"),
    [
        (1, (), True),
        (2, (), False),
        (2, (0,), True),
        (3, (0,), True),
        (3, (MAX_MS + 1,), False),
        (5, (0,), False),
        (5, (0, 0), True),
        (5, (0, MAX_MS + 1, MAX_MS + 1), False),
    ],
)
def test_clock_is_confirmed_once_a_majority_of_members_agrees_with_it(
    members: int, ahead_ms: tuple[int, ...], is_confirmed: bool
) -> None:
    found = skews(A, B, C, members=members)
    for node, ahead in zip((A, B, C), ahead_ms, strict=False):
        found.on_clock(clock(node, ahead))
    assert found.is_confirmed() is is_confirmed


def test_down_peer_does_not_confirm_the_clock() -> None:
    found = skews(A, members=3)
    found.on_clock(clock(A, 0))
    found.on_down(A)
    assert not found.is_confirmed()


def test_a_region_confirms_its_own_clock_unless_another_region_contradicts_it():
    topology, skews = born_in_regions(eu=3, us=3), ClockSkews(1, members=6, max_skew_ms=1_000)
    skews.begin(NOW, WALL_MS)
    assert not skews.is_confirmed_in_region(born_in_regions(eu=1, us=3))
    for node, ahead_ms, is_confirmed in ((4, 0, False), (2, 0, True), (5, 9_000, False)):
        skews.on_clock(clock(node, ahead_ms))
        skews.on_up(node)
        assert skews.is_confirmed_in_region(topology) is is_confirmed


# ---- even splits --------------------------------------------------------------------------------

FAR = 2 * MAX_MS


def after(*steps, members=4):
    """Return node 1's view after the clocks of nodes 1, 2, … have been set as in each step."""
    found = skews(members=members)
    for step in steps:
        found.begin(NOW, WALL_MS + step[0])
        for node, ahead_ms in enumerate(step[1:], start=2):
            if ahead_ms is None:
                found.on_down(node)
            else:
                found.on_clock(clock(node, ahead_ms))
                found.on_up(node)
    return found


@pytest.mark.parametrize("jump", [FAR, -FAR, MAX_MS + 1])
@pytest.mark.parametrize(
    ("jumps", "wrong"),
    [
        ((0, 1), {2}),
        ((1, 0), {1}),
        ((0, 1, None), {2}),
        ((1, 0, None), {1}),
        ((0, 0, 1, 1), {3, 4}),
        ((1, 1, 0, 0), {1, 2}),
        ((0, None, 1, 1), {3, 4}),
        ((0, 0, 0, 1, 1, 1), {4, 5, 6}),
        ((1, 1, 1, None, 0, 0), {1, 2, 3}),
    ],
)
def test_without_a_majority_the_clocks_that_left_the_agreed_time_are_wrong(jumps, wrong, jump):
    start, split = [0] * len(jumps), [each and each * jump for each in jumps]
    found = after(start, split, members=len(jumps))
    assert (found.wrong, found.is_off, found.is_confirmed()) == (wrong, 1 in wrong, False)
    assert not after(start, split, start, members=len(jumps)).wrong


def test_clocks_that_leave_the_agreed_time_in_small_steps_are_wrong():
    assert after(*((0, 0, ms, ms) for ms in (0, 40_000, 80_000))).wrong == {3, 4}


def test_majority_of_the_members_outweighs_the_agreed_time():
    found = after((0, 0, 0, 0), (0, FAR, FAR, FAR))
    assert (found.wrong, found.behind_ms) == ({1}, 0)


@pytest.mark.parametrize(
    "steps",
    [
        [(0, 0, FAR, FAR)],
        [(0, 0, 0, 0), (FAR, FAR, FAR, FAR), (0, 0, FAR, FAR)],
        [(0, 0, 0, 0), (0, FAR, FAR, FAR), (0, 0, FAR, FAR)],
        [(0, 0, 0, 0), (FAR, FAR, -FAR, -FAR)],
    ],
    ids=["from the start", "all jumped", "most jumped", "apart"],
)
def test_both_sides_are_wrong_if_neither_or_both_show_an_agreed_time(steps):
    found = after(*steps)
    assert found.wrong == {1, 2, 3, 4}
    assert "cannot determine" in found.describe(1, born_in_regions(eu=2, us=2))


def test_agreed_time_follows_a_jump_of_all_clocks_and_its_correction():
    start, jumped = (0,) * 4, (FAR,) * 4
    assert after(start, jumped, (FAR, FAR, 2 * FAR, 2 * FAR)).wrong == {3, 4}
    assert after(start, jumped, start, (0, 0, FAR, FAR)).wrong == {3, 4}


def test_only_the_latest_agreed_times_are_kept():
    found = after(*((step * FAR,) * 4 for step in range(AGREED_TIMES_MAX + 1)))
    kept = [WALL_MS + step * FAR for step in range(1, AGREED_TIMES_MAX + 1)]
    assert [*found.agreed_times(NOW)] == kept


@pytest.mark.parametrize(("agreed_ms", "wrong"), [(0, {2}), (FAR, {1}), (-FAR, {1, 2})])
def test_restarted_node_learns_the_agreed_time_from_a_peer_and_passes_it_on(agreed_ms, wrong):
    found = skews(A, members=3)
    found.on_clock(clock(A, FAR, agreed_ms))
    assert (found.wrong, found.agreed_times(NOW)) == (wrong, (WALL_MS + agreed_ms,))


def test_paused_machine_whose_monotonic_clock_stood_still_does_not_trust_itself():
    found = after((0, 0, None), members=3)
    found.on_clock(clock(A, FAR, FAR))
    assert found.is_off


def test_change_of_the_agreed_times_is_reported_but_the_first_one_is_not():
    news = PeerClockReport(A)
    reported(news, 0)
    assert news.on_clock(WALL_MS, NOW, (WALL_MS,)) is None
    assert news.on_clock(WALL_MS, NOW, (WALL_MS, WALL_MS + FAR)) == clock(A, 0, 0, FAR)
    assert news.on_clock(WALL_MS, NOW, (WALL_MS,)) == clock(A, 0, 0)


@pytest.mark.parametrize(
    ("jump", "behind_ms", "words"), [(-FAR, FAR, "120.0 s behind"), (FAR, 0, "120.0 s ahead of")]
)
def test_node_knows_by_how_much_its_clock_is_wrong(jump, behind_ms, words):
    found = after((0, 0, 0, 0), (jump, jump, 0, 0))
    assert found.behind_ms == behind_ms
    assert found.describe(1, born_in_regions(eu=2, us=2)) == f"{words} n3 and n4"


def split(own_ms, *others_ms):
    """Return the view of node 1 after four clocks have agreed, and then some have jumped."""
    found = skews(A, B, C)
    for node in (A, B, C):
        found.on_clock(clock(node, 0))
    found.begin(NOW, WALL_MS + own_ms)
    for node, ahead_ms in zip((A, B, C), others_ms, strict=True):
        found.on_clock(clock(node, ahead_ms))
    return found


def test_only_a_clock_that_has_not_jumped_ahead_is_steady_in_a_split():
    far = 2 * MAX_MS
    assert split(0, 0, far, far).is_steady_in_split()
    assert not split(far, far, 0, 0).is_steady_in_split()
    assert not split(far, far, far, 2 * far).is_steady_in_split()
