"""Tests for the sizes and offsets of the parts of an encoded record."""

from __future__ import annotations

from kvnode.core.versions.layout import VOTE, VOTE_HEAD, metadata_end
from kvnode.core.versions.record import encode
from tests.unit.core.builders import KEY, context, record, version


def test_metadata_ends_before_the_votes() -> None:
    data = encode(KEY, record(version("a1", b"x"), seen=context("a1", "b2"), votes=((1, "a1"),)))
    assert metadata_end(data) == len(data) - VOTE_HEAD.size - VOTE.size - 1
