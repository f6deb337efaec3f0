"""Stores a CRDT's whole state as a new version, for clients' writes and for the cleanup job."""

from __future__ import annotations

import struct

from kvnode.core.keys import StorageKey
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import Timestamp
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
    # Use the version's own id (dot) as its write id. The client's write id would not do, because
    # two attempts of one write can produce different states.
    version = make_version(
        key,
        dot=site.dot,
        timestamp=Timestamp(timestamp),
        write_id=_DOT_AS_WRITE_ID.pack(*site.dot),
        value=state.value,
        is_tombstone=state.is_tombstone,
        is_explicit=True,
        type_tag=value_type.tag,
    )
    others = tuple([old for old in record.versions if old.value != state.value])
    before = Record(record.context, others, ())
    return Change(put(before, version, seen=record.context, holds_all=site.holds_all), version)
