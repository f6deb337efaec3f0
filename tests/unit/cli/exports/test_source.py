"""Decoding import files in common encodings and with any line ends."""

from __future__ import annotations

import io

import pytest

from kvnode.cli.errors import CommandError
from kvnode.cli.exports import source
from kvnode.cli.exports.rows import Row
from kvnode.cli.exports.source import Source
from tests.unit.cli.exports.reading import read

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
FILES = ["key,value\ngröße,€\n", '\n[\n{"key": "größe", "value": "€"}]\n']


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("text", FILES)
def test_any_usual_encoding_and_line_end_gives_the_same_rows(text, encoding, end):
    assert read(text.replace("\n", end).encode(encoding)) == [Row("größe".encode(), "€".encode())]


@pytest.mark.parametrize("content", ["", "\ufeff", "\r\n \n", "[]"])
def test_a_file_without_content_has_no_rows(content):
    assert read(content) == []


@pytest.mark.parametrize(("text", "line"), list(zip(FILES, (2, 3), strict=True)))
def test_another_encoding_is_refused_by_its_line_and_can_be_named(text, line):
    data = text.encode("cp1252")

    with pytest.raises(CommandError, match=rf"line {line}: byte F6 is not UTF-8: .*--encoding"):
        read(data)
    assert read(data, encoding="cp1252") == read(text)


def test_a_byte_order_mark_is_removed_when_the_encoding_is_named():
    assert read(FILES[1].encode("utf-8-sig"), encoding="utf-8") == read(FILES[1])


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"PK\x03\x04\0\0", "workbook"),
        (b"\x1f\x8b\x08\0", "gzip"),
        (b"\x7fELF\0\0", "NUL byte"),
        (b"REDIS0011\xfa\tredis-ver\n", "Redis snapshot.*redis://"),
        (b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n", "append-only"),
    ],
)
def test_a_binary_file_is_refused_with_its_kind(data, cause):
    with pytest.raises(CommandError, match=f"not text.*{cause}"):
        read(data)


def test_a_file_that_is_cut_short_is_refused() -> None:
    with pytest.raises(CommandError, match=r"line 1: .*utf-16"):
        read("ab".encode("utf-16")[:-1])


def test_an_overlong_line_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source, "LINE_MAX", 3)

    with pytest.raises(CommandError, match="line 2: it has more than 3 characters"):
        list(Source(io.BytesIO(b"ab\nabcdef\n")).lines())
