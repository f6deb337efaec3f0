"""Tests of appending large values to a serialized message."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvproto.kv_pb2 import PipelineRequest, Puts
from kvproto.transport.large import with_values

values = st.lists(st.binary(max_size=300) | st.integers(0, 100_000).map(bytes), max_size=4)


@given(values, values)
def test_message_with_appended_values_parses_to_the_same_message(
    before: list[bytes], more: list[bytes]
) -> None:
    ids = list(range(len(before) + len(more)))
    message = PipelineRequest(format=1, puts=Puts(id=ids, value=before), sent_ms=7)
    wanted = PipelineRequest(format=1, puts=Puts(id=ids, value=[*before, *more]), sent_ms=7)
    assert PipelineRequest.FromString(with_values(message, "puts", "value", more)) == wanted
