"""The requests and results of conditional operations, and their encoding in a frame.

In a frame, a conditional operation is a write with the flag PUT_CONDITIONAL. The `value` column
holds the encoded request, and the result's `number` column holds the encoded result. Nodes without
conditional operations reject the flag, so they never mistake such a request for a plain put.

    request  u8 action | u8 condition | u8 flags (1: first attempt, 2: exclusive, 4: keep TTL,
             8: raw, 16: absolute TTL) |
             u64 version | u64 TTL ms | i64 amount | u32 bytes of `expected` | expected | value
    result   u8 verdict | u8 flags (1: has a value) | u64 version | u64 expires ms | value

Integers are little-endian. See docs/internals/conditional-writes.md.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import NamedTuple

_REQUEST = struct.Struct("<BBBQQqI")
_RESULT = struct.Struct("<BBQQ")
_FIRST, _EXCLUSIVE, _KEEP_TTL, _RAW, _ABSOLUTE = 1, 2, 4, 8, 16

NUMBER_MIN, NUMBER_MAX = -(1 << 63), (1 << 63) - 1
"""The range of the numbers that `Action.ADD` works with."""


class MalformedConditional(ValueError):
    """The bytes are not a valid conditional request or result."""


class Action(IntEnum):
    """What an operation does if its condition holds."""

    READ = 0
    """Returns the key's latest value, and changes nothing. A read has no condition."""
    PUT = 1
    DELETE = 2
    ADD = 3
    """Adds `amount` to the value, a decimal integer. An absent key counts as 0. The operation fails
    if the value is not an integer, or if the sum is out of range.
    """


class Condition(IntEnum):
    """What must be true of the key for an operation to succeed."""

    NONE = 0
    ABSENT = 1
    PRESENT = 2
    VERSION = 3
    """The key is present, and its version equals the request's `version`."""
    EQUALS = 4
    """The key is present, and its value equals the request's `expected`."""


class Verdict(IntEnum):
    """The outcome of one attempt of a conditional operation."""

    WON = 1
    """The operation took effect, in this attempt or an earlier one. A read always gets this."""
    FAILED = 2
    """The condition did not hold. That is recorded, so no attempt of the operation can succeed."""
    UNRECORDED = 3
    """The condition did not hold for the first attempt, and nothing was recorded. The verdict is
    final only if the client has sent no other attempt. Otherwise the client must ignore it.
    """
    FORGOTTEN = 4
    """This attempt was not applied, because the key's receipts do not reach back to the request's
    timestamp. If this was the only attempt, the client repeats the operation with a new write id
    and a timestamp above the result's `version`. Otherwise an earlier attempt may have succeeded.
    """
    UNSUITABLE = 5
    """This attempt was not applied, because Paxos cannot decide the key: it is a counter, or has
    siblings that its keyspace preserves. The result has the value that a plain get would return,
    and the record's latest timestamp as its `version`. Only a request with `is_raw` gets this.
    """


class ConditionalRequest(NamedTuple):
    """A conditional operation on one key, without the header that all writes share."""

    action: Action
    condition: Condition = Condition.NONE
    value: bytes = b""
    version: int = 0
    expected: bytes = b""
    ttl_ms: int = 0
    """The value's lifetime, counted on the proposer's clock. `expiry.NEVER` means no
    expiry. 0 means the keyspace's default TTL, but ADD then keeps an existing value's expiry.
    """
    amount: int = 0
    is_first: bool = False
    """Whether this is the operation's first attempt. Such an attempt must be sent only once."""
    is_exclusive: bool = False
    """Whether the caller promises that the key gets no plain writes, which saves a round trip."""
    keep_ttl: bool = False
    """Whether an existing value's expiry, or its lack of one, is kept. `ttl_ms` then applies only
    if the key is absent.
    """
    is_raw: bool = False
    """Whether the caller handles every stored form itself. The manifest of a large value then
    counts as an ordinary value, and a key that would be refused gets the verdict UNSUITABLE.
    """
    is_ttl_absolute: bool = False
    """Whether `ttl_ms` is the expiry in ms since 1970, and not a lifetime."""


class ConditionalResult(NamedTuple):
    """The result of one attempt of a conditional operation."""

    verdict: Verdict
    version: int = 0
    """After a successful write, the version that it created. After a read or a failure, the key's
    version, or 0 if the key is absent. For FORGOTTEN, the timestamp that a new request must exceed.
    """
    value: bytes | None = None
    """The value that a read or a failed condition found, or the sum of an ADD. It is None after
    other writes and for an absent key. A failure that is answered from its receipt has no value
    either, although its `version` is not 0.
    """
    expires_ms: int = 0
    """The expiry of `value` in ms since 1970, or 0 for none."""


def encode_request(request: ConditionalRequest) -> bytes:
    """Encode a request for the `value` column of a frame."""
    action, condition, value, version, expected, ttl_ms, amount = request[:7]
    first, exclusive, keep, raw, absolute = request[7:]
    flags = first * _FIRST | exclusive * _EXCLUSIVE | keep * _KEEP_TTL
    flags |= raw * _RAW | absolute * _ABSOLUTE
    head = _REQUEST.pack(action, condition, flags, version, ttl_ms, amount, len(expected))
    return b"".join((head, expected, value))


def decode_request(data: bytes) -> ConditionalRequest:
    """Decode a request.

    Raises:
        MalformedConditional: The data is truncated, or has a field that this release does not know.
    """
    try:
        action, condition, flags, version, ttl_ms, amount, size = _REQUEST.unpack_from(data)
        action, condition = Action(action), Condition(condition)
    except (struct.error, ValueError) as exc:
        raise MalformedConditional(f"malformed conditional request: {exc}") from exc
    end = _REQUEST.size + size
    if end > len(data) or flags & ~(_FIRST | _EXCLUSIVE | _KEEP_TTL | _RAW | _ABSOLUTE):
        raise MalformedConditional("malformed conditional request: wrong length or unknown flags")
    return ConditionalRequest(
        action, condition, data[end:], version, data[_REQUEST.size : end], ttl_ms, amount,
        flags & _FIRST != 0, flags & _EXCLUSIVE != 0, flags & _KEEP_TTL != 0, flags & _RAW != 0,
        flags & _ABSOLUTE != 0,
    )  # fmt: skip


def encode_result(result: ConditionalResult) -> bytes:
    """Encode a result for the `number` column of a frame."""
    verdict, version, value, expires_ms = result
    return _RESULT.pack(verdict, value is not None, version, expires_ms) + (value or b"")


def decode_result(data: bytes) -> ConditionalResult:
    """Decode a result.

    Raises:
        MalformedConditional: The data is truncated, or has an unknown verdict.
    """
    try:
        verdict, has_value, version, expires_ms = _RESULT.unpack_from(data)
        value = data[_RESULT.size :] if has_value & 1 else None
        return ConditionalResult(Verdict(verdict), version, value, expires_ms)
    except (struct.error, ValueError) as exc:
        raise MalformedConditional(f"malformed conditional result: {exc}") from exc
