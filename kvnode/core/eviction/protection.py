"""Recognizes held locks and sequences, which are never evicted.

Clients build both from conditional writes, and released clients do not mark them. They are
therefore recognized by what those writes leave in the record.
"""

from __future__ import annotations

import re

from kvnode.core.versions.dvvset import Record, Version
from kvnode.core.versions.paxos_note import is_proposal, paxos_note_of
from kvnode.core.versions.receipts import has_put

_LOCK = re.compile(rb"[^:]{0,255}:\d+:[0-9a-f]{32}(?:\Z| waiters:)| waiters:")
"""The start of a lock's value, with a holder or reserved (kvclient._calls.lock_state)."""
_NUMBER = re.compile(rb"-?\d{1,19}")


def may_be_protected(value: bytes) -> bool:
    """Return whether a value looks like a lock or a sequence, so that its record must decide."""
    return bool(_LOCK.match(value) or _NUMBER.fullmatch(value))


def is_protected(record: Record, now_ms: int) -> bool:
    """Return whether a record holds a lock that has not expired, or a sequence."""
    return any(
        _is_lock(version) or _is_sequence(version)
        for version in record.versions
        if is_proposal(version.extension) and not version.is_absence(now_ms)
    )


def _is_lock(version: Version) -> bool:
    return bool(version.expires_ms and _LOCK.match(version.value))


def _is_sequence(version: Version) -> bool:
    # A proposal without any receipts is the write-back of a plain value.
    receipts = paxos_note_of(version.extension).receipts
    is_number = _NUMBER.fullmatch(version.value)
    return bool(is_number and receipts) and not has_put(receipts, version.timestamp)
