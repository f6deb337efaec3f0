"""The reason of a failure reaches peers and clients, whatever its message says."""

from __future__ import annotations

import pytest

from kvclient._transport.codec import refusal_of
from kvnode.core.messages.events import ErrorCode, Failure, Outcome
from kvnode.runtime.clients.request_codec import decode_failure, encode_failure
from kvproto.formats.reasons import Reason
from tests.unit.runtime.clients.builders import JUDGE


def encoded(text, reason):
    failure = Failure(1, ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED, text, 0, (), reason)
    return encode_failure(failure, JUDGE)


@pytest.mark.parametrize("reason", Reason)
def test_a_misleading_message_does_not_change_the_reason(reason):
    message = encoded("the key 'not responding' was refused", reason)
    assert decode_failure(message, JUDGE).reason is refusal_of(message).reason is reason
