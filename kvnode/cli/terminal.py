"""How things look: on a terminal in colour, in a pipe plain and stable.

Decides the escaping of bytes, the wording of sizes and times, and the shape of tables. Laws: no
control byte of a key or a value ever reaches a terminal (it could move the cursor or worse); a
table in a pipe is one line a row, cells parted by tabs, with the same columns in the same order; on
a terminal a number, an address or a version is never broken: a short line has fewer columns.
rich is imported only where something is drawn, since that costs more than most commands take.
Held by tests/unit/cli/test_terminal.py.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import IO, TYPE_CHECKING

from kvproto.formatting import count as count
from kvproto.formatting import size as size
from kvproto.parts import BadManifest, Manifest, split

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
"""A longer word of a text may be broken: a key can be one. A version is shorter."""
_VALUE_MAX = 60
"""Characters of a value that is one of many."""
_CUT_MIN = 16
"""What is left, at least, of a cell that may lose its end."""


def is_terminal(stream: IO[str] | None = None) -> bool:
    """Return whether `stream` (standard output unless given) is a terminal."""
    return (stream or sys.stdout).isatty()


def console(*, stderr: bool = False) -> Console:
    """Return a rich console that never guesses: no markup, emoji or highlighting in our text."""
    from rich.console import Console  # noqa: PLC0415 (slow: only where something is drawn)

    return Console(stderr=stderr, markup=False, emoji=False, highlight=False)


def printable(data: bytes, *, keep: str = "") -> str:
    r"""Return `data` as text with every unprintable character but those of `keep` escaped.

    Bytes that are no UTF-8 appear as \xNN. For reading only: it cannot be undone exactly.
    """
    text = data.decode("utf-8", "backslashreplace")
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c in keep else _escaped(c) for c in text)


def brief_value(one: Sibling) -> str:
    """Return what a version holds, in a few words."""
    if one.is_tombstone:
        return "expired" if one.expires_ms else "deleted"
    if one.value is None:
        return "(too large to be told)"
    return brief(one.value)


def brief(stored: bytes) -> str:
    """Return what is stored, in a few words."""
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
    """Return the wall time of a hybrid logical clock's value, in UTC, up to the year 9999."""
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
) -> None:
    """Print a table; the other arguments name columns, by comma lists.

    Args:
        columns: their heads.
        rows: a cell for each column.
        right: set to the right.
        text: may take several lines on a terminal.
        cut: may lose their ends there.
        spare: are left out where a terminal's lines are too short, in this order.
    """
    if not is_terminal():
        for row in (columns, *rows):
            print("\t".join(cell.replace("\t", "\\t").replace("\n", "\\n") for cell in row))
        return
    cells = {name: [row[i] for row in rows] for i, name in enumerate(columns)}
    _drawn(cells, right.split(","), text.split(","), cut.split(","), spare.split(","))


def _drawn(
    cells: dict[str, list[str]],
    right: Sequence[str],
    text: Sequence[str],
    cut: Sequence[str],
    spare: Sequence[str],
) -> None:
    """Draw the table of these cells, by column."""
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
    # Where even that is too much the terminal breaks the lines, and nothing is lost.
    screen.width = max(screen.width, sum(widths.values()) + gap * len(widths))
    screen.print(drawn)


def _fit(
    whole: dict[str, int], least: dict[str, int], spare: Sequence[str], width: int
) -> tuple[dict[str, int], int]:
    """Return the columns that a line has room for, by width, and the blanks between them.

    Args:
        whole: how wide each column would be.
        least: how wide it must be.
        spare: columns to leave out, in this order, until the others fit.
        width: of the line.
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


def _escaped(character: str) -> str:
    return character.encode("unicode_escape").decode("ascii")
