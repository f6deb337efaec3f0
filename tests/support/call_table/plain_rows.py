"""The rows of keyspaces and collections: plain keys, counters, conditional writes, locks, scans,
the change feed and large values.
"""

from __future__ import annotations

import asyncio
import math
import operator
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import ANY

import kvclient
from kvproto.formats import parts
from tests.support.call_table.rows import LONG_TTL_S, UNCHANGED, Row, Subject

SETTINGS = "[keyspace.scanned]\n[keyspace.fed]\nfeed = 3600\n"
"""The keyspaces that the rows need, for cluster.toml."""

_SUFFIXES = ("", "2", "3")
"""A row's keys are its own key with these suffixes. A state maps the suffixes to values."""
_OLD = {"": b"old", "2": b"old"}
_NEW = _OLD | {"": b"new value"}
_LARGE = bytes(range(256)) * 512
"""A value that travels on the stream for large values."""


def _read_values(space, key):
    found = space.get_many([key + suffix for suffix in _SUFFIXES])
    return {suffix: value for suffix, value in zip(_SUFFIXES, found, strict=True) if value}


def _read_entries(collection, key):
    return {name.decode().removeprefix(key): value for name, value in collection.items()}


def _change_values(space, key, old, new) -> None:
    for suffix in _SUFFIXES:
        if suffix in new and old.get(suffix) != new[suffix]:
            space.put(key + suffix, new[suffix])
        elif suffix in old and suffix not in new:
            space.delete(key + suffix)


def _read_latest(space, key):
    return (latest := space.get_latest(key)) and latest.value


def _change_conditionally(space, key, old, new) -> None:
    if new is None:
        space.delete_if(key, equals=old)
    else:
        space.put_if(key, new, **({"absent": True} if old is None else {"equals": old}))


def _change_expiry(space, key, old, new) -> None:
    if old is None:
        space.put(key, b"old")
    space.touch(key, ttl=LONG_TTL_S if new else math.inf)


def _read_expiry(space, key):
    return (ttl := space.ttl(key)) and ttl != math.inf


def _itself(db, _key):
    return db


VALUES = Subject(open=_itself, read=_read_values, change=_change_values, empty={})
REGISTER = Subject(open=_itself, read=_read_latest, change=_change_conditionally, empty=None)
EXPIRY = Subject(open=_itself, read=_read_expiry, change=_change_expiry, empty=None)
COUNTER = Subject(
    open=_itself,
    read=lambda space, key: space.get_count(key),
    change=lambda space, key, old, new: space.incr(key, new - old),
    empty=0,
)


