"""Tests that the C extension and precomputation give the same results as plain Python."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import ClientWrite, Instant, ReplicaWrite, ReplicaWriteReply
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import AppliedWrite, Replica
from kvnode.core.requests.key_ranges import keys_of
from kvnode.core.requests.scan.slices import sliced_py
from kvnode.core.versions.context import (
    ForgedContext,
    open_context,
    open_context_py,
    sign_vector,
    sign_vector_py,
)
from kvnode.core.versions.dvvset import EMPTY, Context, Dot, Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.layout import MASK
from kvnode.core.versions.record import (
    decode,
    digest_of,
    encode,
    encode_pairs,
    verified_digest,
    visible_value,
    visible_value_py,
)
from kvnode.core.writes.operation import Site
from kvproto.formats import parts
from tests.support.core.c_writes import General, c_accept, c_put, needs_c
from tests.unit.core.builders import (
    DEFAULT,
    KEY,
    NOW,
    WALL_MS,
    at,
    put,
    record,
    tombstone,
    topology,
    version,
)

pytestmark = pytest.mark.slow


class Precomputing(Replica):
    """A replica that precomputes every write, both for the stored record and for an absent one."""

    def coordinate(self, request: ClientWrite, now: Instant) -> AppliedWrite | None:
        for held in (None, self._records[KEY]):
            self.precompute_put(request, held)
        return super().coordinate(request, now)

    def on_write(self, request: ReplicaWrite, now: Instant) -> ReplicaWriteReply:
        for held in (self._records[KEY], None):
            self.precompute_write(request, held)
        return super().on_write(request, now)


@st.composite
def writes(draw: st.DrawFn) -> ClientWrite:
    client = draw(st.sampled_from([b"client-a", b"client-b"]))
    return put(
        value=draw(st.binary(max_size=3)),
        ms=draw(st.integers(0, 5)),
        write_id=client + draw(st.integers(1, 9)).to_bytes(8),
        is_explicit=draw(st.booleans()),
        is_delete=draw(st.sampled_from([False, False, True])),
        expires_ms=draw(st.sampled_from([0, 0, WALL_MS + 9])),
    )


Step = tuple[int, ClientWrite, bool, list[bool]]
"""The coordinator, the write, whether the writer saw that node's record, and the receivers."""
steps = st.lists(
    st.tuples(
        st.integers(0, 2),
        writes(),
        st.booleans(),
        st.lists(st.booleans(), min_size=3, max_size=3),
    ),
    min_size=1,
    max_size=8,
)


