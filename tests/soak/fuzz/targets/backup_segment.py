"""A backup's segments, and the saved versions in them, which a node also parses at a restore."""

from __future__ import annotations

from contextlib import suppress

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli.backup import segments
from kvnode.core.versions import saved
from kvnode.core.versions.saved import DamagedSave, SavedVersion


def seeds():
    value = SavedVersion(5, b"w" * 16, 0, False, b"value")
    deletion = SavedVersion(6, b"x" * 16, 77, True, b"")
    first = segments.packed(SavedRecord(b"", b"key", saved.packed([value])))
    return [
        first,
        first + segments.packed(SavedRecord(b"cart", b"k", saved.packed([value, deletion]))),
    ]


def check(data):
    try:
        keys = list(segments.keys_of(data))
    except segments.DamagedSegment:
        keys = []
    else:
        assert b"".join(map(segments.packed, keys)) == data
    for versions in (data, *(key.versions for key in keys)):
        with suppress(DamagedSave):
            found = saved.saved_versions(versions)
            assert len(saved.packed(found)) == len(versions)
            assert saved.saved_versions(saved.packed(found)) == sorted(found)
