"""The size limits of a record. Only a record within them can be encoded."""

from __future__ import annotations

from kvnode.core.constants import CONTEXT_ENTRIES_MAX, RECORD_BYTES_MAX, SIBLINGS_MAX, VOTES_MAX
from kvnode.core.versions.dvvset import Record


def fits(record: Record) -> bool:
    """Return whether a record is within the limits on siblings, bytes, context entries and
    votes.
    """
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
    """Describe a record's size for an error message."""
    entries = len(record.context.vector) + len(record.context.dots)
    size = sum(len(version.value) for version in record.versions)
    return f"{len(record.versions)} siblings, {entries} context entries, {size:,} bytes"
