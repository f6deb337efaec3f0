"""The columns of a client's frame as rows, one for each operation.

Tests: tests/unit/runtime/clients/test_validation.py. Left out: what may be in a row
(kvnode.runtime.clients.validation).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from kvnode.core.codes import ErrorCode
from kvnode.core.constants import FRAME_OPERATIONS_MAX


class InvalidOperation(Exception):
    """One operation's input is wrong."""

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
    """Return the operations of a frame, a row each; an empty column is all defaults. Raises:
    Refused."""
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
    """Return how many operations a frame has. Raises: Refused."""
    if len(ids) > FRAME_OPERATIONS_MAX:
        limit = f"{FRAME_OPERATIONS_MAX:,}"
        raise InvalidOperation(f"a frame must have at most {limit} operations, got {len(ids):,}")
    return len(ids)


def named(keyspaces: Sequence[str], index: int) -> str:
    """Return the keyspace that an operation means. Raises: Refused."""
    if not index and not keyspaces:
        return "default"
    if index >= len(keyspaces):
        raise InvalidOperation(
            f"keyspace index {index} is outside the frame's table of {len(keyspaces)}"
        )
    return keyspaces[index]
