"""Converts between a Redis string and the bytes that are stored under its key.

The format is that of kvproto.formats.parts, so `kvnode load`, kvclient and Redis clients read each
other's values. Most strings are stored as they are.

Invariants:
- A client gets the content of a large value or an error, and never its manifest.
- A string that begins with the reserved mark is escaped, so it cannot be taken for a manifest.
- A large value's card and parts are written before its manifest. A command that knows that it will
  not store the manifest deletes them. Otherwise the orphan collector does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import NamedTuple

from kvnode.core.messages.events import ErrorCode, Failure, GetResult, Outcome
from kvnode.core.ring.scopes import reads_see_all_writes
from kvnode.core.ring.topology import Consistency
from kvnode.core.typed_keys import type_in
from kvnode.core.writes.put import Delete, Put
from kvnode.redis.procedures.steps import (
    Steps,
    as_node,
    error_of,
    execute,
    read_all,
    wait,
    write_all,
)
from kvnode.redis.protocol.replies import CommandError, WrongType
from kvnode.redis.state.session import Host, Session
from kvnode.runtime.clients.requests import Read, Write
from kvnode.runtime.uploads import manifest_of
from kvproto.formats.expiry import NEVER
from kvproto.formats.parts import (
    MARK,
    PART_BYTES,
    BadManifest,
    Card,
    Manifest,
    digest,
    split,
    whole,
)

_WINDOW = 8
"""The number of parts that a command reads or writes at a time."""


class Update(NamedTuple):
    """The new state of a key."""

    stored: bytes | None
    """The bytes to store, or None to delete the key."""
    expires_ms: int = 0
    """The expiry in ms since 1970, `expiry.NEVER`, or 0 for the keyspace's default TTL."""
    keeps_ttl: bool = False
    """Whether a key that exists keeps its expiry instead."""
    generation: int = 0
    """As in `Write`. A manifest is valid only in the generation that has its parts."""

    def as_write(self, keyspace: str, key: bytes) -> Write:
        """Return the plain write of this state, which cannot keep a TTL."""
        operation = Delete() if self.stored is None else Put(self.stored, self.expires_ms)
        return Write(keyspace, key, operation, generation=self.generation)


def generation_of(session: Session) -> int:
    """Return the `generation` of a write that must fail if the keyspace is flushed from now on."""
    keyspace = session.host.node.topology.keyspace(session.keyspace)
    return 0 if keyspace is None else keyspace.generation + 1


def store(
    session: Session, key: bytes, value: bytes, expires_ms: int = 0, *, keeps_ttl: bool = False
) -> Steps[Update]:
    """Return the update that sets a key, after writing the value's parts if it needs any.

    Raises:
        CommandError: A part could not be written. The key itself has not changed.
    """
    stored, limit = whole(value), session.host.limits.value_bytes
    if len(stored) <= limit:
        return Update(stored, expires_ms, keeps_ttl)
    part_bytes, generation = min(PART_BYTES, limit), generation_of(session)
    with reserved(session.host, len(value)):
        checksum = yield from wait(asyncio.to_thread(digest, value))
        manifest = manifest_of(len(value), checksum, part_bytes)
        card = Card(count=manifest.count, key=key).encoded()
        yield from _write_parts(session, [(manifest.card(key), card)])
        pieces = (value[at : at + part_bytes] for at in range(0, len(value), part_bytes))
        parts = zip(manifest.keys(key), pieces, strict=True)
        try:
            while window := list(islice(parts, _WINDOW)):
                yield from _write_parts(session, window)
        except CommandError as error:
            if error.code == "OOM":  # After any other failure, the deletes would fail too.
                yield from discard(session, key, manifest.encoded())
            raise
    return Update(manifest.encoded(), expires_ms, keeps_ttl, generation)


def discard(session: Session, key: bytes, stored: bytes | None) -> Steps[None]:
    """Delete the parts that `store` has written for bytes that the key has never held.

    A failure leaves the remaining parts to the orphan collector.
    """
    if stored is None or not isinstance(manifest := split(stored), Manifest):
        return
    with suppress(CommandError):
        for names in (manifest.keys(key), [manifest.card(key)]):
            yield from as_node(write_all([Write(session.keyspace, x, Delete()) for x in names]))


def content(session: Session, key: bytes, stored: bytes | None) -> Steps[bytes | None]:
    """Return the string that the bytes under a key stand for, or None if the key is absent.

    Raises:
        CommandError: The string is too large for one reply, or a part could not be read.
    """
    if stored is None or not stored.startswith(MARK):
        return stored
    value = yield from decode(session, key, stored)
    return (yield from read_range(session, key, value, 0, length_of(value)))


