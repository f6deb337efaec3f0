"""The fast path for writing a key that has no siblings, which covers nearly every write.

`apply_at_coordinator` builds the new record for a client's put, and `apply_at_replica` adds another
replica's vote to it. Both edit the encoded record without decoding it, because decoding was most of
a write's cost. They return None for siblings, counters, single dots, retries and corrupt records,
and the caller then takes the general path (kvnode.core.replica.replica).

If the C extension is built, _fast_record.c handles the most common cases.

Invariants:

- Each function returns the same bytes as the general path, or None.
- The C and Python implementations return the same bytes.
- A record with a wrong checksum is never accepted.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from operator import le
from typing import NamedTuple

import mmh3

from kvnode.core.constants import CONTEXT_ENTRIES_MAX, VOTES_MAX
from kvnode.core.keys import StorageKey
from kvnode.core.messages import ClientPut
from kvnode.core.replica.leaves import SEED as TREE_SEED
from kvnode.core.versions.duplicates import (
    CLIENT_BYTES,
    WriteIdentity,
    encode_replaced_one,
    is_replaced_by,
)
from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.layout import (
    CHECKSUMMED,
    EXPLICIT,
    FORMAT,
    HEAD,
    LAST,
    MASK,
    META,
    SEED,
    TOMBSTONE,
    VOTE,
    VOTE_HEAD,
    owner_of,
    pairs_of,
)
from kvnode.core.versions.record import Encoded, compiled

_taken, _renewed = compiled("taken"), compiled("renewed")
_LONE = bytes((FORMAT, 1))
_NO_DOTS = b"\x00\x00"
_hash = _checksum = mmh3.mmh3_x64_128_uintdigest
_new = tuple.__new__  # makes a named tuple in half the time of its own name


class FastWrite(NamedTuple):
    """What takes the place of what was held."""

    record: Encoded
    dot: Dot
    timestamp: Timestamp
    before: int
    """The fingerprint of what was held; 0: nothing."""
    after: int
    is_lasting: bool
    """Neither is, or will be, nothing but absence."""


class SingleVersion(NamedTuple):
    """A sound record of one version, a blob."""

    pairs: tuple[int, ...]
    """Its context: actors, each with its counter."""
    end: int
    """Of its core."""
    payload: int
    """Where that begins."""
    dot: Dot
    timestamp: Timestamp
    write_id: bytes
    flags: int
    extra: int
    """Bytes of the payload that are what the version remembers."""
    is_lasting: bool


def apply_at_replica(
    key: StorageKey, held: bytes | None, sent: bytes, owner: int
) -> FastWrite | None:
    """Return what an owner stores of a write that has seen all that it holds: the record as it was
    sent, with its vote."""
    found = _taken(key, held, sent, owner, CONTEXT_ENTRIES_MAX)
    return apply_at_replica_py(key, held, sent, owner) if found is None else _kept(*found)


def apply_at_coordinator(
    put: ClientPut, held: bytes | None, dot: Dot, owner: int
) -> FastWrite | None:
    """Return what a client's write leaves at its coordinator, which gives it this dot and its vote.
    None also if it does not replace what is held."""
    if put.is_explicit or put.seen.dots:
        return apply_at_coordinator_py(put, held, dot, owner)
    found = _renewed(
        put.key, held, put.seen.vector, put.write_id, put.timestamp, put.expires_ms, put.is_delete,
        put.value, *dot, owner, CONTEXT_ENTRIES_MAX,
    )  # fmt: skip
    return apply_at_coordinator_py(put, held, dot, owner) if found is None else _kept(*found)


def _kept(
    record: bytes, actor: int, counter: int, timestamp: int, before: int, after: int, lasts: int
) -> FastWrite:
    dot = _new(Dot, (actor, counter))
    return _new(FastWrite, (record, dot, timestamp, before, after, lasts != 0))


def apply_at_replica_py(
    key: StorageKey, held: bytes | None, sent: bytes, owner: int
) -> FastWrite | None:
    """Return what `apply_at_replica` does."""
    new = read(key, sent)
    if new is None:
        return None
    pairs, end, payload, dot, timestamp, _, _, _, is_lasting = new
    before = 0
    if held:
        old = read(key, held)
        if old is None or not _has_seen(pairs, old.pairs, dot):
            return None
        before = _hash(held[: old.end] + key, TREE_SEED) & MASK
        is_lasting = is_lasting and old.is_lasting
    votes, core = _with_vote(sent[end + VOTE_HEAD.size : payload], owner), sent[:end]
    if len(votes) > VOTES_MAX * VOTE.size:
        return None
    tail = VOTE_HEAD.pack(_checksum(key + core + votes, SEED) & MASK, len(votes) // VOTE.size)
    record, after = core + tail + votes + sent[payload:], _hash(core + key, TREE_SEED) & MASK
    return _new(FastWrite, (record, dot, timestamp, before, after, is_lasting))


def apply_at_coordinator_py(
    put: ClientPut, held: bytes | None, dot: Dot, owner: int
) -> FastWrite | None:
    """Return what `apply_at_coordinator` does."""
    key, seen, before, vector, memory = put.key, put.seen.vector, 0, {}, b""
    is_lasting = not (put.is_delete or put.expires_ms)
    if held:
        old = read(key, held)
        if old is None or not _is_replaced(put, old, seen):
            return None
        remembered = _remembered(put, old, held)
        if remembered is None:
            return None
        memory, is_lasting = remembered, is_lasting and old.is_lasting
        flat = iter(old.pairs)
        vector = dict(zip(flat, flat, strict=True))
        before = _hash(held[: old.end] + key, TREE_SEED) & MASK
    for life, latest in seen.items():
        if vector.get(life, 0) < latest:
            vector[life] = latest
    vector[dot.actor] = dot.counter
    if put.seen.dots or len(vector) > CONTEXT_ENTRIES_MAX:
        return None
    core = _core(put, vector, memory, dot)
    vote, after = VOTE.pack(owner, 0), _hash(core + key, TREE_SEED) & MASK
    tail = VOTE_HEAD.pack(_checksum(key + core + vote, SEED) & MASK, 1)
    record = core + tail + vote + memory + put.value
    return _new(FastWrite, (record, dot, put.timestamp, before, after, is_lasting))


def _core(put: ClientPut, vector: Mapping[int, int], memory: bytes, dot: Dot) -> bytes:
    flags = put.is_delete * TOMBSTONE | put.is_explicit * EXPLICIT
    value, count = put.value, len(vector)
    meta = CHECKSUMMED.pack(
        *dot, put.timestamp, put.write_id, put.expires_ms, len(value), flags, 0, len(memory)
    )
    sealed = _checksum(put.key + meta + memory + value, SEED) & MASK
    pairs = [number for entry in sorted(vector.items()) for number in entry]
    head = HEAD.pack(FORMAT, 1, count, 0) + pairs_of(count).pack(*pairs)
    return head + meta + sealed.to_bytes(8, "little")


def read(key: StorageKey, data: bytes) -> SingleVersion | None:
    """Return what lies in a record, or None if it is of another kind, or damaged."""
    if data[:2] != _LONE or data[4:6] != _NO_DOTS:
        return None
    try:
        entries = data[2] | data[3] << 8
        at = HEAD.size + 16 * entries
        (
            actor, counter, timestamp, write_id, expires, length, flags, tag, extra, sealed, head,
            votes,
        ) = LAST.unpack_from(data, at)  # fmt: skip
        pairs = pairs_of(entries).unpack_from(data, HEAD.size)
    except (struct.error, IndexError):
        return None  # cut short
    end = at + META.size
    payload = end + VOTE_HEAD.size + VOTE.size * votes
    if (
        tag
        or _checksum(key + data[:end] + data[end + VOTE_HEAD.size : payload], SEED) & MASK != head
        or _checksum(key + data[at : at + CHECKSUMMED.size] + data[payload:], SEED) & MASK != sealed
        or len(data) != payload + extra + length
        or entries > CONTEXT_ENTRIES_MAX
        or votes > VOTES_MAX
    ):
        return None
    is_lasting = not (expires or flags & TOMBSTONE)
    dot = _new(Dot, (actor, counter))
    return _new(
        SingleVersion, (pairs, end, payload, dot, timestamp, write_id, flags, extra, is_lasting)
    )


def _has_seen(pairs: tuple[int, ...], held: tuple[int, ...], dot: Dot) -> bool:
    """Say whether the context `pairs` covers all that is held, where this dot is new."""
    lives, (actor, counter) = held[::2], dot
    if lives == pairs[::2]:  # nearly always
        if actor in lives and held[2 * lives.index(actor) + 1] >= counter:
            return False
        return all(map(le, held[1::2], pairs[1::2]))
    mine = dict(zip(lives, held[1::2], strict=True))
    theirs = dict(zip(pairs[::2], pairs[1::2], strict=True))
    is_new = mine.get(actor, 0) < counter
    return is_new and all(theirs.get(life, 0) >= latest for life, latest in mine.items())


def _is_replaced(put: ClientPut, old: SingleVersion, seen: Mapping[int, int]) -> bool:
    """Say whether a write leaves nothing of what is held."""
    if old.write_id == put.write_id:
        return False  # an earlier attempt of it
    is_newer = not put.is_explicit and old.timestamp < put.timestamp
    return is_newer or seen.get(old.dot.actor, 0) >= old.dot.counter


def _remembered(put: ClientPut, old: SingleVersion, held: bytes) -> bytes | None:
    """Return what a write is to remember that takes the place of a version; None: it is behind."""
    new_id, old_id = put.write_id, old.write_id
    is_explicit, was_explicit = put.is_explicit, old.flags & EXPLICIT != 0
    if old.extra or is_explicit or was_explicit or new_id[:CLIENT_BYTES] != old_id[:CLIENT_BYTES]:
        memory = held[old.payload : old.payload + old.extra]
        new, before = WriteIdentity(new_id, is_explicit), WriteIdentity(old_id, was_explicit)
        return (
            None
            if is_replaced_by(new, before, memory)
            else encode_replaced_one(new, before, memory)
        )
    return b"" if old_id < new_id else None  # of one client: the later one stands for both


def _with_vote(votes: bytes, owner: int) -> bytes:
    """Return the votes for the only version with one more, in order."""
    vote = VOTE.pack(owner, 0)
    if not votes or (len(votes) == VOTE.size and owner_of(votes) < owner):
        return votes + vote  # its coordinator's came first: nearly always
    cast = [votes[at : at + VOTE.size] for at in range(0, len(votes), VOTE.size)]
    return votes if vote in cast else b"".join(sorted([*cast, vote], key=owner_of))
