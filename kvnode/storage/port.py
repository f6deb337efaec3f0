"""The interface of a node's storage engine, and the meaning of each storage error.

An engine holds one ordered key space per column `Family`. A write is atomic and visible at once,
but durable only after a later `flush`. Writes are numbered from 1 each time the engine is opened.
That number is the write's *position*, and an acknowledgement waits until its position is durable.

Invariants, which tests/contract/test_engine_contract.py checks for every engine:
- A batch is applied completely or not at all, even across a crash.
- A crash keeps a prefix of the writes, which includes everything up to the last flush.
- An unreadable key gives a `ReadFailure` or an error, never an absent key or a short scan.
- After a flush has failed, no later flush succeeds until the engine is reopened.
- A closed store raises `StorageFenced` for reads and writes. `warm` and `stage` do nothing.

Costs, which tests/contract/test_engine_costs.py checks. Most calls run within a turn, so none may
take time in proportion to the size of the store, a keyspace or a range:
- `multi_get`, `cold`, `warm` and `write` cost O(log n) for each of their keys, plus the bytes.
- `scan` costs O(log n), plus the pairs that it returns. Deleted ranges add nothing. RocksDB also
  steps over singly deleted keys until it has compacted them, so a queue is read from a cursor.
- A range deletion visits none of the keys inside the range, apart from a bounded number at its
  ends. The engine frees their space later, in bounded steps.
- Counts, sizes and the properties visit no keys.

The preconditions of the calls are the `check_*` functions below. Every engine calls them, including
the ones that tests use, so a call that RocksDB cannot serve fails in the simulator too. A violation
is a bug in the caller: it raises `AssertionError` and leaves the store unchanged and usable.

Reads, `write` and `scan` run on the event loop's thread, `flush` on the storage thread, and `warm`
on any other. There are no transactions, snapshots or merge operators; the core resolves conflicts.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NewType, Protocol, TypeAlias

from kvnode.core.base.batch import Change, Family, Range, StoreError, WriteBatch, is_end

Position = NewType("Position", int)
"""A write's sequence number, counted from 1 since the engine was opened. 0 means no write yet."""


class StorageError(StoreError):
    """A fault of the local store. Each subclass defines whether a failed write was applied."""


class StorageStalled(StorageError):
    """Compaction has fallen behind. Nothing was applied, and the write can be retried later."""


class StorageFull(StorageError):
    """The disk is full. Nothing was applied."""


class StorageDamaged(StorageError):
    """Data on the disk is corrupt or unreadable. A failed write may have been applied."""


class StorageFenced(StorageError):
    """The engine accepts no writes until it is reopened. A failed write may have been applied."""


class StorageLocked(StorageError):
    """The store is already open elsewhere. Nothing was changed."""


@dataclass(frozen=True, slots=True)
class ReadFailure:
    """Returned instead of a value for a key that could not be read. The key may well exist."""

    reason: str
    is_damage: bool = True
    """True if the failure is permanent, False if it may pass, such as too many open files."""


_PAGE = 4_096

BEHIND_ALL = b"\xff" * 9
"""A key that sorts after every stored key, used as the end of an unbounded range."""
CHUNK_REFERENCE = b"\xffchunks1"
"""The prefix that marks a value as stored in chunks (kvnode.storage.chunks). No record or hint
starts with it, because their first byte is a format number."""
STAGED_FAMILIES = (Family.RECORDS, Family.HINTS)
"""The column families whose large values can be written in advance (staged), in chunks."""

Found: TypeAlias = bytes | ReadFailure | None
"""The result of reading one key: its value, a failure, or None if it is absent."""


class Reader(Protocol):
    """The read-only operations of a store."""

    def multi_get(self, family: Family, keys: Sequence[bytes]) -> list[Found]:
        """Return the value of each key in order, or None for an absent key.

        A cached key costs about a microsecond. The GIL is released during disk reads. The caller
        must verify a record's own checksums, because the engine may skip its own for a large one.
        """
        ...

    def scan(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
        keyspace: bytes = b"",
    ) -> list[tuple[bytes, bytes]]:
        """Return up to `limit` pairs with start <= key < end, in ascending or reverse order.

        An `end` of None means no upper bound. `limit` is at least 1. If start >= end the range is
        empty.

        The scan holds the GIL, so it stops early, after at least one pair, once the pairs reach
        SCAN_BYTES. `kvnode.core.base.batch.is_end` shows whether the range is exhausted. If not,
        continue from the last key plus a zero byte, or in reverse with the last key as `end`.

        `keyspace` is a hint for scans of records: the caller needs only the records stored under
        this keyspace name. The engine may then leave out any other record, or return it.

        Raises:
            StorageDamaged: A block in the range is unreadable. No pairs are returned.
        """
        ...

    def approximate_count(self) -> int:
        """Return the approximate number of records. Overwritten ones may be counted repeatedly."""
        ...

    def size_bytes(self) -> int:
        """Return the approximate size of the store in bytes, on disk and in write buffers."""
        ...

    def close(self, clean: bool = True) -> None:
        """Close the store. With `clean`, first make all writes durable, or raise.

        Without `clean` it behaves as a crash of this process would. Closing twice is allowed. The
        store is closed even if the call raises, as a clean close of a fenced engine does.
        """
        ...


