"""The user's instructions for reading an import file, and the notes that report back on it."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import tzinfo

from kvnode.cli.data.files import SHOWN_MAX


@dataclass(frozen=True, slots=True)
class Options:
    """How to read one file. Each field is the `kvnode import` flag of the same name."""

    key: str | None = None
    value: str | None = None
    prefix: bytes = b""
    ignore_expiry: bool = False
    time_zone: tzinfo | None = None
    encoding: str | None = None
    separator: str | None = None
    no_quotes: bool = False

    @property
    def is_export(self) -> bool:
        """Whether the file is read in the format of `kvnode export`, not as an ordinary table."""
        return self.key is None and self.value is None


@dataclass(slots=True)
class Notes:
    """The decisions that an import made about its file, so that none of them is silent."""

    texts: list[str] = field(default_factory=list)

    def add(self, text: str) -> None:
        """Record a note, unless it is already there or there are too many to read."""
        if text not in self.texts and len(self.texts) < SHOWN_MAX:
            self.texts.append(text)
