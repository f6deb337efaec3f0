"""Reads and stores a counter's state, for the operations that can change a counter."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce

from kvnode.core.keys import is_member
from kvnode.core.versions.dvvset import Record, Version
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


def changed_at(write: ClientWrite, versions: Sequence[Version]) -> int:
    """Return the latest timestamp of a record's versions, and of those that a write has read."""
    remote = () if write.remote is None else write.remote.record.versions
    return max([one.timestamp for one in (*versions, *remote)], default=0)


def stamp_of(
    write: ClientWrite, count: CounterState, old: Sequence[Version], added_at: int = 0
) -> int:
    """Return the timestamp of the version that stores a counter's new state in place of `old`.

    A hash's field has the timestamp of its latest increment or assignment, and that never falls. A
    deletion of the hash therefore removes no field that was incremented after it.
    """
    if count.base is None or not is_member(write.key):
        return write.timestamp
    return max(count.base.stamp, added_at, changed_at(write, old))


def with_count(
    write: ClientWrite, record: Record, count: CounterState, site: Site, added_at: int = 0
) -> Change:
    """Return the change that replaces a record's versions with this counter state.

    `added_at` is the timestamp of the increment that the state adds, if there is one.
    """
    stamp = stamp_of(write, count, record.versions, added_at)
    return with_state(write.key, record, COUNTER, COUNTER.encoded(count), stamp, site)


def merged_count(change: Change, states: Sequence[Record]) -> CounterState | None:
    """Merge the counter states in `states`. Return None if the write was not to a counter."""
    if change.version.type_tag != COUNTER.tag:
        return None
    return reduce(merge, [COUNTER.state_of(state.versions) for state in states])