def decode(session: Session, key: bytes, stored: bytes) -> Steps[bytes | Manifest]:
    """Return the string that the bytes under a key stand for, or the manifest of its parts.

    Raises:
        CommandError: The key is a typed key, or a read failed.
    """
    if type_in(stored) is not None:
        raise WrongType
    try:
        value = split(stored)
    except BadManifest:
        return stored  # Another client has stored a value that happens to begin with the mark.
    if isinstance(value, bytes) or value.is_standard:
        return value
    names = [value.card(key), *islice(value.keys(key), 1)]
    found = yield from read_all([Read(session.keyspace, name) for name in names])
    return value if any(each.value is not None for each in found) else stored


def length_of(value: bytes | Manifest) -> int:
    """Return the length of a string that `decode` has returned."""
    return len(value) if isinstance(value, bytes) else value.size


def read_range(
    session: Session, key: bytes, value: bytes | Manifest, start: int, end: int
) -> Steps[bytes]:
    """Return the bytes [start, end) of a string, reading only the parts that hold them.

    Raises:
        CommandError: The range is too large for one reply, or a part could not be read.
    """
    if isinstance(value, bytes):
        return value[start:end]
    if end - start > (limit := session.host.limits.client_bytes):
        raise CommandError(
            f"a command can read at most {limit:,} bytes of a value, not {end - start:,}: "
            "read the value in pieces with GETRANGE"
        )
    checksum = digest() if end - start == value.size else None
    indexes = iter(range(start // value.part_bytes, -(-end // value.part_bytes)))
    pieces = []
    with reserved(session.host, end - start):
        while window := list(islice(indexes, _WINDOW)):
            parts = yield from _read_parts(session, key, value, window)
            for index, part in zip(window, parts, strict=True):
                offset = index * value.part_bytes
                if len(part) != min(value.part_bytes, value.size - offset):
                    raise _corrupt(f"the part at byte {offset:,} has the wrong length")
                if checksum is not None:
                    checksum.update(part)
                pieces.append(part[max(0, start - offset) : end - offset])
    if checksum is not None and not value.is_of(checksum):
        raise _corrupt("its parts do not match its checksum")
    return b"".join(pieces)


@contextmanager
def reserved(host: Host, size: int) -> Iterator[None]:
    """Account for the memory of a large value, which a short command can ask for.

    Raises:
        CommandError: Other commands hold too much memory for large values.
    """
    if host.large_bytes and host.large_bytes + size > host.limits.clients_bytes:
        raise CommandError(
            f"node overloaded: commands hold {host.large_bytes:,} bytes of large values", "TRYAGAIN"
        )
    host.large_bytes += size
    try:
        yield
    finally:
        host.large_bytes -= size


def _write_parts(session: Session, parts: Sequence[tuple[bytes, bytes]]) -> Steps[None]:
    """Write a few parts. Nothing refers to them yet, so a failure is never UNCERTAIN."""
    responses = yield [Write(session.keyspace, key, Put(data, NEVER)) for key, data in parts]
    if not (failures := [each for each in responses if isinstance(each, Failure)]):
        return
    worst = max(failures, key=lambda each: (each.code is ErrorCode.STORAGE_FULL, each.outcome))
    if worst.code is ErrorCode.STORAGE_FULL:
        code = "OOM"
    elif worst.outcome is Outcome.UNCERTAIN or len(failures) < len(parts):
        code = "TRYAGAIN"
    else:
        code = error_of(worst).code
    raise CommandError(f"cannot store the parts of a large value: {worst.message}", code)


def _read_parts(
    session: Session, key: bytes, manifest: Manifest, indexes: Sequence[int]
) -> Steps[list[bytes]]:
    keyspace = session.keyspace
    names = [manifest.part(key, index) for index in indexes]
    found = yield from read_all([Read(keyspace, name) for name in names])
    topology = session.host.node.topology
    settings = topology.keyspace(keyspace)
    if topology.is_multi_region and _any_missing(found):
        # The manifest of another region's write can arrive before its parts.
        reads = [Read(keyspace, name, consistency=Consistency.EACH) for name in names]
        found = yield from read_all(reads)
    elif settings and _any_missing(found) and not reads_see_all_writes(topology, settings):
        found = yield from read_all([Read(keyspace, name, r=settings.n) for name in names])
    if not _any_missing(found):
        return [each.value for each in found]
    current = Read(keyspace, key)
    if settings and not topology.is_multi_region and not reads_see_all_writes(topology, settings):
        current = current._replace(r=settings.n)  # A replica may have missed the replacement.
    if (yield from execute(current)).value != manifest.encoded():
        raise CommandError("the value was replaced while it was being read", "TRYAGAIN")
    raise _corrupt("one of its parts is missing")


def _any_missing(results: Sequence[GetResult]) -> bool:
    return any(each.value is None for each in results)


def _corrupt(why: str) -> CommandError:
    return CommandError(f"the key holds a large value that is corrupt: {why}")
