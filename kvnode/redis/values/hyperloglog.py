"""The arithmetic of a HyperLogLog, and the string in which Redis stores one.

The hash function, the choice of a register and the estimator are those of Redis, so both give the
same counts and can merge each other's registers. Here the registers are a byte each. Redis's string
has a header of 16 bytes ("HYLL", the encoding, 3 unused bytes and a cached count), and then:

    encoding 0, dense:   6 bits for each register, starting at the low bits of the first byte
    encoding 1, sparse:  runs of equal registers, each in one of three forms
        00nnnnnn             n + 1 zeros
        01nnnnnn nnnnnnnn    n + 1 zeros
        1vvvvvnn             n + 1 registers with the value v + 1
"""

from __future__ import annotations

import math
import re
import struct
from typing import Final

from kvnode.redis.protocol.arguments import INT64_MAX
from kvnode.redis.protocol.replies import CommandError

_INDEX_BITS: Final = 14
_RANK_BITS: Final = 64 - _INDEX_BITS
REGISTERS: Final = 1 << _INDEX_BITS
_MAGIC, _DENSE, _SPARSE = b"HYLL", b"\0", b"\1"
_NO_CACHED_COUNT: Final = bytes(10) + b"\x80"
_HEADER_BYTES: Final = 16
_DENSE_BYTES: Final = REGISTERS * 6 // 8
_SPARSE_REGISTERS_MAX: Final = 1_000
"""A string with more registers in use is dense. Redis changes over at a similar size."""
STRING_BYTES_MAX: Final = _HEADER_BYTES + 2 * REGISTERS
"""The length of the longest valid string."""
_RUNS: Final = re.compile(rb"\0+|(.)\1{0,3}", re.DOTALL)
_SEED, _FACTOR, _MASK = 0xADC83B19, 0xC6A4A7935BD1E995, (1 << 64) - 1
_BLOCK: Final = struct.Struct("<Q")


def register_of(element: bytes) -> tuple[int, int]:
    """Return the index of an element's register, and the least value that the element gives it."""
    digest = _murmur64a(element)
    rest = digest >> _INDEX_BITS | 1 << _RANK_BITS
    return digest % REGISTERS, (rest & -rest).bit_length()


def _murmur64a(data: bytes) -> int:
    """Return Austin Appleby's MurmurHash64A, which the package mmh3 does not have."""
    whole = len(data) & ~7
    digest = _SEED ^ (len(data) * _FACTOR & _MASK)
    for (block,) in _BLOCK.iter_unpack(data[:whole]):
        mixed = block * _FACTOR & _MASK
        digest = (digest ^ ((mixed ^ mixed >> 47) * _FACTOR & _MASK)) * _FACTOR & _MASK
    if whole < len(data):
        digest = (digest ^ int.from_bytes(data[whole:], "little")) * _FACTOR & _MASK
    digest = (digest ^ digest >> 47) * _FACTOR & _MASK
    return digest ^ digest >> 47


def estimate(registers: bytes) -> int:
    """Return the number of distinct elements, by Otmar Ertl's improved raw estimator."""
    total = REGISTERS * _tau(1 - registers.count(_RANK_BITS + 1) / REGISTERS)
    for value in range(_RANK_BITS, 0, -1):
        total = (total + registers.count(value)) / 2
    total += REGISTERS * _sigma(registers.count(0) / REGISTERS)
    if not total:
        return INT64_MAX
    return min(int(REGISTERS**2 / (2 * math.log(2)) / total + 0.5), INT64_MAX)


def _sigma(share: float) -> float:
    """Return the correction for the share of the registers that are 0."""
    if share == 1:
        return math.inf
    total, previous, weight = share, -1.0, 1
    while total != previous:
        share *= share
        previous, total, weight = total, total + share * weight, 2 * weight
    return total


def _tau(share: float) -> float:
    """Return the correction for the share of the registers that can still rise."""
    if share in (0, 1):
        return 0
    total, previous, weight = 1 - share, -1.0, 1.0
    while total != previous:
        share, weight = math.sqrt(share), weight / 2
        previous, total = total, total - (1 - share) ** 2 * weight
    return total / 3


def to_string(registers: bytes) -> bytes:
    """Return the string in which Redis would accept these registers."""
    if REGISTERS - registers.count(0) > _SPARSE_REGISTERS_MAX or max(registers) > 32:
        fours = zip(*(registers[at::4] for at in range(4)), strict=True)
        words = [(a | b << 6 | c << 12 | d << 18).to_bytes(3, "little") for a, b, c, d in fours]
        return _MAGIC + _DENSE + _NO_CACHED_COUNT + b"".join(words)
    runs = []
    for run in _RUNS.finditer(registers):
        value, more = run[0][0], len(run[0]) - 1
        code = 0x80 | (value - 1) << 2 | more if value else more if more < 64 else 0x4000 | more
        runs.append(code.to_bytes(1 + (code > 0xFF)))
    return _MAGIC + _SPARSE + _NO_CACHED_COUNT + b"".join(runs)


def from_string(text: bytes) -> bytes:
    """Return the registers in one of Redis's strings.

    Raises:
        CommandError: The string is no HyperLogLog, or a damaged one.
    """
    kind, body = text[: len(_MAGIC) + 1], text[_HEADER_BYTES:]
    if kind == _MAGIC + _DENSE and len(body) == _DENSE_BYTES:
        words = [int.from_bytes(body[at : at + 3], "little") for at in range(0, len(body), 3)]
        return bytes([word >> shift & 63 for word in words for shift in (0, 6, 12, 18)])
    if kind != _MAGIC + _SPARSE or len(text) < _HEADER_BYTES:
        raise not_a_hyperloglog()
    registers, codes = bytearray(), iter(body)
    for code in codes:
        if code & 0x80:
            registers += bytes([(code >> 2 & 31) + 1]) * ((code & 3) + 1)
        elif code & 0x40:
            registers += bytes(((code & 63) << 8) + next(codes, REGISTERS) + 1)
        else:
            registers += bytes(code + 1)
        if len(registers) > REGISTERS:
            break
    if len(registers) != REGISTERS:
        raise corrupted()
    return bytes(registers)


def not_a_hyperloglog() -> CommandError:
    """Return Redis's error for a string that does not begin as a HyperLogLog does."""
    return CommandError("Key is not a valid HyperLogLog string value.", "WRONGTYPE")


def corrupted() -> CommandError:
    """Return Redis's error for a HyperLogLog with too many or too few registers."""
    return CommandError("Corrupted HLL object detected", "INVALIDOBJ")
