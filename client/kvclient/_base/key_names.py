"""Key names: plain bytes, or a collection and a key within it."""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

_SHOWN_BYTES = 60


class Entry(NamedTuple):
    """The name of a key in a collection. All keys of a collection are in the same partition."""

    collection: bytes
    key: bytes


Name: TypeAlias = bytes | Entry


def describe(name: Name) -> str:
    """Return a key and its collection for a message."""
    if isinstance(name, Entry):
        return f"{shown(name.key)} in collection {shown(name.collection)}"
    return shown(name)


def shown(data: bytes) -> str:
    """Return a key or value for a message: quoted, escaped and shortened."""
    text = repr(data[:_SHOWN_BYTES]).removeprefix("b")
    return text if len(data) <= _SHOWN_BYTES else f"{text}... ({len(data):,} bytes)"
