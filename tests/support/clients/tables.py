"""A table of posts, and the checks of its index that several test files share."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from kvclient import Index
from kvclient._api.tables import async_catalog, catalog
from kvclient._api.tables.store import TableStore

BY_TAG = {"tag": Index("tags", order="rank")}


def post(tags: str, rank: int = 1) -> dict:
    """Return a record with one tag for each letter."""
    return {"tags": [*tags], "rank": rank}


def posts_of(db):
    """Return the table of posts."""
    return db.table("posts", indexes=BY_TAG)


def ids(query) -> list[str]:
    """Return the ids that a query finds, in its order."""
    return [record_id for record_id, _ in query]


def entries(db) -> list[tuple[bytes, bytes]]:
    """Return the stored index entries of the posts. Unlike a query, this removes none."""
    return [(name, row.key) for name, row in db.collection_rows("posts:_index:")]


def traces(db) -> list[bytes]:
    """Return the collections that hold entries, entry lists or intents of the posts."""
    return [name for name in db.collections("posts:") if name != b"posts:_table"]


def checked_page(posts, tag: str) -> list[str]:
    """Return the ids with a tag, after checking that each record matches and comes once."""
    items = posts.find(tag=tag).page(100).items
    assert all(tag in record["tags"] for _, record in items), f"mismatch under {tag}: {items}"
    assert len(dict(items)) == len(items), f"duplicate under {tag}: {items}"
    return ids(items)


def assert_indexed(db, record_ids: str | list[str], tags: str) -> dict[str, dict]:
    """Check that the queries for the tags agree with the committed records, and return those."""
    latest = {each: db.get_latest(f"posts:{each}") for each in record_ids}
    records = {each: json.loads(found.value) for each, found in latest.items() if found}
    in_order = sorted(records, key=lambda each: (records[each]["rank"], each))
    for tag in tags:
        found = checked_page(posts_of(db), tag)
        expected = [each for each in in_order if tag in records[each]["tags"]]
        assert {*found} >= {*expected}, f"missing under {tag}: {found} of {records}"
        assert found == expected
    return records


@contextmanager
def leaving_stale_entries() -> Iterator[None]:
    """Let blocking clients remove no entries, as if each had crashed before its cleanup."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TableStore, "deletes", lambda *_: [])
        yield


def shorten_interval(patch: pytest.MonkeyPatch, seconds: float = 0.08) -> None:
    """Let clients read the declarations more often, so that a build does not wait for 5 s."""
    for module in (catalog, async_catalog):
        patch.setattr(module, "INTERVAL_S", seconds)
