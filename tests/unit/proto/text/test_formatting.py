"""Tests of formatting numbers, bytes and lists for messages."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvproto.text.formatting import count, listed, printable, size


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
        (listed([]), ""),
        (listed(iter("abc"), last="or"), "a, b or c"),
        (listed("abc", 3), "a, b and c"),
        (listed("abcd", 3), "a, b, c and 1 more"),
        (listed("a" * 1_002, 2), "a, a and 1,000 more"),
        (printable("grün \\ '∎".encode()), "grün \\ '∎"),
        (printable(b"\x1b[31m\r\n\xff"), r"\x1b[31m\x0d\x0a\xff"),
        (printable("\u0085".encode() + b"\x85"), r"\xc2\x85\x85"),
        (printable(b"a\tb\n\0", keep="\n\t"), "a\tb\n\\x00"),
        (printable("grün".encode(), 3), "gr"),
        (printable("grün".encode(), 4), "grü"),
        (printable(b"gr\xc3", 3), r"gr\xc3"),
    ],
)
def test_counts_sizes_lists_and_bytes_are_formatted(text: str, words: str) -> None:
    assert text == words


@given(st.binary(), st.none() | st.integers(0, 20))
def test_any_bytes_become_printable(data, limit):
    assert printable(data, limit).isprintable()
