"""An idle node's detector skips empty polls, and returns to its usual pace when it is needed."""

from __future__ import annotations

import pytest

from kvnode.core.membership.liveness.detector import FailureDetector
from kvnode.core.settings import Limits

MS = 1_000


@pytest.fixture
def resting():
    """A detector whose heartbeats left at 200 ms and were echoed. Node 2 is its only partner."""
    detector = FailureDetector(Limits(), 0, can_rest=lambda: True)
    for node in (2, 3):
        detector.add(node, 0)
        detector.on_opened(node, 7, 0)
    detector.follow((2, 3), {2}, 0)
    while (now := detector.next_poll()) <= 200 * MS:
        for node in detector.poll(now).beats:
            detector.on_echo(node, detector.begin_beat(node, now), now)
    assert detector.next_poll() == 400 * MS
    return detector


def test_request_ends_a_rest(resting):
    resting.on_requests(3, 260 * MS)
    assert resting.next_poll() == 300 * MS


def test_heartbeat_of_a_partner_late_in_a_rest_is_returned_at_once(resting):
    resting.on_beat_from(2, 310 * MS)
    assert resting.next_poll() == 310 * MS
    assert resting.poll(310 * MS).beats == [2]


@pytest.mark.parametrize(("node", "at_ms"), [(2, 290), (3, 310)])
def test_early_heartbeat_or_probe_does_not_end_a_rest(resting, node, at_ms):
    resting.on_beat_from(node, at_ms * MS)
    assert resting.next_poll() == 400 * MS


def test_detector_does_not_rest_soon_after_its_process_has_stalled(resting):
    for node in resting.poll(now := 900 * MS).beats:
        resting.on_echo(node, resting.begin_beat(node, now), now)
    assert resting.next_poll() == 950 * MS
