"""Finds the header of a table, and with it the character that separates the cells.

The header is the first line that has the required columns; a title may precede it. If no line has
them, the error lists the columns of the line that looks most like a header. Neither the header nor
a title is imported, so a file in which either looks like data is refused, unless --header-line
names the header. With --no-header, the columns are numbered instead.
"""

from __future__ import annotations

import csv
import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from kvnode.cli.exports.columns import missing_column, normalized
from kvnode.cli.exports.options import Notes, Options
from kvnode.cli.exports.rows import BadLine
from kvproto.text.formatting import listed

TITLE_LINES = 20
"""The number of lines at the start of a file that are searched for the header."""
ROW_NUMBER = "0"
"""In a table without a header, `--key` can name this column, which numbers the rows."""
_SEPARATORS = ",;\t|"
_RULE = re.compile(r"[-+|: ─-╿]*(---|───)[-+|: ─-╿]*")
"""Matches the rule (such as `----+----`) that a database shell draws under a table's header."""
_JSON_LINE = re.compile(r'\[?\{\s*("[^"]*"\s*:|$)|\[\s*$')
_SEPARATOR_LINE = re.compile(r'"?sep=.[",;\t| ]*\s*\Z', re.IGNORECASE)
"""Matches the `sep=;` line with which an Excel CSV file declares its separator."""


class Header(NamedTuple):
    """A line of a table, split into names."""

    first_line: int
    last_line: int
    """The header's last line, which differs from `first_line` if a quoted name contains a line
    break.
    """
    separator: str
    cells: list[str]

    @property
    def names(self) -> list[str]:
        """The column names, without trailing empty ones. An unnamed column is called "column N"."""
        names = [cell.strip() for cell in self.cells]
        while names and not names[-1]:
            names.pop()
        return [name or f"column {number}" for number, name in enumerate(names, 1)]

    @property
    def is_spaced(self) -> bool:
        """Whether a space follows each separator, as in `key, value`."""
        return len(self.cells) > 1 and all(cell.startswith(" ") for cell in self.cells[1:])


def reader(lines: Iterable[str], separator: str, options: Options, **dialect: Any) -> Any:
    """Return a csv.reader."""
    if options.no_quotes:
        dialect["quoting"] = csv.QUOTE_NONE
    return csv.reader(lines, delimiter=separator, **dialect)


def find_header(head: Sequence[str], options: Options, notes: Notes) -> Header:
    """Return the header among the first lines of a file, of which at least one is not blank.

    Raises: BadLine.
    """
    if options.no_header:
        return _numbered_header(head, options)
    candidates = list(_candidates(head, options))
    if options.header_line and not candidates:
        raise BadLine(options.header_line, "--header-line names this line, but it has no columns")
    fitting = [one for one in candidates if missing_column(one.names, options) is None]
    if not fitting and not options.header_line:
        for number, line in enumerate(head[1:], 2):
            if _JSON_LINE.match(line):
                raise BadLine(1, f"JSON begins on line {number}; remove the text above it")
    # Prefer lines with several cells: a single cell may be a title that happens to equal the key
    # column's name.
    header = min(
        fitting,
        key=lambda one: (len(one.names) == 1, one.first_line, -len(one.names)),
        default=None,
    ) or _likely_header(candidates)
    if any(_RULE.fullmatch(line.strip()) for line in head[: header.last_line + 1]) and (
        header.separator == "|" or len(header.names) == 1
    ):
        advice = "write CSV instead (`psql --csv`, `sqlite3 -header -csv`)"
        raise BadLine(header.first_line, f"the table is padded with spaces for display; {advice}")
    if problem := missing_column(header.names, options):
        advice = f"But if this row is data and no header, pass {_headerless_flags(header)} instead"
        raise BadLine(header.first_line, f"{problem}. {advice}")
    above = head[: header.first_line - 1]
    if not options.header_line:
        _refuse_column_numbers(header, options)
        _refuse_rows_above(header, above, options)
    if any(
        line.strip(_SEPARATORS + ' "\r\n') and not _SEPARATOR_LINE.match(line) for line in above
    ):
        notes.add(f"the header is on line {header.first_line}; the text above was not imported")
    if header.is_spaced:
        notes.add("the header has a space after each separator, so such spaces were removed")
    return header


