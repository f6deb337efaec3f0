"""Stored and replicated records. The fast path must agree with the general path.

Input: the storage key, the record that a replica holds, a record that it receives, and the fields
of a client's put. Records are tried as they are, and again with their checksums corrected, because
the checksums protect against damage and not against a peer that sends nonsense.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from itertools import pairwise

from kvnode.core.constants import CONTEXT_ENTRIES_MAX, VOTES_MAX
from kvnode.core.keys import encode_key
from kvnode.core.versions import record as records
from kvnode.core.versions.duplicates import WriteIdentity, encode_replaced
from kvnode.core.versions.dvvset import Context, Dot
from kvnode.core.versions.dvvset import check as check_invariants
from kvnode.core.versions.layout import CHECKSUMMED, META, VOTE, VOTE_HEAD, metadata_end
from kvnode.core.versions.record import DamagedRecord
from kvnode.core.versions.touch_note import TouchNote, touched_at, with_note
from kvnode.core.versions.types.counter import COUNTER, CounterBase, CounterState, WriterTotal
from kvnode.core.versions.types.table import TYPES
from tests.soak.fuzz.inputs import fields, joined
from tests.support.core.fast_writes import fast_accept, fast_write
from tests.unit.core.builders import KEY, dot, put, record, stamp, tombstone, version, write_id

_PUT = struct.Struct("<16sQQBQQI")
"""Write id, timestamp, expiry, flags, actor, counter and owner; then context pairs."""
_PAIR = struct.Struct("<QQ")


def seeds():
    memory = encode_replaced(
        WriteIdentity(write_id("a1"), False), [WriteIdentity(write_id("other"), False)], []
    )
    many_votes = tuple((owner, "a2") for owner in range(10, 10 + VOTES_MAX))
    count = CounterState().add(1, WriterTotal(1, 5)).put(CounterBase(1, bytes(16), b"7"))
    counts = {"a1": count, "a2": count.add(2, WriterTotal(1, 1))}
    touched = with_note(memory, TouchNote(*dot("a1"), stamp(3)))
    renewed = version("a2", b"a1", write_id=write_id("a1"), extension=touched, expires_ms=77)
    states = [
        record(version("a1", extension=memory), votes=((1, "a1"),)),
        record(renewed, votes=((2, "a2"),)),
        record(version("a2", expires_ms=77), votes=((1, "a2"), (3, "a2"))),
        record(tombstone("a3", 5), seen=Context({1: 3, 2: 1, 3: 9})),
        record(version("a1"), version("b1"), votes=((2, "b1"),)),
        record(version("a2"), votes=many_votes),
        *(
            record(version(name, COUNTER.encode(each), type_tag=COUNTER.tag, is_explicit=True))
            for name, each in counts.items()
        ),
    ]
    encoded = [b"", *(records.encode(KEY, state) for state in states)]
    request = _PUT.pack(write_id("new"), stamp(9), 0, False, 2, 20, 2) + _PAIR.pack(1, 1)
    entry = joined(encode_key("default", b"\0k", b"entry"), encoded[3], encoded[2], request)
    return [entry, *(joined(KEY, held, sent, request) for held, sent in pairwise(encoded))]


def resealed(key, data):
    """Return a record with correct checksums, as far as its lengths allow."""
    fixed = bytearray(data)
    with suppress(IndexError, struct.error):
        end = metadata_end(data)
        _, count = VOTE_HEAD.unpack_from(data, end)
        payload = votes_end = end + VOTE_HEAD.size + VOTE.size * count
        for at in range(end - META.size * data[1], end, META.size):
            *_, length, _, _, extra = CHECKSUMMED.unpack_from(data, at)
            start, payload = payload, payload + extra + length
            checksum = records._hash(key, data[at : at + CHECKSUMMED.size], data[start:payload])
            struct.pack_into("<Q", fixed, at + CHECKSUMMED.size, checksum)
        checksum = records._hash(key, fixed[:end], data[end + VOTE_HEAD.size : votes_end])
        VOTE_HEAD.pack_into(fixed, end, checksum, count)
    return bytes(fixed)


def _decoded(decode, key, data, **options):
    try:
        return decode(key, data, **options)
    except DamagedRecord:
        return None


def _decode_generally(key, data):
    try:
        return records._decode(key, data, is_verified=False)
    except (struct.error, IndexError):
        return None


def _check_reading(key, data):
    state = _decoded(records.decode, key, data)
    assert state == _decoded(_decode_generally, key, data)
    if state is not None and (shown := records.visible_value(key, data)) is not None:
        assert (shown.value, shown.digest) == (state.versions[0].value, records.digest_of(data))


def _check_writing(key, held, sent, request):
    id_, timestamp, expires, flags, actor, counter, owner = _PUT.unpack_from(
        request.ljust(_PUT.size, b"\0")
    )
    pairs = request[_PUT.size :][: _PAIR.size * CONTEXT_ENTRIES_MAX]
    seen = dict(_PAIR.iter_unpack(pairs[: len(pairs) - len(pairs) % _PAIR.size]))
    write = put(
        value=sent[:40], expires_ms=expires, is_delete=bool(flags & 1), is_explicit=bool(flags & 2),
        key=key, seen=Context(seen), write_id=id_, timestamp=timestamp,
    )  # fmt: skip
    if held and not _is_canonical(key, held):
        return
    if _is_canonical(key, sent):
        fast_accept(key, held, sent, owner)
        fast_accept(key, held, sent, None)
    known = records.decode(key, held).context.vector if held else {}
    if counter > max(seen.get(actor, 0), known.get(actor, 0)):  # No dot is issued twice.
        fast_write(write, held, Dot(actor, counter), owner)


def _is_canonical(key, data):
    """Return whether the bytes are the encoding of a record that a node can have created."""
    try:
        state = records.decode(key, data)
        check_invariants(state)
        for each in state.versions:
            touched_at(each)
            if crdt := each.type_tag and TYPES.get(each.type_tag):
                assert crdt.encode(crdt.decode(each.value)) == each.value
    except (DamagedRecord, AssertionError, ValueError, IndexError, struct.error):
        return False
    return records.encode(key, state) == data and all(each.dot.counter for each in state.versions)


def check(data):
    key, held, sent, request = fields(data, 4)
    for old, new in ((held, sent), (resealed(key, held), resealed(key, sent))):
        _check_reading(key, new)
        _check_writing(key, old or None, new, request)
