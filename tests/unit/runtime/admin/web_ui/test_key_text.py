"""Tests of the text form of keys."""

from itertools import product

from kvnode.runtime.admin.web_ui.key_text import escape, unescape


def test_every_key_has_a_printable_text_that_names_only_that_key():
    pieces = [b"", b"\\", b"x41", b"\xff", b"\x85", b"\n", *map(str.encode, "é\x85\u202e")]
    for key in map(b"".join, product(pieces, repeat=3)):
        assert escape(key).isprintable()
        assert unescape(escape(key)) == key


def test_a_backslash_that_begins_no_escape_stands_for_itself():
    assert unescape(r"App\User\x4") == rb"App\User\x4"
