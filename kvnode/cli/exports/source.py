"""Decodes an import file, and recognises from its first characters whether it is JSON or a table.

The encoding is that of the byte order mark, or else that of --encoding, or else UTF-8.
"""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from typing import Any, BinaryIO, cast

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
_HEAD_BYTES = 4_096
_CHUNK_CHARACTERS = 1 << 16
_JSON = re.compile(r'\s*(\{|\[\s*([]["{0-9-]|\Z))')
"""Matches the start of a JSON file. A leading bracket is not enough, because a CSV header can look
like `[id],[name]`.
"""
_REFUSED = re.compile("[\0\udc00-\udcff]")
"""Matches NUL, and the surrogates that stand for undecodable bytes."""


def _escape(error: Any) -> tuple[str, int]:
    """Act like "surrogateescape", but for UTF-16 and UTF-32 too. Raising the error would lose its
    line number, and the valid lines in the decoder's buffer.
    """
    return chr(0xDC00 + error.object[error.start]), error.end


codecs.register_error("kvnode-import", _escape)


def decode(file: BinaryIO, encoding: str | None) -> tuple[bool, Iterator[str]]:
    """Return whether a buffered file is JSON, and its text from the current position.

    JSON comes in chunks of bounded size, and a table in lines with their line ends. This function
    and the iterator raise BadLine.
    """
    # `file` fills this second buffer completely, however few bytes a pipe delivers at a time.
    data = io.BufferedReader(_Borrowed(file), _HEAD_BYTES)
    head = data.peek()
    mark = data.read(next((len(each) for each in _MARKS if head.startswith(each)), 0))
    encoding = _MARKS.get(mark) or encoding or "utf-8"
    try:
        is_json = bool(_JSON.match(head.removeprefix(mark).decode(encoding, "replace")))
    except UnicodeError as error:
        raise _refusal(1, f"it is not {encoding.upper()} ({error})") from None
    newline = None if is_json else ""  # A line end in a quoted cell is data.
    text = io.TextIOWrapper(data, encoding, "kvnode-import", newline)
    return is_json, _checked(text, is_json=is_json)


def _checked(text: io.TextIOWrapper, *, is_json: bool) -> Iterator[str]:
    line, encoding = 1, text.encoding.upper()
    try:
        while piece := text.read(_CHUNK_CHARACTERS) if is_json else text.readline(LINE_MAX + 1):
            if ("\0" in piece or not piece.isascii()) and (found := _REFUSED.search(piece)):
                if is_json:
                    yield (valid := piece[: found.start()])
                    line += valid.count("\n")
                if found[0] == "\0":
                    raise _refusal(line, "it has a NUL character")
                raise _refusal(line, f"byte {ord(found[0]) - 0xDC00:02X} is not {encoding}")
            if len(piece) > LINE_MAX:
                raise BadLine(line, f"it has more than {LINE_MAX:,} characters")
            yield piece
            line += piece.count("\n") if is_json else 1
    except UnicodeError as error:  # For example, the codec "utf-16" requires a byte order mark.
        raise _refusal(line, f"it is not {encoding} ({error})") from None


def _refusal(line: int, why: str) -> BadLine:
    return BadLine(
        line,
        f"{why}: if the file is text without a byte order mark, pass its --encoding, such as "
        "cp1252, utf-16-le or utf-16-be. Unpack a compressed file, and save a workbook as CSV",
    )


class _Borrowed(io.RawIOBase):
    """Reads a file without owning it, because an import reads a file twice. The readers around this
    one can be dropped at any time, and neither close the file nor warn that it is open.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = cast("io.BufferedIOBase", file)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._file.readinto(buffer)
