"""Writes to counters at their coordinator: what an increment, a put or a delete makes of what is
held.

An increment is a client's write of its own kind: its write id is the writer and the number of the
increment (8 bytes each, big-endian), its value the writer's new total in digits.

A put over a counter has to take away all that was counted before it began. Its coordinator may not
have heard of all of that: so r owners are asked first. Where that cannot be, it takes with it what
is held here. An increment of a counter that has expired begins it anew, and is a put as well.

An increment with an expiry gives that expiry to a counter that has none. Here too r owners are
asked first, because this node may have missed the write that gave the counter an earlier expiry.

Tests: tests/unit/core/versions/test_counter_update.py, tests/property/test_counter_histories.py.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from kvnode.core.constants import COUNTER_WRITER_MS, EXPIRES_MS_MAX
from kvnode.core.versions.dvvset import Record, Version
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.merge import put
from kvnode.core.versions.types.counter import (
    COUNTER,
    CounterBase,
    CounterState,
    NotCountable,
    RemoteCounterState,
    WriterTotal,
    encode,
    first_writer_id,
    merge,
)
from kvnode.core.versions.types.table import type_of

_MINUTE_MS = 60_000


class CounterWrite(Protocol):
    """A client's write, as far as counters go (kvnode.core.messages.ClientPut)."""

    @property
    def write_id(self) -> bytes:
        """Of an increment: its writer and its number."""

    @property
    def value(self) -> bytes:
        """Of an increment: the new total, in digits."""

    @property
    def is_delete(self) -> bool:
        """Whether it leaves nothing."""

    @property
    def timestamp(self) -> int:
        """Of its first attempt."""

    @property
    def expires_ms(self) -> int:
        """0: never."""

    @property
    def is_increment(self) -> bool:
        """Whether it adds to what there is."""

    @property
    def is_touch(self) -> bool:
        """Whether it gives what there is another expiry."""

    @property
    def beside(self) -> RemoteCounterState | None:
        """What others hold; None: they were not asked."""


class IncrementResult(NamedTuple):
    """What the writer of a counter is told, as PutResult has it."""

    newer: int = 0
    latest: int = 0
    number: bytes = b""


class NeedsRemoteState(Exception):
    """What other owners hold must be known before this can be written."""


def counts(mine: Record, request: CounterWrite) -> bool:
    """Say whether a write is one of a counter."""
    return request.is_increment or type_of(mine) is COUNTER


def count_on(
    mine: Record,
    request: CounterWrite,
    seal: Callable[[bytes], Version],
    now_ms: int,
    *,
    holds_all: bool,
) -> tuple[Record, Version]:
    """Return a counter after a write, and the version that says so, made by `seal` unless there is
    one. `holds_all`: as `put` has it. Raises: NotCountable."""
    state = encode(after(mine, request, now_ms))
    if len(mine.versions) == 1 and mine.versions[0].value == state:
        return mine, mine.versions[0]  # an earlier attempt has said it all
    version = seal(state)
    others = tuple(held for held in mine.versions if held.value != state)
    held = mine._replace(versions=others, votes=())
    return put(held, version, seen=mine.context, holds_all=holds_all), version


def increment_result(request: CounterWrite, count: CounterState, now_ms: int) -> IncrementResult:
    """Return what the writer is told, who has reached w owners that hold `count` together."""
    if request.is_touch:
        latest = max(count.base.stamp, count.base.touched) if count.base else 0
        return IncrementResult(newer=latest if latest > request.timestamp else 0)
    if not request.is_increment:
        base = count.base
        is_behind = base is not None and base.write_id != request.write_id
        return (
            IncrementResult(newer=base.stamp)
            if base is not None and is_behind
            else IncrementResult()
        )
    writer, number = split_id(request.write_id)
    known = count.totals.of.get(writer)
    is_disowned = known is not None and known != WriterTotal(number, int(request.value))
    return IncrementResult(
        latest=known.number if known is not None and is_disowned else 0,
        number=b"%d" % (0 if count.is_expired(now_ms) else count.number()),
    )


def require_heard(mine: Record, request: CounterWrite, now_ms: int) -> None:
    """Raises: Unheard, if a write sets the base of a counter and others were not asked yet."""
    if request.beside is not None:
        return
    if type_of(mine) is not COUNTER:
        # Others may hold what was counted in a window that is over.
        is_base = request.is_increment and request.expires_ms > 0
    elif request.is_increment:
        count = COUNTER.state_of(mine.versions)
        is_base = _begins_anew(count, request, now_ms) or _gives_expiry(count, request)
    else:
        is_base = True
    if is_base:
        raise NeedsRemoteState


def after(mine: Record, request: CounterWrite, now_ms: int) -> CounterState:
    """Return the state of a counter after a write. Raises: NotCountable."""
    count, is_sure = COUNTER.state_of(mine.versions), False
    if request.is_touch:
        return count.touch(request.timestamp, request.expires_ms)
    if request.beside is not None:
        count, is_sure = merge(count, request.beside.held), request.beside.is_sure
    if not request.is_increment:
        if count.base is not None and count.base.write_id == request.write_id:
            return count  # a late attempt: what was counted since is none of its business
        value = None if request.is_delete else request.value
        base = CounterBase(request.timestamp, request.write_id, value, request.expires_ms)
        return count.put(base._replace(is_sure=is_sure))
    if count.base is not None and _begins_anew(count, request, now_ms):
        ended = max(timestamp(count.base.expires_ms), count.base.stamp + 1)
        base = CounterBase(ended, count.base.write_id, None, request.expires_ms, is_sure=is_sure)
        count = count.put(base)
    elif count == CounterState() and request.expires_ms:
        count = CounterState(
            CounterBase(request.timestamp, request.write_id, None, request.expires_ms)
        )
    elif _gives_expiry(count, request):
        # The increment comes after all that is held here, even if its writer's clock is behind.
        latest = max(count.base.stamp, count.base.touched) if count.base else 0
        count = count.touch(max(request.timestamp, latest + 1), request.expires_ms)
    writer, number = split_id(request.write_id)
    if writer < first_writer_id((now_ms - COUNTER_WRITER_MS) // _MINUTE_MS):
        raise NotCountable("this counter writer id is more than a day old: use a new one")
    return count.add(writer, WriterTotal(number, int(request.value)))


def _begins_anew(count: CounterState, request: CounterWrite, now_ms: int) -> bool:
    """Say whether an increment finds a counter that has expired; or one that was deleted, and is to
    expire from now on."""
    return count.is_expired(now_ms) or bool(
        request.expires_ms and count.base is not None and count.value(now_ms) is None
    )


def _gives_expiry(count: CounterState, request: CounterWrite) -> bool:
    """Return whether an increment gives its expiry to a counter that has none.

    A late attempt of an increment that is already counted does not: a put or a touch may have
    removed the expiry since.
    """
    # Nodes up to 0.2.0 store a client's "never" as the largest expiry.
    has_expiry = count.base is not None and 0 < count.base.expires_ms < EXPIRES_MS_MAX
    if has_expiry or not request.expires_ms:
        return False
    writer, number = split_id(request.write_id)
    known = count.totals.of.get(writer)
    return known is None or known.number < number


def split_id(write_id: bytes) -> tuple[int, int]:
    """Return the writer and the number of an increment."""
    return int.from_bytes(write_id[:8], "big"), int.from_bytes(write_id[8:], "big")
