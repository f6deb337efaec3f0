"""Holds the pages of a large key back until it is known that they fit together."""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from tempfile import SpooledTemporaryFile
from typing import Generic, Self, TypeVar

_MEMORY_BYTES = 16 << 20
"""The pages stay in memory up to this size, and move to a temporary file beyond it."""
T = TypeVar("T")


class Spool(Generic[T]):
    """A sequence that is filled page by page, and is then iterated."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(_MEMORY_BYTES)  # noqa: SIM115
        self._pages = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def __iter__(self) -> Iterator[T]:
        self._file.seek(0)
        for _ in range(self._pages):
            yield from pickle.load(self._file)

    def add(self, page: list[T]) -> None:
        """Append the items of a page."""
        pickle.dump(page, self._file)
        self._pages += 1

    def clear(self) -> None:
        """Remove all items."""
        self._file.seek(0)
        self._file.truncate()
        self._pages = 0
