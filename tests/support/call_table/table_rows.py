"""The rows of tables and of pages. They are apart because the latest release lacks these calls."""

from __future__ import annotations

import math
from dataclasses import replace
from unittest.mock import ANY

from kvclient import Index
from tests.support.call_table.plain_rows import PLAIN_ROWS
from tests.support.call_table.rows import Row, Subject

_OLD, _NEW = "old", "new value"


def _record(key, state):
    return {"tag": key + state}


def _found(table, key) -> list[str]:
    return [state for state in (_OLD, _NEW) if table.find(tag=key + state).page(2).items]


def _change(table, key, _old, new) -> None:
    table.put(key, _record(key, *new)) if new else table.delete(key)


def _open(db, _key):
    return db.table("rows", indexes={"tag": Index("tag")})


_RECORD = Subject(
    open=_open,
    read=_found,
    change=_change,
    empty=[],
    routed_by=lambda key: f"rows:{key}".encode(),
)
"""The state is the list of the values under which queries find the row's record."""
_SCAN = next(row for row in PLAIN_ROWS if row.name == "Client.keys")


def _row(name, call, returns, **more) -> Row:
    return Row(name, _RECORD, [_OLD], call, returns, **more)


TABLE_ROWS = [
    _row("Table.get", lambda x, k: x.get(k) == _record(k, _OLD), True),
    _row("Table.get_many", lambda x, k: x.get_many([k]) == [_record(k, _OLD)], True),
    _row("Table.ttl", lambda x, k: x.ttl(k), math.inf),
    _row("Query.page", lambda x, k: len(x.find(tag=k + _OLD).page(2).items), 1),
    _row("Query.__iter__", lambda x, k: len([*x.find(tag=k + _OLD)]), 1),
    _row("Table.put", lambda x, k: x.put(k, _record(k, _NEW)), None, after=[_NEW]),
    _row("Table.put_many", lambda x, k: x.put_many({k: _record(k, _NEW)}), None, after=[_NEW]),
    _row("Table.modify", lambda x, k: x.modify(k, lambda _: _record(k, _NEW)), ANY, after=[_NEW]),
    _row("Table.delete", lambda x, k: x.delete(k), True, after=[]),
    _row("Table.touch", lambda x, k: x.touch(k, ttl=3600), True, after=[_OLD]),
    _row("Table.delete_many", lambda x, k: x.delete_many([k]), None, after=[]),
    replace(_SCAN, name="Listing.page", call=lambda x, _k: len(x.keys().page(9).items)),
    replace(_SCAN, name="Table.items", call=lambda x, k: [*_open(x, k).items()], returns=[]),
]  # fmt: skip
