"""Items and values that the client refuses before it writes anything."""

from __future__ import annotations

import pytest

import kvclient
from kvclient.bounds import MIB
from kvnode.core.settings import Limits

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def db(trio):
    with trio.client() as client:
        yield client


@pytest.mark.parametrize("source", [list, iter])
@pytest.mark.parametrize("item", ["de", b"fr", {"key": 1, "value": 2}, {"d", "e"}])
def test_an_item_that_only_unpacks_like_a_pair_is_refused(db, item, source):
    text = db.as_text()
    for write in (
        db.put_many, text.put_many, db.as_json().put_many, text.collection("c").put_many,
        text.hash("h").update, db.sorted_set("z").update, db.table("t").put_many,
    ):  # fmt: skip
        with pytest.raises(TypeError, match="an item must be"):
            write(source([item]))

    assert not [*db.keys(), *db.collections()]


def test_a_value_that_cannot_be_sent_is_refused_with_the_limit_of_the_nodes(db):
    value, text = "x" * 60 * MIB, db.as_text()
    for write in (
        lambda: text.put("k", value),
        lambda: text.hash("h").put("f", value),
        lambda: text.list("l").append(value),
    ):
        with pytest.raises(kvclient.InvalidRequest, match=f"value_bytes.*{Limits().value_bytes:,}"):
            write()
