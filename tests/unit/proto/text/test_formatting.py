"""Tests of formatting numbers and lists for messages."""

from __future__ import annotations

import pytest

from kvproto.text.formatting import count, listed, size


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (size(999), "999 B"),
        (size(1.25e9), "1.2 GB"),
        (size(3e15), "3000.0 TB"),
        (count(1, "partition"), "1 partition"),
        (count(1_234, "copy", "copies"), "1,234 copies"),
        (listed(["n1"]), "n1"),
        (listed(["n1", "n2", "n3"]), "n1, n2 and n3"),
    ],
)
def test_counts_sizes_and_lists_are_formatted(text: str, words: str) -> None:
    assert text == words
