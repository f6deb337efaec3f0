"""Reads and stores a counter's state, for the operations that can change a counter."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce

from kvnode.core.keys import is_member
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.types.counter import COUNTER, CounterState, merge
from kvnode.core.writes.crdt import with_state
from kvnode.core.writes.operation import Change, ClientWrite, Site

_RESTART_MARK = b"restart:"


def restart_id(watermark: int) -> bytes:
    """Return the write id of the delete that restarts a hash's field after this watermark."""
    return _RESTART_MARK + watermark.to_bytes(8)


def is_restart(write: ClientWrite) -> bool:
    """Return whether a delete restarts a hash's field, and so must reset what any replica counts.

    Such a delete cannot be restamped if its coordinator turns out to have missed the counter,
    because all its attempts must be one write. It therefore always reads first.
    """
    return write.write_id.startswith(_RESTART_MARK) and is_member(write.key)


def known_count(write: ClientWrite, record: Record) -> tuple[CounterState, bool]:
    """Return the counter's state, merged from the local record and from the read of other replicas
    that preceded the write, if there was one.

    The second result is True if that read reached a read quorum.
    """
    if write.remote is None:
        return COUNTER.state_of(record.versions), False
    return merge(
        COUNTER.state_of(record.versions), COUNTER.state_of(write.remote.record.versions)
    ), write.remote.is_complete


def stamp_of(write: ClientWrite, count: CounterState) -> int:
    """Return the timestamp of the version that stores a counter's new state.

    A counting field of a hash keeps the timestamp at which it began. An increment that races with
    the hash's deletion therefore cannot bring the old count back.
    """
    return count.base.stamp if count.base is not None and is_member(write.key) else write.timestamp


def with_count(write: ClientWrite, record: Record, count: CounterState, site: Site) -> Change:
    """Return the change that replaces a record's versions with this counter state."""
    stamp = stamp_of(write, count)
    return with_state(write.key, record, COUNTER, COUNTER.encoded(count), stamp, site)


def merged_count(change: Change, states: Sequence[Record]) -> CounterState | None:
    """Merge the counter states in `states`. Return None if the write was not to a counter."""
    if change.version.type_tag != COUNTER.tag:
        return None
    return reduce(merge, [COUNTER.state_of(state.versions) for state in states])
