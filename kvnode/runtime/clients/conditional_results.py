"""Shortens the result of a conditional operation whose value does not fit in a send queue.

Invariant: the verdict of a write is never withheld or replaced, because the write is decided.
"""

from __future__ import annotations

from kvnode.core.messages.events import ErrorCode, Failure, Outcome, PutResult
from kvproto.formats.conditional import (
    NUMBER_MIN,
    MalformedConditional,
    Verdict,
    decode_result,
    encode_result,
)

_LONGEST_SUM = b"%d" % NUMBER_MIN


def without_value(result: PutResult, why: str, retry_ms: int) -> PutResult | Failure:
    """Return a short response in place of a result that carries a key's value.

    A failed condition keeps its verdict and version, as if it were answered from its receipt. A
    read is rejected as OVERLOADED, with the message `why`. Any other result is returned unchanged.
    """
    try:
        decoded = decode_result(result.number)
    except MalformedConditional:
        return result  # Other writes return decimal digits, or nothing.
    # The only value that a successful write returns is the sum of an ADD.
    if len(decoded.value or b"") <= len(_LONGEST_SUM):
        return result
    if decoded.verdict is Verdict.WON:
        return Failure(result.id, ErrorCode.OVERLOADED, Outcome.NOT_APPLIED, why, retry_ms, ())
    return result._replace(number=encode_result(decoded._replace(value=None, expires_ms=0)))
