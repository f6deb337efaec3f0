"""Decodes an import file, and recognises from its first bytes whether it is JSON or a table.

UTF-8, UTF-16 and UTF-32 give the same text. A byte that is invalid in the encoding is refused with
its line number.
"""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from typing import Any, BinaryIO

from kvnode.cli.errors import CommandError
from kvnode.cli.exports.rows import BadLine

VALUE_MAX = 64 << 20
"""The largest value that is exported. `kvnode save` writes larger ones as files."""
LINE_MAX = 2 * VALUE_MAX + (1 << 20)
"""The longest line that is imported, in characters."""

_MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",  # Must precede UTF-16, whose BOM is a prefix of this one.
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
_UNPACK = "decompress it, or pipe it into `kvnode import -`"
_SERVE = "start a server on it, and run `kvnode import redis://HOST:PORT`"
_BINARY_FORMATS = {
    b"PK\x03\x04": "a ZIP archive or a workbook (.xlsx, .ods): unpack it, or save it as CSV",
    b"\xd0\xcf\x11\xe0": "an Excel workbook (.xls): save it as CSV",
    b"\x1f\x8b": f"compressed with gzip: {_UNPACK}",
    b"\x28\xb5\x2f\xfd": f"compressed with zstd: {_UNPACK}",
    b"\xfd7zXZ\0": f"compressed with xz: {_UNPACK}",
    b"SQLite format 3\0": "an SQLite database: write a table with `sqlite3 -header -csv`",
    b"REDIS00": f"a Redis snapshot (RDB): {_SERVE}",
    b"VALKEY0": f"a Valkey snapshot (RDB): {_SERVE}",
    b"*2\r\n$6\r\nSELECT\r\n": f"a Redis append-only file: {_SERVE}",
    b"PAR1\x15": "a Parquet file: convert it to CSV or JSON Lines",
    b"BZh91AY&SY": f"compressed with bzip2: {_UNPACK}",
}
_HEAD_BYTES = 4_096
_CHUNK_CHARACTERS = 1 << 16
_JSON = re.compile(r'\s*(\{|\[\s*([]["{0-9-]|\Z))')
"""Matches the start of a JSON file. A leading bracket is not enough, because a CSV header can look
like `[id],[name]`.
"""
_FOREIGN = re.compile("[\udc80-\udcff]")
"""Matches the surrogates to which "surrogateescape" decodes invalid bytes."""


class Source:
    """The text of a file or a pipe, from its current position. The file stays open."""

    def __init__(self, file: BinaryIO, encoding: str | None = None) -> None:
        """Detect the file's encoding and format. Raises CommandError if the file is not text."""
        head = file.read(_HEAD_BYTES)
        mark = next((mark for mark in _MARKS if head.startswith(mark)), b"")
        self._encoding = _MARKS[mark] if mark else _unmarked_encoding(head, encoding)
        head = head.removeprefix(mark)
        self.is_json = bool(_JSON.match(head.decode(self._encoding, "replace")))
        self._text = io.TextIOWrapper(
            io.BufferedReader(_Rewound(head, file)),
            self._encoding,
            errors="strict"
            if self._encoding.startswith(("utf-16", "utf-32"))
            else "surrogateescape",
            newline=None if self.is_json else "",  # A line end in a quoted cell is data.
        )

    def lines(self) -> Iterator[str]:
        """Yield the lines with their line ends. Raises BadLine if one is too long or cannot be
        decoded.
        """
        number = 1
        try:
            while line := self._text.readline(LINE_MAX + 1):
                if len(line) > LINE_MAX:
                    raise BadLine(number, f"it has more than {LINE_MAX:,} characters")
                if not line.isascii() and (found := _FOREIGN.search(line)):
                    raise self._invalid_byte(found[0], number)
                yield line
                number += 1
        except UnicodeError:
            raise self._undecodable(number) from None

    def chunks(self) -> Iterator[str]:
        """Yield the text in pieces of bounded size. Raises BadLine if it cannot be decoded."""
        number = 1
        try:
            while chunk := self._text.read(_CHUNK_CHARACTERS):
                if not chunk.isascii() and (found := _FOREIGN.search(chunk)):
                    yield (valid := chunk[: found.start()])
                    raise self._invalid_byte(found[0], number + valid.count("\n"))
                yield chunk
                number += chunk.count("\n")
        except UnicodeError:
            raise self._undecodable(number) from None

    def _invalid_byte(self, escaped: str, line: int) -> BadLine:
        what = f"byte {ord(escaped) - 0xDC00:02X} is not {self._encoding.upper()}"
        return BadLine(
            line, f"{what}: save the file as UTF-8, or specify its encoding (--encoding cp1252)"
        )

    def _undecodable(self, line: int) -> BadLine:
        return BadLine(line, f"this or a later line is not valid {self._encoding}")


def _unmarked_encoding(head: bytes, named: str | None) -> str:
    """Return the encoding of a file without a byte order mark. Raises: CommandError."""
    for magic, what in _BINARY_FORMATS.items():
        if head.startswith(magic):
            raise CommandError(f"the file is not text; it is {what}")
    if named not in (None, "utf-16"):
        return named
    # Detect UTF-16: a CSV header or JSON text starts with ASCII characters, and in UTF-16 one of
    # the two bytes of each is zero.
    if re.match(rb"([^\0]\0){2}", head):
        return "utf-16-le"
    if re.match(rb"(\0[^\0]){2}", head):
        return "utf-16-be"
    if named is None and b"\0" in head.partition(b"\n")[0]:
        raise CommandError("the file is not text: line 1 contains a NUL byte")
    return named or "utf-8"


class _Rewound(io.RawIOBase):
    """A stream that returns the bytes already taken from a file, and then the rest of the file."""

    def __init__(self, head: bytes, file: BinaryIO) -> None:
        self._head = io.BytesIO(head)
        self._file = file

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._head.read(len(buffer)) or self._file.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)
