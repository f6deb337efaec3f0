"""The form in which clients hold the cursors of the change feed.

    cursor     the position, encrypted (kvnode.runtime.clients.cursors) | CRC-32 of that
    position   u64 epoch | digests of the keyspace's name, the prefix and the shard | core's cursor

A cursor that was used with another filter would skip changes, so it is bound to its own. The
checksum and the separate digests only let an error name its cause.
"""

from __future__ import annotations

import struct
import zlib
from hashlib import blake2b

from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.runtime.clients.cursors import SEALED
from kvnode.runtime.clients.requests import FeedRequest
from kvnode.runtime.clients.validation import InvalidOperation, Validator
from kvproto.formats.reasons import Reason

_HEAD = struct.Struct(">Q8s8s8s")
_CHECKSUM = struct.Struct(">I")


def seal_cursor(validator: Validator, request: FeedRequest, cursor: bytes) -> bytes:
    """Return the core's cursor in the form that the client of a request gets."""
    head = _HEAD.pack(validator.topology.epoch, *_digests(request))
    sealed = validator.cursors.seal(head + cursor, purpose=_purpose(validator), min_bytes=0)
    return sealed + _CHECKSUM.pack(zlib.crc32(sealed))


def open_cursor(validator: Validator, request: FeedRequest) -> tuple[bytes, int]:
    """Return the core's cursor in a request, and the epoch in which it was issued.

    Raises:
        InvalidOperation: The cursor is malformed, or belongs to another cluster or filter.
    """
    sealed, checksum = request.cursor[: -_CHECKSUM.size], request.cursor[-_CHECKSUM.size :]
    if not sealed.startswith(SEALED) or checksum != _CHECKSUM.pack(zlib.crc32(sealed)):
        raise InvalidOperation(
            "the cursor is malformed: it is truncated, altered or not from a change feed",
            reason=Reason.INVALID_CURSOR,
        )
    try:
        position = validator.cursors.open(sealed, purpose=_purpose(validator))
    except InvalidOperation:
        raise InvalidOperation(
            "the cursor belongs to another cluster; start again with a snapshot",
            reason=Reason.INVALID_CURSOR,
        ) from None
    epoch, *digests = _HEAD.unpack_from(position)
    names = ("keyspace", "prefix", "shard")
    for name, issued, given in zip(names, digests, _digests(request), strict=True):
        if issued != given:
            raise InvalidOperation(
                f"the cursor belongs to another {name}; pass the {name} that it was created with",
                reason=Reason.INVALID_CURSOR,
            )
    return position[_HEAD.size :], epoch


def _purpose(validator: Validator) -> bytes:
    return b"changes" + validator.topology.cluster_id


def _digests(request: FeedRequest) -> list[bytes]:
    keyspace = request.keyspace or DEFAULT_KEYSPACE
    fields = keyspace.encode(), request.prefix, b"%d/%d" % request.shard
    return [blake2b(field, digest_size=8).digest() for field in fields]
