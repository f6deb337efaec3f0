"""Tests of the text form of keys."""

from itertools import product

from kvnode.browser.documents import preview
from kvnode.runtime.admin.web_ui.key_text import escape, unescape


def test_every_key_has_a_printable_text_that_names_only_that_key():
    pieces = [b"", b"\\", b"x41", b"\xff", b"\x85", b"\n", *map(str.encode, "é\x85\u202e")]
    for key in map(b"".join, product(pieces, repeat=3)):
        assert escape(key).isprintable()
        assert unescape(escape(key)) == key


def test_a_backslash_that_begins_no_escape_stands_for_itself():
    assert unescape(r"App\User\x4") == rb"App\User\x4"


def test_a_preview_drops_a_character_that_it_splits_but_shows_invalid_bytes():
    assert preview("€".encode() * 100) == "€" * 85 + "… (300 bytes)"
    assert preview(b"a\xe2\x82") == r"a\xe2\x82"
