"""A scan shows the store as it will be once the current turn's batch has been written."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.local_store import LocalStore
from kvnode.core.constants import SCAN_BYTES
from tests.support.fakes.spaces import Spaces

KEYS = st.sampled_from([bytes([byte]) for byte in b"abcdefgh"])
FAMILIES = st.sampled_from([Family.RECORDS, Family.HINTS])


@given(
    stored=st.sets(KEYS),
    ranges=st.lists(st.tuples(FAMILIES, KEYS, KEYS), max_size=2),
    changes=st.lists(st.tuples(FAMILIES, KEYS, st.sampled_from([b"new", None]))),
    limit=st.integers(1, 4),
    is_reverse=st.booleans(),
)
def test_the_pages_add_up_to_the_store_after_the_batch(stored, ranges, changes, limit, is_reverse):
    spaces, batch = Spaces(), WriteBatch()
    spaces.apply([(Family.RECORDS, key, b"old") for key in stored])
    batch.ranges += [(family, start, end) for family, start, end in ranges if start < end]
    batch.changes += changes
    store, found, start, end = LocalStore(spaces.page, lambda: batch), [], b"b", b"h"
    while True:
        page = store.scan(Family.RECORDS, start, end, limit, is_reverse=is_reverse)
        assert len(page.pairs) <= limit
        found += page.pairs
        if page.is_last:
            break
        start, end = (start, page.pairs[-1][0]) if is_reverse else (page.next, end)
    spaces.apply(batch.changes, batch.ranges)
    assert found == spaces.page(Family.RECORDS, b"b", b"h", 99, is_reverse=is_reverse)


def test_large_values_fill_a_turn_and_the_next_turn_starts_empty():
    spaces, batches = Spaces(), [WriteBatch()]
    spaces.apply([(Family.RECORDS, key, bytes(SCAN_BYTES)) for key in (b"a", b"b")])
    store = LocalStore(spaces.page, lambda: batches[-1])
    page = store.scan(Family.RECORDS, b"", None, 9)
    assert (len(page.pairs), page.is_last, store.is_turn_full) == (1, False, True)
    batches.append(WriteBatch())
    assert not store.is_turn_full
