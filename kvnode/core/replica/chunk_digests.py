"""Sums of runs: what a large collection holds, in so few bytes that two owners can compare it.

All of a collection has one token, and so one leaf of the hash trees: where that differs, it says no
more than that one of millions of records does. So once an exchange has to list a collection that is
large, its records are parted into runs, and of each run the XOR of the fingerprints is kept:

    wanted --slices of the store--> growing --the last slice--> known --changes--> known

A record begins a run if the hash of its key says so, one in `RUN`: both owners find the same
beginnings, whatever each has seen. Not quite all, since a run that is known is never parted: a
record that comes into the midst of one does not begin another. Who compares goes by the beginnings
that both have. Where many are missing, the sums are grown anew.

Laws: the sum of a run is that of a scan of its records, in any history; nothing is told before all
is known; of two collections with other records some sums differ; what is kept is bounded.
Tests: tests/unit/core/replica/test_chunk_digests.py, tests/property/test_run_sum_laws.py.
Source: the chunks of rsync and of Merkle search trees (SRDS 2019) are found likewise.
Left out: reading the slices (kvnode.core.background), when to compare
(kvnode.core.antientropy.exchange).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence

import mmh3

from kvnode.core.constants import RUNS_MAX, SUMMED_MAX
from kvnode.core.keys import StorageKey, sort_part_at

RUN = 2_048
"""Records in a run, on average: two owners tell each other a sum for each, and list one that
differs."""

_SEED = 0x72756E73  # "runs"
_TOKEN_BYTES = 8
_BEHIND_ALL = b"\xff" * 9
"""As in kvnode.core.antientropy.tree_rebuild."""

Runs = Mapping[StorageKey, int]
"""Where each run begins, in order, and its sum."""


class CollectionDigests:
    """The sums of one collection, growing or known."""

    __slots__ = (
        "_changed", "_is_asked", "_last", "_starts", "_sums", "_unparted", "at", "end", "start",
    )  # fmt: skip

    def __init__(self, start: StorageKey) -> None:
        """Begin with the records whose storage keys start with these bytes."""
        self.start = start
        self.end = end_of(start)
        self.at: bytes = start
        """Up to where its records were read."""
        self._starts = [start]
        self._sums = [0]
        self._last: bytes = start
        """The greatest key that was ever here."""
        self._changed: dict[StorageKey, int] = {}
        """What changed behind `at` since a slice was asked for that has not come."""
        self._is_asked = False
        self._unparted = 0
        """Records that ought to begin a run, and came into the midst of one."""

    @property
    def is_known(self) -> bool:
        """Whether all records were read."""
        return self.at == _BEHIND_ALL

    @property
    def is_coarse(self) -> bool:
        """Whether so many beginnings are missing that the sums had better be grown anew."""
        return len(self._starts) < RUNS_MAX and self._unparted > len(self._starts)

    def told(self) -> Runs:
        """Return the sums."""
        return dict(zip(self._starts, self._sums, strict=True))

    def ask(self) -> tuple[bytes, bytes]:
        """Return the range [start, end) of which the next slice is needed."""
        self._is_asked = True
        return self.at, self.end

    def on_change(self, key: StorageKey, before: int, after: int) -> None:
        """The record of a key had one fingerprint and has another; 0: absent."""
        if key < self.at:
            self._add(key, before ^ after, is_new=not before)
        elif self._is_asked:  # else the slice will show it
            self._changed[key] = after

    def on_slice(self, prints: Mapping[StorageKey, int], *, covered: bytes | None) -> None:
        """Take the slice that `ask` named: the fingerprints of its records, up to `covered`, or all
        that there are. What changed since takes precedence over what the slice shows."""
        changed = {
            key: after for key, after in self._changed.items() if covered is None or key <= covered
        }
        for key, after in sorted({**prints, **changed}.items()):
            if after:
                self._add(key, after, is_new=True)
        self._changed, self._is_asked = {}, False
        self.at = _BEHIND_ALL if covered is None else covered + b"\x00"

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
    """The collections of one node whose sums are known, or will be."""

    __slots__ = ("_by_token", "_wanted", "are_any", "growing")

    def __init__(self) -> None:
        self._by_token: dict[bytes, CollectionDigests] = {}
        """Those that are known; last the one that was asked for last."""
        self._wanted: dict[StorageKey, None] = {}
        self.growing: CollectionDigests | None = None
        self.are_any = False
        """Whether changes may concern one: asked with each write."""

    @property
    def are_wanted(self) -> bool:
        """Whether any is to be grown."""
        return self.growing is not None or bool(self._wanted)

    def told(self, start: StorageKey) -> Runs | None:
        """Return the sums of a collection; None: they are not known yet, and will be grown."""
        token = start[:_TOKEN_BYTES]
        found = self._by_token.get(token)
        if found is None or found.start != start:
            self._want(start)
            return None
        self._by_token[token] = self._by_token.pop(token)
        if found.is_coarse:
            self._want(start)
        return found.told()

    def on_change(self, key: StorageKey, before: int, after: int) -> None:
        """A record changed."""
        for summed in (self._by_token.get(key[:_TOKEN_BYTES]), self.growing):
            if summed is not None and key.startswith(summed.start):
                summed.on_change(key, before, after)

    def next(self) -> CollectionDigests:
        """Return the one that grows: the next slice is its."""
        if self.growing is None:
            start = next(iter(self._wanted))
            del self._wanted[start]
            self._grow(CollectionDigests(start))
        assert self.growing is not None
        return self.growing

    def finish(self) -> None:
        """All of the one that grows was read."""
        grown = self.growing
        assert grown is not None
        assert grown.is_known
        token = grown.start[:_TOKEN_BYTES]
        self._by_token.pop(token, None)
        self._by_token[token] = grown
        if len(self._by_token) > SUMMED_MAX:
            del self._by_token[next(iter(self._by_token))]
        self._grow(None)

    def give_up(self) -> None:
        """The one that grows cannot be read."""
        self._grow(None)

    def forget(self, start: bytes, end: bytes | None) -> None:
        """Know nothing of the records in a range any more."""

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


def room_of(key: StorageKey) -> StorageKey:
    """Return the collection that a key is in, as what all storage keys of it begin with; of a key
    in none, itself."""
    return StorageKey(key[: sort_part_at(key)])


def end_of(room: StorageKey) -> bytes:
    """Return the least bytes behind all keys of a collection."""
    return room[:-1] + b"\x02"  # a sort part stands behind 00 01


def begins_run(key: StorageKey) -> bool:
    """Say whether a run begins with this key, wherever it is there."""
    return mmh3.hash(key, _SEED, signed=False) % RUN == 0


def differing(ours: Runs, theirs: Runs, end: bytes) -> Sequence[tuple[StorageKey, bytes]]:
    """Return the ranges [start, end) of keys in which two owners' sums differ."""
    found: list[tuple[StorageKey, bytes]] = []
    since, xor = next(iter(ours)), 0
    for key in sorted({**ours, **theirs}):
        if xor and key in ours and key in theirs:
            found.append((since, key))
        if key in ours and key in theirs:
            since, xor = key, 0
        xor ^= ours.get(key, 0) ^ theirs.get(key, 0)
    return [*found, (since, end)] if xor else found
