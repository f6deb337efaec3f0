"""Completes the result of a read for a key that is, or may become, a typed key.

Invariant: only a read that asks for the header gets a result for a typed key. Any other read fails
with a wrong-type error, so no client receives a header's bytes.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages.events import Detail, ErrorCode, Failure, GetResult, Outcome
from kvnode.core.typed_keys import type_in, wrong_type
from kvnode.core.versions.dvvset import Version
from kvnode.core.versions.types.counter import COUNTER
from kvproto.formats.reasons import Reason

NO_DETAIL = Detail((), (), "", (), (), False, False)


def typed_result(
    result: GetResult, versions: Sequence[Version], *, with_header: bool
) -> GetResult | Failure:
    """Return a read's result with the header that it has asked for, or its wrong-type error."""
    if with_header:
        header = COUNTER.state_of(versions).full_header()
        return result._replace(detail=(result.detail or NO_DETAIL)._replace(header=header))
    if (found := type_in(result.value)) is None:
        return result
    return Failure(
        result.id,
        ErrorCode.INVALID_REQUEST,
        Outcome.NONE,
        wrong_type(found),
        0,
        (),
        Reason.WRONG_TYPE,
    )
