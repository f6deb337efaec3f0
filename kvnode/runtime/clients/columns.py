"""Converts a request frame, a batch of operations in columnar form, into one row per operation.

kvnode.runtime.clients.validation checks the contents of the rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from kvnode.core.codes import ErrorCode
from kvnode.core.constants import FRAME_OPERATIONS_MAX


class InvalidOperation(Exception):
    """A client's request is invalid or not permitted."""

    def __init__(self, text: str, code: ErrorCode = ErrorCode.INVALID_REQUEST) -> None:
        super().__init__(text)
        self.code = code


GETS: tuple[tuple[str, Any], ...] = (
    ("key", None), ("keyspace", 0), ("context", b""), ("watermark", b""), ("r", 0),
    ("timeout_ms", 0), ("flags", 0), ("collection", b""),
)  # fmt: skip
DIGESTS: tuple[tuple[str, Any], ...] = (
    ("key", None), ("keyspace", 0), ("collection", b""),
)  # fmt: skip
PUTS: tuple[tuple[str, Any], ...] = (
    ("key", None), ("keyspace", 0), ("value", b""), ("context", b""), ("write_id", b""),
    ("timestamp", 0), ("expires_ms", 0), ("w", 0), ("timeout_ms", 0), ("flags", 0),
    ("collection", b""), ("generation", 0),
)  # fmt: skip


def rows_of(
    columns: Any, count: int, wanted: Sequence[tuple[str, Any]]
) -> Iterator[tuple[Any, ...]]:
    """Return one row per operation of a frame. An empty column stands for its default value.

    Raises:
        InvalidOperation: A column has the wrong length.
    """
    found = [columns.id]
    for name, default in wanted:
        column = getattr(columns, name)
        if len(column) == count:
            found.append(column)
        elif default is not None and not column:
            found.append([default] * count)
        else:
            raise InvalidOperation(
                f"column {name} has {len(column)} entries for {count} operations"
            )
    return zip(*found, strict=True)


def count_of(ids: Sequence[int]) -> int:
    """Return the number of operations in a frame.

    Raises:
        InvalidOperation: The frame has too many operations.
    """
    if len(ids) > FRAME_OPERATIONS_MAX:
        limit = f"{FRAME_OPERATIONS_MAX:,}"
        raise InvalidOperation(f"a frame must have at most {limit} operations, got {len(ids):,}")
    return len(ids)


def named(keyspaces: Sequence[str], index: int) -> str:
    """Return the keyspace name at an index of the frame's keyspace table.

    Raises:
        InvalidOperation: The index is out of range.
    """
    if not index and not keyspaces:
        return "default"
    if index >= len(keyspaces):
        raise InvalidOperation(
            f"keyspace index {index} is outside the frame's table of {len(keyspaces)}"
        )
    return keyspaces[index]
