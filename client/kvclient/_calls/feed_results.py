"""The pages of the change feed as callers see them, and their conversion from the wire."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar

from kvclient._base.advice import refusal
from kvclient._calls.formats import Format, T, decode_key
from kvclient.errors import KVError, MultipleValues
from kvproto import kv_pb2 as pb

KeyT = TypeVar("KeyT")
Kind = Literal["put", "delete", "changed"]

_KINDS: dict[int, Kind] = {pb.KEY_PUT: "put", pb.KEY_DELETED: "delete", pb.KEY_CHANGED: "changed"}


@dataclass(slots=True, repr=False)
class Change(Generic[KeyT, T]):
    """The latest state of a key that has changed.

    Attributes:
        kind: "put", "delete", or "changed" for a typed key, which the consumer has to read.
        key: The key: bytes, or str in a typed view.
        collection: The collection of which the key is an entry, or None.
        type: For "changed", the key's type, such as "hash" or "sorted_set". Otherwise None.
        expired: Whether the key was deleted because its TTL has passed.
        expires_ms: The value's expiry time in milliseconds since 1970, or 0 if there is none.
        timestamp: The hybrid logical clock of the value's write.
        context: A put with this context replaces exactly this state.
        result: The `error` if there is one, and otherwise the `value`.
    """

    kind: Kind
    key: KeyT
    collection: KeyT | None
    type: str | None
    expired: bool
    expires_ms: int
    timestamp: int
    context: bytes
    result: T | KVError | None

    @property
    def error(self) -> KVError | None:
        """The error that reading `value` raises, or None."""
        return self.result if isinstance(self.result, KVError) else None

    @property
    def value(self) -> T | None:
        """The value of a "put", which a typed view decodes. Otherwise None.

        Reading it raises the error that a `get` would raise, such as `DecodeError` or
        `MultipleValues`. The other changes of the page are not affected.
        """
        if isinstance(self.result, KVError):
            raise self.result
        return self.result

    def __repr__(self) -> str:
        shown = {
            "collection": self.collection, "key": self.key, "value": self.result, "type": self.type,
            "expired": self.expired or None,
        }  # fmt: skip
        fields = (f"{name}={each!r}" for name, each in shown.items() if each is not None)
        return f"Change({self.kind!r}, {', '.join(fields)})"


@dataclass(frozen=True, slots=True)
class ChangePage(Generic[KeyT, T]):
    """One page of the change feed.

    Attributes:
        changes: The changes, of which there may be none.
        cursor: The position after this page. Save it once the changes have been applied.
        caught_up: Whether every write that was acknowledged before the call has been delivered.
        in_snapshot: Whether the page belongs to the snapshot with which the cursor began.
    """

    changes: list[Change[KeyT, T]]
    cursor: str = field(repr=False)
    caught_up: bool
    in_snapshot: bool

    if not TYPE_CHECKING:
        __bool__ = refusal("a page is returned even without changes: test page.changes")


def change_of(wire: pb.KeyChange, error: KVError | None) -> Change[bytes, bytes]:
    """Convert a change whose values have been assembled, or have failed with `error`."""
    if error is None and wire.siblings:
        error = MultipleValues(tuple(wire.siblings), wire.context)
        error.key, error.collection = wire.key, wire.collection or None
    kind = _KINDS[wire.kind]
    return Change(
        kind, wire.key, wire.collection or None, wire.type or None, wire.expired, wire.expires_ms,
        wire.timestamp, wire.context, error or (wire.value if kind == "put" else None),
    )  # fmt: skip


def decode_page(page: ChangePage[bytes, bytes], value_format: Format[T]) -> ChangePage[str, T]:
    """Return a page as a typed view shows it."""
    changes = [_decode(change, value_format) for change in page.changes]
    return ChangePage(changes, page.cursor, page.caught_up, page.in_snapshot)


def _decode(change: Change[Any, Any], value_format: Format[T]) -> Change[str, T]:
    result: T | KVError | None
    try:
        decode_key(change.collection or b"")
        with value_format.decoding_siblings(key := decode_key(change.key)):
            result = value_format.decode_found(key, change.value, None)
    except KVError as failure:
        result = failure
    key = change.key.decode(errors="surrogateescape")
    collection = change.collection and change.collection.decode(errors="surrogateescape")
    return replace(change, key=key, collection=collection, result=result)
