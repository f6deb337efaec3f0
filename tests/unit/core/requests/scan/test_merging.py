"""Tests that merging the slices of several replicas misses no live key, in any order."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import Status
from kvnode.core.messages.scans import SliceResponse
from kvnode.core.requests.scan.merging import merge, merge_records
from kvnode.core.versions.record import DELETED, FOREVER, UNDECIDED, DamagedRecord, decode, encode
from tests.unit.core.builders import record, version

NOW_MS = 1_000
KEYS = [StorageKey(b"token678default\x00\x01%d\x00\x01" % number) for number in range(6)]

States = dict[int, tuple[int, int]]
"""For each key number, the record's fingerprint and the time until which it has a value."""


def response(states: States, *, upto: int | None = None, is_reverse: bool = False) -> SliceResponse:
    numbers = sorted(states, reverse=is_reverse)
    if upto is not None:
        numbers = [n for n in numbers if (n >= upto if is_reverse else n <= upto)]
    place = b"" if upto is None else KEYS[upto] if is_reverse else KEYS[upto] + b"\x00"
    return SliceResponse(
        1, Status.DONE,
        tuple(KEYS[n] for n in numbers), tuple(states[n][0] for n in numbers),
        tuple(states[n][1] for n in numbers), (), place, len(numbers),
    )  # fmt: skip


def test_key_needs_a_quorum_read_only_if_replicas_differ_or_it_is_undecided() -> None:
    one = {0: (7, FOREVER), 1: (8, FOREVER), 2: (9, UNDECIDED), 3: (1, DELETED), 4: (1, NOW_MS)}
    assert merge([response(one), response(one)], now_ms=NOW_MS).keys == {
        KEYS[0]: True, KEYS[1]: True, KEYS[2]: False,
    }  # fmt: skip
    other = {0: (7, FOREVER), 1: (9, FOREVER), 3: (2, DELETED), 5: (1, FOREVER)}
    assert merge([response(one), response(other)], now_ms=NOW_MS).keys == {
        KEYS[0]: True, KEYS[1]: False, KEYS[2]: False, KEYS[5]: False,
    }  # fmt: skip


_states = st.dictionaries(
    st.integers(0, 5),
    st.tuples(st.integers(0, 2), st.sampled_from([DELETED, UNDECIDED, NOW_MS, FOREVER])),
)
_slices = st.lists(st.tuples(_states, st.none() | st.integers(0, 5)), min_size=1, max_size=3)


@given(_slices, st.booleans())
def test_key_live_on_any_replica_is_returned_or_lies_beyond_the_cursor(
    slices: list[tuple[States, int | None]], is_reverse: bool
) -> None:
    responses = [response(states, upto=upto, is_reverse=is_reverse) for states, upto in slices]
    found = merge(responses, now_ms=NOW_MS, is_reverse=is_reverse)
    assert list(found.keys) == sorted(found.keys, reverse=is_reverse)
    for states, _ in slices:
        for number, (_, expiries) in states.items():
            key = KEYS[number]
            is_behind = found.place and (key < found.place if is_reverse else key >= found.place)
            is_alive = expiries in (UNDECIDED, FOREVER)
            assert not is_alive or is_behind or key in found.keys
    assert merge(responses[::-1], now_ms=NOW_MS, is_reverse=is_reverse) == found


def test_differing_records_are_merged_and_damaged_ones_are_never_returned() -> None:
    key = encode_key("default", b"k")
    one, other = (encode(key, record(version(name, key=key))) for name in ("a1", "b1"))

    def holding(*records: bytes, state: int = 0) -> SliceResponse:
        count = len(records)
        states = (state,) * count
        return SliceResponse(1, Status.DONE, (key,) * count, states, (0,) * count, records, b"")

    merged = merge_records([holding(one), holding(other, state=1), holding()])
    assert merged.place == b""
    assert decode(key, merged.records[key]).versions == (
        version("a1", key=key),
        version("b1", key=key),
    )
    assert merge_records([holding(one[:-1]), holding(one)]).records == {key: one}
    for reported in ([holding(one), holding(other[:-1], state=1)], [holding(one[:-1])] * 2):
        with pytest.raises(DamagedRecord):
            merge_records(reported)
