"""Tests of the description and lookup of stores under test."""

from __future__ import annotations

import pytest

from bench.target import Target

pytestmark = pytest.mark.slow


def test_first_process_is_killed_unless_the_store_names_a_victim() -> None:
    made = Target(name="x", where="", pids={"n1": 11, "n2": 12})
    assert made.victims() == [11]
    led = Target(name="x", where="", pids={"n1": 11, "n2": 12}, victim=lambda: [12])
    assert led.victims() == [12]
