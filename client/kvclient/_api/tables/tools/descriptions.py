"""Selects and describes the indexes of a table for an operator. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection

from kvclient._api.tables.declarations import Declarations, StoredIndex


def complete_indexes(declarations: Declarations) -> list[StoredIndex]:
    """Return the indexes that can be queried."""
    return [each for each in declarations.indexes if each.is_complete]


def names_of(indexes: Collection[StoredIndex]) -> list[str]:
    """Return the distinct names of some indexes, without those of companions."""
    return [*dict.fromkeys(each.definition.name for each in indexes if not each.is_companion)]


def description(index: StoredIndex) -> dict[str, str | bool | None]:
    """Return what an operator needs to know about an index."""
    name, field, order = index.definition
    return {
        "index": name,
        "id": index.id,
        "field": field.path,
        "type": field.kind.name.lower(),
        "order": order and order.path,
        "order_type": order and order.kind.name.lower(),
        "complete": index.is_complete,
        "needs_model": index.needs_model,
    }