class Engine(Reader, Protocol):
    """A writable store."""

    @property
    def written(self) -> Position:
        """The sequence number (position) of the newest write, which may not be durable yet."""
        ...

    @property
    def durable(self) -> Position:
        """The sequence number (position) of the newest write that a flush has made durable."""
        ...

    @property
    def damage(self) -> tuple[str, ...]:
        """Descriptions of the data losses that were found when the store was opened, now or
        earlier.

        They are kept until `forget_damage`. If there are any, every partition is unproven: it may
        be missing acknowledged writes.
        """
        ...

    @property
    def fenced(self) -> str | None:
        """The fault that made the engine stop accepting writes, or None. Closing is not a fault."""
        ...

    @property
    def is_full(self) -> bool:
        """Whether free disk space is below the configured minimum (the watermark).

        The node then rejects puts, but still accepts deletes.
        """
        ...

    @property
    def is_exhausted(self) -> bool:
        """Whether even the disk space reserved for deletes is used up, so that every write
        fails.
        """
        ...

    @property
    def reserve_used(self) -> float:
        """The fraction of the reserve that a full store has used. It may exceed 1."""
        ...

    def cold(self, family: Family, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of `keys` for which `multi_get` might wait for the disk. This never waits.

        The result may include absent keys. If the store fits in memory, it includes only the keys
        of large records, which are slow to read even from memory.
        """
        ...

    def heads(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the first bytes of those large records for which that needs no disk read.

        The bytes usually include the record's metadata. Any key may be left out.
        """
        ...

    def warm(self, family: Family, keys: Sequence[bytes]) -> None:
        """Prefetch the values of `keys` into memory, as far as they fit. This waits for the disk.

        An unreadable key is skipped, and `multi_get` reports it later.
        """
        ...

    def stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
        """Write the tail of a large record or hint in steps, before the batch that stores it.

        That batch then takes no longer than one with small values. Staging is only an optimization:
        it may stop at any step, and a batch always stores its own values, whatever was staged.

        Raises:
            StorageDamaged, StorageFenced: The store has failed.
        """
        ...

    def write(self, batch: WriteBatch) -> Position:
        """Apply a batch atomically, without syncing it, and return its sequence number (position).

        This never waits for the disk or for compaction.

        Raises:
            StorageStalled: Nothing was applied, and the same batch may be retried.
            StorageFull: Nothing was applied.
            StorageDamaged, StorageFenced: The batch may have been applied, but cannot become
                durable.
        """
        ...

    def forget_damage(self) -> None:
        """Durably clear the list of data losses (`damage`).

        Call this after the node has marked its partitions as unproven (possibly missing writes).
        """
        ...

    def flush(self) -> Position:
        """Make all earlier writes durable, and return the position reached.

        This waits for the disk with the GIL released.

        Raises:
            StorageFenced: It is permanently unknown whether writes after `durable` reached the
                disk.
        """
        ...


def check_keys(keys: Sequence[bytes]) -> None:
    """Assert the precondition of `multi_get` and `cold`: every key is `bytes`."""
    assert {*map(type, keys)} <= {bytes}, "keys must be bytes"


def check_scan(start: bytes, end: bytes | None, limit: int) -> None:
    """Assert the preconditions of `scan`: the bounds are `bytes` and the limit is at least 1."""
    assert limit > 0, f"the limit of a scan must be at least 1, not {limit}"
    assert type(start) is bytes, "the start of a scan must be bytes"
    assert end is None or type(end) is bytes, "the end of a scan must be bytes or None"


def check_warm(family: Family, keys: Sequence[bytes]) -> None:
    """Assert the preconditions of `warm`: only records are read ahead."""
    assert family is Family.RECORDS, (
        f"only records can be preloaded into the cache, not {family.name}"
    )
    check_keys(keys)


def check_stage(family: Family, key: bytes, end: bytes) -> None:
    """Assert the preconditions of `stage`, when its iterator is first advanced."""
    assert family in STAGED_FAMILIES, f"only records and hints can be staged, not {family.name}"
    assert type(key) is type(end) is bytes, "a staged key and its value must be bytes"


def check_changes(changes: Sequence[Change], ranges: Sequence[Range] = ()) -> None:
    """Assert the preconditions of `write` for the contents of a batch.

    Keys and values are `bytes`, keys sort below `BEHIND_ALL`, no range is empty or reversed, and no
    record or hint starts with `CHUNK_REFERENCE`. There is no limit on sizes or on the number of
    changes. Cost: about 0.1 microseconds per change.
    """
    for _, start, end in ranges:
        last = BEHIND_ALL if end is None else end
        assert type(start) is type(last) is bytes, "the bounds of a range must be bytes"
        assert start < last, "a deleted range must start before its end"
    for family, key, value in changes:
        assert type(key) is bytes, "keys must be bytes"
        assert key < BEHIND_ALL, "keys must sort below nine 0xff bytes"
        if value is not None:
            assert type(value) is bytes, "values must be bytes"
            # The comparison is cheaper than `startswith`, and false for nearly every value.
            if value >= CHUNK_REFERENCE and family in STAGED_FAMILIES:
                assert not value.startswith(CHUNK_REFERENCE), "a value has a reserved prefix"


def scan_all(
    store: Reader, family: Family, start: bytes = b"", end: bytes | None = None
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over a range of a column family. Raise StorageDamaged at an unreadable block."""
    while True:
        page = store.scan(family, start, end, _PAGE)
        yield from page
        if is_end(page, _PAGE):
            return
        start = page[-1][0] + b"\x00"
