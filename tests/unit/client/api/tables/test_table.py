"""A table refuses invalid arguments before it sends a request."""

import math
from dataclasses import dataclass

import pytest

from kvclient import Index, InvalidRequest
from kvclient.bounds import INDEX_ORDER_BYTES, RECORD_ID_BYTES


@dataclass
class Ranked:
    rank: int


MISTAKES = {
    TypeError: [
        lambda db, _: db.table(b"posts"),
        lambda db, _: db.table("posts", indexes={"tag": "tags"}),
        lambda db, _: db.table("posts", indexes={"tag": Index(("a", "b"))}),
        lambda _, __: Index("a", type=list),
        lambda _, __: Index("a", type="int"),
        lambda _, __: Index("a", order_type=int),
        lambda db, _: db.table("posts", Ranked, indexes={"rank": Index("rank", type=str)}),
        lambda _, posts: posts.put(1, {}),
        lambda _, posts: posts.put_many([("1", {}), ("2",)]),
        lambda _, posts: posts.get_many("12"),
        lambda _, posts: posts.delete_many("12"),
        lambda _, posts: posts.modify("1", {}),
        lambda _, posts: posts.find(),
        lambda _, posts: posts.find(tags="a"),
        lambda _, posts: posts.find(tag="a", author="b"),
        lambda _, posts: posts.find(tag=None),
        lambda _, posts: posts.find(tag=["a"]),
        lambda _, posts: posts.find(tag="a", start=1, end="2"),
    ],
    InvalidRequest: [
        lambda db, _: db.table("a:b"),
        lambda db, _: db.table(""),
        lambda db, _: db.table("posts", indexes={"start": Index("tags")}),
        lambda db, _: db.table("posts", indexes={"a-b": Index("tags")}),
        lambda _, posts: posts.get(""),
        lambda _, posts: posts.delete("\ud800"),
        lambda _, posts: posts.put("x" * (RECORD_ID_BYTES + 1), {}),
        lambda _, posts: posts.put_many([("1", {}), ("2", {}, -1)]),
        lambda _, posts: posts.find(tag=math.nan),
        lambda _, posts: posts.find(author="a", start=1),
        lambda _, posts: posts.find(tag="a", end="x" * (INDEX_ORDER_BYTES + 1)),
    ],
}


@pytest.mark.parametrize("error", MISTAKES)
def test_an_invalid_argument_raises_and_stores_nothing(db, error):
    indexes = {"tag": Index("tags", order="rank"), "author": Index("author")}
    for mistake in MISTAKES[error]:
        with pytest.raises(error):
            mistake(db, db.table("posts", indexes=indexes))
    assert db.get("posts:1") is None