def _rows_of_keys(cls: str, open_: Callable) -> Iterator[Row]:
    """Yield the rows of those methods for single keys and batches that the class has."""
    is_view, is_collection = cls.startswith("Typed"), cls.endswith("Collection")
    old, new = ("old", "new value") if is_view else (b"old", b"new value")
    read = _read_entries if is_collection else _read_values
    values = replace(VALUES, open=open_, read=read)
    register, expiry, counter = (replace(x, open=open_) for x in (REGISTER, EXPIRY, COUNTER))

    def row(name, call, returns, after=UNCHANGED, *, on=(values, _OLD), **more):
        def call_view(space, key):
            return call(space.as_text(), key)

        return Row(f"{cls}.{name}", *on, call_view if is_view else call, returns, after, **more)

    def listed(rows):
        return lambda space, _key: len([*rows(space)])

    rows = [
        row("get", lambda x, k: x.get(k), old),
        row("__getitem__", operator.getitem, old),
        row("__contains__", operator.contains, True),
        row("get_record", lambda x, k: x.get_record(k).value, old),
        row("get_pieces", lambda x, k: b"".join(x.get_pieces(k)), old),
        row("get_many", lambda x, k: x.get_many([k, f"{k}2", f"{k}3"]), [old, old, None]),
        row("put", lambda x, k: x.put(k, new), ANY, _NEW),
        row(
            "__setitem__", lambda x, k: operator.setitem(x, k, new), None, {"": b"new value"},
            on=(values, {}),
        ),
        row("delete", lambda x, k: x.delete(k), ANY, {"2": b"old"}),
        row("__delitem__", operator.delitem, None, {"2": b"old"}),
        row("put_many", lambda x, k: x.put_many({k: new, f"{k}3": old}), ANY, _NEW | {"3": b"old"}),
        row("delete_many", lambda x, k: x.delete_many([k, f"{k}2"]), ANY, {}),
        row(
            "update", lambda x, k: x.update(k, lambda _: new, merge=min), new, _NEW,
            request=b"new value",
        ),
        row(
            "get_or_set", lambda x, k: x.get_or_set(k, lambda: new, ttl=LONG_TTL_S), new,
            {"": b"new value"}, on=(replace(values, read=_read_values), {}), request=b"new value",
        ),
        row("ttl", lambda x, k: x.ttl(k), math.inf, on=(expiry, False)),
        row("touch", lambda x, k: x.touch(k, ttl=LONG_TTL_S), True, True, on=(expiry, False)),
        row("get_count", lambda x, k: x.get_count(k), 3, on=(counter, 3)),
        row("incr", lambda x, k: x.incr(k, 5), 8, 8, on=(counter, 3)),
        row(
            "incr then delete", lambda x, k: x.incr(k, 5), 8, 8, on=(counter, 3),
            undo=lambda x, k: x.delete(k), final=0,
        ),
        row("decr", lambda x, k: x.decr(k), 2, 2, on=(counter, 3)),
        row("get_latest", lambda x, k: x.get_latest(k).value, old, on=(register, b"old")),
        row(
            "put_if", lambda x, k: x.put_if(k, new, absent=True), ANY, b"new value",
            on=(register, None),
        ),
        row(
            "modify", lambda x, k: x.modify(k, lambda value: value + new), old + new,
            b"oldnew value", on=(register, b"old"), request=b"new value",
        ),
        row("delete_if", lambda x, k: x.delete_if(k, equals=old), ANY, None, on=(register, b"old")),
        row("next_number", lambda x, k: x.next_number(k), 1, b"1", on=(register, None)),
    ]  # fmt: skip
    if is_collection:
        rows += [
            row(name, listed(operator.methodcaller(name)), 2)
            for name in ("keys", "items", "range", "rows", "__iter__")
        ]
        rows += [
            row("count", lambda x, _k: x.count(), 2),
            row("delete_range", lambda x, _k: x.delete_range(), 2, {}, request=b":2"),
            row("clear", lambda x, _k: x.clear(), None, {}, request=b":2"),
            row("claim", lambda x, _k: x.claim().value, old, {"2": b"old"}, request=b"old"),
        ]  # fmt: skip
    yield from (each for each in rows if hasattr(getattr(kvclient, cls), each.method.split(".")[1]))


def _lock_rows() -> Iterator[Row]:
    def lease(x, key):
        x.lease = x.space.lock(key, ttl=LONG_TTL_S, wait=0, renew=False)
        return x.lease

    def subject(open_):
        return Subject(
            open=lambda db, key: SimpleNamespace(space=open_(db, key)),
            read=lambda x, key: x.space.get_latest(key) is not None,
            change=lambda x, key, _old, new: lease(x, key).acquire() if new else x.lease.release(),
            empty=False,
        )

    lock, entry = subject(lambda db, _key: db), subject(kvclient.Client.collection)
    for name, on in [("Client.lock", lock), ("Collection.lock", entry), ("Lease.acquire", lock)]:
        yield Row(name, on, False, lambda x, k: lease(x, k).acquire(), ANY, True)
    yield Row("Lease.__enter__", lock, False, lambda x, k: lease(x, k).__enter__(), ANY, True)
    yield Row("Lease.release", lock, True, lambda x, _k: x.lease.release(), None, False)
    yield Row(
        "Lease.__exit__", lock, True, lambda x, _k: x.lease.__exit__(None, None, None), None, False
    )
    yield Row(
        "Lease.renew", lock, True, lambda x, _k: x.lease.renew(), None,
        undo=lambda x, _k: x.lease.release(), final=False,
    )  # fmt: skip

    def hand_over(x, _key):
        x.ticket = x.lease.hand_over()

    def take_over(x, key):
        x.lease = x.space.lock(key, ttl=LONG_TTL_S, renew=False, ticket=x.ticket).acquire()

    yield Row(
        "Lease.hand_over", lock, True, hand_over, None,
        undo=lambda x, k: (take_over(x, k), x.lease.release()), final=False,
    )  # fmt: skip


