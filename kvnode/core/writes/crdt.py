"""Stores a CRDT's whole state as a new version, for clients' writes and for the cleanup job."""

from __future__ import annotations

import struct

from kvnode.core.keys import StorageKey
from kvnode.core.versions.dvvset import Dot, Record, Version
from kvnode.core.versions.merge import put
from kvnode.core.versions.record import make_version
from kvnode.core.versions.types.base import EncodedState, ValueType
from kvnode.core.writes.operation import Change, Site

_DOT_AS_WRITE_ID = struct.Struct(">QQ")


def with_state(
    key: StorageKey,
    record: Record,
    value_type: ValueType,
    state: EncodedState,
    timestamp: int,
    site: Site,
) -> Change:
    """Return the change that replaces a record's versions by a state that includes them all."""
    if len(record.versions) == 1 and record.versions[0].value == state.value:
        return Change(record, record.versions[0])  # An earlier attempt has stored this state.
    version = state_version(key, value_type, state, timestamp, site.dot)
    others = tuple([old for old in record.versions if old.value != state.value])
    before = Record(record.context, others, ())
    return Change(put(before, version, seen=record.context, holds_all=site.holds_all), version)


def state_version(
    key: StorageKey, value_type: ValueType, state: EncodedState, timestamp: int, dot: Dot
) -> Version:
    """Return the version that stores a state.

    Its write id is its own id (dot). The client's write id would not do, because two attempts of
    one write can produce different states.
    """
    return make_version(
        key,
        dot=dot,
        timestamp=timestamp,
        write_id=_DOT_AS_WRITE_ID.pack(*dot),
        value=state.value,
        is_tombstone=state.is_tombstone,
        is_explicit=True,
        type_tag=value_type.tag,
    )
