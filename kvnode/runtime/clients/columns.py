"""Reads the columns of a frame, a batch of operations with one repeated field per attribute.

kvnode.runtime.clients.request_codec and kvnode.runtime.peers.codec check the columns' contents.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvnode.core.base.codes import ErrorCode
from kvnode.core.constants import FRAME_OPERATIONS_MAX
from kvproto.formats.reasons import ErrorWithReason, Reason


class InvalidOperation(ErrorWithReason):
    """A client's request is invalid or not permitted."""

    def __init__(
        self, text: str, code: ErrorCode = ErrorCode.INVALID_REQUEST, reason: Reason = Reason.OTHER
    ) -> None:
        super().__init__(text, reason)
        self.code = code


GETS: tuple[tuple[str, Any], ...] = (
    ("key", None), ("keyspace", 0), ("context", b""), ("watermark", b""), ("r", 0),
    ("timeout_ms", 0), ("flags", 0), ("collection", b""), ("consistency", ""),
)  # fmt: skip
DIGESTS: tuple[tuple[str, Any], ...] = (
    ("key", None), ("keyspace", 0), ("collection", b""),
)  # fmt: skip
PUTS: tuple[tuple[str, Any], ...] = (
    ("key", None), ("keyspace", 0), ("value", b""), ("context", b""), ("write_id", b""),
    ("timestamp", 0), ("expires_ms", 0), ("w", 0), ("timeout_ms", 0), ("flags", 0),
    ("collection", b""), ("generation", 0), ("consistency", ""),
)  # fmt: skip


def columns_of(message: Any, wanted: Sequence[tuple[str, Any]]) -> list[list[Any]]:
    """Return a message's column of ids, followed by the wanted columns.

    Args:
        message: A protobuf message with one repeated field per column.
        wanted: The name of each column, and the value for which an empty column stands. If that is
            None, the column is required.

    Raises:
        InvalidOperation: There are too many operations, or a column has the wrong length.
    """
    ids = message.id
    if (count := len(ids)) > FRAME_OPERATIONS_MAX:
        limit = f"{FRAME_OPERATIONS_MAX:,}"
        raise InvalidOperation(f"a frame must have at most {limit} operations, got {count:,}")
    # Slicing a repeated field takes less than half as long as iterating over it.
    found = [ids[:]]
    for name, default in wanted:
        column = getattr(message, name)
        if (length := len(column)) == count:
            found.append(column[:])
        elif default is not None and not length:
            found.append([default] * count)
        else:
            raise InvalidOperation(f"column {name} has {length} entries for {count} operations")
    return found


def named(keyspaces: Sequence[str], index: int) -> str:
    """Return the keyspace name at an index of the frame's keyspace table.

    Raises:
        InvalidOperation: The index is out of range.
    """
    if not index and not keyspaces:
        return "default"
    if index >= len(keyspaces):
        raise InvalidOperation(
            f"keyspace index {index} is out of range for the frame's list of {len(keyspaces)} "
            "keyspaces"
        )
    return keyspaces[index]
