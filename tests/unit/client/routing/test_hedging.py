"""Tests of the hedging delay, and of when hedging is off."""

from __future__ import annotations

import pytest

from kvclient._routing.hedging import SAMPLES, SAMPLES_LEAST, TIMES_TAIL, Hedging
from kvclient.bounds import Bounds


def warm(seconds: float, **bounds: float) -> Hedging:
    hedging = Hedging(Bounds(**bounds))  # type: ignore[arg-type]
    for _ in range(SAMPLES_LEAST):
        hedging.samples.append(seconds)
    return hedging


def test_hedging_starts_only_after_enough_samples() -> None:
    hedging = Hedging(Bounds())
    for _ in range(SAMPLES_LEAST - 1):
        hedging.samples.append(0.001)
    assert hedging.after_s(0.0) is None
    hedging.samples.append(0.001)
    assert hedging.after_s(0.0) is not None


def test_tail_latency_is_the_95th_percentile() -> None:
    hedging = Hedging(Bounds(hedge_least_ms=1.0))
    for number in range(100):
        hedging.samples.append(number / 1000)
    assert hedging.after_s(0.0) == pytest.approx(TIMES_TAIL * 0.095)


def test_tail_latency_uses_only_recent_samples() -> None:
    hedging = Hedging(Bounds(hedge_least_ms=1.0))
    for _ in range(SAMPLES):
        hedging.samples.append(0.5)
    for _ in range(SAMPLES):
        hedging.samples.append(0.001)
    assert hedging.after_s(0.0) == pytest.approx(TIMES_TAIL * 0.001)


def test_hedging_delay_is_twice_the_tail_with_a_minimum() -> None:
    assert warm(0.1).after_s(0.0) == pytest.approx(TIMES_TAIL * 0.1)
    assert warm(0.001, hedge_least_ms=20.0).after_s(0.0) == pytest.approx(0.02)


def test_hedging_is_suspended_after_an_overload() -> None:
    hedging = warm(0.001, hedge_rest_ms=1_000.0)
    hedging.suspend(10.0)
    assert hedging.after_s(10.9) is None
    assert hedging.after_s(11.0) is not None
