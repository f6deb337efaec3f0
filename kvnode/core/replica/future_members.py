"""Finds the members of a typed key that were written before the clocks stepped back.

A put, delete or expiry of a typed key removes only the members with older timestamps. The header
does not know those timestamps, and the hybrid clock exceeds them unless it was set back.
"""

from __future__ import annotations

from contextlib import suppress

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import LocalStore
from kvnode.core.keys import StorageKey, members_of
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.table import type_of

_MEMBERS_MAX = 512


def newest_member(store: LocalStore, key: StorageKey, record: Record) -> int:
    """Return the highest timestamp among the first members of a typed key, or 0 if none was read.

    The search ends after one page, because it must not delay the rest of the turn.
    """
    if type_of(record) is not COUNTER or store.is_turn_full:
        return 0
    if COUNTER.state_of(record.versions).ruling_header() is None:
        return 0
    stamps = [0]
    for member, data in store.scan(Family.RECORDS, *members_of(key), _MEMBERS_MAX).pairs:
        with suppress(DamagedRecord):  # A read or the scrub reports the damage.
            versions = decode(StorageKey(member), data).versions
            stamps += [one.timestamp for one in versions if not one.is_tombstone]
    return max(stamps)
