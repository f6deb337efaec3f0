"""A fake of `time.monotonic`."""

from __future__ import annotations


class FakeClock:
    """A clock in seconds that advances only when the test sets `now`."""

    def __init__(self, now: float = 0.0) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now
