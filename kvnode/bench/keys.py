"""Key distributions: uniform, Zipfian, and skewed towards the latest inserts.

Each distribution returns key numbers from 0 to `count` - 1, and is deterministic for a given random
generator.

The algorithms and constants are those of ZipfianGenerator and ScrambledZipfianGenerator in YCSB
(Cooper et al., SoCC 2010), after Gray et al., "Quickly generating billion-record synthetic
databases" (SIGMOD 1994). Unlike in YCSB, the distribution does not grow with inserts: it covers the
keys that were loaded.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Literal, TypeAlias, get_args

Distribution: TypeAlias = Literal["uniform", "zipfian", "latest"]
DISTRIBUTIONS: tuple[Distribution, ...] = get_args(Distribution)
Draw: TypeAlias = Callable[[], int]

THETA = 0.99
"""The exponent of YCSB's Zipfian distribution. With it, the most popular of a million keys gets 7%
of all operations.
"""
SCRAMBLED_ITEMS = 10_000_000_000
"""The number of popularity ranks in the scrambled Zipfian distribution. A rank is drawn, and then
hashed to a key.

Hashing keeps popular keys apart, and makes their popularity nearly independent of the number of
keys.
"""

_FNV_OFFSET = 0xCBF29CE484222325
_FNV_PRIME = 1099511628211
_MASK = (1 << 64) - 1
_OCTETS = 8
_PRIMES = tuple(pow(_FNV_PRIME, power, 1 << 64) for power in range(_OCTETS + 1))
_ZETA_EXACT = 1000
_POPULAR = 4096
"""The number of most popular Zipfian ranks whose hashes are precomputed. These ranks make up a
third of all draws.
"""


def uniform(count: int, rng: Random) -> Draw:
    """Return a function that draws every key number with equal probability."""
    next_random = rng.random
    return lambda: int(next_random() * count)


def zipfian(count: int, rng: Random) -> Draw:
    """Return a function that draws i with a probability proportional to 1 / (i + 1) ** THETA."""
    zeta_n = zeta(count)
    alpha = 1.0 / (1.0 - THETA)
    eta = (1.0 - (2.0 / count) ** (1.0 - THETA)) / (1.0 - zeta(2) / zeta_n) if count > 2 else 0.0
    second = 1.0 + 0.5**THETA
    next_random = rng.random

    def draw() -> int:
        share = next_random()
        scaled = share * zeta_n
        if scaled < 1.0:
            return 0
        if scaled < second:
            return min(1, count - 1)
        return min(count - 1, int(count * (eta * share - eta + 1.0) ** alpha))

    return draw


def scrambled(count: int, rng: Random) -> Draw:
    """Return YCSB's `zipfian` distribution: Zipfian ranks that are hashed to key numbers."""
    rank = zipfian(SCRAMBLED_ITEMS, rng)
    popular = [fnv64(number) % count for number in range(_POPULAR)]

    def draw() -> int:
        drawn = rank()
        return popular[drawn] if drawn < _POPULAR else fnv64(drawn) % count

    return draw


def zeta(count: int) -> float:
    """Return the sum of 1 / i ** THETA for i from 1 to `count`, to 12 digits.

    The first thousand terms are added up, and the rest is approximated with the Euler-Maclaurin
    formula.
    """
    head = min(count, _ZETA_EXACT)
    total = sum(i**-THETA for i in range(1, head + 1))
    if count == head:
        return float(total)
    area = (count ** (1.0 - THETA) - head ** (1.0 - THETA)) / (1.0 - THETA)
    ends = (count**-THETA - head**-THETA) / 2.0
    slopes = THETA * (head ** (-THETA - 1.0) - count ** (-THETA - 1.0)) / 12.0
    return float(total + area + ends + slopes)


def fnv64(number: int) -> int:
    """Return YCSB's hash of a non-negative number: the absolute value of its signed 64-bit FNV."""
    hashed = _FNV_OFFSET
    left = _OCTETS
    while number:
        hashed = (hashed ^ (number & 0xFF)) * _FNV_PRIME & _MASK
        number >>= 8
        left -= 1
    # The remaining bytes are zero, and each zero byte only multiplies the hash by the prime.
    hashed = hashed * _PRIMES[left] & _MASK
    return hashed if hashed < 1 << 63 else (1 << 64) - hashed
