"""Sets of keys, as sorted and disjoint ranges."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import TypeAlias

Span: TypeAlias = tuple[bytes, bytes]
"""The keys in [start, end)."""
Spans: TypeAlias = tuple[Span, ...]

END = b"\xff" * 9
"""Sorts after every storage key, because a keyspace's name follows the eight bytes of the token."""
EVERYTHING: Spans = ((b"", END),)


def single(key: bytes) -> Span:
    """Return the range of one key."""
    return key, key + b"\x00"


def union(*sets: Iterable[Span]) -> Spans:
    """Return the keys that are in any of the ranges."""
    joined: list[Span] = []
    for start, end in sorted(chain(*sets)):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(end, joined[-1][1])
        elif start < end:
            joined.append((start, end))
    return tuple(joined)


def intersection(ours: Iterable[Span], theirs: Spans) -> Spans:
    """Return the keys that are in both sets."""
    return union((max(a, c), min(b, d)) for a, b in ours for c, d in theirs if a < d and c < b)


def coarsened(spans: Spans, most: int) -> Spans:
    """Return a superset that has at most `most` ranges."""
    step = max(1, -(-len(spans) // most))
    groups = (spans[at : at + step] for at in range(0, len(spans), step))
    return tuple((group[0][0], group[-1][1]) for group in groups)
