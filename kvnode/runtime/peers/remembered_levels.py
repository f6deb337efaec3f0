"""Stores the feature levels of peers, so that a restarted node knows those of peers that are down.

A level is stored with the incarnation that announced it, and is valid only while that is the peer's
newest known incarnation.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping

from kvnode.core.ring.features import CURRENT_LEVEL, OLDEST_LEVEL, FeatureLevel

LEVELS = b"peer-levels"
"""The key of the stored levels in Family.META."""
_ENTRY = struct.Struct("<QB")


def encode_levels(levels: Mapping[int, FeatureLevel]) -> bytes:
    """Encode feature levels, which are given by incarnation."""
    return b"".join(_ENTRY.pack(*entry) for entry in levels.items())


def decode_levels(data: bytes) -> dict[int, FeatureLevel]:
    """Return the feature levels by incarnation. The level of a newer release counts as this one.

    Stores of earlier releases have levels below `OLDEST_LEVEL`. Those are left out, because such a
    peer must be upgraded before it can connect.
    """
    return {
        incarnation: FeatureLevel(min(level, CURRENT_LEVEL))
        for incarnation, level in _ENTRY.iter_unpack(data)
        if level >= OLDEST_LEVEL
    }
