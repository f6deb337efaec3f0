"""The real wall clock. tests/contract/test_clock_contract.py has what all clocks share."""

from __future__ import annotations

import time

from kvnode.runtime.clock import wall_ms


def test_the_wall_clock_is_the_systems() -> None:
    before = time.time_ns() // 1_000_000
    assert before <= wall_ms() <= time.time_ns() // 1_000_000
