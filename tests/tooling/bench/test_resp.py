"""The table of the Redis protocol's benchmark."""

from __future__ import annotations

import pytest

from bench import resp

pytestmark = pytest.mark.slow


def test_ratio_is_the_median_of_the_rounds_ratios() -> None:
    rates = {"kvclient": [100, 1_000, 400], "resp": [90, 500, 800], "redis": [5_000] * 3}
    row = {"command": "GET", "connections": 50, "pipeline": 16, **rates}
    _, line = resp.table(resp.document(machine={}, settings={}, rows=[row]))
    assert line == ["GET", "50", "16", "400", "500", "0.90x", "5,000"]
