"""Uses a reader thread to compute the checksums and merges of large values before the node's loop
needs them.

The results go into a cache (kvnode.core.base.precompute). Nothing is decided here, and no other
state changes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ClientOps, Event, PeerRequests, Resume
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.record import (
    DamagedRecord,
    verified_digest,
    verify,
    visible_value,
)

PRECOMPUTE_FROM = 64 << 10
"""The size in bytes from which a value's results are precomputed. For a smaller value, the cache
lookup would cost more than it saves.
"""


def precompute(
    replica: Replica,
    events: Sequence[Event],
    key: StorageKey,
    held: bytes | None,
    *,
    least: int = PRECOMPUTE_FROM,
) -> None:
    """Precompute the checksums and merges that these events will need for the record `held`, which
    was just read. Thread-safe.

    Nothing is computed unless the stored record or an incoming value has at least `least` bytes.
    """
    size = len(held or b"")
    if size < least and len(events) > 1:
        return  # A large incoming value always arrives in an event of its own.
    for event in events:
        if held and size >= least:
            _precompute_reads(replica, event, key, held)
        if isinstance(event, ClientOps | PeerRequests):
            for put in event.puts if isinstance(event, ClientOps) else event.forwards:
                if put.key == key and max(size, len(put.operation.value)) >= least:
                    replica.precompute_put(put, held)
        if isinstance(event, PeerRequests):
            for write in event.writes:
                if write.key == key and max(size, len(write.record)) >= least:
                    replica.precompute_write(write, held)
        elif isinstance(event, Resume) and event.incoming:
            _precompute_streamed(replica, event, key, least)


def _precompute_streamed(replica: Replica, event: Resume, key: StorageKey, least: int) -> None:
    at = bisect_left(event.keys, key)
    if at < len(event.keys) and event.keys[at] == key and len(event.incoming[at]) >= least:
        with suppress(DamagedRecord):
            replica.precomputed.work(verify, key, event.incoming[at])


def _precompute_reads(replica: Replica, event: Event, key: StorageKey, held: bytes) -> None:
    precomputed = replica.precomputed
    if isinstance(event, ClientOps):
        if any(get.key == key and get.epoch for get in event.gets):
            precomputed.work(visible_value, key, held)
        if any(digest.key == key for digest in event.digests):
            precomputed.work(verified_digest, key, held)
    elif isinstance(event, PeerRequests) and any(read.key == key for read in event.reads):
        with suppress(DamagedRecord):  # The node's loop will find the damage again and report it.
            precomputed.work(verify, key, held)
