"""The fast path of increments gives the records of the general path, or declines."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from kvnode.core.constants import COUNTER_WRITERS_KEPT
from kvnode.core.keys import encode_key, is_member
from kvnode.core.typed_keys import MEMBER_MARK, KeyType
from kvnode.core.versions.dvvset import EMPTY, Dot
from kvnode.core.versions.record import encode
from kvnode.core.versions.types.counter import COUNTER, CounterBase, CounterState, WriterTotal
from kvnode.core.versions.types.header import Header
from kvnode.core.versions.types.sketch import REGISTERS, SKETCH, SketchState
from kvnode.core.writes.crdt import with_state
from kvnode.core.writes.operation import Site
from tests.support.core.fast_writes import fast_accept, fast_write
from tests.support.core.increments import WRITER, increment
from tests.unit.core.builders import KEY, WALL_MS

FIELD = encode_key("default", b"hash", MEMBER_MARK + b"hf")
EXPIRIES = (0, 0, 0, WALL_MS, WALL_MS + 1)


def changed(state, chance, steps):
    """Return a state after random increments, puts, deletes, touches and header writes."""
    for _ in range(steps):
        stamp, expires_ms = chance.randrange(1, 99), chance.choice(EXPIRIES)
        base = CounterBase(stamp, bytes(16), chance.choice((None, b"7")), expires_ms)
        match chance.randrange(30):
            case 0 | 1:
                state = state.put(base)
            case 2 | 3:
                state = COUNTER.merge(state, CounterState(base))
            case 4:
                state = state.touch(stamp, expires_ms)
            case 5:
                state = state._replace(header=Header().create(KeyType.SET, stamp, 0, 0))
            case _:
                total = WriterTotal(chance.randrange(1, 4), chance.randrange(-2, 3))
                state = state.add(WRITER + chance.randrange(-5, COUNTER_WRITERS_KEPT), total)
    return state


def stored(key, state, counter, crdt=COUNTER):
    site = Site(Dot(1, counter), WALL_MS, 1 << 64, holds_all=True)
    return encode(key, with_state(key, EMPTY, crdt, crdt.encoded(state), 5, site).record)


@pytest.mark.parametrize("key", [KEY, FIELD], ids=["key", "field"])
def test_coordinator_and_replica_store_what_the_general_path_would(key):
    assert is_member(FIELD)
    chance, is_fast = random.Random(1), Counter()
    for _ in range(300):
        common = changed(CounterState(), chance, chance.randrange(14))
        held = stored(key, changed(common, chance, chance.randrange(2)), 1)
        held = held if chance.randrange(10) else None
        write = increment(chance.randrange(1, 4), 5, expires_ms=chance.choice(EXPIRIES))
        applied = fast_write(write._replace(key=key), held, Dot(2, 1), 1, WALL_MS)
        is_fast["coordinator", bool(applied)] += 1
        assert not applied or fast_accept(key, held, applied, 2)
        # The sender's context covers the held version, whether or not its state includes that.
        sent = stored(key, changed(common, chance, chance.randrange(3)), 2)
        is_fast["replica", bool(fast_accept(key, held, sent, 2))] += 1
    assert len(is_fast) == 4 and min(is_fast.values()) > 50


@pytest.mark.parametrize(
    ("registers", "is_replaced"), [(b"\1\2", True), (b"\1\1", False), (b"\0\2", False)]
)
def test_replica_replaces_a_sketch_only_by_one_that_includes_more(registers, is_replaced):
    held, sent = (
        stored(KEY, SketchState(0, {1: each.ljust(REGISTERS, b"\0")}), counter, SKETCH)
        for counter, each in enumerate((b"\1\1", registers), 1)
    )
    assert (fast_accept(KEY, held, sent, 2) is not None) == is_replaced
