"""Scales tests: a small size for CI, and the full size for a soak.

`KVNODE_SOAK=1`, which `python -m tests.soak` sets, selects the full size. It changes how hard a
test tries, but not the property that it checks. `KVNODE_SOAK_SHARE` (the soak's `--share`) shortens
the long tests, for a machine that is available for less time.
"""

from __future__ import annotations

import math
import os

VARIABLE = "KVNODE_SOAK"
SHARE = "KVNODE_SOAK_SHARE"


def is_soak() -> bool:
    """Return whether tests run at their full size."""
    return os.environ.get(VARIABLE, "") not in ("", "0")


def scaled(ci: int, *, soak: int) -> int:
    """Return `soak` in a soak, and `ci` otherwise."""
    assert ci <= soak
    return soak if is_soak() else ci


def lasting(ci_s: int, *, soak_s: int) -> int:
    """Return a duration in seconds like `scaled`, shortened by the soak's share if one is set."""
    full_s = scaled(ci_s, soak=soak_s)
    return max(ci_s, round(full_s * float(os.environ.get(SHARE, "1"))))


def soak_bound(
    what: str, measured: float, *, at_least: float = -math.inf, at_most: float = math.inf
) -> None:
    """Assert a bound that depends on the speed of the machine, but only in a soak.

    Use it for every latency, duration and rate. CI may run on a busy machine, where such a bound
    would fail by chance; the soak expects an idle one. A test that calls this must belong to a job
    in tests/soak/__main__.py.

    Args:
        what: the measured quantity and its unit, for the failure message.
        measured: its value.
        at_least: the lowest acceptable value.
        at_most: the highest acceptable value.
    """
    if is_soak():
        assert measured >= at_least, f"{what}: {measured:g} is below {at_least:g}"
        assert measured <= at_most, f"{what}: {measured:g} is above {at_most:g}"
