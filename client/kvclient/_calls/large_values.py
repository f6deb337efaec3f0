"""Reading what is stored in parts, as a conversation: which gets to make next, what comes of them.

    for step in pieces(asked, stored):      step: gets to carry out, or the next bytes of the value

Laws: what is given back is what was stored, whole, or an error, never the manifest; a value that
only resembles a manifest (no parts, no card, and not the shape that kvnode writes) comes back as it
is; a value that is replaced meanwhile is read anew, unless some of it was given away already; one
window of parts is asked for at a time.
Tests: tests/unit/client/test_large_values.py.
Left out: the format (`parts`), carrying out gets (`api`, `aio`), storing: `kvnode load` does it.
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
"""Parts that are asked for at a time: 4 MiB."""
_TRIES = 3

Gets = list[Operation]
Step = Gets | bytes
"""Gets to carry out, or the next bytes of the value."""


class Asked(NamedTuple):
    """The get that found what is stored."""

    keyspace: str
    key: Name
    r: int
    owners: int
    """How many the key has."""

    @classmethod
    def by(cls, get: Operation, topology: Topology) -> Asked:
        """Return what is to be known of a finished get."""
        settings = topology.keyspaces.get(get.keyspace)  # if it was dropped, the next get fails
        return cls(get.keyspace, get.key, get.quorum, settings.n if settings else 0)

    def gets(self, keys: Iterable[Name], *, r: int | None = None) -> Gets:
        """Return gets of other keys that are asked likewise."""
        quorum = self.r if r is None else r
        return [Operation(self.keyspace, key, is_put=False, quorum=quorum) for key in keys]


class _Replaced(Unavailable):
    """The value was replaced while it was read."""

    def __init__(self, stored: bytes | None) -> None:
        super().__init__("the value was replaced while it was read: read it again")
        self.stored = stored


def prepare(*operations: Operation) -> None:
    """Have puts carry their values in the form in which they are stored.

    A manifest is left alone: who puts one that he was shown (`conflicts`) brings its value back.
    """
    for operation in operations:
        value = operation.value
        if value is not None and value.startswith(MARK) and is_plain(value):
            operation.value = whole(value)


def prepared(parts: Iterable[BatchPart]) -> Iterator[BatchPart]:
    """Yield the parts of a batch, likewise."""
    for part in parts:
        prepare(*part.operations)
        yield part


def is_marked(operation: Operation) -> bool:
    """Say whether a finished get found anything that may be stored in another form."""
    value = operation.value
    if value is None or operation.is_put:
        return False
    if value.startswith(MARK):
        return True
    if operation.detail is None:
        return False
    return any(sibling.value.startswith(MARK) for sibling in operation.detail.siblings)


def fill(operations: Sequence[Operation], topology: Topology, bounds: Bounds) -> Iterator[Gets]:
    """Have finished gets hold the values that are meant by what they found, or errors.

    Args:
        operations: finished; those that found nothing of the kind are left alone.
        topology: in use.
        bounds: of the client.

    Yields: gets to carry out.
    """
    for operation in operations:
        if operation.error is None and is_marked(operation):
            try:
                yield from _fill(operation, Asked.by(operation, topology), bounds.large_bytes)
            except KVError as error:
                operation.error = error.with_traceback(None)


def _fill(operation: Operation, asked: Asked, most: int) -> Generator[Gets, None, None]:
    assert operation.value is not None
    found = operation.value
    operation.value = yield from _whole(asked, found, most)
    if operation.detail is None:
        return
    for sibling in operation.detail.siblings:
        if sibling.value == found:
            sibling.value = operation.value or b""
        elif sibling.value.startswith(MARK):
            sibling.value = (yield from _whole(asked, sibling.value, most)) or b""


def _whole(asked: Asked, stored: bytes, most: int) -> Generator[Gets, None, bytes | None]:
    """Return the value that is meant; None if it was deleted meanwhile."""
    for _ in range(_TRIES):
        taken: list[bytes] = []
        try:
            for step in pieces(asked, stored, most=most):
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
    raise Unavailable("the value is replaced again and again while it is read")


def pieces_of(get: Operation, topology: Topology) -> Iterator[Step] | None:
    """Return the steps to the value that a finished get found, as `pieces`; None if it is absent.

    Raises: its error; MultipleValues, with values as they are stored.
    """
    stored = value_of(get)
    return None if stored is None else pieces(Asked.by(get, topology), stored)


def pieces(asked: Asked, stored: bytes, *, most: int | None = None) -> Iterator[Step]:
    """Yield gets to carry out, and between them the value that is meant by what is stored.

    Raises: InvalidRequest, if it is longer than `most`; Unavailable, if it was replaced meanwhile;
    CorruptData; what the gets end with.
    """
    try:
        meaning = split(stored)
    except BadManifest:
        meaning = stored  # somebody's own value, which begins like ours
    if isinstance(meaning, bytes):
        yield meaning
        return
    if isinstance(asked.key, Entry):
        yield stored  # nothing in a collection is stored in parts
        return
    running, length = digest(), 0
    left = meaning.keys(asked.key)
    while keys := tuple(islice(left, _WINDOW)):
        gets = asked.gets(keys)
        yield gets
        parts = [value_of(get) for get in gets]
        if None in parts:
            parts = yield from _once_more(asked, stored, keys)
        if not any(parts) and not length and not (yield from _had_parts(asked, meaning)):
            yield stored  # nobody ever stored parts of it: it only looks like a manifest
            return
        if most is not None and meaning.size > most:
            raise InvalidRequest(
                f"the value has {meaning.size:,} bytes, and {most:,} at most are returned at once: "
                "get_pieces gives it piece by piece"
            )
        for part in parts:
            if part is None:
                raise CorruptData(f"a part of the value is gone, from byte {length:,} on")
            running.update(part)
            length += len(part)
            yield part
    _check(meaning, length, is_right=meaning.is_of(running))


def _had_parts(asked: Asked, manifest: Manifest) -> Generator[Step, None, bool]:
    """Return whether a manifest whose first parts are missing is one of a stored value."""
    if manifest.is_standard:
        return True
    assert isinstance(asked.key, bytes)
    gets = asked.gets([manifest.card(asked.key)])
    yield gets
    return value_of(gets[0]) is not None


def _once_more(
    asked: Asked, stored: bytes, keys: Sequence[bytes]
) -> Generator[Step, None, list[bytes | None]]:
    """Ask all owners for parts of which too few were asked: return what is certainly there.

    Raises: _Replaced, if that is why some are gone.
    """
    gets = asked.gets(keys, r=asked.owners)
    yield gets
    parts = [value_of(get) for get in gets]
    if None in parts:
        now = asked.gets([asked.key])
        yield now
        if (current := value_of(now[0])) != stored:
            raise _Replaced(current)
    return parts


def _check(manifest: Manifest, length: int, *, is_right: bool) -> None:
    if length != manifest.size or not is_right:
        raise CorruptData(f"the parts of the value do not make up its {manifest.size:,} bytes")
