"""Runs a query whose value and bounds are given as text."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from decimal import Decimal

from kvclient._api.tables.async_query import AsyncQuery
from kvclient._api.tables.declarations import StoredIndex
from kvclient._api.tables.definitions import Field
from kvclient._api.tables.own_indexes import OwnIndex
from kvclient._api.tables.selection import Selection
from kvclient._api.tables.sort_keys import Kind, parsed
from kvclient._api.tables.tools.descriptions import names_of
from kvclient._api.tables.tools.stored_table import StoredTable
from kvclient._calls.formats import BYTES
from kvclient.errors import IndexIncomplete, InvalidRequest

_JSON_SCALAR = re.compile(r'true|false|-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d+)?|".*"', re.ASCII)


@dataclass(frozen=True, slots=True)
class Query:
    """A query whose value and bounds are given as text."""

    index: str
    value: str
    start: str | None = None
    end: str | None = None
    reverse: bool = False


async def find(table: StoredTable, query: Query) -> AsyncIterator[tuple[str, bytes]]:
    """Yield the ids and the stored values of the records that match a query.

    Raises:
        InvalidRequest: The table has no such index, or a text is no value of its field.
        IndexIncomplete: The index has not been built.
    """
    definition = (await _queried(table, query.index)).definition
    field, order = definition.field, definition.order or Field.untyped("id")
    start, end = (x if x is None else _value(order, x) for x in (query.start, query.end))
    try:
        value = _value(field, query.value)
        selection = Selection.of(OwnIndex.of(definition), value, start, end, reverse=query.reverse)
        async for each in AsyncQuery[bytes](table.indexer, BYTES, selection, None):
            yield each
    except TypeError as error:
        raise InvalidRequest(str(error)) from None


async def other_spelling(table: StoredTable, query: Query) -> str | None:
    """Return the value's spelling as text, if it was read as no text and records have that."""
    field = (await _queried(table, query.index)).definition.field
    if field.kind is not Kind.JSON or isinstance(_value(field, query.value), str):
        return None
    spelling = json.dumps(query.value)
    found = await anext(find(table, Query(query.index, spelling)), None)
    return spelling if found else None


async def needs_model(table: StoredTable, query: Query) -> bool:
    """Return whether the application's model can store another value than it is given."""
    return (await _queried(table, query.index)).needs_model


async def _queried(table: StoredTable, name: str) -> StoredIndex:
    """Return the latest complete index of a name."""
    indexes = (await table.indexer.catalog.current(None)).indexes
    if name not in (names := names_of(indexes)):
        known = ", ".join(names) or "none"
        raise InvalidRequest(f"table {table.name!r} has no index {name!r}; it has {known}")
    named = [each for each in indexes if each.definition.name == name and each.is_complete]
    if not named:
        raise IndexIncomplete(f"the index {name!r} of table {table.name!r} is incomplete")
    return named[-1]


def _value(field: Field, text: str) -> object:
    """Read a text as a value of a field. For an untyped field, it is JSON if it can be."""
    try:
        if field.kind is not Kind.JSON:
            return parsed(field.kind, text)
        return json.loads(text, parse_float=Decimal) if _JSON_SCALAR.fullmatch(text) else text
    except ValueError:
        raise InvalidRequest(f"the field {field.path!r} holds {field.kind}, not {text!r}") from None