def _refuse_column_numbers(header: Header, options: Options) -> None:
    """Raise BadLine if --key and --value could be the numbers of columns, and not their names."""
    numbers = {str(number) for number in range(len(header.cells) + 1)}
    named = [normalized(name) for name in (options.key, options.value) if name is not None]
    if options.key is not None and numbers.issuperset(named):
        flags = f"--key {named[0]}" + "".join(f" --value {name}" for name in named[1:])
        raise BadLine(
            header.first_line,
            f"this line has a cell {named[0]!r}, but may be data. If it is the header, pass "
            f"--header-line {header.first_line}. If the table has no header, and its columns are "
            f"to be numbered, pass --no-header {flags}",
        )


def _refuse_rows_above(header: Header, above: Sequence[str], options: Options) -> None:
    """Raise BadLine if a line above the header looks like a row, as in a file that was sorted.

    A spreadsheet pads a title with empty cells, so the number of cells alone proves nothing. A line
    counts as a row if two of its cells are filled, or all of them if a blank line follows it.
    """
    width = len(header.names)
    table = reader(above, header.separator, options)
    lines = [(table.line_num, cells, sum(map(bool, map(str.strip, cells)))) for cells in table]
    least = min(2, width)
    for line, cells, filled in reversed(lines):
        if not filled:
            least = max(2, width)
        elif len(cells) >= width and filled >= least and not _SEPARATOR_LINE.match(above[line - 1]):
            raise BadLine(
                line,
                f"it looks like a row, but the header is below it, on line {header.first_line}. "
                "Move the header to the top, or skip the lines above it with "
                f"--header-line {header.first_line}",
            )


def _numbered_header(head: Sequence[str], options: Options) -> Header:
    """Return the header 1, 2, … for a table that has none. Raises BadLine."""
    above = 1 if _SEPARATOR_LINE.match(head[0]) else 0
    shapes = {
        separator: _usual_shape(head[above:], separator, options)
        for separator in options.separator or _SEPARATORS
    }
    most = max(rows for rows, _ in shapes.values())
    separators = [separator for separator, (rows, _) in shapes.items() if rows == most]
    if most and len(separators) > 1:
        words = ("tab" if each == "\t" else shlex.quote(each) for each in separators)
        choices = listed((f"--separator {word}" for word in words), last="or")
        raise BadLine(1, f"several characters could separate the columns: add {choices}")
    _, width = shapes[separators[0]]
    header = Header(1, above, separators[0], [str(number + 1) for number in range(width)])
    if missing_column(column_names(header, options), options):
        raise BadLine(1, f"the columns are numbered 1 to {width}: pass {_headerless_flags(header)}")
    return header


def column_names(header: Header, options: Options) -> list[str]:
    """Return the names of a table's columns, with that of the row numbers if they are the keys."""
    return header.names + [ROW_NUMBER] * (options.no_header and options.key == ROW_NUMBER)


def _usual_shape(lines: Sequence[str], separator: str, options: Options) -> tuple[int, int]:
    """Return how many rows have the most common width above one cell, and that width."""
    widths = Counter[int]()
    with suppress(csv.Error):  # The separator is wrong, or the lines end inside a quoted cell.
        for cells in reader(lines, separator, options, strict=True):
            if len(cells) > 1:
                widths[len(cells)] += 1
    return max(((rows, width) for width, rows in widths.items()), default=(0, 1))


def _headerless_flags(header: Header) -> str:
    """Return the options that import every cell of a table whose first column has the keys."""
    return "--no-header --key 1" + (" --value 2" if len(header.cells) == 2 else "")


def _candidates(head: Sequence[str], options: Options) -> Iterator[Header]:
    """Yield each line that may be the header, split at each possible separator."""
    for above in [options.header_line - 1] if options.header_line else range(len(head)):
        for separator in options.separator or _SEPARATORS:
            table = reader(head[above:], separator, options)
            header = Header(above + 1, above + 1, separator, next(table, []))
            header = header._replace(last_line=above + table.line_num)
            if header.is_spaced:  # Read it again, because quotes may follow the spaces.
                cells = next(reader(head[above:], separator, options, skipinitialspace=True))
                header = header._replace(cells=[f" {cell}" for cell in cells])
            if header.names:
                yield header


def _likely_header(candidates: Sequence[Header]) -> Header:
    """Guess the header: the first line that has the file's most common separator and number of
    cells.
    """
    split = [one for one in candidates if len(one.names) > 1]
    shapes = Counter((one.separator, len(one.cells)) for one in split)
    return max(
        split or candidates,
        key=lambda one: (shapes[one.separator, len(one.cells)], -one.first_line),
        default=Header(1, 1, ",", []),
    )
