"""A page token is safe in a URL, and is accepted only unchanged and by its own query."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvclient import InvalidRequest
from kvclient._calls.page_tokens import position_of, token_for

SCOPE = "default", b"room", False


@given(st.binary(min_size=1))
def test_a_token_carries_its_position_for_one_query(position):
    token = token_for(position, SCOPE)
    assert re.fullmatch(r"[A-Za-z0-9_-]+", token)
    assert position_of(token, SCOPE) == position
    for other, scope in (token, (*SCOPE[:2], True)), (token[:-1], SCOPE), (token + "=", SCOPE):
        with pytest.raises(InvalidRequest):
            position_of(other, scope)


@given(st.text(min_size=1))
def test_any_other_text_is_an_invalid_request(text):
    with pytest.raises(InvalidRequest):
        position_of(text, SCOPE)


def test_no_token_and_an_empty_one_mean_the_start():
    assert position_of(None, SCOPE) is position_of("", SCOPE) is None
