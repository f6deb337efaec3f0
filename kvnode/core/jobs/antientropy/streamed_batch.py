"""Stores a batch of streamed records, without looking up the keys that this node cannot have.

A new or wiped replica has nothing in a batch's key range but a few concurrent writes. Two short
scans find those, which costs far less than two lookups for each key. A scan includes the current
turn's writes, so the other keys are certainly absent until the turn ends.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import LocalStore
from kvnode.core.keys import StorageKey
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.streamed_records import store_streamed
from kvnode.core.tasks.steps import Fetch, Steps
from kvnode.core.versions.record import Encoded

_HELD_MAX = 32
"""If the range holds this many records or traces, every key is looked up."""
_SMALL_BYTES = 16 << 10
"""The key of a larger record is always looked up, so that the runtime can stage a large value."""


def store_batch(
    replica: Replica,
    store: LocalStore,
    keys: Sequence[StorageKey],
    records: Sequence[Encoded],
    check: Callable[[], None],
) -> Steps[bool]:
    """Store the records of some keys, and return False if the disk is full.

    `check` is called in each turn before anything is stored, and raises to abandon the batch.
    """
    left = dict(zip(keys, records, strict=True))
    ready = _absent(store, [key for key, data in left.items() if len(data) <= _SMALL_BYTES])
    replica.note_absent(ready)
    while True:
        check()
        if not store_streamed(replica, {key: left.pop(key) for key in ready}):
            return False
        if not (wanted := [*left]):
            return True
        ready = wanted[: (yield Fetch(wanted, with_traces=True, incoming=[*left.values()]))]


def _absent(store: LocalStore, keys: list[StorageKey]) -> list[StorageKey]:
    """Return the keys that are known to have neither a record nor a trace."""
    for family in (Family.RECORDS, Family.TOMBSTONES):
        if keys:
            page = store.scan(family, min(keys), max(keys) + b"\x00", _HELD_MAX)
            held = dict(page.pairs)
            keys = [key for key in keys if key not in held] if page.is_last else []
    return keys
