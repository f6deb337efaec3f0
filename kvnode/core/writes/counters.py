"""Reads and stores a counter's state, for the operations that can change a counter."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import reduce

from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.merge import put
from kvnode.core.versions.record import make_version
from kvnode.core.versions.types.counter import COUNTER, CounterState, encode, merge
from kvnode.core.writes.operation import Change, ClientWrite, Site

_DOT_AS_WRITE_ID = struct.Struct(">QQ")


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


def with_count(write: ClientWrite, record: Record, count: CounterState, site: Site) -> Change:
    """Return the change that replaces a record's versions with this counter state."""
    state = encode(count)
    if len(record.versions) == 1 and record.versions[0].value == state:
        return Change(record, record.versions[0])  # An earlier attempt has stored this state.
    # Use the version's own id (dot) as its write id. The client's write id would not do, because
    # two attempts of one write can produce different counter states.
    version = make_version(
        write.key,
        dot=site.dot,
        timestamp=Timestamp(write.timestamp),
        write_id=_DOT_AS_WRITE_ID.pack(*site.dot),
        value=state,
        is_explicit=True,
        type_tag=COUNTER.tag,
    )
    others = tuple([old for old in record.versions if old.value != state])
    before = Record(record.context, others, ())
    return Change(put(before, version, seen=record.context, holds_all=site.holds_all), version)


def merged_count(change: Change, states: Sequence[Record]) -> CounterState | None:
    """Merge the counter states in `states`. Return None if the write was not to a counter."""
    if change.version.type_tag != COUNTER.tag:
        return None
    return reduce(merge, [COUNTER.state_of(state.versions) for state in states])
