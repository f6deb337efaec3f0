"""Receipts, which let a retry of a conditional write learn the outcome of an earlier attempt.

Each proposal carries the receipts of the key's latest operations, oldest first:

    16 write id | u64 request timestamp | u8 verdict | u64 version | i64 number (little-endian)

The *horizon* is the latest request timestamp among the receipts that were dropped. A request at or
below the horizon that has no receipt may have been applied already, so it is never applied.

Receipts stay encoded, because a busy key copies all of them into every proposal.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from kvnode.core.versions.hlc import LOGICAL_BITS
from kvproto.formats.conditional import Verdict

RECEIPTS_MAX = 256
"""The maximum number of receipts that a key keeps."""
RECEIPT_MS = 60_000
"""The age in ms at which a receipt is dropped by the key's next conditional write."""

_RECEIPT = struct.Struct("<16sQBQq")
RECEIPT_BYTES = _RECEIPT.size


class Receipt(NamedTuple):
    """The recorded outcome of one operation."""

    write_id: bytes
    timestamp: int
    """The timestamp of the request."""
    verdict: int
    version: int
    number: int
    """The sum that an ADD produced, or 0."""


def find_receipt(receipts: bytes, write_id: bytes) -> Receipt | None:
    """Return the receipt of the operation with this write id, or None."""
    at = receipts.find(write_id)
    while at > 0 and at % _RECEIPT.size:  # The bytes matched across the fields of a receipt.
        at = receipts.find(write_id, at + 1)
    return None if at < 0 else Receipt(*_RECEIPT.unpack_from(receipts, at))


def encode_receipt(receipt: Receipt) -> bytes:
    """Encode a receipt, to be appended to a key's receipts."""
    return _RECEIPT.pack(*receipt)


def trim_receipts(receipts: bytes, horizon: int, now_ms: int) -> tuple[bytes, int]:
    """Drop the oldest receipts that exceed the limits on number and age.

    Returns:
        The remaining receipts, and the horizon that covers the dropped ones.
    """
    excess = len(receipts) - RECEIPTS_MAX * _RECEIPT.size
    oldest, at = now_ms - RECEIPT_MS << LOGICAL_BITS, 0
    for _, timestamp, *_ in _RECEIPT.iter_unpack(receipts):
        if at >= excess and timestamp >= oldest:
            break
        horizon, at = max(horizon, timestamp), at + _RECEIPT.size
    return receipts[at:], horizon


def latest_request(receipts: bytes) -> int:
    """Return the latest request timestamp among the receipts, or 0 if there are none."""
    return max([fields[1] for fields in _RECEIPT.iter_unpack(receipts)], default=0)


def latest_win(receipts: bytes) -> int:
    """Return the latest version that one of the receipts' operations wrote, or 0 if none did."""
    return max([x[3] for x in _RECEIPT.iter_unpack(receipts) if x[2] == Verdict.WON], default=0)


def writer_of(receipts: bytes, version: int) -> bytes:
    """Return the write id of the operation that wrote this version, or b"" if it has no receipt."""
    won = (Verdict.WON, version)
    return next((one[0] for one in _RECEIPT.iter_unpack(receipts) if one[2:4] == won), b"")


def has_put(receipts: bytes, version: int) -> bool:
    """Return whether a receipt shows that a put, and no ADD, wrote this version.

    An ADD whose sum is 0 looks like a put. It is as good as absent to the next ADD.
    """
    return any(fields[2:] == (Verdict.WON, version, 0) for fields in _RECEIPT.iter_unpack(receipts))
