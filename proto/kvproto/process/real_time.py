"""Clocks that keep running while an application's tests freeze time.

freezegun replaces `time.monotonic` in every module, so a deadline on that clock would never come.
Neither freezegun nor time-machine changes the system clocks that are read here.
"""

from __future__ import annotations

import time
from functools import partial

monotonic = partial(time.clock_gettime, getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC))
"""Returns the seconds of the system clock behind `time.monotonic`, on macOS and on Linux."""

since_boot = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
"""Like `monotonic`, but also counts the time for which the machine was suspended."""
