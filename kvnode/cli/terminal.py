"""Formats output: in colour on a terminal, and in a plain, stable form in a pipe.

Invariants:
- Control characters in keys and values never reach a terminal, where they could be interpreted.
- In a pipe, a table has one line per row, with tab-separated cells in a fixed order.
- On a terminal, numbers, addresses and versions are never wrapped. A narrow terminal shows fewer
  columns instead.

rich is imported only for drawing, because its import takes longer than most commands.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import IO, TYPE_CHECKING

from kvproto.formats.parts import BadManifest, Manifest, split
from kvproto.text.formatting import count as count
from kvproto.text.formatting import printable
from kvproto.text.formatting import size as size

if TYPE_CHECKING:
    from rich.console import Console

    from kvclient.results import Sibling

_LATEST_S = datetime.max.replace(tzinfo=UTC).timestamp() - 1
_HARMLESS = "\n\t"
STATE_STYLES = {
    "up": "green",
    "ready": "green",
    "starting": "yellow",
    "unproven": "yellow",
    "suspect": "yellow",
    "refusing": "red",
    "down": "red",
}


_WORD_MAX = 28
"""The length of the longest word that is never wrapped in a table cell. Version ids are shorter,
but keys may be wrapped.
"""
_VALUE_MAX = 60
"""The number of characters shown of a value in a table."""
_CUT_MIN = 16
"""The minimum width of a column whose cells may be truncated."""


def is_terminal(stream: IO[str] | None = None) -> bool:
    """Return whether `stream` (standard output unless given) is a terminal."""
    return (stream or sys.stdout).isatty()


def console(*, stderr: bool = False) -> Console:
    """Return a rich console that prints text literally, without markup, emoji or highlighting."""
    from rich.console import Console  # noqa: PLC0415 (slow import, only needed on a terminal)

    return Console(stderr=stderr, markup=False, emoji=False, highlight=False)


def brief_value(one: Sibling) -> str:
    """Return a short description of a version's value."""
    if one.is_tombstone:
        return "expired" if one.expires_ms else "deleted"
    if one.value is None:
        return "(too large to show)"
    return brief(one.value)


def brief(stored: bytes) -> str:
    """Return the start of a stored value for display, or only the size if it is a chunked large
    value.
    """
    try:
        meaning = split(stored)
    except BadManifest:
        meaning = stored
    if isinstance(meaning, Manifest):
        return f"({size(meaning.size)}, in parts)"
    return printable(meaning[: 4 * _VALUE_MAX])[:_VALUE_MAX]


def show_value(pieces: Iterable[bytes]) -> None:
    """Write a value to standard output: escaped, with a newline, on a terminal; else as it is."""
    if is_terminal():
        print(printable(b"".join(pieces), keep=_HARMLESS))
    else:
        sys.stdout.flush()
        for piece in pieces:
            sys.stdout.buffer.write(piece)
        sys.stdout.buffer.flush()


def seconds(duration_s: float) -> str:
    """Return a duration: "0.42 s", "12.3 s", "2 min 5 s"."""
    if duration_s < 10:
        return f"{duration_s:.2f} s"
    if duration_s < 120:
        return f"{duration_s:.1f} s"
    return f"{int(duration_s) // 60} min {int(duration_s) % 60} s"


def instant(timestamp: int) -> str:
    """Format a hybrid logical clock timestamp as a UTC time, capped at the year 9999."""
    at = datetime.fromtimestamp(min((timestamp >> 16) / 1000, _LATEST_S), UTC)
    return f"{at:%Y-%m-%d %H:%M:%S}.{at.microsecond // 1000:03}Z"


def table(
    columns: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    right: str = "",
    text: str = "",
    cut: str = "",
    spare: str = "",
    headings: Mapping[str, str] | None = None,
) -> None:
    """Print a table. `right`, `text`, `cut` and `spare` are comma-separated column names.

    Args:
        columns: The column names.
        rows: The rows, each with one cell per column.
        right: The columns that are right-aligned.
        text: The columns that may wrap on a terminal.
        cut: The columns that may be truncated on a terminal.
        spare: The columns to omit, in this order, if the terminal is too narrow.
        headings: Clearer headings for some columns on a terminal. A pipe always gets the column
            names, because programs depend on them.
    """
    if not is_terminal():
        for row in (columns, *rows):
            print("\t".join(cell.replace("\t", "\\t").replace("\n", "\\n") for cell in row))
        return
    heading = {name: name for name in columns} | dict(headings or {})

    def listed(names: str) -> list[str]:
        return [heading.get(name, name) for name in names.split(",")]

    cells = {heading[name]: [row[i] for row in rows] for i, name in enumerate(columns)}
    _drawn(cells, listed(right), listed(text), listed(cut), listed(spare))


def _drawn(
    cells: dict[str, list[str]],
    right: Sequence[str],
    text: Sequence[str],
    cut: Sequence[str],
    spare: Sequence[str],
) -> None:
    """Draw a table on a terminal. `cells` maps each column name to its cells."""
    from rich.table import Table  # noqa: PLC0415
    from rich.text import Text  # noqa: PLC0415

    screen = console()
    whole = {name: _width(name, its) for name, its in cells.items()}
    words = {name: _width(name, " ".join(cells[name]).split()) for name in text if name in cells}
    least = {name: min(_CUT_MIN, whole[name]) for name in cut if name in cells}
    least |= {name: min(_WORD_MAX, width) for name, width in words.items()}
    widths, gap = _fit(whole, whole | least, spare, screen.width)
    drawn = Table(box=None, pad_edge=False, padding=(0, gap, 0, 0), header_style="bold")
    for name, width in widths.items():
        drawn.add_column(
            name,
            justify="right" if name in right else "left",
            width=width,
            no_wrap=name in cut,
            overflow="ellipsis" if name in cut else "fold",
        )
    for row in zip(*(cells[name] for name in widths), strict=True):
        drawn.add_row(*(Text(cell, style=STATE_STYLES.get(cell, "")) for cell in row))
    # If the table is still too wide, let the terminal wrap it rather than lose text.
    screen.width = max(screen.width, sum(widths.values()) + gap * len(widths))
    screen.print(drawn)


def _fit(
    whole: dict[str, int], least: dict[str, int], spare: Sequence[str], width: int
) -> tuple[dict[str, int], int]:
    """Return the width of each column that fits in a line, and the gap between columns.

    Args:
        whole: The full width of each column.
        least: The minimum width of each column.
        spare: The columns to omit, in this order, until the others fit.
        width: The width of a line.
    """
    widths = dict(least)
    for name in ("", *spare):
        widths.pop(name, None)
        for gap in (2, 1):
            left = width - sum(widths.values()) - gap * (len(widths) - 1)
            if left >= 0:
                for each in widths:
                    more = min(left, whole[each] - widths[each])
                    widths[each] += more
                    left -= more
                return widths, gap
    return widths, 1


def _width(name: str, cells: Sequence[str]) -> int:
    from rich.cells import cell_len  # noqa: PLC0415

    return max(map(cell_len, (name, *cells)))
