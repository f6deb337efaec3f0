"""The note in which a write says where it may leave stale entries. This module does no I/O.

A record shows where its own entries are, but not where those of its earlier values were, and a
deleted record shows nothing. A write therefore stores an *intent* before its commit, and removes it
after its cleanup. The next delete of the record completes the cleanup of every intent that is left.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import NamedTuple

from kvclient._api.tables.entries import WriteId
from kvclient._api.tables.layout import Slot
from kvclient._api.tables.sort_keys import END, escaped, unescaped

_MOST_SLOTS = 1_000
"""A write with more slots has several intents, which keeps each below the limit for a value."""


def intent_prefix(record_id: bytes) -> bytes:
    """Return the beginning of the keys of a record's intents."""
    return escaped(record_id) + END


class Intent(NamedTuple):
    """The slots in which one write adds or replaces entries."""

    record_id: bytes
    write: WriteId
    part: int
    slots: list[Slot]
    committed: Collection[WriteId]
    """Earlier writes that are known to have succeeded, because the entry list will be gone."""

    @classmethod
    def split(
        cls, record_id: bytes, write: WriteId, slots: list[Slot], committed: Collection[WriteId]
    ) -> list[Intent]:
        """Return the intents of a write, which are none if it has no slots."""
        parts = (slots[at : at + _MOST_SLOTS] for at in range(0, len(slots), _MOST_SLOTS))
        creations = [each for each in committed if not each.base]  # Others end by their base.
        return [cls(record_id, write, part, own, creations) for part, own in enumerate(parts)]

    @property
    def key(self) -> bytes:
        """The intent's key in the collection of its record."""
        return b"%s%s:%d" % (intent_prefix(self.record_id), self.write.text().encode(), self.part)

    def encoded(self) -> bytes:
        """Return the intent's value. The slots of one order share their key."""
        collections = defaultdict[str, list[str]](list)
        for collection, key in self.slots:
            collections[key.partition(END)[0].hex()].append(collection.decode())
        plain = [collections, [each.text() for each in self.committed]]
        return json.dumps(plain, separators=(",", ":")).encode()


def parse_intents(rows: Iterable[tuple[bytes, bytes]]) -> list[Intent]:
    """Return the intents among listed keys and values. Anything else is left alone."""
    intents = []
    for key, value in rows:
        try:
            record_id, name = key.split(END)
            write, part = name.decode().split(":")
            collections, texts = json.loads(value)
            slots = [
                Slot(collection.encode(), bytes.fromhex(order) + END + record_id + END)
                for order, names in collections.items()
                for collection in names
            ]
            committed = [*map(WriteId.parse, texts)]
            intents.append(
                Intent(unescaped(record_id), WriteId.parse(write), int(part), slots, committed)
            )
        except (ValueError, TypeError, AttributeError):
            continue
    return intents
