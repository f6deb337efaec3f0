"""Writes JSON Lines, and reads JSON objects: one per line, pretty-printed, or in an array.

`read` inverts `encode_row` for any bytes. It decodes one object at a time, so its memory depends on
the largest object and not on the file, even if a whole array is on one line. See jsonlines.org.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from typing import Any

from kvnode.cli.exports.columns import Columns
from kvnode.cli.exports.json_values import decode_at, quoted
from kvnode.cli.exports.options import Notes, Options
from kvnode.cli.exports.rows import BadLine, BadRow, Row, fields_of
from kvnode.cli.exports.source import LINE_MAX

_NOISE = re.compile(r"[\x00-\x08\x0e-\x1f]")
"""Control characters that indicate binary data. JSON would need six bytes for each."""
_TOKEN = re.compile("[^ \t\r\n\ufeff]")
"""Matches the next character that is not white space or a byte order mark. Concatenated files have
such marks between their objects.
"""
_LONGEST_TOKEN = len(r"\ud83d\ude00")
"""The length of the longest JSON escape (a surrogate pair). A syntax error this close to the end of
the buffer may only mean that more input is needed.
"""


def encode_row(row: Row) -> str:
    """Encode a row as one line of JSON, including the newline."""
    # All fields are strings, and encoding them separately is three times as fast as a dict.
    fields = [f'"{name}": {quoted(text)}' for name, text in fields_of(row, is_text).items()]
    return f"{{{', '.join(fields)}}}\n"


def is_text(text: str) -> bool:
    """Return whether data is written as a JSON string, and not as base64."""
    return text.isprintable() or not _NOISE.search(text)  # The first check is much faster.


def read(chunks: Iterable[str], options: Options, notes: Notes) -> Iterator[Row]:
    """Yield a row for each object in a text that arrives in chunks of any size.

    Raises: BadLine.
    """
    scanner = _Scanner(iter(chunks))
    columns_for = lru_cache(partial(Columns, options=options, notes=notes))
    try:
        for record in scanner.objects():
            try:
                columns = columns_for(tuple(record))
            except BadRow as error:
                raise BadRow(f"{error}{'' if scanner.item else _nesting_advice(record)}") from None
            yield columns.row(record)
    except (BadRow, RecursionError) as error:
        why = str(error) if isinstance(error, BadRow) else "the JSON is nested too deeply"
        item = f"item {scanner.item:,} of the array: " if scanner.item else ""
        raise BadLine(scanner.line, item + why) from None


def _nesting_advice(record: dict[str, Any]) -> str:
    for name, value in record.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            return f". If the rows are in {name[:40]!r}, extract that array first, as with jq"
    return ""


class _Scanner:
    """Finds the objects at the top level of a text, or directly inside top-level arrays."""

    def __init__(self, chunks: Iterator[str]) -> None:
        self._chunks = chunks
        self._text = ""
        self._index = 0
        self._line = 1
        """The line on which `_text` begins."""
        self._start = 0
        self._unreadable: BadLine | None = None
        self.item = 0
        """The number of the current object in its array, or 0 outside an array."""

    @property
    def line(self) -> int:
        """The line on which the current object begins, or on which the syntax error is."""
        return self._line + self._text.count("\n", 0, self._start)

    def objects(self) -> Iterator[dict[str, Any]]:
        """Yield each JSON object. Raises BadRow for invalid JSON, and BadLine for undecodable
        text.
        """
        while first := self._peek():
            if first == "[":
                yield from self._array()
            else:
                yield self._object()

    def _array(self) -> Iterator[dict[str, Any]]:
        self._index += 1
        following = self._peek()
        while following != "]":
            self.item += 1
            yield self._object()
            following = self._peek()
            if following == ",":
                self._index += 1
            elif following != "]":
                found = repr(following) if following else "the end of the file"
                raise BadRow(f"invalid JSON: expected ',' or ']' after this item, found {found}")
        self._index += 1
        self.item = 0

    def _object(self) -> dict[str, Any]:
        if (first := self._peek()) != "{":
            text = self._text[self._index : self._index + 20].partition("\n")[0]
            found = repr(text) if first else "the end of the file"
            raise BadRow(f'expected a JSON object such as {{"key": …, "value": …}}, found {found}')
        while True:
            try:
                record: dict[str, Any]
                record, self._index = decode_at(self._text, self._index)
            except json.JSONDecodeError as error:
                is_cut = error.pos + _LONGEST_TOKEN >= len(self._text)
                offset, why = error.pos - self._index, error.msg
            else:
                return record
            if not (is_cut or why.startswith("Unterminated string")) or not self._read_more():
                self._start = min(self._index + offset, len(self._text.rstrip()))
                raise BadRow(f"invalid JSON: {why.removesuffix(' at').removesuffix(' starting')}")

    def _peek(self) -> str:
        """Skip white space and return the next character, or "" at the end of the text."""
        while not (found := _TOKEN.search(self._text, self._index)):
            self._index = len(self._text)
            if not self._read_more():
                return ""
        self._start = self._index = found.start()
        return found[0]

    def _read_more(self) -> bool:
        """Discard the consumed text, and append more input to the buffer. Return False at the end
        of the input.

        The unconsumed text is at least doubled, so that repeated attempts to decode one large
        object take linear time in total.
        """
        pieces = [self._text[self._index :]]
        kept, added = len(pieces[0]), 0
        if kept > LINE_MAX:
            raise BadRow(f"an object has more than {LINE_MAX:,} characters")
        try:
            for chunk in self._chunks:
                pieces.append(chunk)
                added += len(chunk)
                if added > kept or kept + added > LINE_MAX:
                    break
        # Delay the error until the objects before the unreadable byte are returned.
        except BadLine as error:
            self._unreadable = error
        if not added:
            if self._unreadable is not None:
                raise self._unreadable
            return False
        self._line += self._text.count("\n", 0, self._index)
        self._text = "".join(pieces)
        self._start = self._index = 0
        return True