def played(kind: type[Replica], history: list[Step]) -> list[object]:
    """Return everything that three replicas store and return, turn by turn."""
    owners = [
        kind(number, number, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
        for number in (1, 2, 3)
    ]
    stores: list[dict[bytes, bytes | None]] = [{KEY: None} for _ in owners]
    visible_value: list[object] = []

    def turn(place: int, act: Any) -> Any:
        owner, store = owners[place], stores[place]
        owner.begin({KEY: store[KEY]}, frozenset(), WALL_MS, tombstones={KEY: None})
        came_to = act(owner)
        changes: dict[tuple[int, bytes], bytes | None] = {}
        for family, key, value in owner.end().changes:
            changes[family, key] = value
            if key == KEY and family == 0:
                store[KEY] = value
        visible_value.append(changes)
        owner.trees.check()
        return came_to

    for number, (place, request, has_seen, receives) in enumerate(history):
        stored = stores[place][KEY]
        seen = Context({})
        if has_seen and stored:
            owners[place].begin({KEY: stored}, frozenset(), WALL_MS)
            seen = owners[place].peek(KEY).context
            owners[place].end()
        request = request._replace(seen=seen)
        local = turn(place, lambda owner, request=request: owner.coordinate(request, NOW))
        visible_value.append((local.decoded(KEY), *local[:3]))
        message = ReplicaWrite(number, KEY, local.encoded, at(9), *local[1:3])
        visible_value += [
            turn(other, lambda owner, one=message: owner.on_write(one, NOW))
            for other in range(3)
            if other != place and receives[other]
        ]
    return visible_value


@given(steps)
def test_fast_path_matches_the_general_path(history: list[Step]) -> None:
    assert played(Replica, history) == played(General, history)


@given(steps)
def test_precomputation_does_not_change_any_result(history: list[Step]) -> None:
    assert played(Replica, history) == played(Precomputing, history)


@needs_c
@given(steps)
def test_c_write_path_matches_python_implementation(history: list[Step]) -> None:
    held: bytes | None = None
    for number, (place, request, has_seen, _) in enumerate(history, 1):
        seen = Context({}) if held is None or not has_seen else decode(KEY, held).context
        written = c_put(request._replace(seen=seen), held, Dot(place + 1, number), place + 1)
        assert written or held
        if written is not None:
            for before in (held, None, written):
                for voter in (0, place + 1, 9):
                    if (accepted := c_accept(KEY, before, written, voter)) is not None:
                        c_accept(KEY, before, accepted, voter + 3)
            held = written


@needs_c
@given(st.integers(0, 400), st.integers(0, 7), st.integers(0, 9))
def test_c_write_path_rejects_damaged_records(place: int, bit: int, cut: int) -> None:
    kept = c_put(put(ms=5), None, Dot(1, 1), 1)
    assert kept is not None
    newer = c_put(put("x", ms=6), kept, Dot(1, 2), 1)
    assert newer is not None
    data = bytearray(newer)
    data[place % len(data)] ^= 1 << bit
    for corrupt in (bytes(data), newer[: -1 - cut], newer + bytes(cut + 1)):
        assert c_accept(KEY, kept, corrupt, 2) is None
        assert c_accept(KEY, corrupt, newer, 2) is None


@given(
    st.binary(min_size=1, max_size=64),
    st.binary(max_size=300),
    st.dictionaries(st.integers(0, MASK), st.integers(0, MASK), max_size=20),
    st.integers(0, 400),
)
def test_c_context_signing_matches_python_implementation(
    secret: bytes, name: bytes, vector: dict[int, int], place: int
) -> None:
    key, pairs = StorageKey(name), encode_pairs(Context(vector))
    sealed = sign_vector(secret, key, pairs)
    assert sealed == sign_vector_py(secret, key, pairs)
    assert open_context(secret, key, sealed) == open_context_py(secret, key, sealed)
    forged = bytearray(sealed)
    forged[place % len(sealed)] ^= 1
    with pytest.raises(ForgedContext):
        open_context(secret, key, bytes(forged))


@given(writes(), st.integers(0, 400), st.integers(0, 7))
def test_c_record_reader_matches_python_implementation(
    request: ClientWrite, place: int, bit: int
) -> None:
    kept = encode(KEY, request.operation.apply(request, EMPTY, Site(Dot(1, 1), 0, 0, True)).record)
    assert visible_value(KEY, kept) == visible_value_py(KEY, kept)
    assert visible_value(KEY, kept) is not None
    assert verified_digest(KEY, kept) in (None, digest_of(kept))
    corrupt = bytearray(kept)
    corrupt[place % len(corrupt)] ^= 1 << bit
    assert visible_value(KEY, bytes(corrupt)) is None
    assert verified_digest(KEY, bytes(corrupt)) is None


_PART = next(parts.Manifest(size=1, part_bytes=1, name=bytes(32)).keys(b"k"))
_names = st.sampled_from([b"k", b"\x00k", b"k\x00", _PART])
_entries = st.sampled_from([b"", b"", b"\x00\x01", b"entry"])
_records = st.sampled_from(
    [
        record(version("a1")),
        record(version("a1", expires_ms=77)),
        record(tombstone("a2", 5)),
        record(version("a1"), version("b1")),
    ]
)


@given(
    st.lists(st.tuples(_names, _entries, _records), max_size=4),
    st.booleans(),
    st.sampled_from([b"", b"k", b"\x00"]),
    st.none() | st.integers(0, 200),
)
def test_c_slice_matches_python_implementation(
    stored: list[tuple[bytes, bytes, Record]], is_plain: bool, prefix: bytes, cut: int | None
) -> None:
    made = pytest.importorskip("kvnode.core.versions._fast_record", reason="no compiler was there")
    pairs = []
    for name, entry, state in stored:
        key = encode_key("default", name, entry)
        pairs += [(key, encode(key, state)), (encode_key("other", name), b"")]
    if pairs and cut is not None:
        pairs[0] = (pairs[0][0], pairs[0][1][:cut])
    span = keys_of(DEFAULT, prefix=prefix, is_plain=is_plain)
    found = made.filter_slice(pairs, span.head, is_plain)
    assert found in (None, sliced_py(pairs, span, verifies=False))
    assert found is not None or cut is not None
