"""Stores the registers of a HyperLogLog in a fixed number of *chunks*.

A chunk is a member whose value is a sketch (kvnode.core.versions.types.sketch), so writes merge.
It exists only once one of its registers has risen. An empty HyperLogLog has an empty first chunk.

Invariants:
- A chunk is written only if it is new, one of its registers rises, or the command is a retry.
- A write names the watermark that it has read, so it removes the registers from before a deletion.
- A string in Redis's format becomes a typed key only after all its registers have been stored.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from kvnode.core.messages.events import GetResult
from kvnode.core.ring.rights import Role
from kvnode.core.typed_keys import KeyType, type_in
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.versions.types import sketch
from kvnode.core.versions.types.sketch import SKETCH, ZEROS, SketchState, maximum, registers_in
from kvnode.core.writes.join import Join
from kvnode.redis.execution.rights import require_role
from kvnode.redis.procedures.steps import Steps, execute, write_all
from kvnode.redis.protocol.replies import WrongType
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import TypedKey
from kvnode.redis.values import hyperloglog
from kvnode.redis.values.headers import header_write
from kvnode.redis.values.stored import content, decode, generation_of, length_of, read_range
from kvnode.runtime.clients.requests import Write
from kvproto.formats.expiry import stored_expiry

ALL_CHUNKS: Final = range(hyperloglog.REGISTERS // sketch.REGISTERS)
_BEGINNING_BITS: Final = LOGICAL_BITS + 10
"""Chunks that begin within the same second share a layer, so that a burst of adds makes few."""

Chunks = Mapping[int, bytes]
"""The registers of some chunks, by the chunk's number."""


def chunks_of(registers: bytes) -> dict[int, bytes]:
    """Divide all registers of a HyperLogLog into chunks."""
    size = sketch.REGISTERS
    return {number: registers[number * size : (number + 1) * size] for number in ALL_CHUNKS}


def registers_of(chunks: Chunks) -> bytes:
    """Return all registers of a HyperLogLog."""
    return b"".join([chunks.get(number, ZEROS) for number in ALL_CHUNKS])


def union(several: Iterable[Chunks]) -> dict[int, bytes]:
    """Return the chunks of the HyperLogLog that has the elements of several."""
    merged: dict[int, bytes] = {}
    for chunks in several:
        for number, registers in chunks.items():
            merged[number] = maximum(merged.get(number, ZEROS), registers)
    return merged


def read(session: Session, name: bytes) -> Steps[Chunks]:
    """Return the chunks of a HyperLogLog or of a string in Redis's format. An absent key has none.

    Raises:
        CommandError: The key holds something else, or a read failed.
    """
    key = TypedKey(session, name, KeyType.HYPERLOGLOG)
    try:
        return (yield from _open(key))
    except WrongType:
        return (yield from _string_in(key))


def export(session: Session, name: bytes) -> Steps[bytes | None]:
    """Return what GET returns for a key that was typed: a HyperLogLog in Redis's format.

    Raises:
        CommandError: The key has another type, or a read failed.
    """
    key = TypedKey(session, name, KeyType.HYPERLOGLOG)
    with suppress(WrongType):
        if chunks := (yield from _open(key)):
            return hyperloglog.to_string(registers_of(chunks))
    return (yield from content(session, name, key.own.value))  # It may have been replaced since.


def add(session: Session, name: bytes, chunks: Chunks, *, converts: bool = False) -> Steps[bool]:
    """Raise a key's registers to at least those given. Return whether the key has changed.

    With `converts`, a string in Redis's format becomes a typed key even if no register rises.

    Raises:
        CommandError: The key holds something other than a HyperLogLog, or a request failed.
    """
    key = TypedKey(session, name, KeyType.HYPERLOGLOG, writes=True)
    numbers = [number for number in sorted(chunks) if chunks[number] != ZEROS] or [*ALL_CHUNKS]
    try:
        results = yield from key.open_with(key.reads(_names(numbers)))
    except WrongType:
        return (yield from _add_to_string(key, chunks, converts=converts or session.terms.has_ttl))
    writes, exists = [], False
    for number, result in zip(numbers, results, strict=True):
        member = key.member_in(_name(number), result)
        old, exists = registers_in(member.value) if member else ZEROS, exists or bool(member)
        new = chunks.get(number, ZEROS)
        # An earlier attempt may have stored the registers on too few replicas.
        if maximum(old, new) != old or (session.terms.is_retry and new != ZEROS):
            writes.append(_joining(key, number, chunks[number], layer_for(key, result)))
    if not writes and not exists:
        writes.append(_joining(key, 0, ZEROS, layer_for(key, results[0])))
    if writes:
        yield from key.create()
        yield from write_all(writes)
    else:
        yield from key.renew()
    return bool(writes)


def layer_for(key: TypedKey, read: GetResult | None) -> int:
    """Return the timestamp of the layer to which a command adds, given its read of the chunk."""
    if read is not None and read.value is not None and read.timestamp > key.watermark:
        return read.timestamp
    deleted = max(key.watermark, read.timestamp if read else 0)
    return max(deleted + 1, key.stamp >> _BEGINNING_BITS << _BEGINNING_BITS)


def _open(key: TypedKey) -> Steps[Chunks]:
    found = yield from key.open(_names(ALL_CHUNKS))
    return {number: registers_in(each.value) for number, each in enumerate(found) if each}


def _joining(key: TypedKey, number: int, registers: bytes, layer: int) -> Write:
    operation = Join.of(SKETCH, SketchState(key.watermark, {layer: registers}))
    return key.writing(_name(number), None, key.stamp)._replace(operation=operation)


def _name(number: int) -> bytes:
    return KeyType.HYPERLOGLOG.letter + bytes((number,))


def _names(numbers: Sequence[int]) -> list[bytes]:
    return [_name(number) for number in numbers]


def _string_in(key: TypedKey) -> Steps[Chunks]:
    """Return the chunks in the string that `open` has found. Raise WrongType for any other type."""
    if key.own.value is None:
        raise WrongType  # Another type has expired since the command began.
    value = yield from decode(key.session, key.key, key.own.value)
    # One byte more than a valid string can have is enough to choose the error.
    end = min(length_of(value), hyperloglog.STRING_BYTES_MAX + 1)
    text = yield from read_range(key.session, key.key, value, 0, end)
    return chunks_of(hyperloglog.from_string(text))


def _add_to_string(key: TypedKey, chunks: Chunks, *, converts: bool) -> Steps[bool]:
    """Turn a string into a typed key if a register rises or `converts`. Its expiry carries over."""
    generation = generation_of(key.session)
    session, stored = key.session, key.own.value
    if session.host.gate is not None and stored is not None and type_in(stored) is None:
        # SETRANGE can give any string a valid header, and the reply would then depend on its bytes.
        require_role(session.user(), Role.READ, session.keyspace, key.key)
    old = yield from _string_in(key)
    if (new := union([old, chunks])) == old and not converts:
        return False
    key.stamp_after(key.header.least_stamp(key.now_ms))
    layer = layer_for(key, None)
    used = {at: each for at, each in new.items() if each != ZEROS} or {0: ZEROS}
    yield from write_all([_joining(key, at, each, layer) for at, each in used.items()])
    expires_ms = stored_expiry(key.own.expires_ms)
    header = key.header.create(key.key_type, key.stamp, key.now_ms, expires_ms)
    if not (expires_ms and session.terms.keep_ttl):
        header = key.with_ttl(header) or header
    yield from execute(header_write(session, key.key, header)._replace(generation=generation))
    return True
