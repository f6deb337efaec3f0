"""Chunk digests, with which two owners compare a large collection without listing it.

All entries of a collection have the same token and therefore share one leaf of the hash tree. When
anti-entropy meets a large collection, the collection's records are divided into chunks, and each
chunk's digest is the XOR of its records' hashes. The digests are computed in the background and
then kept current as records change.

A record starts a chunk if the hash of its key is a multiple of `RUN`, so both owners find the same
boundaries independently, as in rsync and in Merkle search trees (SRDS 2019). An existing chunk is
never split, so a record inserted into its middle adds no boundary. A comparison uses the boundaries
that both owners have, and the digests are recomputed when many are missing.

Digests are reported only once the whole collection has been read. Their memory is bounded.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence

import mmh3

from kvnode.core.base.local_store import Page
from kvnode.core.constants import RUNS_MAX, SUMMED_MAX
from kvnode.core.keys import StorageKey, sort_part_at
from kvnode.core.replica.leaves import fingerprint_of_any

RUN = 2_048
"""The average number of records in one hashed chunk of a collection. If a chunk's digest differs
between two owners, all its keys are listed.
"""

_SEED = 0x72756E73  # The hash seed: "runs" in ASCII.
_TOKEN_BYTES = 8
_BEHIND_ALL = b"\xff" * 9
"""Sorts after every storage key: the 8-byte token is followed by a keyspace name, which is text."""

Runs = Mapping[StorageKey, int]
"""Maps the first key of each chunk of a collection to the chunk's digest, in key order."""


class CollectionDigests:
    """The hashes (digests) of the consecutive chunks of one collection's records.

    Two replicas compare these digests to find the chunks that differ. A background scan computes
    them.
    """

    __slots__ = ("_last", "_starts", "_sums", "_unparted", "at", "end", "start")

    def __init__(self, start: StorageKey) -> None:
        """Create empty digests for the collection whose storage keys have the prefix `start`."""
        self.start = start
        self.end = end_of(start)
        self.at: bytes = start
        """The key at which the background scan of the collection continues."""
        self._starts = [start]
        self._sums = [0]
        self._last: bytes = start
        """The greatest key that the collection has ever had."""
        self._unparted = 0
        """The number of chunk boundaries that are missing, because their keys were inserted into
        the middle of an existing chunk and chunks are never split.
        """

    @property
    def is_known(self) -> bool:
        """Whether all records of the collection have been read, so that its digests are
        complete.
        """
        return self.at == _BEHIND_ALL

    @property
    def is_coarse(self) -> bool:
        """Whether so many chunk boundaries are missing that the chunks have become too large, and
        the digests should be recomputed.
        """
        return len(self._starts) < RUNS_MAX and self._unparted > len(self._starts)

    def digests(self) -> Runs:
        """Map the first key of each chunk of the collection to the hash of the chunk's records."""
        return dict(zip(self._starts, self._sums, strict=True))

    def on_change(self, key: StorageKey, before: int, after: int) -> None:
        """Update the digests after a record's hash has changed. A hash of 0 means an absent
        record.
        """
        if key < self.at:
            self._add(key, before ^ after, is_new=not before)

    def add_page(self, page: Page) -> None:
        """Add the records that a scan from `at` has just returned."""
        for name, data in page.pairs:
            key = StorageKey(name)
            self._add(key, fingerprint_of_any(key, data), is_new=True)
        self.at = page.next or _BEHIND_ALL

    def _add(self, key: StorageKey, xor: int, *, is_new: bool) -> None:
        at = bisect_right(self._starts, key) - 1
        if is_new and begins_run(key) and self._starts[at] != key:
            if key > self._last and len(self._starts) < RUNS_MAX:
                self._starts.append(key)
                self._sums.append(0)
                at += 1
            else:
                self._unparted += 1
        self._sums[at] ^= xor
        self._last = max(self._last, key)


