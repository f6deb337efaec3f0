"""A record that is a counter: what its versions come to together.

Each increment is one more version, under a dot of its coordinator, whose value is all that this one
knew of the counter (kvnode.core.versions.counter_state) with the new total. Such versions are
superseded by content alone: kvnode.core.versions.dvvset keeps each that says something which no
other does, whatever contexts, stamps, votes or verdicts have it. So none of these can lose an
increment, and concurrent ones are no conflict: a reader gets their join. Their write id is their
dot.

A put that had not heard of the counter stands beside, as an ordinary version: it is a base, too.
Tests: tests/unit/core/versions/test_counter_read.py, tests/property/test_counter_histories.py.
"""

from __future__ import annotations

from functools import reduce

from kvnode.core.versions.counter_state import TYPE, CounterBase, CounterState, decode, merge
from kvnode.core.versions.dvvset import Record, Version


def is_counter(record: Record) -> bool:
    """Say whether somebody has counted in this key, ever."""
    for version in record.versions:  # noqa: SIM110 (for each read; half the time of `any`)
        if version.type_tag == TYPE:
            return True
    return False


def count_of(record: Record) -> CounterState:
    """Return what is held, as a counter: of any key."""
    return reduce(merge, map(_state, record.versions), CounterState())


def is_absence(record: Record, now_ms: int) -> bool:
    """Say whether a reader finds nothing in a record, of whatever kind."""
    if is_counter(record):
        return count_of(record).shown(now_ms) is None
    return all(version.is_absence(now_ms) for version in record.versions)


def shown(record: Record, now_ms: int) -> Version:
    """Return the version that a reader of a counter is shown: nobody has written it as it is."""
    count = count_of(record)
    value, expires_ms = count.shown(now_ms), count.base.expires_ms if count.base else 0
    newest = max(record.versions, key=lambda version: (version.timestamp, version.dot))
    return newest._replace(value=value or b"", is_tombstone=value is None, expires_ms=expires_ms)


def _state(version: Version) -> CounterState:
    if version.type_tag == TYPE:
        return decode(version.value)
    value = None if version.is_tombstone else version.value
    return CounterState(CounterBase(version.timestamp, version.write_id, value, version.expires_ms))
