"""Key names: plain bytes, or a collection and a key within it."""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from kvproto.text.formatting import printable

_SHOWN_BYTES = 60


class Entry(NamedTuple):
    """The name of a key in a collection. All keys of a collection are in the same partition."""

    collection: bytes
    key: bytes


Name: TypeAlias = bytes | Entry


def describe(name: Name) -> str:
    """Return a key and its collection, or a value, for a message: quoted and shortened."""
    if isinstance(name, Entry):
        return f"{describe(name.key)} in collection {describe(name.collection)}"
    rest = f"... ({len(name):,} bytes)" if len(name) > _SHOWN_BYTES else ""
    return f"'{printable(name, _SHOWN_BYTES)}'{rest}"
