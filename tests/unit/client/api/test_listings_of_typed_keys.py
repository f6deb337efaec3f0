"""A listing of values raises at a typed key instead of leaving it out."""

import pytest

import kvclient
from kvproto import kv_pb2 as pb


def page(request):
    entries = [pb.ListEntry(key=b"a", value=b"1"), pb.ListEntry(key=b"z", value=b"2")]
    if request.with_typed_keys:
        entries.insert(1, pb.ListEntry(key=b"cart", type="hash"))
    return pb.ListResponse(entries=entries)


@pytest.mark.parametrize(
    "listed",
    [
        pytest.param(lambda db: db.rows(), id="rows"),
        pytest.param(lambda db: db.items(), id="items"),
        pytest.param(lambda db: db.as_json().items(), id="items of a view"),
    ],
)
def test_a_listing_raises_at_a_typed_key_and_can_be_continued(cluster, db, listed):
    for node in cluster.nodes:
        node.on_list = page
    listing = listed(db)
    assert next(listing)[0] in (b"a", "a")
    with pytest.raises(kvclient.WrongType, match="cart") as raised:
        next(listing)
    assert raised.value.key == b"cart"
    assert next(listing)[0] in (b"z", "z")
