"""Tests for reporting the clocks of peers and deciding whether the local clock is skewed."""

from __future__ import annotations

import pytest

from kvnode.core.liveness.clock_skew import NEWS_MS, ClockSkews, PeerClockReport
from kvnode.core.messages import NodeNumber, PeerClock
from tests.support.core.topologies import born_in_regions
from tests.unit.core.builders import NOW, WALL_MS, at

A, B, C = NodeNumber(2), NodeNumber(3), NodeNumber(4)
MAX_MS = 60_000


def clock(node: NodeNumber, ahead_ms: int) -> PeerClock:
    return PeerClock(node, WALL_MS + ahead_ms, NOW)


def told(news: PeerClockReport, ahead_ms: int) -> PeerClock | None:
    return news.on_clock(WALL_MS + ahead_ms, NOW)


def skews(*up: NodeNumber) -> ClockSkews:
    found = ClockSkews(max_skew_ms=MAX_MS)
    found.begin(NOW, WALL_MS)
    for node in up:
        found.on_up(node)
    return found


def test_first_reading_of_a_peer_clock_is_reported() -> None:
    assert told(PeerClockReport(A), -7) == clock(A, -7)


def test_drift_is_reported_once_it_exceeds_the_threshold_since_the_last_report() -> None:
    news = PeerClockReport(A)
    steps = range(0, 2 * NEWS_MS + 2, NEWS_MS // 2)
    assert [step for step in steps if told(news, step)] == [0, NEWS_MS * 3 // 2]


@pytest.mark.parametrize("sign", [1, -1])
def test_clock_change_within_the_threshold_is_not_reported(sign: int) -> None:
    news = PeerClockReport(A)
    told(news, 0)
    assert told(news, sign * NEWS_MS) is None
    assert told(news, sign * (NEWS_MS + 1)) == clock(A, sign * (NEWS_MS + 1))


def test_normal_passage_of_time_is_not_reported() -> None:
    news = PeerClockReport(A)
    told(news, 0)
    assert news.on_clock(WALL_MS + 5_000, at(5_000_000)) is None


def test_peer_clock_is_reported_again_after_forget() -> None:
    news = PeerClockReport(A)
    told(news, 5)
    news.forget()
    assert told(news, 5) == clock(A, 5)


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
    found = skews(A, B, C)
    for node, ahead in zip((A, B, C), ahead_ms, strict=False):
        found.on_clock(clock(node, ahead))
    assert found.is_confirmed(members) is is_confirmed


def test_down_peer_does_not_confirm_the_clock() -> None:
    found = skews(A)
    found.on_clock(clock(A, 0))
    found.on_down(A)
    assert not found.is_confirmed(3)


def test_a_region_confirms_its_own_clock_unless_another_region_contradicts_it():
    topology, skews = born_in_regions(eu=3, us=3), ClockSkews(max_skew_ms=1_000)
    skews.begin(NOW, WALL_MS)
    assert not skews.is_confirmed_in_region(born_in_regions(eu=1, us=3), 1)
    for node, ahead_ms, is_confirmed in ((4, 0, False), (2, 0, True), (5, 9_000, False)):
        skews.on_clock(clock(node, ahead_ms))
        skews.on_up(node)
        assert skews.is_confirmed_in_region(topology, 1) is is_confirmed
