"""The sketch CRDT: some registers of a HyperLogLog, each of which merges by its maximum.

A sketch is a member of a typed key, so a deletion must be able to remove it by timestamp. Its
registers are therefore kept in *layers*, by the timestamp at which they began. A layer at or under
the *floor* is dropped, and a put or a delete raises the floor. A writer adds to the layer that it
has read, so there are several only if the sketch began in several places at once.

A read shows the maximum of all layers, with the timestamp of the oldest. A sketch with any layer
under its key's watermark thus does not count until a write or the sweep has raised its floor. That
visible value, stored by an ordinary put, is a valid sketch, which is how copies and restores work.

    state:      u64 floor | of each layer, oldest first: u64 began | registers
    registers:  u16 count | of each register that is not 0, by index: u16 index | u8 value
                or, above `SPARSE_REGISTERS_MAX` of them: u16 0xffff | a byte for each register

Integers are little-endian.

Invariants:
- `merge` is commutative, associative and idempotent.
- Registers from before a deletion never join a layer from after it.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping, Sequence
from functools import lru_cache, reduce
from typing import Final, NamedTuple

from kvnode.core.versions.dvvset import Version
from kvnode.core.versions.hlc import Timestamp, wall_ms
from kvnode.core.versions.types.base import CleanupRule, Crdt, EncodedState

REGISTERS = 2_048
"""The number of registers in one sketch. A register is a byte below 128."""
SPARSE_REGISTERS_MAX = 256
"""A chunk with more registers in use is stored with a byte for every register."""
ZEROS: Final = bytes(REGISTERS)
_DECODED_MAX = 16
"""How many decoded states are cached. One write needs the same states several times."""
_STAMP, _COUNT, _PAIR = struct.Struct("<Q"), struct.Struct("<H"), struct.Struct("<HB")
_DENSE: Final = b"\xff\xff"
_NOT_ZERO: Final = re.compile(rb"[^\0]")
_HIGH_BITS: Final = int.from_bytes(b"\x80" * REGISTERS)


class SketchState(NamedTuple):
    """The immutable state of a sketch on one replica."""

    floor: int
    layers: Mapping[int, bytes]
    """The registers by the timestamp at which they began, which is above `floor`."""


def maximum(left: bytes, right: bytes) -> bytes:
    """Return the greater value of each register.

    All registers are compared at once, as two large integers. A byte's high bit survives the
    subtraction exactly where the left register is not the smaller one.
    """
    ours, theirs = int.from_bytes(left), int.from_bytes(right)
    keeps = ((ours | _HIGH_BITS) - theirs) & _HIGH_BITS
    return (theirs ^ ((ours ^ theirs) & (keeps - (keeps >> 7)))).to_bytes(REGISTERS)


def merge(left: SketchState, right: SketchState) -> SketchState:
    """Merge two states (the CRDT join)."""
    floor, layers = max(left.floor, right.floor), dict[int, bytes]()
    for began, registers in (*left.layers.items(), *right.layers.items()):
        if began > floor:
            layers[began] = maximum(layers[began], registers) if began in layers else registers
    return SketchState(floor, layers)


def pack_registers(registers: bytes) -> bytes:
    """Return the canonical encoding of registers, which is also the value that a read shows."""
    if (count := REGISTERS - registers.count(0)) > SPARSE_REGISTERS_MAX:
        return _DENSE + registers
    pairs = [_PAIR.pack(each.start(), each[0][0]) for each in _NOT_ZERO.finditer(registers)]
    return _COUNT.pack(count) + b"".join(pairs)


def registers_in(value: bytes) -> bytes:
    """Decode the value of a sketch. A value that only a forged backup can hold counts as empty."""
    try:
        registers, end = _unpack_registers(value, 0)
    except (struct.error, IndexError):
        return ZEROS
    return registers if end == len(value) and registers.isascii() else ZEROS


def _unpack_registers(data: bytes, at: int) -> tuple[bytes, int]:
    start = at + _COUNT.size
    if data.startswith(_DENSE, at):
        return data[start : start + REGISTERS], start + REGISTERS
    end, registers = start + _PAIR.size * _COUNT.unpack_from(data, at)[0], bytearray(REGISTERS)
    for index, value in _PAIR.iter_unpack(data[start:end]):
        registers[index] = value
    return bytes(registers), end


def encode(state: SketchState) -> bytes:
    """Return the canonical encoding of a state."""
    layers = [_STAMP.pack(at) + pack_registers(each) for at, each in sorted(state.layers.items())]
    return _STAMP.pack(state.floor) + b"".join(layers)


@lru_cache(maxsize=_DECODED_MAX)
def decode(data: bytes) -> SketchState:
    """Decode a state. The caller must have verified the record's checksums."""
    layers, at = dict[int, bytes](), _STAMP.size
    while at < len(data):
        (began,) = _STAMP.unpack_from(data, at)
        layers[began], at = _unpack_registers(data, at + _STAMP.size)
    return SketchState(_STAMP.unpack_from(data)[0], layers)


class Sketch(Crdt[SketchState]):
    """The sketch value type, which adapts `SketchState` to the `Crdt` interface."""

    tag = 2
    rule = "a part of a HyperLogLog: all versions are merged"
    empty = SketchState(0, {})
    merge = staticmethod(merge)
    encode = staticmethod(encode)
    decode = staticmethod(decode)

    def value(self, state: SketchState, now_ms: int) -> tuple[bytes | None, int]:
        """Return the maximum of all layers (None if there is none). A sketch has no expiry."""
        return pack_registers(reduce(maximum, state.layers.values())) if state.layers else None, 0

    def visible(self, versions: tuple[Version, ...], now_ms: int) -> tuple[Version, ...]:
        """Return one synthetic version, with the timestamp of the oldest layer or of the floor."""
        state = self.state_of(versions)
        (shown,) = super().visible(versions, now_ms)
        return (shown._replace(timestamp=Timestamp(min(state.layers, default=state.floor))),)

    def is_tombstone(self, state: SketchState) -> bool:
        """Return whether all layers are deleted."""
        return not state.layers

    def from_put(self, version: Version) -> SketchState:
        """Return the state in which a put or a delete has replaced all older layers."""
        if version.is_tombstone:
            return SketchState(version.timestamp, {})
        stamp = max(1, version.timestamp)
        return SketchState(stamp - 1, {stamp: registers_in(version.value)})


SKETCH = Sketch()


class SketchCleanup(CleanupRule):
    """Turns a deleted sketch into a tombstone. Until then its record keeps the old registers."""

    def due(self, versions: Sequence[Version]) -> int | None:
        """Return when the sketch was deleted, unless it has layers or is a tombstone already."""
        if all(each.is_tombstone for each in versions):
            return None
        if not any(each.is_tombstone for each in versions):
            return None  # The usual case needs no decoding.
        state = SKETCH.state_of(versions)
        return None if state.layers else wall_ms(Timestamp(state.floor))

    def clean(self, versions: Sequence[Version], cutoff_ms: int) -> EncodedState | None:
        """Return the tombstone of a sketch that was deleted before the cutoff."""
        due = self.due(versions)
        return None if due is None or due > cutoff_ms else SKETCH.encoded(SKETCH.state_of(versions))