def _scan_rows() -> Iterator[Row]:
    """Yield the rows that scan a keyspace. They all write the same keys, and only read them."""
    keys = {f"key {number}": b"old" for number in range(5)}

    def fill(space, *_) -> None:
        space.put_many(keys)
        space.collection("collection").put("entry", b"old")

    subject = Subject(
        open=lambda db, _key: db.keyspace("scanned"),
        read=lambda space, _key: space.collection("collection").count(),
        change=fill,
        empty=0,
        routed_by=lambda _key: b"scanned",
        is_roaming=True,
    )

    def row(cls, name, count):
        def call(space, _key):
            return len([*getattr(space.as_text() if cls != "Client" else space, name)()])

        return Row(f"{cls}.{name}", subject, 1, call, count)

    for cls in ("Client", "TypedKeyspace"):
        yield from (row(cls, name, len(keys)) for name in ("keys", "items", "__iter__"))
        yield row(cls, "collections", 1)
    yield from (row("Client", name, len(keys)) for name in ("rows", "key_types"))
    yield row("Client", "collection_rows", 1)
    yield Row("Client.count", subject, 1, lambda x, _k: x.count(), len(keys))
    yield Row("Listing.__next__", subject, 1, lambda x, _k: next(x.items())[1], b"old")
    yield Row(
        "Listing.read_ahead", subject, 1, lambda x, _k: len([*x.keys().read_ahead()]), len(keys)
    )


def _feed_rows() -> Iterator[Row]:
    def write(x, key, _old, new) -> None:
        x.cursor = x.space.changes(prefix=key).cursor
        x.space.put(key, new)

    subject = Subject(
        open=lambda db, _key: SimpleNamespace(space=db.keyspace("fed")),
        read=lambda x, key: x.space.get(key),
        change=write,
        empty=None,
        is_roaming=True,
    )

    def poll(space, key, cursor):
        while True:
            page = space.changes(cursor, prefix=key, wait=0.1)
            cursor = page.cursor
            yield page

    def watch(space, key, cursor):
        return space.watch(key, cursor=cursor)

    def row(cls, name, pages, value):
        def call(x, key):
            space = x.space if cls == "Client" else x.space.as_text()
            return (
                next(page for page in pages(space, key, x.cursor) if page.changes).changes[0].value
            )

        return Row(f"{cls}.{name}", subject, b"old", call, value)

    for cls, value in [("Client", b"old"), ("TypedKeyspace", "old")]:
        yield row(cls, "changes", poll, value)
        yield row(cls, "watch", watch, value)


def _large_value_rows() -> Iterator[Row]:
    values = replace(VALUES, is_large=True)
    large, other = {"": _LARGE}, {"": _LARGE[::-1]}
    yield Row("Client.put large", values, other, lambda x, k: x.put(k, _LARGE), ANY, large)
    yield Row("Client.get large", values, large, lambda x, k: x.get(k), _LARGE)

    name = parts.digest(_LARGE).digest()
    manifest = parts.Manifest(size=len(_LARGE), part_bytes=len(_LARGE) // 4, name=name)

    async def store_in_parts(address: str, key: bytes) -> None:
        async with kvclient.AsyncClient(address, timeout=60) as db:
            stored, size = db.stored(), manifest.part_bytes
            await stored.put(
                manifest.card(key), parts.Card(count=manifest.count, key=key).encoded()
            )
            for index, part in enumerate(manifest.keys(key)):
                await stored.put(part, _LARGE[index * size : (index + 1) * size])
            await stored.put(key, manifest.encoded())

    def fill(db, key, *_) -> None:
        db.get(key)
        asyncio.run(store_in_parts(db.topology.members[0].address, key.encode()))

    in_parts = replace(values, change=fill, routed_by=lambda key: manifest.part(key.encode(), 0))
    yield Row("Client.get in parts", in_parts, large, lambda x, k: x.get(k), _LARGE)
    yield Row(
        "Client.get_pieces in parts",
        in_parts,
        large,
        lambda x, k: b"".join(x.get_pieces(k)),
        _LARGE,
    )


PLAIN_ROWS = [
    *_rows_of_keys("Client", lambda db, _key: db),
    *_rows_of_keys("TypedKeyspace", lambda db, _key: db),
    *_rows_of_keys("Collection", kvclient.Client.collection),
    *_rows_of_keys("TypedCollection", kvclient.Client.collection),
    *_lock_rows(),
    *_scan_rows(),
    *_feed_rows(),
    *_large_value_rows(),
]
