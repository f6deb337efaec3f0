"""Confirms another replica's slice of a scan from the hash trees, without reading its records.

A leaf of a hash tree is the XOR of its records' fingerprints. The replica that returns a slice also
returns that XOR over all records that it has read (`SliceResponse.xor`). Another replica has the
same records if its own leaves give the same result. It reads only the two edges of the range, which
cover a part of a leaf each.

Equal results prove equal records, like a digest. Different results prove nothing, because the
leaves cover all keyspaces, and also the records that the first replica has skipped. The range is
then read as usual.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvnode.core.keys import StorageKey, partition_bounds
from kvnode.core.messages.scans import SliceRequest
from kvnode.core.replica.hash_trees import HashTrees
from kvnode.core.replica.leaves import LEAVES, fingerprint_of_any, xor_of

_TOKEN_BYTES = 8


def xor_of_records(pairs: Sequence[tuple[bytes, bytes]]) -> int:
    """Return the XOR of the fingerprints of these (key, record) pairs."""
    return xor_of(fingerprint_of_any(StorageKey(key), data) for key, data in pairs)


@dataclass(slots=True)
class TreeCheck:
    """One comparison of a request's `xor` with the local records."""

    request: SliceRequest
    leaves: range
    """The leaves that lie entirely within the request's range."""
    edges: list[tuple[bytes, bytes]]
    """The rest of the range, as (start, end)."""
    xor: int = 0
    """The XOR over the edges that have been read."""

    @classmethod
    def begin(cls, request: SliceRequest, trees: HashTrees, bits: int) -> TreeCheck | None:
        """Return the check for a request, or None if the trees cannot answer it."""
        partition, (start, end) = request.partition, request.span[:2]
        _, last = partition_bounds(partition, bits)
        if not (request.xor and trees.is_known(partition)) or b"" < end <= start:
            return None
        first = trees.leaf_of(StorageKey(start.ljust(_TOKEN_BYTES, b"\0")))
        first += start > trees.leaf_bounds(partition, first, first)[0]
        stop = LEAVES if end == (last or b"") else trees.leaf_of(StorageKey(end))
        if first >= stop:
            return None
        low, high = trees.leaf_bounds(partition, first, stop - 1)
        edges = [(start, low), (high or b"", end)]
        return cls(request, range(first, stop), [(a, b) for a, b in edges if a < b])

    def is_confirmed(self, trees: HashTrees) -> bool:
        """Return whether the local records equal the other replica's. All edges must be read."""
        partition = self.request.partition
        leaves = trees.leaves(partition, 0, self.leaves.start, len(self.leaves))
        return trees.is_known(partition) and self.xor ^ xor_of(leaves) == self.request.xor
