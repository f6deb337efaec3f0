"""How much one record may hold: only what fits can be encoded (kvnode.core.versions.record).

Tests: tests/unit/core/versions/test_record.py.
"""

from __future__ import annotations

from kvnode.core.constants import CONTEXT_ENTRIES_MAX, RECORD_BYTES_MAX, SIBLINGS_MAX, VOTES_MAX
from kvnode.core.versions.dvvset import Record


def fits(record: Record) -> bool:
    """Say whether a record keeps within its bounds: only then can it be encoded."""
    versions = record.versions
    if len(versions) > 1 and sum(len(one.value) for one in versions) > RECORD_BYTES_MAX:
        return False
    entries = len(record.context.vector) + len(record.context.dots)
    return (
        len(versions) <= SIBLINGS_MAX
        and entries <= CONTEXT_ENTRIES_MAX
        and len(record.votes) <= VOTES_MAX
    )


def measure(record: Record) -> str:
    """Return a record's sizes in words, for whoever is told that it does not fit."""
    entries = len(record.context.vector) + len(record.context.dots)
    size = sum(len(version.value) for version in record.versions)
    return f"{len(record.versions)} siblings, {entries} context entries, {size:,} bytes"
