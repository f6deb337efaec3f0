"""The engine port: what a node may ask of its local store, and what each failure means.

An engine keeps ordered spaces of keys, one per `Family`. A write is atomic, visible at once, and
durable only after a later `flush`. Writes are numbered from 1 within one opening of the engine: the
number is the write's *position*, and "durable up to position p" is what acknowledgements wait for.

Laws (tests/contract/test_engine_contract.py, for every engine):
  1. A batch is applied in full or not at all, also across a crash.
  2. What a crash keeps is a prefix of the writes, and it holds everything up to the last flush.
  3. A key that cannot be read is a `ReadFailure` or an error, never an absence, never a short scan.
  4. After a flush has failed no later flush succeeds, until the engine is opened anew.
  5. A closed store raises `StorageFenced` for reads and writes. `warm` and `stage` do nothing.

The preconditions of the calls are the `check_*` functions below. Every engine calls them, including
the ones that tests use, so a call that RocksDB cannot serve fails in the simulator too. A violation
is a bug in the caller: it raises `AssertionError` and leaves the store unchanged and usable.

Reads, `write` and `scan` are for one thread, the event loop's; `flush` is for the storage thread,
`warm` for any other.
Left out: transactions, snapshots, merge operators. Conflicts are decided in `kvnode.core`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NewType, Protocol, TypeAlias

from kvnode.core.batch import Change, Family, Range, WriteBatch, is_end

Position = NewType("Position", int)
"""How many writes an engine has taken since it was opened; 0 is before the first."""


class StorageError(Exception):
    """A fault of the local store. Each kind says what became of the write that met it."""


class StorageStalled(StorageError):
    """The engine is behind with its background work. Nothing was applied; try again later."""


class StorageFull(StorageError):
    """There is no room left on the disk. Nothing was applied."""


class StorageDamaged(StorageError):
    """Bytes on the disk are not what was written. A write that met this may have happened."""


class StorageFenced(StorageError):
    """The engine no longer takes writes until it is opened anew. A write may have happened."""


class StorageLocked(StorageError):
    """Another holder has the store open. Nothing happened."""


@dataclass(frozen=True, slots=True)
class ReadFailure:
    """Stands where a value would: this key could not be read. It is not an absence."""

    reason: str
    is_damage: bool = True
    """False: it may be readable later (too many open files, say). True: it will not."""


_PAGE = 4_096

BEHIND_ALL = b"\xff" * 9
"""Every stored key sorts below this, so it can serve as the end of a range that has none."""
CHUNK_REFERENCE = b"\xffchunks1"
"""The prefix that marks a value as stored in chunks (kvnode.storage.chunks). No record or hint
starts with it, because their first byte is a format number."""
STAGED_FAMILIES = (Family.RECORDS, Family.HINTS)
"""The families whose values can be staged and stored in chunks."""

Found: TypeAlias = bytes | ReadFailure | None
"""What one key's read gave: a value, a failure, or nothing stored."""


OnRead: TypeAlias = Callable[[bytes, bytes | None], None]
"""Told of a key, and of what is stored under it."""


class Reader(Protocol):
    """What can be asked of a store without changing it."""

    def multi_get(self, family: Family, keys: Sequence[bytes]) -> list[Found]:
        """Return what is stored under each key, in the order asked; None where there is nothing.

        Cost: about a microsecond a key from memory; the interpreter lock is free during disk reads.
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
        """Return up to `limit` pairs with start <= key < end in key order; None is past all keys.
        Reverse: from the last one down. `limit` is at least 1. If start >= end the range is empty.

        It ends early, after at least one pair, once they hold SCAN_BYTES: the interpreter lock is
        held throughout. `kvnode.core.batch.is_end` says whether that was all; else the caller goes
        on from the last key returned plus a zero byte; in reverse, up to that key.

        `keyspace` is a hint for scans of records: the caller needs only the records stored under
        this keyspace name. The engine may then leave out any other record, or return it.

        Raises:
            StorageDamaged: a block in the range cannot be read. Nothing of the slice is returned.
        """
        ...

    def approximate_count(self) -> int:
        """Return about how many records there are; overwritten ones may count more than once."""
        ...

    def size_bytes(self) -> int:
        """Return about how many bytes the store takes, on disk and in write buffers."""
        ...

    def close(self, clean: bool = True) -> None:
        """Let go of the store. With `clean` everything written is made durable first, or it raises.

        Without `clean` it behaves as a crash of this process would. Closing twice is allowed. The
        store is closed even if the call raises, as a clean close of a fenced engine does.
        """
        ...


class Engine(Reader, Protocol):
    """A store that takes writes."""

    @property
    def written(self) -> Position:
        """The position of the newest write."""
        ...

    @property
    def durable(self) -> Position:
        """The position up to which the last completed flush made things durable."""
        ...

    @property
    def damage(self) -> tuple[str, ...]:
        """What was lost before, at this opening or an earlier one, until `forget_damage`.

        When not empty, every partition is unproven.
        """
        ...

    @property
    def fenced(self) -> str | None:
        """The fault after which no write is accepted, or None. Closing is not a fault."""
        ...

    @property
    def is_full(self) -> bool:
        """Whether free space is below the watermark: refuse puts at the edge, let deletes pass."""
        ...

    @property
    def is_exhausted(self) -> bool:
        """Whether the reserve below the watermark is used up, too: `write` takes nothing."""
        ...

    def cold(self, family: Family, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of `keys` for which `multi_get` might wait for the disk. Never waits itself.

        It may name keys that are not stored. Where what is stored fits into memory it names none,
        but for those of large records, which take long from there, too.
        """
        ...

    def warm(self, family: Family, keys: Sequence[bytes], on_read: OnRead | None = None) -> None:
        """Have what is stored under `keys` in memory, as far as there is room. Waits for the disk.

        `on_read` is told of each that can be read. Raises nothing but what that raises: what cannot
        be read is left for `multi_get` to tell.
        """
        ...

    def stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
        """Write the end of a large record, or hint, ahead of the batch that will store it under
        `key`, some of it at each step: that batch then takes no longer than one of small values.

        It may end at any step, and need not be used: whatever was staged, a batch stores what it
        says. Raises: StorageDamaged, StorageFenced.
        """
        ...

    def write(self, batch: WriteBatch) -> Position:
        """Apply the batch at once, not yet durably; return its position.

        Never waits for the disk and never for background work.

        Raises:
            StorageStalled: nothing was applied; the same batch may be written later.
            StorageFull: nothing was applied.
            StorageDamaged, StorageFenced: it may have been applied, and cannot become durable here.
        """
        ...

    def forget_damage(self) -> None:
        """Forget, durably, what was lost: every partition is proven again."""
        ...

    def flush(self) -> Position:
        """Make everything written before the call durable; return the position reached.

        Blocks for the disk with the interpreter lock free.

        Raises:
            StorageFenced: durability is unknown from the last durable position on, for good.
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
    assert family is Family.RECORDS, f"only records can be warmed, not {family.name}"
    check_keys(keys)


def check_stage(family: Family, key: bytes, end: bytes) -> None:
    """Assert the preconditions of `stage`. Engines check them at the first step."""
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


def scan_all(store: Reader, family: Family) -> Iterator[tuple[bytes, bytes]]:
    """Walk a family in slices. Raises: StorageDamaged, at what cannot be read."""
    start = b""
    while True:
        page = store.scan(family, start, None, _PAGE)
        yield from page
        if is_end(page, _PAGE):
            return
        start = page[-1][0] + b"\x00"
