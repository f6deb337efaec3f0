"""Files of rows as people really have them: which format, and in which encoding.

Laws: UTF-8 and UTF-16, with any kind of line ends, give the same lines; what is neither is refused
by its line, with what would help; a line has a bound. Tests: tests/unit/cli/exports/test_source.py.
"""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from typing import BinaryIO

from kvnode.cli.errors import CommandError
from kvnode.cli.exports.rows import BadLine

VALUE_MAX = 64 << 20
"""A larger value is no matter for a line of text: `kvnode save` writes it as a file."""
LINE_MAX = 2 * VALUE_MAX + (1 << 20)
"""Characters."""

_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_ERRORS = {"utf-16": "strict"}
_HEAD_BYTES = 512
_FOREIGN = re.compile("[\udc80-\udcff]")
"""What stands for a byte that has no meaning in the encoding."""


def text_of(source: BinaryIO, encoding: str | None = None) -> io.TextIOWrapper:
    """Return a file as text; without an encoding in that which its first bytes tell."""
    head = _head(source)
    told = next((name for mark, name in _MARKS.items() if head.startswith(mark)), "utf-8")
    if encoding is None and told == "utf-8" and b"\0" in head:
        raise CommandError("this is no text: neither JSON Lines nor CSV")
    chosen = encoding or told
    return io.TextIOWrapper(source, chosen, errors=_ERRORS.get(chosen, "surrogateescape"))


def is_json(source: BinaryIO) -> bool:
    """Say whether a file begins as JSON Lines do; no CSV does.

    An empty file is JSON Lines without rows: `export` writes one when no key matches.
    """
    head = _head(source)
    begin = head.replace(b"\0", b"")
    for mark in _MARKS:
        begin = begin.removeprefix(mark)
    return not head or begin.lstrip().startswith(b"{")


def _head(source: BinaryIO) -> bytes:
    assert isinstance(source, io.BufferedReader)
    return source.peek(_HEAD_BYTES)[:_HEAD_BYTES]


def lines_of(text: io.TextIOWrapper) -> Iterator[str]:
    """Yield the lines. Raises: BadLine."""
    number = 0
    while True:
        number += 1
        try:
            line = text.readline(LINE_MAX + 1)
        except UnicodeDecodeError as error:
            raise BadLine(number, f"from there on it is not {error.encoding}") from None
        if not line:
            return
        if len(line) > LINE_MAX:
            raise BadLine(number, f"it has more than {LINE_MAX:,} characters")
        if not line.isascii() and (found := _FOREIGN.search(line)):
            byte = ord(found[0]) - 0xDC00
            told = f"byte {byte:02X} is not {text.encoding.upper()}"
            raise BadLine(
                number, f"{told}: save it as UTF-8, or name what it is (--encoding cp1252)"
            )
        yield line
