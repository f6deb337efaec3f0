"""Recognizes held locks and sequences, which are never evicted.

Clients build both from conditional writes, so both are recognized by the receipts of those writes.
The write id of a lock has a mark. Locks that were stored before 0.5.0 have none, so an unmarked
record is a lock if its value looks like one.
"""

from __future__ import annotations

import re

from kvnode.core.versions.dvvset import Record, Version
from kvnode.core.versions.paxos_note import is_proposal, paxos_note_of
from kvnode.core.versions.receipts import has_put, writer_of
from kvnode.core.versions.record import only_extension
from kvproto.formats.reserved import LOCK_WRITE_MARK

_UNMARKED_LOCK = re.compile(rb"[^:]{0,255}:\d+:[0-9a-f]{32}(?:\Z| waiters:)| waiters:")
"""The start of a lock's value, with a holder or reserved (kvclient._calls.lock_state)."""
_NUMBER = re.compile(rb"-?\d{1,19}")


def may_be_protected(data: bytes) -> bool:
    """Return whether a verified record may hold a conditional write, and so must be decoded."""
    extension = only_extension(data)
    return extension is None or is_proposal(extension)


def is_protected(record: Record, now_ms: int) -> bool:
    """Return whether a record holds a lock that has not expired, or a sequence."""
    return any(
        _is_lock(version) or _is_sequence(version)
        for version in record.versions
        if is_proposal(version.extension) and not version.is_absence(now_ms)
    )


def _is_lock(version: Version) -> bool:
    if not version.expires_ms:
        return False
    write_id = writer_of(paxos_note_of(version.extension).receipts, version.timestamp)
    return write_id.startswith(LOCK_WRITE_MARK) or bool(_UNMARKED_LOCK.match(version.value))


def _is_sequence(version: Version) -> bool:
    # A proposal without any receipts is the write-back of a plain value.
    receipts = paxos_note_of(version.extension).receipts
    is_number = _NUMBER.fullmatch(version.value)
    return bool(is_number and receipts) and not has_put(receipts, version.timestamp)
