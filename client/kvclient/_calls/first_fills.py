"""Stores a value in a key that a read has found absent, without Paxos.

The write is a fill (kvproto.formats.fills) whose floor depends only on what the read has found, so
that rivals have the same floor. Fills go to their key's first replica in the client's region, which
accepts only the first of them. That is no consensus: through different coordinators several can
succeed, and the replicas then keep one of them.
"""

from __future__ import annotations

import os
from typing import Protocol

from kvclient._base.ttl import Lifetime
from kvclient._calls import responses
from kvclient._routing.kinds import FILL
from kvclient._routing.operation import Operation
from kvproto.formats.fills import fill_id, floor_of
from kvproto.formats.reasons import Reason
from kvproto.formats.timestamps import LOGICAL_BITS, ms_of_hlc


class Clock(Protocol):
    """The part of a connection that knows the cluster's time."""

    @property
    def max_skew_ms(self) -> int:
        """The cluster's `max_skew_ms`."""

    def wall_ms(self) -> int:
        """Return the time in milliseconds since 1970."""


def fill_after(earlier: Operation, value: bytes, ttl_ms: Lifetime, clock: Clock) -> Operation:
    """Return a fill that replaces only what a read has found, or an earlier fill has stored."""
    now_ms = clock.wall_ms()
    is_mistimed = ms_of_hlc(earlier.timestamp) >= now_ms + clock.max_skew_ms
    stamp = 0 if is_mistimed else earlier.timestamp
    floor = floor_of(earlier.write_id)
    fill = Operation(
        earlier.keyspace, earlier.key, FILL, value=value, context=earlier.seen, ttl_ms=ttl_ms
    )
    fill.write_id = fill_id(stamp if floor is None else floor, os.urandom)
    fill.timestamp = max(now_ms << LOGICAL_BITS, stamp + 1)
    return fill


def is_stored(fill: Operation) -> bool:
    """Return False if another write has preceded a finished fill. Raise any other error."""
    if fill.error is not None and fill.error.reason is Reason.FILL_INVALIDATED:
        return False
    responses.require_answer(fill)
    return True
