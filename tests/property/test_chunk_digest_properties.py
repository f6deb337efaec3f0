"""Properties of kvnode.core.replica.chunk_digests, compared with a full scan of the records."""

from __future__ import annotations

from itertools import pairwise
from unittest.mock import patch

import mmh3
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.base.local_store import Page
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.replica import chunk_digests
from kvnode.core.replica.chunk_digests import ChunkDigests, differing

pytestmark = pytest.mark.slow

COLLECTION = encode_key("default", b"room")
END = COLLECTION[:-1] + b"\x02"
KEYS = [encode_key("default", b"room", b"%02d" % number) for number in range(40)]
OUTSIDE = encode_key("default", b"room2", b"01")
SLICE = 3

Records = dict[StorageKey, int]


def state(key: StorageKey, at: int) -> int:
    """Return a fingerprint, or 0 for a removed record."""
    return mmh3.hash64(key, at)[0] & (1 << 64) - 1 if at else 0


changes = st.tuples(st.sampled_from([*KEYS, OUTSIDE]), st.integers(0, 9))  # 0 removes the record
steps = st.lists(changes | st.just("scan"), max_size=120)


class Store:
    """Records, as their fingerprints, and the chunk digests of one collection."""

    def __init__(self) -> None:
        self.records: Records = {}
        self.sums = ChunkDigests()

    def do(self, step: str | tuple[StorageKey, int]) -> None:
        match step:
            case "scan" if self.sums.digests(COLLECTION) is None or self.sums.are_wanted:
                growing = self.sums.next()
                found = sorted(key for key in self.records if growing.at <= key < growing.end)
                pairs = [(key, self.records[key]) for key in found[:SLICE]]
                with patch.object(chunk_digests, "fingerprint_of_any", lambda _, value: value):
                    growing.add_page(Page(pairs, is_last=len(pairs) < SLICE))
                if growing.is_known:
                    self.sums.finish()
            case (key, at):
                before, after = self.records.pop(key, 0), state(key, at)
                if after:
                    self.records[key] = after
                if self.sums.are_any and before != after:
                    self.sums.on_change(key, before, after)

    def finish(self) -> None:
        while self.sums.growing is not None or self.sums.digests(COLLECTION) is None:
            self.do("scan")


@given(steps, steps)
def test_chunk_digests_match_a_full_scan_and_locate_every_difference(
    first: list[str | tuple[StorageKey, int]], second: list[str | tuple[StorageKey, int]]
) -> None:
    with patch.object(chunk_digests, "RUN", 4):
        stores = Store(), Store()
        for store, history in zip(stores, (first, second), strict=True):
            for step in history:
                store.do(step)
            store.finish()
            runs = store.sums.digests(COLLECTION)
            assert runs is not None
            starts = [*runs, END]
            for start, end in pairwise(starts):
                walked = 0
                for key, state in store.records.items():
                    walked ^= state if start <= key < end else 0
                assert runs[StorageKey(start)] == walked
        mine, other = (store.records for store in stores)
        ours, theirs = (store.sums.digests(COLLECTION) for store in stores)
        assert ours is not None
        assert theirs is not None
        ranges = differing(ours, theirs, END)
        assert ranges == sorted(ranges)
        assert bool(ranges) is any(mine.get(key) != other.get(key) for key in KEYS)
        for key in KEYS:
            is_reported = sum(start <= key < end for start, end in ranges) == 1
            assert is_reported or mine.get(key) == other.get(key)
