"""Writes JSON Lines, and reads JSON objects: one per line, pretty-printed, or in an array.

`read` inverts `encode_row` for any bytes. It decodes one object at a time, so its memory depends on
the largest object and not on the file, even if a whole array is on one line. With --pairs, it
decodes one field at a time. See jsonlines.org.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from typing import Any

from kvnode.cli.errors import UsageError
from kvnode.cli.exports.columns import Columns, missing_column
from kvnode.cli.exports.json_values import decode_at
from kvnode.cli.exports.mongodb import ID_FIELD
from kvnode.cli.exports.options import CELL_FLAGS, Notes, Options
from kvnode.cli.exports.rows import KEY, VALUE, BadLine, BadRow, Row, fields_of
from kvnode.cli.exports.seen_keys import DistinctKeys
from kvnode.cli.exports.source import LINE_MAX
from kvproto.text.exact_json import Number, encode, quoted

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
_PAIRS_ADVICE = "But if each field is a key with its value, pass --pairs instead"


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

    Raises:
        BadLine: The text is invalid.
        UsageError: An option applies only to tables.
    """
    if options.describes_cells or options.header_line:
        raise UsageError(f"--header-line, {CELL_FLAGS} apply to tables, but this file is JSON")
    scanner = _Scanner(iter(chunks), has_pairs=options.pairs)
    columns_for = lru_cache(partial(Columns, options=options, notes=notes))
    distinct = DistinctKeys(options)
    try:
        for record in scanner.objects():
            try:
                columns = columns_for(tuple(record))
            except BadRow as error:
                if scanner.item or not missing_column(tuple(record), options):
                    raise
                raise BadRow(f"{error}{_layout_advice(record)}") from None
            row = columns.row(record)
            distinct.check(row, record)
            yield row
    except (BadRow, RecursionError) as error:
        why = str(error) if isinstance(error, BadRow) else "the JSON is nested too deeply"
        item = f"item {scanner.item:,} of the array: " if scanner.item else ""
        raise BadLine(scanner.line, item + why) from None


def _layout_advice(record: dict[str, Any]) -> str:
    if ID_FIELD in record:
        return ""
    for name, value in record.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            nested = f"If the rows are in {name[:40]!r}, extract that array first, as with jq"
            return f". {nested}. {_PAIRS_ADVICE}"
    return f". {_PAIRS_ADVICE}"


class _Scanner:
    """Finds the objects at the top level of a text, or directly inside top-level arrays."""

    def __init__(self, chunks: Iterator[str], *, has_pairs: bool) -> None:
        self._has_pairs = has_pairs
        """Whether each field of an object is a record of its own."""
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
                for _ in self._items("]"):
                    self.item += 1
                    yield from self._records()
                self.item = 0
            else:
                yield from self._records()

    def _items(self, closing: str) -> Iterator[None]:
        """Pass an opening bracket, and yield before each item, which the caller must consume."""
        self._index += 1
        following = self._peek()
        while following != closing:
            yield
            following = self._peek()
            if following == ",":
                self._index += 1
            elif following != closing:
                found = repr(following) if following else "the end of the file"
                expected = f"expected ',' or {closing!r} after this item"
                raise BadRow(f"invalid JSON: {expected}, found {found}")
        self._index += 1

    def _records(self) -> Iterator[dict[str, Any]]:
        self._expect("{", 'expected a JSON object such as {"key": …, "value": …}')
        if not self._has_pairs:
            yield self._value()
            return
        for _ in self._items("}"):
            self._expect('"', "invalid JSON: expected a name in double quotes")
            name = self._value()
            self._expect(":", "invalid JSON: expected ':'")
            self._index += 1
            self._peek()
            value = self._value()
            yield {KEY: name, VALUE: encode(None) if value is None else value}

    def _expect(self, character: str, problem: str) -> None:
        if (first := self._peek()) != character:
            text = self._text[self._index : self._index + 20].partition("\n")[0]
            raise BadRow(f"{problem}, found {repr(text) if first else 'the end of the file'}")

    def _value(self) -> Any:
        while True:
            try:
                value, end = decode_at(self._text, self._index)
            except json.JSONDecodeError as error:
                is_cut = error.pos + _LONGEST_TOKEN >= len(self._text)
                offset, why = error.pos - self._index, error.msg
            else:
                # A number near the end of the buffer may continue in the next chunk.
                is_cut = isinstance(value, Number) and end + _LONGEST_TOKEN >= len(self._text)
                if is_cut and self._read_more():
                    continue
                self._index = end
                return value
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
            advice = "" if self._has_pairs or self.item else f". {_PAIRS_ADVICE}"
            raise BadRow(f"an object has more than {LINE_MAX:,} characters{advice}")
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
