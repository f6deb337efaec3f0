"""Reads large values. A large value is stored as chunks ("parts") under separate keys, and its own
key holds a manifest that describes them.

The functions here do no I/O. They are generators that yield either gets for the caller to run, or
the next bytes of the value. `kvproto.formats.parts` defines the format, and `kvnode load` writes
it.

Invariants:

- The caller receives the complete stored value or an error, never the manifest.
- An ordinary value that only looks like a manifest is returned unchanged. It is recognized by
  having no chunks, no ownership record ("card"), and sizes that kvnode would not write.
- A value that is replaced during the read is read again, unless some of it was already returned.
- At most `_WINDOW` chunks are requested at a time.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from kvclient._base.key_names import Entry, Name
from kvclient._calls.batches import BatchPart
from kvclient._calls.responses import value_of
from kvclient._routing.kinds import GET
from kvclient._routing.operation import Operation
from kvclient._routing.router import Topology
from kvclient.bounds import Bounds
from kvclient.errors import CorruptData, InvalidRequest, KVError, Unavailable
from kvproto.formats.parts import MARK, BadManifest, Manifest, digest, is_plain, split, whole

_WINDOW = 8
"""The number of chunks of a large value that are requested at a time (4 MiB in total)."""
_TRIES = 3

Gets = list[Operation]
Step = Gets | bytes
"""One step of reading a large value: gets for the caller to run, or the next bytes of the value."""


class ReadParameters(NamedTuple):
    """The keyspace, key and quorum of a read that found a large value. The reads of its chunks
    reuse them.
    """

    keyspace: str
    key: Name
    r: int
    owners: int
    """The key's replication factor."""
    consistency: str = ""

    @classmethod
    def by(cls, get: Operation, topology: Topology) -> ReadParameters:
        """Return the parameters of a finished get."""
        # The keyspace may have been dropped meanwhile. The next get then reports that error.
        settings = topology.keyspaces.get(get.keyspace)
        return cls(
            get.keyspace, get.key, get.quorum, settings.n if settings else 0, get.consistency
        )

    def gets(self, keys: Iterable[Name], *, r: int | None = None) -> Gets:
        """Return gets for other keys in the same keyspace, by default with the same quorum. An
        explicit `r` counts the replicas of all regions.
        """
        quorum, level = (self.r, self.consistency) if r is None else (r, "global")
        return [
            Operation(self.keyspace, key, GET, quorum=quorum, consistency=level) for key in keys
        ]


class _Replaced(Unavailable):
    """The value was replaced while it was read."""

    def __init__(self, stored: bytes | None) -> None:
        super().__init__("the value was replaced while it was being read; read it again")
        self.stored = stored


def prepare(*operations: Operation) -> None:
    """Escape put values that begin with the byte prefix reserved for large values.

    A valid manifest (the record that describes a large value's chunks) is not escaped, so that
    putting one from `conflicts()` restores that large value.
    """
    for operation in operations:
        value = operation.value
        if value is not None and value.startswith(MARK) and is_plain(value):
            # A resumed put has the value of its first attempt, which is escaped already.
            operation.value = value if operation.kind.is_resumed else whole(value)


def prepared(parts: Iterable[BatchPart]) -> Iterator[BatchPart]:
    """Yield the parts of a batch after applying `prepare` to their operations."""
    for part in parts:
        prepare(*part.operations)
        yield part


def is_marked(operation: Operation) -> bool:
    """Return whether a get returned a value with the reserved prefix, which marks a chunked large
    value or an escaped one.
    """
    if operation.is_put:
        return False
    if operation.value is not None and operation.value.startswith(MARK):
        return True
    if operation.detail is None:
        return False
    return any(sibling.value.startswith(MARK) for sibling in operation.detail.siblings)


def fill(operations: Sequence[Operation], topology: Topology, bounds: Bounds) -> Iterator[Gets]:
    """Replace manifests and escaped values in finished gets with the real values, or with errors.

    Args:
        operations: Finished operations. Those without such values are left unchanged.
        topology: The current topology.
        bounds: The client's limits.

    Yields:
        Gets that the caller must run before it resumes the generator.
    """
    for operation in operations:
        if operation.error is None and is_marked(operation):
            try:
                yield from _fill(
                    operation, ReadParameters.by(operation, topology), bounds.large_bytes
                )
            except KVError as error:
                operation.error = error.with_traceback(None)


def _fill(operation: Operation, read: ReadParameters, most: int) -> Generator[Gets, None, None]:
    if (found := operation.value) is not None:
        operation.value = yield from _assemble(read, found, most)
    if operation.detail is None:
        return
    for sibling in operation.detail.siblings:
        if sibling.value == found:
            sibling.value = operation.value or b""
        elif sibling.value.startswith(MARK):
            sibling.value = (yield from _assemble(read, sibling.value, most)) or b""


