"""Tests for the delay before a read is hedged, and for the hedging budget."""

from __future__ import annotations

import itertools
import random

import pytest

from kvnode.core.requests.quorum.hedging import Hedging
from kvnode.core.settings import Limits

LIMITS = Limits()
MOST_US = 1_000 * LIMITS.widen_after_ms


def hedging_of(**latencies_us: list[int]) -> Hedging:
    hedging = Hedging(LIMITS)
    for node, answers in latencies_us.items():
        for answer in answers:
            hedging.note(int(node[1:]), answer)
    return hedging


def test_replicas_without_latency_samples_get_the_maximum_hedge_delay() -> None:
    assert Hedging(LIMITS).hedge_delay_us([2, 3]) == MOST_US
    assert hedging_of(n2=[20_000]).hedge_delay_us([2, 3, 4]) == MOST_US


def test_hedge_delay_is_the_usual_latency_of_the_median_replica() -> None:
    hedging = hedging_of(n2=[7_000] * 9, n3=[30_000] * 9, n4=[60_000] * 9)
    assert hedging.hedge_delay_us([2]) == pytest.approx(7_000, rel=0.1)
    assert hedging.hedge_delay_us([2, 4]) == pytest.approx(7_000, rel=0.1)
    for owners in itertools.permutations([2, 3, 4]):
        assert hedging.hedge_delay_us(owners) == pytest.approx(30_000, rel=0.1)


def test_hedge_delay_has_a_minimum_and_a_maximum() -> None:
    assert hedging_of(n2=[100]).hedge_delay_us([2]) == 5_000
    assert hedging_of(n2=[9 * MOST_US]).hedge_delay_us([2]) == MOST_US


def test_usual_latency_is_between_the_95th_and_99th_percentile(rng: random.Random) -> None:
    hedging, kept = hedging_of(n2=[10_000]), 0
    for _ in range(5_000):
        answer, usual = rng.randint(10_000, 20_000), hedging.usual_us(2)
        assert usual is not None
        assert usual <= 23_000
        kept += answer <= usual
        hedging.note(2, answer)
    assert 0.95 <= kept / 5_000 <= 0.99


def test_rare_outliers_do_not_inflate_the_hedge_delay(rng: random.Random) -> None:
    answers = [90_000 if rng.random() < 0.01 else 8_000 for _ in range(5_000)]
    assert hedging_of(n2=answers).hedge_delay_us([2]) <= 16_000


def test_hedge_delay_adapts_quickly_when_a_replica_slows_down() -> None:
    hedging = hedging_of(n2=[6_000] * 1_000)
    for _ in range(60):
        hedging.note(2, 60_000)
    assert hedging.hedge_delay_us([2]) >= 50_000


def test_forget_discards_a_replicas_latency() -> None:
    hedging = hedging_of(n2=[7_000])
    hedging.forget(2)
    hedging.forget(3)
    assert hedging.usual_us(2) is None


def test_new_budget_allows_one_hedge_and_then_the_configured_share_of_reads() -> None:
    hedging = Hedging(LIMITS)
    assert [hedging.spend(), hedging.spend()] == [True, False]
    paid = 0
    for _ in range(1_000):
        hedging.earn()
        paid += hedging.spend()
    assert 48 <= paid <= 50


def test_accumulated_hedge_budget_is_bounded() -> None:
    hedging = Hedging(LIMITS)
    for _ in range(100_000):
        hedging.earn()
    assert sum(hedging.spend() for _ in range(1_000)) == 64


def test_zero_hedge_share_disables_hedging() -> None:
    hedging = Hedging(Limits(hedge_share=0.0))
    for _ in range(1_000):
        hedging.earn()
    assert not hedging.spend()
