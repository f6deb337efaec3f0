"""What a turn will ask of large values, worked out by whichever thread has read what is held.

Laws: nothing is decided here, and nothing that turns see changes: see kvnode.core.precompute.
Tests: tests/unit/core/turns/test_precompute.py.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress

from kvnode.core.background_messages import BackgroundResponses, KeysResponse
from kvnode.core.keys import StorageKey
from kvnode.core.messages import ClientOps, Event, PeerRequests
from kvnode.core.replica.fast_path.encoded import read
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.record import DamagedRecord, verified_digest, verify, visible_value

PRECOMPUTE_FROM = 64 << 10
"""Bytes. What a turn does with fewer takes it less than to look for the result."""


def precompute(
    replica: Replica,
    events: Sequence[Event],
    key: StorageKey,
    held: bytes | None,
    *,
    least: int = PRECOMPUTE_FROM,
) -> None:
    """Work out what these events will need of a record that was just read, if that has so many
    bytes, or what they bring for it. For any thread."""
    size = len(held or b"")
    if size < least and len(events) > 1:
        return  # what brings a large value is an event by itself
    for event in events:
        if held and size >= least:
            _precompute_reads(replica, event, key, held)
        if isinstance(event, ClientOps | PeerRequests):
            for put in event.puts if isinstance(event, ClientOps) else event.forwards:
                if put.key == key and max(size, len(put.value)) >= least:
                    replica.foresee_put(put, held)
        if isinstance(event, PeerRequests):
            for write in event.writes:
                if write.key == key and max(size, len(write.record)) >= least:
                    replica.foresee_write(write, held)
        elif isinstance(event, BackgroundResponses):
            _precompute_streamed(replica, event, key, least)


def _precompute_streamed(
    replica: Replica, event: BackgroundResponses, key: StorageKey, least: int
) -> None:
    for response in event.responses:
        if isinstance(response, KeysResponse) and response.records:
            at = bisect_left(response.keys, key)
            is_there = at < len(response.records) and response.keys[at] == key
            if is_there and len(response.records[at]) >= least:
                replica.ahead.work(read, key, response.records[at])


def _precompute_reads(replica: Replica, event: Event, key: StorageKey, held: bytes) -> None:
    ahead = replica.ahead
    if isinstance(event, ClientOps):
        if any(get.key == key and get.epoch for get in event.gets):
            ahead.work(visible_value, key, held)
        if any(digest.key == key for digest in event.digests):
            ahead.work(verified_digest, key, held)
    elif isinstance(event, PeerRequests) and any(read.key == key for read in event.reads):
        with suppress(DamagedRecord):  # the turn will find that, too
            ahead.work(verify, key, held)
