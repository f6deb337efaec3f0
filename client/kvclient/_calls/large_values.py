"""Reads large values, which are stored as a manifest and a number of parts.

The functions here do no I/O. They are generators that yield either gets for the caller to run, or
the next bytes of the value. `kvproto.parts` defines the format, and `kvnode load` writes it.

Invariants:

- The caller receives the complete stored value or an error, never the manifest.
- A value that only resembles a manifest (it has no parts, no card record, and not the shape that
  kvnode writes) is returned unchanged.
- A value that is replaced during the read is read again, unless some of it was already returned.
- Only one window of parts is requested at a time.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from kvclient._base.key_names import Entry, Name
from kvclient._calls.batches import BatchPart
from kvclient._calls.responses import value_of
from kvclient._routing.operation import Operation
from kvclient._routing.router import Topology
from kvclient.bounds import Bounds
from kvclient.errors import CorruptData, InvalidRequest, KVError, Unavailable
from kvproto.parts import MARK, BadManifest, Manifest, digest, is_plain, split, whole

_WINDOW = 8
"""The number of parts that are requested at a time (4 MiB)."""
_TRIES = 3

Gets = list[Operation]
Step = Gets | bytes
"""Gets for the caller to run, or the next bytes of the value."""


class ReadParameters(NamedTuple):
    """The parameters of the get that returned a manifest, which the gets of its parts reuse."""

    keyspace: str
    key: Name
    r: int
    owners: int
    """The key's replication factor."""

    @classmethod
    def by(cls, get: Operation, topology: Topology) -> ReadParameters:
        """Return the parameters of a finished get."""
        # If the keyspace was dropped, the next get fails.
        settings = topology.keyspaces.get(get.keyspace)
        return cls(get.keyspace, get.key, get.quorum, settings.n if settings else 0)

    def gets(self, keys: Iterable[Name], *, r: int | None = None) -> Gets:
        """Return gets for other keys in the same keyspace, by default with the same r."""
        quorum = self.r if r is None else r
        return [Operation(self.keyspace, key, is_put=False, quorum=quorum) for key in keys]


class _Replaced(Unavailable):
    """The value was replaced while it was read."""

    def __init__(self, stored: bytes | None) -> None:
        super().__init__("the value was replaced while it was being read; read it again")
        self.stored = stored


def prepare(*operations: Operation) -> None:
    """Escape the values of puts that begin with the marker of large values.

    A manifest is left unchanged, so that putting one from `conflicts()` restores its value.
    """
    for operation in operations:
        value = operation.value
        if value is not None and value.startswith(MARK) and is_plain(value):
            operation.value = whole(value)


def prepared(parts: Iterable[BatchPart]) -> Iterator[BatchPart]:
    """Yield the parts of a batch after applying `prepare` to their operations."""
    for part in parts:
        prepare(*part.operations)
        yield part


def is_marked(operation: Operation) -> bool:
    """Return whether a finished get returned a value that may be a manifest or escaped."""
    value = operation.value
    if value is None or operation.is_put:
        return False
    if value.startswith(MARK):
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
    assert operation.value is not None
    found = operation.value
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
    """Assemble the value for a stored form. Return None if the key was deleted meanwhile."""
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
    return None if stored is None else pieces(ReadParameters.by(get, topology), stored)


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
                    f"the part of the value that starts at byte {length:,} is missing"
                )
            running.update(part)
            length += len(part)
            yield part
    _check(decoded, length, checksum_matches=decoded.is_of(running))


def _had_parts(read: ReadParameters, manifest: Manifest) -> Generator[Step, None, bool]:
    """Return whether a manifest whose first parts are missing belongs to a real large value."""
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
    gets = read.gets(keys, r=read.owners)
    yield gets
    parts = [value_of(get) for get in gets]
    if None in parts:
        now = read.gets([read.key])
        yield now
        if (current := value_of(now[0])) != stored:
            raise _Replaced(current)
    return parts


def _check(manifest: Manifest, length: int, *, checksum_matches: bool) -> None:
    if length != manifest.size or not checksum_matches:
        raise CorruptData(
            f"the parts of the value do not match its checksum or its size of {manifest.size:,} "
            "bytes"
        )
