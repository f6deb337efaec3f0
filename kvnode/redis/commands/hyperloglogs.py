"""The commands on HyperLogLogs, whose counts equal those of Redis.

A HyperLogLog moves between Redis and kvnode, and into an export, as a string in Redis's format:

- GET of a HyperLogLog returns that string.
- SET of that string is enough to load it. As in Redis, the PF commands accept it as a HyperLogLog.
  A PFMERGE, or a PFADD that raises a register, turns it into a typed key with the same TTL.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.versions.types import sketch
from kvnode.redis.execution.latch_modes import LATCHED_MEMBERS_MAX
from kvnode.redis.execution.table import (
    ALL_KEYS,
    ONE_KEY,
    READS,
    READS_AND_WRITES,
    WRITES,
    Availability,
    KeyRoles,
    Order,
    command,
)
from kvnode.redis.procedures.steps import Steps, sleep, together
from kvnode.redis.protocol.replies import OK, CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.typed import sketches
from kvnode.redis.typed.sketches import Chunks
from kvnode.redis.values import hyperloglog
from kvnode.redis.values.headers import PROBES_AT_ONCE

_WORK_AT_ONCE = 1 << 16
"""Other connections are served after this many bytes of elements have been hashed."""
_ELEMENT_WORK = 64
"""Each element costs as much as this many further bytes."""


def _order_of_add(arguments: list[bytes]) -> Order:
    """Let only small commands share a key, because their latches are computed without a pause."""
    if not 0 < len(arguments) - 2 <= LATCHED_MEMBERS_MAX:
        return Order.WRITE
    is_small = sum(map(len, arguments[2:])) <= LATCHED_MEMBERS_MAX * _ELEMENT_WORK
    return Order.MEMBERS if is_small else Order.WRITE


def _registers_of_add(arguments: list[bytes]) -> list[bytes]:
    return [b"%d" % hyperloglog.register_of(each)[0] for each in arguments[2:]]


@command(
    "PFADD", -2, keys=ONE_KEY, roles=WRITES, order=_order_of_add, members=_registers_of_add,
    availability=Availability.MERGE,
    differences="If one side of a partition deletes the key, that can also cancel the other side's "
    "later adds. Of the commands on strings, only GET can read a HyperLogLog. It returns the same "
    "registers as Redis, in a form that Redis accepts, but not always in the same bytes.",
)  # fmt: skip
def pfadd(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add elements to a HyperLogLog, and return whether its estimate may have changed."""
    chunks = yield from _chunks_with(arguments[2:], session.host.limits.value_bytes)
    return (yield from sketches.add(session, arguments[1], chunks))


@command(
    "PFCOUNT", -2, keys=ALL_KEYS, roles=READS, order=Order.READ, availability=Availability.READ,
    differences="It always computes the count, and neither uses nor stores a cached one.",
)  # fmt: skip
def pfcount(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Estimate the number of distinct elements in one or more HyperLogLogs together."""
    return hyperloglog.estimate(sketches.registers_of((yield from _union(session, arguments[1:]))))


@command(
    "PFMERGE", -2, keys=ALL_KEYS, roles=KeyRoles(READS_AND_WRITES, READS), order=Order.WRITE,
    availability=Availability.READ_AND_WRITE,
)  # fmt: skip
def pfmerge(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add the elements of other HyperLogLogs to one."""
    yield from sketches.read(session, arguments[1])  # Its error precedes those of the sources.
    sources = yield from _union(session, arguments[2:])
    yield from sketches.add(session, arguments[1], sources, converts=True)
    return OK


def _chunks_with(elements: Sequence[bytes], longest: int) -> Steps[Chunks]:
    """Return the chunks of a HyperLogLog that has only these elements."""
    chunks: dict[int, bytearray] = {}
    work = 0
    for element in elements:
        if len(element) > longest:
            limit = f"{longest:,} bytes, got {len(element):,}"
            raise CommandError(f"a member of a HyperLogLog must be at most {limit}")
        index, value = hyperloglog.register_of(element)
        number, place = divmod(index, sketch.REGISTERS)
        if number not in chunks:
            chunks[number] = bytearray(sketch.REGISTERS)
        chunks[number][place] = max(chunks[number][place], value)
        if (work := work + _ELEMENT_WORK + len(element)) >= _WORK_AT_ONCE:
            work = 0
            yield from sleep(0)
    return {number: bytes(registers) for number, registers in chunks.items()}


def _union(session: Session, names: Sequence[bytes]) -> Steps[Chunks]:
    merged: Chunks = {}
    keys = list(dict.fromkeys(names))
    for start in range(0, len(keys), PROBES_AT_ONCE):
        reads = [_read(session, key) for key in keys[start : start + PROBES_AT_ONCE]]
        for found in (yield from together(reads)):
            if isinstance(found, CommandError):
                raise found
            merged = sketches.union([merged, found])
    return merged


def _read(session: Session, key: bytes) -> Steps[Chunks | CommandError]:
    try:
        return (yield from sketches.read(session, key))
    except CommandError as error:
        return error
