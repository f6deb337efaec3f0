"""Tests that the core's enums have the same names and numbers as the protobuf enums."""

from __future__ import annotations

import enum

import pytest
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper

from kvnode.core.base.codes import Status, WriteKind
from kvnode.core.messages.background import RootComparison
from kvproto import peer_pb2


@pytest.mark.parametrize(
    ("codes", "wire"),
    [
        (WriteKind, peer_pb2.WriteKind),
        (Status, peer_pb2.ReplyStatus),
        (RootComparison, peer_pb2.Verdict),
    ],
    ids=["kinds of writes", "statuses", "verdicts"],
)
def test_enum_values_match_the_wire_protocol(
    codes: type[enum.IntEnum], wire: EnumTypeWrapper
) -> None:
    assert {code.name: code.value for code in codes} == dict(wire.items())