class ChunkDigests:
    """The hashes (digests) of the chunks of large collections, which anti-entropy compares, and the
    queue of collections whose digests are still to be computed.
    """

    __slots__ = ("_by_token", "_wanted", "are_any", "growing")

    def __init__(self) -> None:
        self._by_token: dict[bytes, CollectionDigests] = {}
        """The completed digests of each collection, by its token, with the most recently used
        last.
        """
        self._wanted: dict[StorageKey, None] = {}
        self.growing: CollectionDigests | None = None
        self.are_any = False
        """Whether any collection has chunk digests. If not, writes skip the update of digests."""

    @property
    def are_wanted(self) -> bool:
        """Whether any collection's digests are being computed or are queued."""
        return self.growing is not None or bool(self._wanted)

    def digests(self, start: StorageKey) -> Runs | None:
        """Return a collection's chunk digests.

        If they have not been computed, queue their computation and return None.
        """
        token = start[:_TOKEN_BYTES]
        found = self._by_token.get(token)
        if found is None or found.start != start:
            self._want(start)
            return None
        self._by_token[token] = self._by_token.pop(token)
        if found.is_coarse:
            self._want(start)
        return found.digests()

    def on_change(self, key: StorageKey, before: int, after: int) -> None:
        """Update the chunk digests of a record's collection after the record's hash has changed."""
        for summed in (self._by_token.get(key[:_TOKEN_BYTES]), self.growing):
            if summed is not None and key.startswith(summed.start):
                summed.on_change(key, before, after)

    def next(self) -> CollectionDigests:
        """Return the digests that are being computed, starting the next queued collection if
        needed.
        """
        if self.growing is None:
            start = next(iter(self._wanted))
            del self._wanted[start]
            self._grow(CollectionDigests(start))
        assert self.growing is not None
        return self.growing

    def finish(self) -> None:
        """Keep the completed digests of the collection that was being scanned.

        If too many collections then have digests, the least recently used collection's are
        discarded.
        """
        grown = self.growing
        assert grown is not None
        assert grown.is_known
        token = grown.start[:_TOKEN_BYTES]
        self._by_token.pop(token, None)
        self._by_token[token] = grown
        if len(self._by_token) > SUMMED_MAX:
            del self._by_token[next(iter(self._by_token))]
        self._grow(None)

    def forget(self, start: bytes, end: bytes | None) -> None:
        """Discard the digests of all collections in a key range."""

        def is_in(place: bytes) -> bool:
            return start <= place and (end is None or place < end)

        self._by_token = {token: one for token, one in self._by_token.items() if not is_in(token)}
        self._wanted = {each: None for each in self._wanted if not is_in(each)}
        growing = self.growing
        self._grow(None if growing is None or is_in(growing.start) else growing)

    def _grow(self, summed: CollectionDigests | None) -> None:
        self.growing = summed
        self.are_any = summed is not None or bool(self._by_token)

    def _want(self, start: StorageKey) -> None:
        is_growing = self.growing is not None and self.growing.start == start
        if not is_growing and len(self._wanted) < SUMMED_MAX:
            self._wanted[start] = None


def collection_of(key: StorageKey) -> StorageKey:
    """Return the storage key prefix of a key's collection, or the key itself if it is in none."""
    return StorageKey(key[: sort_part_at(key)])


def end_of(room: StorageKey) -> bytes:
    """Return the lowest key after all entries of a collection."""
    # The prefix ends in the bytes 00 01, so ending it in 00 02 sorts after all its entries.
    return room[:-1] + b"\x02"


def begins_run(key: StorageKey) -> bool:
    """Return whether this key starts a new chunk of its collection.

    The answer depends only on the key's hash, so all replicas choose the same boundaries.
    """
    return mmh3.hash(key, _SEED, signed=False) % RUN == 0


def differing(ours: Runs, theirs: Runs, end: bytes) -> Sequence[tuple[StorageKey, bytes]]:
    """Compare two replicas' chunk digests, and return the key ranges [start, end) that differ."""
    found: list[tuple[StorageKey, bytes]] = []
    since, xor = next(iter(ours)), 0
    for key in sorted({**ours, **theirs}):
        if xor and key in ours and key in theirs:
            found.append((since, key))
        if key in ours and key in theirs:
            since, xor = key, 0
        xor ^= ours.get(key, 0) ^ theirs.get(key, 0)
    return [*found, (since, end)] if xor else found