def _assemble(
    read: ReadParameters, stored: bytes, most: int
) -> Generator[Gets, None, bytes | None]:
    """Return the full value for the stored bytes, fetching its chunks if it has any. Return None if
    the key was deleted meanwhile.
    """
    for _ in range(_TRIES):
        taken: list[bytes] = []
        try:
            for step in pieces(read, stored, most=most):
                if isinstance(step, bytes):
                    taken.append(step)
                else:
                    yield step
        except _Replaced as replaced:
            if replaced.stored is None:
                return None
            stored = replaced.stored
        else:
            return taken[0] if len(taken) == 1 else b"".join(taken)
    raise Unavailable(f"the value was replaced during each of {_TRIES} attempts to read it")


def pieces_of(get: Operation, topology: Topology) -> Iterator[Step] | None:
    """Return `pieces` for the result of a finished get, or None if the key is absent.

    Raises:
        MultipleValues: The key has siblings. The error's values are in stored form.
        KVError: The get failed.
    """
    stored = value_of(get)
    return None if stored is None else _streamed(ReadParameters.by(get, topology), stored)


def _streamed(read: ReadParameters, stored: bytes) -> Iterator[Step]:
    try:
        yield from pieces(read, stored)
    except _Replaced as replaced:
        raise Unavailable(*replaced.args) from None


def pieces(read: ReadParameters, stored: bytes, *, most: int | None = None) -> Iterator[Step]:
    """Yield gets for the caller to run, alternating with the pieces of the value.

    Raises:
        InvalidRequest: The value is longer than `most` bytes.
        Unavailable: The value was replaced during the read.
        CorruptData: A part is missing or damaged.
        KVError: A get failed.
    """
    try:
        decoded = split(stored)
    except BadManifest:
        decoded = stored  # An application's value that happens to begin with the marker.
    if isinstance(decoded, bytes):
        yield decoded
        return
    if isinstance(read.key, Entry):
        yield stored  # Values in collections are never stored in parts.
        return
    running, length = digest(), 0
    left = decoded.keys(read.key)
    while keys := tuple(islice(left, _WINDOW)):
        gets = read.gets(keys)
        yield gets
        parts = [value_of(get) for get in gets]
        if None in parts:
            parts = yield from _read_from_all_replicas(read, stored, keys)
        if not any(parts) and not length and not (yield from _had_parts(read, decoded)):
            yield stored  # No parts were ever stored, so the value only looks like a manifest.
            return
        if most is not None and decoded.size > most:
            raise InvalidRequest(
                f"the value has {decoded.size:,} bytes, more than the limit of {most:,} for "
                "one read; use get_pieces to read it in pieces"
            )
        for part in parts:
            if part is None:
                raise CorruptData(
                    f"a large value is stored in chunks, and the chunk at byte {length:,} is "
                    "missing"
                )
            running.update(part)
            length += len(part)
            yield part
    _check(decoded, length, checksum_matches=decoded.is_of(running))


def _had_parts(read: ReadParameters, manifest: Manifest) -> Generator[Step, None, bool]:
    """Return whether stored bytes that look like a manifest, but whose first chunks are missing,
    really describe a large value.
    """
    if manifest.is_standard:
        return True
    assert isinstance(read.key, bytes)
    gets = read.gets([manifest.card(read.key)])
    yield gets
    return value_of(gets[0]) is not None


def _read_from_all_replicas(
    read: ReadParameters, stored: bytes, keys: Sequence[bytes]
) -> Generator[Step, None, list[bytes | None]]:
    """Read parts again from all n replicas, after a read with a lower r missed some.

    Raises:
        _Replaced: Parts are missing because the value was replaced.
    """
    gets, now = read.gets(keys, r=read.owners), read.gets([read.key])
    yield now  # The read from all replicas would wait for one that is down.
    if (current := value_of(now[0])) == stored:
        yield gets
        if None not in (parts := [value_of(get) for get in gets]):
            return parts
        # A replica that has missed the replacement still returns the manifest.
        yield (now := read.gets([read.key], r=read.owners))
        if (current := value_of(now[0])) == stored:
            return parts
    raise _Replaced(current)


def _check(manifest: Manifest, length: int, *, checksum_matches: bool) -> None:
    if length != manifest.size or not checksum_matches:
        raise CorruptData(
            "a large value is corrupt: its chunks do not match its checksum or its size of "
            f"{manifest.size:,} bytes"
        )
