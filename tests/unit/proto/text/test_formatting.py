"""Tests of formatting numbers, bytes and lists for messages."""

from __future__ import annotations

import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvproto.text.formatting import count, json_line, listed, printable, size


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
    assert "Cc" not in map(unicodedata.category, printable(data, limit))


@pytest.mark.parametrize(
    "text",
    ["山田\u3000太郎", "می\u200cشود", "👩\u200d👩\u200d👧", "1\xa0km", "a\u200fb", "\U0001faff"],
)
def test_valid_text_is_shown_as_it_is(text):
    assert printable(text.encode()) == text
    assert printable(text.encode() + b"\n") == text + r"\x0a"
    assert json_line(text) == f'"{text}"'


@pytest.mark.parametrize(
    "code", [0, 0x1B, 0x7F, 0x9B, 0x2028, 0x2029, *range(0x202A, 0x202F), *range(0x2066, 0x206A)]
)
def test_controls_and_overrides_of_direction_are_escaped(code):
    data = chr(code).encode()
    assert printable(data) == "".join(f"\\x{byte:02x}" for byte in data)
    assert json_line(chr(code)) == f'"\\u{code:04x}"'
