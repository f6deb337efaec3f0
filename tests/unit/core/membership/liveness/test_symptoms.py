"""Which histories of a node's counters amount to an ailment."""

from __future__ import annotations

import pytest

from kvnode.core.membership.liveness.symptoms import Counters, Delays, Symptoms


class Patient:
    def __init__(self):
        self.totals = Counters(0, 0, 0, 0, 0, 0, 0, {"n2": Delays(), "n3": Delays()})
        self.symptoms = Symptoms(self.totals)

    def live(self, seconds, late="", silent="", **each_second):
        """Take samples between which the counters grow as given, and return the ailments."""
        for _ in range(seconds):
            totals, growth = self.totals, {"elapsed_s": 1, **each_second}
            self.totals = totals._replace(
                delays={
                    peer: Delays(x.late_echoes + (peer == late), x.silences + (peer == silent))
                    for peer, x in totals.delays.items()
                },
                **{name: getattr(totals, name) + more for name, more in growth.items()},
            )
            self.symptoms.sample(self.totals)
        found = {x: getattr(self.symptoms, x) for x in ("starved", "slow_disk", "behind")}
        return {name for name, x in (found | self.symptoms.slow_links).items() if x.is_lasting}


@pytest.mark.parametrize(
    ("ailment", "growth"),
    [
        ("starved", {"ran_s": 0.05, "stopped_s": 0.55}),
        ("starved", {"ran_s": 0.05, "waited_s": 0.95}),
        ("slow_disk", {"syncs": 5, "slow_syncs": 5}),
        ("behind", {"fetched_keys": 1}),
        ("n2", {"late": "n2"}),
    ],
)
def test_an_ailment_is_reported_only_while_its_symptom_lasts(ailment, growth):
    patient = Patient()
    assert not patient.live(4, **growth)
    assert patient.live(1, **growth) == {ailment}
    assert patient.live(18) == {ailment}
    assert not patient.live(1)


@pytest.mark.parametrize(
    "growth",
    [
        {},
        {"ran_s": 0.9, "stopped_s": 0.8},
        {"ran_s": 0.1, "waited_s": 0.5},
        {"syncs": 500, "slow_syncs": 2},
    ],
)
def test_an_idle_or_busy_node_has_no_ailment(growth):
    assert not Patient().live(30, **growth)


def test_a_starved_node_does_not_blame_its_disk_or_its_peers():
    assert Patient().live(9, late="n2", stopped_s=0.6, syncs=3, slow_syncs=3) == {"starved"}


def test_slow_peer_is_avoided_unless_most_peers_seem_slow():
    patient = Patient()
    patient.live(5, late="n2")
    assert patient.symptoms.slow_peers() == ["n2"]
    patient.live(4, late="n3")
    assert patient.symptoms.slow_peers() == ["n2"]
    patient.live(1, late="n3")
    assert patient.symptoms.slow_peers() == []


def test_peer_is_avoided_from_its_second_delay_on_before_that_is_an_ailment():
    patient = Patient()
    patient.live(1, late="n2")
    patient.live(3)
    assert patient.symptoms.slow_peers() == []
    assert not patient.live(1, late="n2")
    assert patient.symptoms.slow_peers() == ["n2"]
    patient.live(20)
    assert patient.symptoms.slow_peers() == []


def test_peer_is_avoided_for_a_while_after_one_outage_which_is_no_ailment():
    patient = Patient()
    assert not patient.live(1, late="n2", silent="n2")
    assert not patient.live(1, late="n2")
    assert not patient.live(17)
    assert patient.symptoms.slow_peers() == ["n2"]
    patient.live(2)
    assert patient.symptoms.slow_peers() == []


@pytest.mark.parametrize(("needed", "long_stalls"), [(3, 0), (2, 1)])
def test_repeated_stalls_are_reported_until_a_minute_after_the_last(needed, long_stalls):
    patient = Patient()
    for _ in range(needed):
        assert not patient.symptoms.stalls
        patient.live(3)
        patient.live(1, stalls=1, long_stalls=long_stalls)
    assert patient.symptoms.stalls == needed
    patient.live(59)
    assert patient.symptoms.stalls == 1
    patient.live(1)
    assert not patient.symptoms.stalls


@pytest.mark.parametrize(
    ("ahead_ms", "rivals"),
    [
        ({"n2": 40_000, "n3": 40_000}, {"n2", "n3"}),
        ({"n2": 0, "n3": -4_000, "n4": -4_000}, {"n3", "n4"}),
        ({"n2": 40_000, "n3": 0}, set()),
        ({"n2": 40_000, "n3": -40_000}, set()),
        ({"n2": 2_000, "n3": 2_000}, set()),
        ({}, set()),
    ],
)
def test_a_clock_is_named_while_it_differs_from_most_peers(ahead_ms, rivals):
    symptoms = Patient().symptoms
    for _ in range(5):
        assert not symptoms.clock_ahead_ms
        symptoms.compare_clocks(ahead_ms)
    assert symptoms.clock_ahead_ms.keys() == rivals
    symptoms.compare_clocks(dict.fromkeys(ahead_ms, 0))
    assert not symptoms.clock_ahead_ms
