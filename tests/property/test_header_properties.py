"""The algebra of typed keys' headers, alone and beside the puts and counts of the same key."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.counter import (
    COUNTER,
    CounterBase,
    CounterState,
    WriterTotal,
    decode,
    encode,
    merge,
)
from kvnode.core.versions.types.counter_cleanup import cleaned, cleanup_due
from kvnode.core.versions.types.header import Header

pytestmark = pytest.mark.slow

LATER_MS = 10**13
times = st.integers(1, 12)
stamps = times.map(timestamp)
key_types = st.sampled_from([KeyType.HASH, KeyType.SET])


@st.composite
def states(draw):
    """Return the state of one replica after a few writes of any kind."""
    state = CounterState(header=Header().create(draw(key_types), draw(stamps), 0))
    for kind in draw(st.lists(st.sampled_from(["put", "delete", "touch", "retire"]), max_size=4)):
        stamp = draw(stamps)
        if kind == "touch":
            state = state.touch(stamp, draw(times))
        elif kind == "retire":
            state = merge(state, CounterState(header=state.full_header().retire(stamp, 0)))
        else:
            value = b"v" if kind == "put" else None
            state = state.put(CounterBase(stamp, kind.encode().ljust(16), value))
    return state


def swept(state):
    header = state.full_header()
    done = header._replace(cleared=header.watermark(LATER_MS), swept=header.changed(LATER_MS))
    return merge(state, CounterState(header=done))


@given(states(), states(), states())
def test_merging_is_commutative_associative_and_idempotent(a, b, c):
    assert merge(a, b) == merge(b, a)
    assert merge(merge(a, b), c) == merge(a, merge(b, c))
    assert merge(a, a) == a == decode(encode(a))


@given(states(), key_types, times)
def test_creating_a_key_gives_it_its_type_without_an_expiry_and_keeps_the_watermark(
    state, key_type, now_ms
):
    header = state.full_header()
    if state.value(now_ms) is None:
        created = header.create(key_type, header.least_stamp(now_ms) + 1, now_ms)
        after = merge(state, CounterState(header=created)).ruling_header()
        assert (after.type_at(LATER_MS), after.expiry) == (key_type, 0)
        assert after.watermark(LATER_MS) == header.watermark(now_ms)


@given(states())
def test_a_key_is_never_purged_before_its_members_are_swept(state):
    if state.sweep_due() is not None:
        assert not COUNTER.is_tombstone(state)
        assert cleaned(state, LATER_MS) is None
        assert cleanup_due(state) == state.sweep_due()
    assert swept(state).sweep_due() is None


@given(states())
def test_an_absent_key_ends_as_a_tombstone_that_hides_no_new_counter(state):
    state = swept(state)
    if state.value(LATER_MS) is not None:
        assert cleaned(state, LATER_MS) is None
        return
    closed = cleaned(state, LATER_MS)
    assert COUNTER.is_tombstone(closed) and COUNTER.dominates(closed, state)
    assert merge(closed, CounterState().add(1 << 60, WriterTotal(1, 5))).value(LATER_MS) == b"5"
