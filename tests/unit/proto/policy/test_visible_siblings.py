"""The rule by which every reader hides siblings."""

import pytest

from kvproto.formats.mergeable import mergeable_id
from kvproto.kv_pb2 import Sibling
from kvproto.policy.visible_siblings import visible_values

OLD, NEW = Sibling(timestamp=1, value=b"old"), Sibling(timestamp=4, value=b"new")
UPDATE = Sibling(timestamp=2, value=b"update", write_id=mergeable_id(bytes(16)))
DELETE = Sibling(timestamp=3, tombstone=True)


@pytest.mark.parametrize(
    ("siblings", "is_absent", "values"),
    [
        ([OLD, DELETE], True, ()),
        ([OLD, DELETE], False, (b"old",)),
        ([OLD, NEW, DELETE], False, (b"new", b"old")),
        ([OLD, DELETE, UPDATE], True, (b"update", b"old")),
    ],
)
def test_a_winning_delete_hides_older_values_unless_one_is_an_update(siblings, is_absent, values):
    assert visible_values(siblings, is_absent=is_absent) == values
