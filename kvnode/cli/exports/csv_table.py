"""Writes and reads tables: CSV, TSV and their relatives.

`read` inverts `Writer`, also after a spreadsheet or an editor has saved the file again with its
own separator, line ends and quotes. No cell that `Writer` writes becomes a formula, whether a
spreadsheet splits the file at commas, semicolons or tabs. See RFC 4180.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import IO

from kvnode.cli.exports.columns import Columns, normalized
from kvnode.cli.exports.csv_header import (
    TITLE_LINES,
    Header,
    column_names,
    find_header,
    reader,
)
from kvnode.cli.exports.options import Notes, Options
from kvnode.cli.exports.rows import FIELDS, TYPED_FIELDS, BadLine, BadRow, Row, fields_of
from kvnode.cli.exports.seen_keys import DistinctKeys
from kvnode.cli.exports.source import LINE_MAX
from kvnode.cli.exports.spreadsheet import guarded, hides_formula, unguarded

_CELL_MAX = 32_767
"""Spreadsheets silently truncate a cell to this many characters."""
_HEAD_CHARACTERS = 1 << 20
"""The maximum number of characters that are read in search of the header."""
_LOST = "\ufffd"
_NOT_KEPT = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\ufeff\ufffd-\uffff]|[ \t]\n")
"""Matches text that editors and spreadsheets may drop or change when they save a file."""
_ROW_COUNT = re.compile(r"\(([0-9]+) rows?\)")
"""Matches the `(3 rows)` footer that psql prints."""


class Writer:
    """Writes rows to a text file that was opened with newline=""."""

    def __init__(
        self, file: IO[str], separator: str = ",", *, has_typed_keys: bool = False
    ) -> None:
        file.write("\ufeff")  # Without a byte order mark, Excel does not detect UTF-8.
        self._separator = separator
        self._table = csv.writer(file, delimiter=separator)
        self._names = FIELDS + TYPED_FIELDS * has_typed_keys
        self._table.writerow(self._names)

    def write(self, row: Row) -> None:
        """Write one row."""
        fields = fields_of(row, self._is_kept)
        self._table.writerow([guarded(fields.get(name, "")) for name in self._names])

    def _is_kept(self, text: str) -> bool:
        if _NOT_KEPT.search(text) or hides_formula(text, self._separator):
            return False
        return len(guarded(text)) != _CELL_MAX


def read(lines: Iterable[str], options: Options, notes: Notes) -> Iterator[Row]:
    """Yield the rows of a table whose lines still have their line ends.

    Raises: BadLine.
    """
    csv.field_size_limit(LINE_MAX)
    following = iter(lines)
    head, unreadable = _head(following, TITLE_LINES + (options.header_line or 1) - 1)
    try:
        header = find_header(head, options, notes) if any(map(str.strip, head)) else None
    except BadLine as error:
        raise unreadable or error from None
    rest = _ending_with(unreadable, following)
    if header is not None:
        yield from _Table(header, options, notes).rows(chain(head[header.last_line :], rest))
    elif any(map(str.strip, rest)):
        text = f"the first {len(head)} lines are blank, so no header was found; remove those lines"
        raise BadLine(1, text)


def _head(lines: Iterator[str], most: int) -> tuple[list[str], BadLine | None]:
    """Return the lines that may contain the header, and the error if one of them is unreadable."""
    head: list[str] = []
    try:
        for line in lines:
            head.append(line)
            if len(head) == most or sum(map(len, head)) > _HEAD_CHARACTERS:
                break
    except BadLine as error:
        return head, error
    return head, None


def _ending_with(error: BadLine | None, lines: Iterator[str]) -> Iterator[str]:
    yield from lines
    if error is not None:
        raise error


class _Table:
    """Reads the lines below a header."""

    def __init__(self, header: Header, options: Options, notes: Notes) -> None:
        self._header = header
        self._options = options
        self._notes = notes
        try:
            self._columns = Columns(column_names(header, options), options, notes, header.separator)
        except BadRow as error:
            raise BadLine(header.first_line, str(error)) from None
        self._names = self._columns.names[: len(header.names)]
        self._has_export_header = self._columns.has_export_header
        self._is_header_distinctive = len(header.names) > 1 and any(
            map(str.isalpha, "".join(header.cells))
        )
        """Whether a row that equals the header is unlikely to be data. One word may well be, and so
        may numbers.
        """

    def rows(self, lines: Iterable[str]) -> Iterator[Row]:
        """Yield the table's rows. Raises BadLine at the first invalid line."""
        header, count = self._header, 0
        table = reader(
            lines, header.separator, self._options, strict=True, skipinitialspace=header.is_spaced
        )
        distinct = DistinctKeys(self._options)
        line = header.last_line + 1
        try:
            for cells in table:
                if self._is_data(cells, count):
                    if header.last_line + table.line_num > line:
                        self._note_swallowed_rows(cells)
                    count += 1
                    row = self._columns.row(self._record(cells, count))
                    distinct.check(row, self._names)
                    yield row
                line = header.last_line + table.line_num + 1
        except BadRow as error:
            raise BadLine(line, str(error)) from None
        except csv.Error as error:
            advice = "if quotes are ordinary characters in this file, pass --no-quotes"
            raise BadLine(line, f"a quoted cell is malformed ({error}); {advice}") from None

    def _note_swallowed_rows(self, cells: list[str]) -> None:
        """Warn if a quoted multi-line cell contains lines that look like rows, which suggests a
        stray quote.
        """
        separators = len(self._names) - 1
        inner = (line for cell in cells for line in cell.splitlines()[1:])
        looks_like_row = any(line.count(self._header.separator) == separators for line in inner)
        if separators and looks_like_row and not self._has_export_header:
            self._notes.add(
                "a quoted cell has lines that look like rows;"
                " if quotes are ordinary characters in this file, pass --no-quotes"
            )

    def _is_data(self, cells: list[str], rows_above: int) -> bool:
        """Return False for a blank row, psql's footer and the header of a concatenated file."""
        if not any(map(str.strip, cells)):
            return False
        if len(cells) == 1 and (footer := _ROW_COUNT.fullmatch(cells[0])):
            return footer[1] != str(rows_above)
        if self._options.no_header:
            return True
        if cells[-1].strip() != self._header.cells[-1].strip() or (
            [normalized(cell).strip('"') for cell in cells]
            != list(map(normalized, self._header.cells))
        ):
            return True
        if not self._has_export_header and (
            self._options.is_export or not self._is_header_distinctive
        ):
            self._notes.add("a row that is identical to the header row was imported as data")
            return True  # The line may be real data: the key "key" with the value "value".
        self._notes.add("rows that repeat the header were not imported")
        return False

    def _record(self, cells: list[str], number: int) -> dict[str, str]:
        width = len(self._names)
        model = "the usual row" if self._options.no_header else "the header"
        if any(map(str.strip, cells[width:])):
            advice = "a cell that contains the separator must be in quotes"
            raise BadRow(f"it has {len(cells)} cells, but {model} has {width}: {advice}")
        if len(cells) == 1 < width:
            found = f"it has 1 cell, but {model} has {width}: {cells[0][:40]!r}"
            raise BadRow(f"{found} is not a row with the separator {self._header.separator!r}")
        if len(cells) < width:
            self._notes.add(f"some rows are shorter than {model}; their last cells are empty")
            cells += [""] * (width - len(cells))
        record = dict(zip(self._columns.names, [*cells[:width], str(number)], strict=False))
        for name in self._columns.used:
            record[name] = self._text(record[name], name)
        return record

    def _text(self, cell: str, name: str) -> str:
        """Return a cell's text. Raises BadRow if the file is an export that a spreadsheet has
        damaged.
        """
        if cell == r"\N":
            self._notes.add(
                r"\N and other backslash escapes were not decoded; "
                "export from PostgreSQL with COPY … CSV"
            )
        if damage := _damage(cell):
            if self._options.is_export:
                raise BadRow(f"{name} {damage}; --key and --value import the cells as they are")
            self._notes.add(f"a cell of column {name!r} {damage}")
        if not self._options.is_export:
            return cell
        text = unguarded(cell)
        if self._has_export_header:
            if "\r" in cell:
                self._notes.add(
                    "carriage returns in cells were kept in the imported data; `kvnode export` "
                    "writes none inside cells, so an editor or spreadsheet probably added them"
                )
        elif len(text) < len(cell):
            self._notes.add(
                "the apostrophe before cells such as '007 was removed, because `kvnode export` "
                "adds one to keep spreadsheets from converting the cell; --key and --value "
                "import the cells as they are"
            )
        return text


def _damage(cell: str) -> str | None:
    if len(cell) == _CELL_MAX:
        return (
            f"has {_CELL_MAX:,} characters, the limit of a spreadsheet cell, so it was probably "
            "truncated"
        )
    if _LOST in cell:
        return f"has a {_LOST} where a character was lost when the file was saved"
    return None
