"""A latency histogram with fixed relative precision and unlimited range.

The bucket layout is that of Gil Tene's HdrHistogram. The PyPI package is not used, because it would
add pbr and setuptools to every node's environment. There is no correction for coordinated omission,
because fixed-rate runs already measure from the scheduled start.

Invariants:
- A quantile is never below the exact value, and at most 0.1% above it.
- Merging two histograms equals recording all their values in one.
- A histogram survives a round trip through JSON.
- Memory depends on the range of the values, not on their number.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping

_EXACT_BITS = 11
_EXACT = 1 << _EXACT_BITS
_HALF = _EXACT >> 1
"""Each value below _EXACT has its own bucket. Above that, each power of two has _HALF buckets."""


def bucket_of(value: int) -> int:
    """Return the bucket of a non-negative value."""
    shift = max(0, value.bit_length() - _EXACT_BITS)
    return shift * _HALF + (value >> shift)


def highest_in(bucket: int) -> int:
    """Return the greatest value of a bucket."""
    shift = max(0, bucket // _HALF - 1)
    return ((bucket - shift * _HALF + 1) << shift) - 1


class Histogram:
    """Counts non-negative integers by bucket. The caller chooses the unit."""

    __slots__ = ("_counts",)

    def __init__(self, values: Iterable[int] = ()) -> None:
        self._counts: Counter[int] = Counter(map(bucket_of, values))

    @property
    def total(self) -> int:
        """The number of recorded values."""
        return self._counts.total()

    @property
    def highest(self) -> int:
        """The largest recorded value, rounded up by at most 0.1%, or 0 if there is none."""
        return highest_in(max(self._counts)) if self._counts else 0

    @property
    def mean(self) -> float:
        """The mean of the recorded values, rounded up by at most 0.1%, or 0 if there are none."""
        weighed = sum(highest_in(bucket) * count for bucket, count in self._counts.items())
        return weighed / max(1, self.total)

    def record(self, value: int) -> None:
        """Record a value. This runs for every operation and takes about 0.3 µs."""
        shift = value.bit_length() - _EXACT_BITS
        bucket = shift * _HALF + (value >> shift) if shift > 0 else value
        self._counts[bucket] += 1

    def merge(self, other: Histogram) -> None:
        """Add the values of another histogram to this one."""
        self._counts.update(other._counts)

    def quantile(self, share: float) -> int:
        """Return a quantile (0.99 for p99), rounded up by at most 0.1%. This sorts the buckets.

        Raises:
            ValueError: The histogram is empty, or `share` is greater than 1.
        """
        if not self._counts:
            raise ValueError("an empty histogram has no quantiles")
        wanted = max(1, math.ceil(share * self.total))
        seen = 0
        for bucket in sorted(self._counts):
            seen += self._counts[bucket]
            if seen >= wanted:
                return highest_in(bucket)
        raise ValueError(f"a quantile must be at most 1, not {share}")

    def to_json(self) -> dict[str, int]:
        """Return the counts, by bucket in ascending order."""
        return {str(bucket): self._counts[bucket] for bucket in sorted(self._counts)}

    @classmethod
    def from_json(cls, counts: Mapping[str, int]) -> Histogram:
        """Rebuild a histogram from the result of `to_json`."""
        made = cls()
        made._counts.update({int(bucket): count for bucket, count in counts.items()})
        return made

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Histogram) and self._counts == other._counts

    __hash__ = None  # type: ignore[assignment]  # A histogram is mutable.
