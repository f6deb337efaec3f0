"""Tests of scaling test sizes and time bounds between CI and the soak."""

from __future__ import annotations

import pytest

from tests.support.scale import SHARE, VARIABLE, lasting, scaled, soak_bound

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("setting", "times"), [(None, 2), ("", 2), ("0", 2), ("1", 9)])
def test_full_size_is_used_only_when_the_soak_variable_is_set(
    monkeypatch: pytest.MonkeyPatch, setting: str | None, times: int
) -> None:
    monkeypatch.delenv(VARIABLE, raising=False)
    if setting is not None:
        monkeypatch.setenv(VARIABLE, setting)
    assert scaled(2, soak=9) == times


@pytest.mark.parametrize(
    ("setting", "share", "seconds"),
    [("0", "1", 6), ("0", "0.1", 6), ("1", "1", 600), ("1", "0.3", 180), ("1", "0.001", 6)],
)
def test_share_shortens_a_soak_but_not_below_the_ci_duration(
    monkeypatch: pytest.MonkeyPatch, setting: str, share: str, seconds: int
) -> None:
    monkeypatch.setenv(VARIABLE, setting)
    monkeypatch.setenv(SHARE, share)
    assert lasting(6, soak_s=600) == seconds


@pytest.mark.parametrize(("measured", "error"), [(0.5, "0.5 is below 1"), (3, "3 is above 2")])
def test_a_time_bound_is_enforced_only_in_a_soak(
    monkeypatch: pytest.MonkeyPatch, measured: float, error: str
) -> None:
    monkeypatch.setenv(VARIABLE, "0")
    soak_bound("seconds", measured, at_least=1, at_most=2)
    monkeypatch.setenv(VARIABLE, "1")
    soak_bound("seconds", 1.5, at_least=1, at_most=2)
    with pytest.raises(AssertionError, match=f"seconds: {error}"):
        soak_bound("seconds", measured, at_least=1, at_most=2)
