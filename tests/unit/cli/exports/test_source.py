"""Decoding import files in common encodings and with any line ends."""

from __future__ import annotations

import gc
import gzip
import io

import pytest

from kvnode.cli.errors import CommandError
from kvnode.cli.exports import source
from kvnode.cli.exports.importing import rows_of
from kvnode.cli.exports.options import Notes, Options
from kvnode.cli.exports.rows import Row
from tests.unit.cli.exports.reading import read

WIDE = ["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]
ENDS = ["\n", "\r\n", "\r"]
FILES = ["key,value\ngröße,€\n", '\n[\n{"key": "größe", "value": "€"}]\n']
ROWS = [Row("größe".encode(), "€".encode())]
LAYOUTS = [("key,value\n", "k,{}\n"), ("\n", '{{"key": "k", "value": "{}"}}\n')]
"""The first line of a table and of JSON, and a template for each further line."""


class SlowPipe(io.RawIOBase):
    """Delivers one byte at a time."""

    def __init__(self, data):
        self._data = io.BytesIO(data)

    def readable(self):
        return True

    def readinto(self, buffer):
        return self._data.readinto(memoryview(buffer)[:1])


@pytest.mark.parametrize(
    ("mark", "encoding"), [("", "utf-8"), *(("\ufeff", each) for each in ["utf-8", *WIDE])]
)
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("text", FILES)
def test_any_usual_encoding_and_line_end_gives_the_same_rows(text, mark, encoding, end):
    data = (mark + text.replace("\n", end)).encode(encoding)

    assert read(data) == ROWS
    assert list(rows_of(io.BufferedReader(SlowPipe(data)), Options(), Notes())) == ROWS


@pytest.mark.parametrize("content", ["", "\ufeff", "".encode("utf-16"), "\r\n \n", "[]"])
def test_a_file_without_content_has_no_rows(content):
    assert read(content) == []


@pytest.mark.parametrize(("text", "line"), list(zip(FILES, (2, 3), strict=True)))
def test_another_encoding_is_refused_by_its_line_and_can_be_named(text, line):
    data = text.encode("cp1252")

    with pytest.raises(CommandError, match=rf"line {line}: byte F6 is not UTF-8: .*--encoding"):
        read(data)
    assert read(data, encoding="cp1252") == ROWS


@pytest.mark.parametrize("encoding", WIDE)
@pytest.mark.parametrize("text", FILES)
def test_utf_16_or_32_without_a_byte_order_mark_must_be_named(text, encoding):
    data = text.encode(encoding)

    with pytest.raises(CommandError, match=r"line [12]: .*NUL.*--encoding"):
        read(data)
    assert read(data, encoding=encoding) == ROWS


@pytest.mark.parametrize("named", ["utf-16", "utf-32", "idna", "punycode"])
@pytest.mark.parametrize("text", FILES)
def test_a_codec_that_cannot_read_the_file_is_refused(text, named):
    with pytest.raises(CommandError, match=rf"line 1: .*not {named.upper()}.*--encoding"):
        read(text.encode("utf-32-le"), encoding=named)


@pytest.mark.parametrize("named", ["utf-8", "utf-16", "cp1252"])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_byte_order_mark_overrides_the_named_encoding(encoding, named):
    assert read(FILES[1].encode(encoding), encoding=named) == ROWS


@pytest.mark.parametrize(("bad", "cause"), [("\0", "NUL"), ("\udc00", "is not UTF")])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-32"])
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize(("first", "row"), LAYOUTS)
def test_exactly_the_rows_above_a_refused_line_are_read(first, row, end, encoding, bad, cause):
    text = first + row.format("v") * 3_000 + row.format(f"a{bad}b") + row.format("v")
    file = io.BytesIO(text.replace("\n", end).encode(encoding, "surrogatepass"))
    rows = []

    with pytest.raises(CommandError, match=f"line 3,002: .*{cause}.*--encoding"):
        rows.extend(rows_of(file, Options(), Notes()))
    assert rows == [Row(b"k", b"v")] * 3_000


def test_json_can_hold_an_escaped_nul_and_a_replacement_character():
    assert read('{"key": "k", "value": "\\u0000\ufffd"}') == [Row(b"k", "\0\ufffd".encode())]


@pytest.mark.parametrize("data", [b"PK\x03\x04\0\0", gzip.compress(b"key,value\n", mtime=0)])
def test_a_binary_file_is_refused(data):
    with pytest.raises(CommandError, match=r"line 1: .*compressed.*workbook"):
        read(data)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-32"])
def test_a_file_that_ends_within_a_character_is_refused(encoding):
    with pytest.raises(CommandError, match=f"line 2: .*not {encoding.upper()}"):
        read("key,value\nk,€".encode(encoding)[:-1])


def test_an_overlong_line_is_refused(monkeypatch):
    monkeypatch.setattr(source, "LINE_MAX", 10)

    with pytest.raises(CommandError, match="line 2: it has more than 10 characters"):
        read("key,value\nk,123456789\n")


def test_the_file_stays_open():
    file = io.BytesIO(FILES[0].encode())

    assert list(rows_of(file, Options(), Notes())) == ROWS
    gc.collect()
    assert not file.closed


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("lines_read", [0, 1, 3])
def test_a_file_stays_open_without_a_warning_however_far_it_is_read(tmp_path, lines_read):
    (path := tmp_path / "rows.csv").write_bytes(b"key,value\na,b\n")
    with path.open("rb") as file:
        _, lines = source.decode(file, None)
        for _ in range(lines_read):
            next(lines, None)
        del lines
        assert not file.closed
