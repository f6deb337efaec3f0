"""Computes a counter's value from the versions in its record.

Each increment adds a version under a dot of its coordinator. The version's value is the
coordinator's whole counter state (kvnode.core.versions.counter_state), including the new total. A
counter version is superseded only when another version's state includes it, never by contexts,
timestamps, votes or conflict settlement, so none of those can lose an increment. Concurrent counter
versions do not conflict: a read returns their join. Their write id is their dot.

A put whose coordinator did not know of the counter remains as an ordinary sibling, and acts as a
base value.
"""

from __future__ import annotations

from functools import reduce

from kvnode.core.versions.counter_state import TYPE, CounterBase, CounterState, decode, merge
from kvnode.core.versions.dvvset import Record, Version


def is_counter(record: Record) -> bool:
    """Return whether the record contains a counter version."""
    for version in record.versions:  # noqa: SIM110 (for each read; half the time of `any`)
        if version.type_tag == TYPE:
            return True
    return False


def count_of(record: Record) -> CounterState:
    """Merge a record's versions into one counter state. An ordinary value counts as a base
    value.
    """
    return reduce(merge, map(_state, record.versions), CounterState())


def is_absence(record: Record, now_ms: int) -> bool:
    """Return whether a read finds no value in the record, whether or not it is a counter."""
    if is_counter(record):
        return count_of(record).shown(now_ms) is None
    return all(version.is_absence(now_ms) for version in record.versions)


def shown(record: Record, now_ms: int) -> Version:
    """Return a synthetic version that holds the counter's current value, for a read."""
    count = count_of(record)
    value, expires_ms = count.shown(now_ms), count.base.expires_ms if count.base else 0
    newest = max(record.versions, key=lambda version: (version.timestamp, version.dot))
    return newest._replace(value=value or b"", is_tombstone=value is None, expires_ms=expires_ms)


def _state(version: Version) -> CounterState:
    if version.type_tag == TYPE:
        return decode(version.value)
    value = None if version.is_tombstone else version.value
    return CounterState(CounterBase(version.timestamp, version.write_id, value, version.expires_ms))
