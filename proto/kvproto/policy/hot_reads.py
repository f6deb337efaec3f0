"""Spreads the reads of a hot key over its replicas.

Reads normally prefer a key's first replicas, whose caches then hold its record. Clients and
coordinators count their reads of each key, and let the replicas of a hot key take turns. The
callers count inline, because a function call would add to the cost of every read.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeVar

T = TypeVar("T")

HOT_READS: Final = 128
"""A key is hot from this many reads on."""
COUNTED_KEYS_MAX: Final = 4_096
"""The counts start again after reads of this many different keys."""
_READS_PER_TURN = 16
_GOLDEN_RATIO = 0.6180339887
"""Its multiples have no period, so bursts of a fixed size do not all begin at the same replica."""


def in_turn(replicas: Sequence[T], reads: int) -> tuple[T, ...]:
    """Return the replicas of a hot key, rotated for the read with this number."""
    first = int(reads // _READS_PER_TURN * _GOLDEN_RATIO % 1 * len(replicas))
    return (*replicas[first:], *replicas[:first])
