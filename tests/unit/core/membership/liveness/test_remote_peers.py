"""Failure detection on the link between two regions."""

from __future__ import annotations

import pytest

from tests.support.core.heartbeats import MINUTE_US, Pair


def distant_pair(request_every_us):
    pair = Pair(1, is_remote=True)
    for wire in pair.wires.values():
        wire.delay_us = (150_000, 190_000)
    pair.start_requests(request_every_us)
    pair.run(MINUTE_US)
    return pair


@pytest.mark.parametrize("request_every_us", [50_000, 3_000_000])
def test_a_round_trip_of_300_ms_is_measured_and_raises_no_suspicion(request_every_us):
    pair = distant_pair(request_every_us)
    assert pair.event_names(1) == pair.event_names(2) == ["PeerUp"]
    assert 300_000 <= pair.detectors[1].round_trip_us(2) <= 380_000


def test_a_link_that_is_cut_one_way_goes_down_once_on_both_sides_and_returns_once():
    pair = distant_pair(100_000)
    pair.wires[1].loss = 1.0
    pair.run(4_000_000)
    assert pair.event_names(1) == pair.event_names(2) == ["PeerUp", "PeerSuspect"]
    pair.run(MINUTE_US)
    pair.wires[1].loss = 0.0
    pair.run(MINUTE_US)
    for one in (1, 2):
        assert pair.event_names(one) == ["PeerUp", "PeerSuspect", "PeerDown", "PeerUp"]
