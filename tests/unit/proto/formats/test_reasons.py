"""A failure's reason is read from its reason field."""

from __future__ import annotations

import pytest

from kvproto.formats.reasons import Reason, decode_reason


def test_every_reason_is_decoded_from_its_value():
    assert [decode_reason(reason.value) for reason in Reason] == list(Reason)


@pytest.mark.parametrize("sent", ["", "from_a_newer_release"])
def test_an_empty_or_unknown_reason_is_other(sent):
    assert decode_reason(sent) is Reason.OTHER
