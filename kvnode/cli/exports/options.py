"""The options for reading an import file, and the warnings that an import collects for the user."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import tzinfo

from kvnode.cli.data.files import SHOWN_MAX
from kvnode.cli.errors import UsageError

CELL_FLAGS = "--number, --boolean, --time and --optional"


@dataclass(frozen=True, slots=True)
class Options:
    """How to read one file. Each field is the `kvnode import` flag of the same name."""

    key: str | None = None
    value: str | None = None
    prefix: bytes = b""
    number: Sequence[str] | None = None
    boolean: Sequence[str] | None = None
    time: Sequence[str] | None = None
    optional: Sequence[str] | None = None
    last_wins: bool = False
    ignore_expiry: bool = False
    use_expiry: bool = False
    time_zone: tzinfo | None = None
    encoding: str | None = None
    separator: str | None = None
    no_quotes: bool = False
    no_header: bool = False
    header_line: int | None = None
    pairs: bool = False

    def __post_init__(self) -> None:
        if self.is_export and self.describes_cells:
            raise UsageError(f"{CELL_FLAGS} apply only to a table with --key or --value")
        if self.optional and self.value is not None:
            raise UsageError("--optional leaves a field out of a row, so it cannot go with --value")

    @property
    def describes_cells(self) -> bool:
        """Whether an option says how to read the cells of a column."""
        return bool(self.number or self.boolean or self.time or self.optional)

    @property
    def is_export(self) -> bool:
        """Whether the file is read in the format of `kvnode export`, not as an ordinary table."""
        return self.key is None and self.value is None


@dataclass(slots=True)
class Notes:
    """Collects warnings about how an import interpreted its file, such as ignored columns, to show
    to the user.
    """

    texts: list[str] = field(default_factory=list)

    def add(self, text: str) -> None:
        """Record a note, unless it is already there or there are too many to read."""
        if text not in self.texts and len(self.texts) < SHOWN_MAX:
            self.texts.append(text)
