"""Makes a client's TTL count from this node's time.

A client computes the expiry itself, so that all attempts of a write store the same one. Its
estimate of the nodes' time is outdated after their clocks have stepped, or its machine was paused.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages.events import ClientWrite
from kvnode.runtime.clients.columns import columns_of
from kvproto import kv_pb2
from kvproto.formats.expiry import NEVER

_LEAST_MS, _MOST_MS = 100, 1_000
"""A difference of half the TTL, within these bounds, counts as the request's time in transit."""


def correct_expiries(writes: Sequence[ClientWrite], columns: kv_pb2.Puts, wall_ms: int) -> None:
    """Move the expiry of each write whose client has a wrong estimate of this node's time.

    Raises:
        InvalidOperation: A column has the wrong length.
    """
    ids, *times = columns_of(columns, (("clock_ms", None), ("expires_ms", 0)))
    sent = dict(zip(ids, zip(*times, strict=True), strict=True))
    for write in writes:
        clock_ms, requested_ms = sent[write.id]
        error_ms = abs(wall_ms - clock_ms)
        if not (clock_ms and write.operation.expires_ms) or error_ms <= _LEAST_MS:
            continue
        ttl_ms = requested_ms - clock_ms if requested_ms else 1_000 * (write.keyspace.ttl_s or 0)
        if ttl_ms > 0 and error_ms > min(ttl_ms // 2, _MOST_MS):
            write.operation.expires_ms = min(wall_ms + ttl_ms, NEVER - 1)  # type: ignore[misc]
