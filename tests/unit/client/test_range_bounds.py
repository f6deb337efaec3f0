"""An empty upper bound matches nothing, and only None means that there is no bound."""

from __future__ import annotations

import pytest

from kvclient._calls import validation
from kvproto import kv_pb2 as pb
from tests.unit.runtime.clients.scans import asked


def sent(**selection):
    return validation.listing("default", pb.LIST_KEYS, None, collection=b"room", **selection)


def is_empty_at_a_node(start, end):
    wire = sent(bounds=(start, end))
    span = asked(collection=wire.collection, start=wire.start, end=wire.end).span
    return span.start == span.end


@pytest.mark.parametrize("start", [None, "", "a"])
def test_an_empty_end_matches_nothing_and_none_is_no_bound(start):
    assert is_empty_at_a_node(start, "")
    assert is_empty_at_a_node(start, b"")
    assert not is_empty_at_a_node(start, None)


@pytest.mark.parametrize("wrong", [0, 0.0, False, (), bytearray()])
def test_a_falsy_bound_of_the_wrong_type_is_a_type_error(wrong):
    for selection in ({"bounds": (wrong, None)}, {"bounds": (None, wrong)}, {"prefix": wrong}):
        with pytest.raises(TypeError, match="str or bytes"):
            sent(**selection)
