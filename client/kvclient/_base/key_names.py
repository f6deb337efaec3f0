"""Types for key names: plain bytes, or a collection and a key within it."""

from __future__ import annotations

from typing import NamedTuple, TypeAlias


class Entry(NamedTuple):
    """The name of a key in a collection. All keys of a collection are in the same partition."""

    collection: bytes
    key: bytes


Name: TypeAlias = bytes | Entry
