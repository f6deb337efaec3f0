"""A sorted map whose operations all stay short, however many keys it has.

A single dictionary is rehashed as a whole when it grows, and loses a range only key by key. This
map consists of small dictionaries (*blocks*) for consecutive key ranges. It rebuilds at most two of
them at a time, and a range deletion unlinks the blocks that it covers without reading them.

Invariants:
- A block has at most BLOCK_KEYS keys.
- `size` and `count` are exact after every call.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence

BLOCK_KEYS = 512
"""A block with more keys is split. One with less than a quarter of them joins a neighbour."""


class Block:
    """The pairs of one key range, with their keys in order and the bytes of keys and values."""

    __slots__ = ("keys", "size", "values")

    def __init__(self, keys: list[bytes], source: dict[bytes, bytes]) -> None:
        self.keys = keys
        self.values = {key: source[key] for key in keys}
        self.size = sum(map(len, keys)) + sum(map(len, self.values.values()))


class BlockMap:
    """A sorted map from bytes to bytes."""

    __slots__ = ("_blocks", "_bounds", "count", "size")

    def __init__(self) -> None:
        self._blocks = [Block([], {})]
        self._bounds: list[bytes] = []
        """The key at which each block but the first begins."""
        self.count = self.size = 0
        """The number of pairs, and the bytes of their keys and values."""

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each key, or None if it is absent."""
        blocks, bounds = self._blocks, self._bounds
        return [blocks[bisect_right(bounds, key)].values.get(key) for key in keys]

    def pairs(
        self, start: bytes, end: bytes | None, *, is_reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the pairs with start <= key < end. The map must not change meanwhile."""
        places = self._places(start, end)
        for at in reversed(places) if is_reverse else places:
            block = self._blocks[at]
            keys = block.keys[_within(block.keys, start, end)]
            for key in reversed(keys) if is_reverse else keys:
                yield key, block.values[key]

    def swap(self, key: bytes, value: bytes | None) -> bytes | None:
        """Set a key's value, or delete the key if that is None. Return the previous value."""
        block = self._blocks[at := bisect_right(self._bounds, key)]
        old, keys = block.values.get(key), block.keys
        if value is None:
            if old is None:
                return None
            del block.values[key], keys[bisect_left(keys, key)]
            added, growth = -1, -len(key) - len(old)
        else:
            block.values[key] = value
            if old is None:
                insort(keys, key)
                added, growth = 1, len(key) + len(value)
            else:
                added, growth = 0, len(value) - len(old)
        block.size += growth
        self.size += growth
        self.count += added
        if added > 0 and len(keys) > BLOCK_KEYS:
            self._rebuild(at, at + 1)
        elif added < 0 and 4 * len(keys) < BLOCK_KEYS and self._bounds:
            self._rebuild(max(0, at - 1), max(2, at + 1))
        return old

    def detach(self, start: bytes, end: bytes | None) -> list[Block]:
        """Remove the pairs with start <= key < end, and return them. `start` must precede `end`.

        Dropping the result frees the memory, which takes time in proportion to the pairs.
        """
        places = self._places(start, end)
        first, last = places[0], places[-1]
        removed = self._blocks[first + 1 : last]
        for at in {first, last}:
            block = self._blocks[at]
            if gone := block.keys[inside := _within(block.keys, start, end)]:
                removed.append(Block(gone, block.values))
                del block.keys[inside]
        del self._blocks[first + 1 : last], self._bounds[first : max(first, last - 1)]
        self._rebuild(first, first + 1 + (last > first))
        self.count -= sum([len(block.keys) for block in removed])
        self.size -= sum([block.size for block in removed])
        return removed

    def _places(self, start: bytes, end: bytes | None) -> range:
        last = len(self._bounds) if end is None else bisect_left(self._bounds, end)
        return range(bisect_right(self._bounds, start), last + 1)

    def _rebuild(self, first: int, stop: int) -> None:
        """Replace one or two adjacent blocks with as few as can hold the keys that they list."""
        keys: list[bytes] = []
        values: dict[bytes, bytes] = {}
        for block in self._blocks[first:stop]:
            keys += block.keys
            values |= block.values
        middle = len(keys) // 2
        parts = [keys[:middle], keys[middle:]] if len(keys) > BLOCK_KEYS else [keys]
        self._blocks[first:stop] = [Block(part, values) for part in parts]
        self._bounds[first : stop - 1] = [part[0] for part in parts[1:]]


def _within(keys: list[bytes], start: bytes, end: bytes | None) -> slice:
    return slice(bisect_left(keys, start), None if end is None else bisect_left(keys, end))
