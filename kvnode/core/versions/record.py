"""The encoding of a record, which is the same on disk and between nodes.

    metadata u8 format | u8 versions | u16 context entries | u16 single dots
             context: (u64 actor, u64 counter), by actor; then single dots likewise
             versions, by dot: u64 actor | u64 counter | u64 timestamp | 16 write id |
             u64 expires ms | u32 value bytes | u8 flags | u8 type | u16 extension bytes |
             u64 checksum
    tail     u64 head checksum | u16 votes | votes: (u32 owner, u8 index of the version)
    payload  for each version: extension, value

Integers are little-endian. There are two kinds of MurmurHash3 checksum, and both include the key.
Each version has one over its immutable fields, computed once by `make_version`. The head checksum
covers the metadata and the votes. They detect flipped bits and records stored under the wrong key,
but not deliberate forgery by someone who can write to the data directory.

Equal metadata means equal states, so a read can compare replicas without looking at votes or
values.

Invariants:
- `decode` inverts `encode`, and each record has exactly one encoding.
- Any single changed byte is detected.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from itertools import starmap
from typing import Any, NamedTuple, NewType

import mmh3

from kvnode.core.constants import CONTEXT_ENTRIES_MAX, EXPIRES_MS_MAX, SIBLINGS_MAX, VOTES_MAX
from kvnode.core.keys import StorageKey
from kvnode.core.versions.dvvset import Context, Dot, Record, Version, Vote
from kvnode.core.versions.hlc import LOGICAL_BITS, Timestamp
from kvnode.core.versions.layout import (
    CHECKSUMMED,
    COMPRESSION_SHIFT,
    EXPLICIT,
    HEAD,
    LAST,
    MASK,
    META,
    PAIR,
    SEED,
    TOMBSTONE,
    VOTE,
    VOTE_HEAD,
    metadata_end,
)
from kvnode.core.versions.layout import FORMAT as FORMAT
from kvnode.core.versions.record_size import fits

Encoded = NewType("Encoded", bytes)
"""The bytes of a record as `encode` returns them, which are the same on disk and between nodes."""

DELETED, UNDECIDED, FOREVER = 0, 1, EXPIRES_MS_MAX
"""Special results of `expiry_of`. DELETED is for a tombstone, UNDECIDED for a record with siblings
or a counter, and FOREVER for a value without a TTL.
"""
_digest = mmh3.mmh3_x64_128_uintdigest  # The fastest mmh3 function that computes this hash.
_new = tuple.__new__  # Builds a named tuple in half the time that its constructor takes.
_SINGLE_VERSION_AT = {
    HEAD.pack(FORMAT, 1, entries, 0): HEAD.size + PAIR.size * entries
    for entries in range(CONTEXT_ENTRIES_MAX + 1)
}
"""For the first bytes of each single-version record, the offset of the version's metadata."""
# These are looked up once, because an attribute of a struct is slow.
_pairs, _pack_pair, _unpack_last = PAIR.iter_unpack, PAIR.pack, LAST.unpack_from
_HEAD_BYTES, _META_BYTES, _LAST_BYTES, _VOTE_BYTES = HEAD.size, META.size, LAST.size, VOTE.size
_COPIED_BELOW = 4_096
"""A smaller value is sliced faster than a view of it is made."""
_VECTOR = slice(HEAD.size, -META.size)
"""The version vector within the metadata of a single-version record."""
_NO_SINGLE_DOTS: frozenset[Dot] = frozenset()
_LENGTHS = struct.Struct("<IxxHQ")
_LENGTHS_AT = 48  # The byte offset of the value's length within a version's metadata (META).
_STATE = struct.Struct("<16xQ16xQ4xBB10x")
"""The timestamp, expiry, flags and type within a version's metadata (META)."""
_TYPE_BACK = 11  # The byte offset of the type, counted back from the end of that metadata.
_DIGEST_SEED = 0x64696765  # The hash seed: "dige" in ASCII.


class DamagedRecord(Exception):
    """The stored bytes are corrupt. This must never be treated as a missing key."""


def make_version(
    key: StorageKey,
    *,
    dot: Dot,
    timestamp: int,
    write_id: bytes,
    value: bytes,
    expires_ms: int = 0,
    is_tombstone: bool = False,
    is_explicit: bool = False,
    type_tag: int = 0,
    compression: int = 0,
    extension: bytes = b"",
) -> Version:
    """Build a `Version` from these fields, and compute its checksum over them and the key."""
    flags = is_tombstone * TOMBSTONE | is_explicit * EXPLICIT | compression << COMPRESSION_SHIFT
    actor, counter = dot
    meta = CHECKSUMMED.pack(
        actor, counter, timestamp, write_id, expires_ms, len(value), flags, type_tag, len(extension)
    )
    checksum = _hash(key, meta + extension, value)
    return _new(
        Version,
        (
            dot, timestamp, write_id, expires_ms, is_tombstone, is_explicit, type_tag, compression,
            extension, checksum, value,
        ),
    )  # fmt: skip


def encode(key: StorageKey, record: Record) -> Encoded:
    """Encode a record for storage or for another node. The checksums include `key`."""
    assert fits(record)
    context, versions, _ = record
    metadata = _encode_metadata(context, len(versions), b"".join(map(_encode_meta, versions)))
    payload = [part for version in versions for part in (version.extension, version.value)]
    return _assemble(key, metadata, _encode_votes(record), *payload)


def decode(key: StorageKey, data: bytes, *, is_verified: bool = False) -> Record:
    """Decode a record. Pass `is_verified` to skip checksums that were just verified.

    Raises:
        DamagedRecord: A checksum, a length or the format is wrong.
    """
    try:
        if (single := parse_single(key, data, is_verified)) is None:
            return _decode(key, data, is_verified=is_verified)
        versions = (single.version(),)
        return _new(Record, (single.context(), versions, _decode_votes(single.votes, versions)))
    except (struct.error, IndexError) as exc:
        raise DamagedRecord(f"record of {len(data)} bytes is cut short") from exc


def verify(key: StorageKey, data: bytes) -> None:
    """Verify all checksums without decoding the record.

    Raises:
        DamagedRecord: A checksum, a length or the format is wrong.
    """
    if parse_single(key, data) is not None:
        return
    try:
        _, start, count, _, votes_end = _check_head(key, data)
        _check_payload(key, data, start, count, votes_end)
    except (struct.error, IndexError) as exc:
        raise DamagedRecord(f"record of {len(data)} bytes is cut short") from exc


def metadata_of(data: bytes) -> bytes:
    """Return the metadata of a verified record: its context and version headers, without votes or
    values. Two replicas with equal metadata hold the same versions.
    """
    return data[: metadata_end(data)]


def verified_metadata(key: StorageKey, head: bytes) -> bytes | None:
    """Return the metadata in a record's first bytes, or None if they are too few or damaged."""
    try:
        _check_head(key, head)
    except (DamagedRecord, struct.error, IndexError):
        return None
    return metadata_of(head)


class VisibleValue(NamedTuple):
    """The fields that a read returns from a record with a single version."""

    value: bytes
    timestamp: int
    expires_ms: int
    is_tombstone: bool
    vector: bytes
    """The record's causal context as an encoded version vector."""
    digest: int
    """A hash of the record's metadata, with which a read compares replicas. See `digest_of`."""


def visible_value(key: StorageKey, data: bytes) -> VisibleValue | None:
    """Verify a single-version record and extract its value, without decoding the rest.

    Returns None if the record is corrupt, holds a typed value such as a counter, has siblings, or
    has a context that is not a pure version vector.
    """
    if (single := parse_single(key, data)) is None:
        return None
    _, _, stamp, _, expires_ms, _, flags, tag, extra, _, _, _, metadata, _, payload, _ = single
    if tag:
        return None
    value, digest = data[payload + extra :], _digest(metadata, _DIGEST_SEED) & MASK
    is_tombstone = flags & TOMBSTONE != 0
    return _new(VisibleValue, (value, stamp, expires_ms, is_tombstone, metadata[_VECTOR], digest))


class Single(NamedTuple):
    """A parsed record that has one version and no single dots, as nearly all records do.

    Its value is not copied, and its version and context are built only on demand.
    """

    actor: int
    counter: int
    timestamp: Timestamp
    write_id: bytes
    expires_ms: int
    value_bytes: int
    flags: int
    type_tag: int
    extension_bytes: int
    checksum: int
    head_checksum: int
    vote_count: int
    """This is the last of the fields of LAST."""
    metadata: bytes
    votes: bytes
    payload: int
    """The offset of the extension and the value."""
    encoded: Encoded

    def version(self) -> Version:
        """Decode the record's version."""
        return _decode_version(self[:10], self.encoded, self.payload)

    def context(self) -> Context:
        """Decode the record's causal context."""
        return _new(Context, (dict(_pairs(self.metadata[_VECTOR])), _NO_SINGLE_DOTS))

    def extension(self) -> bytes:
        """Return the `extension` field of the record's version."""
        return self.encoded[self.payload : self.payload + self.extension_bytes]

    def value(self) -> bytes:
        """Return the value of the record's version."""
        return self.encoded[self.payload + self.extension_bytes :]


def parse_single(key: StorageKey, data: bytes, is_verified: bool = False) -> Single | None:
    """Parse and verify a single-version record. Return None for any other, or a damaged one."""
    at = _SINGLE_VERSION_AT.get(data[:_HEAD_BYTES])
    if at is None or len(data) < (start := at + _LAST_BYTES):
        return None
    fields = _unpack_last(data, at)
    _, _, _, _, _, length, _, _, extra, checksum, head_checksum, vote_count = fields
    payload = start + _VOTE_BYTES * vote_count
    metadata, votes = data[: at + _META_BYTES], data[start:payload]
    rest = data if length < _COPIED_BELOW else memoryview(data)
    if is_verified or (
        vote_count <= VOTES_MAX
        and len(data) == payload + extra + length
        and _hash(key, metadata, votes) == head_checksum
        and _hash(key, metadata[at:-8], rest[payload:]) == checksum
    ):
        return _new(Single, fields + (metadata, votes, payload, data))  # noqa: RUF005 (faster)
    return None


def encode_single(key: StorageKey, version: Version, context: Context, votes: bytes) -> Encoded:
    """Encode a single-version record. The context must be within its limit, and list no dots."""
    metadata = _encode_metadata(context, 1, _encode_meta(version))
    return _assemble(key, metadata, votes, version.extension, version.value)


def with_votes(key: StorageKey, single: Single, votes: bytes) -> Encoded:
    """Encode a single-version record with other votes."""
    rest = single.encoded if single.value_bytes < _COPIED_BELOW else memoryview(single.encoded)
    return _assemble(key, single.metadata, votes, rest[single.payload :])


@lru_cache(maxsize=1_024)  # A cluster has few combinations of replicas.
def merge_votes(left: bytes, right: bytes) -> bytes | None:
    """Return the union of two lists of encoded votes, or None if it exceeds the limit."""
    votes = sorted({*VOTE.iter_unpack(left + right)})
    return b"".join(starmap(VOTE.pack, votes)) if len(votes) <= VOTES_MAX else None


def encode_vote(owner: int) -> bytes:
    """Encode a replica's vote for a record's only version."""
    return VOTE.pack(owner, 0)


def digest_of(data: bytes) -> int:
    """Return a hash of a verified record's state, excluding its votes."""
    digest: int = _digest(metadata_of(data), _DIGEST_SEED) & MASK
    return digest


def vector_of(data: bytes) -> bytes:
    """Return the encoded version vector of a verified record.

    The record's context must be a pure version vector, without individually listed writes.
    """
    return data[_HEAD_BYTES : _HEAD_BYTES + 16 * (data[2] | data[3] << 8)]


def is_metadata_only(data: bytes) -> bool:
    """Return whether `data` holds only a record's metadata."""
    return len(data) > HEAD.size and len(data) == metadata_end(data)


def is_context_only(data: bytes) -> bool:
    """Return whether `data` holds a record that has a context but no version."""
    return data[1:2] == b"\x00"


def absent_from(data: bytes) -> int | None:
    """Return the time from which a verified record has only tombstones and expired values.

    The result is the latest timestamp or expiry among its versions, in ms since 1970, or None if a
    value never expires.
    """
    end, due = metadata_end(data), 0
    for at in range(end - data[1] * META.size, end, META.size):
        stamp, expires_ms, flags, _ = _STATE.unpack_from(data, at)
        if flags & TOMBSTONE:
            expires_ms = 0
        elif not expires_ms:
            return None
        due = max(due, expires_ms, stamp >> LOGICAL_BITS)
    return due


def has_typed_version(data: bytes) -> bool:
    """Return whether a verified record holds a typed value, such as a counter."""
    end = metadata_end(data)
    return any(data[end - _TYPE_BACK : end - data[1] * META.size : -META.size])


def has_siblings(data: bytes) -> bool:
    """Return whether a verified record has several versions that are not of a typed value."""
    return data[1] > 1 and not has_typed_version(data)


def only_extension(data: bytes) -> bytes | None:
    """Return the extension of a verified record's only version, or None if it has siblings."""
    if data[1] != 1:
        return None
    length, extra, _ = _LENGTHS.unpack_from(data, metadata_end(data) - META.size + _LENGTHS_AT)
    return data[len(data) - length - extra : len(data) - length]


def expiry_of(data: bytes) -> int:
    """Return the expiry of a verified record's value, in ms since 1970.

    The result is DELETED for a tombstone, FOREVER without a TTL, and UNDECIDED for a record that
    must be decoded first because it has siblings or a typed value such as a counter.
    """
    return expiry_in(metadata_of(data))


def expiry_in(metadata: bytes) -> int:
    """Return the same as `expiry_of`, given only the record's metadata."""
    if metadata[1] != 1:
        return UNDECIDED
    _, expires_ms, flags, tag = _STATE.unpack_from(metadata, -_META_BYTES)
    return UNDECIDED if tag else DELETED if flags & TOMBSTONE else expires_ms or FOREVER


def is_removed(data: bytes, watermark: int) -> bool:
    """Return whether a record is a plain tombstone, or has no version above a watermark."""
    at = metadata_end(data) - _META_BYTES
    stamp, _, flags, tag = _STATE.unpack_from(data, at)
    if data[1] == 1:
        return bool(stamp <= watermark or (flags & TOMBSTONE and not tag))
    places = range(at, at - data[1] * _META_BYTES, -_META_BYTES)
    return all(_STATE.unpack_from(data, each)[0] <= watermark for each in places)


def timestamp_of(data: bytes) -> int:
    """Return the timestamp of a record that has one version."""
    timestamp: int = META.unpack_from(data, metadata_end(data) - META.size)[2]
    return timestamp


def encode_pairs(context: Context) -> bytes:
    """Encode a causal context as 16-byte (actor, counter) pairs.

    The version vector comes first, sorted by actor. The ids (dots) of individually listed writes
    follow.
    """
    vector, dots = context
    assert len(vector) + len(dots) <= CONTEXT_ENTRIES_MAX
    pairs = b"".join(starmap(_pack_pair, sorted(vector.items())))
    return pairs + b"".join(starmap(_pack_pair, sorted(dots))) if dots else pairs


def decode_pairs(data: bytes, start: int, entries: int, dots: int) -> Context:
    """Return the context that `encode_pairs` wrote at `start`."""
    middle = start + 16 * entries
    vector = dict(_pairs(data[start:middle]))
    if not dots:
        return _new(Context, (vector, _NO_SINGLE_DOTS))
    listed = _pairs(data[middle : middle + 16 * dots])
    return Context(vector, frozenset(starmap(Dot, listed)))


def _decode(key: StorageKey, data: bytes, *, is_verified: bool) -> Record:
    head = _read_head(data) if is_verified else _check_head(key, data)
    (_, _, entries, dots), start, count, vote_count, votes_end = head
    if not is_verified:
        _check_payload(key, data, start, count, votes_end)
    versions = _decode_versions(data, start, count, votes_end)
    votes = _decode_votes(data[votes_end - vote_count * VOTE.size : votes_end], versions)
    return Record(decode_pairs(data, HEAD.size, entries, dots), versions, votes)


_Head = tuple[tuple[int, int, int, int], int, int, int, int]
"""A parsed record head: (header fields, offset of the versions, number of versions, number of
votes, offset of the end of the votes).
"""


def _read_head(data: bytes) -> _Head:
    header = _, count, entries, dots = HEAD.unpack_from(data)
    start = HEAD.size + 16 * (entries + dots)
    votes = start + META.size * count + VOTE_HEAD.size
    vote_count = data[votes - 2] | data[votes - 1] << 8
    return header, start, count, vote_count, votes + VOTE.size * vote_count


def _check_head(key: StorageKey, data: bytes) -> _Head:
    head = (form, _, entries, dots), start, count, vote_count, votes_end = _read_head(data)
    if form != FORMAT:
        raise DamagedRecord(f"unknown record format {form}; this node reads format {FORMAT}")
    end = start + META.size * count
    votes = data[end + VOTE_HEAD.size : votes_end]
    if _hash(key, data[:end], votes) != VOTE_HEAD.unpack_from(data, end)[0]:
        raise DamagedRecord("the record's header does not match its checksum")
    if entries + dots > CONTEXT_ENTRIES_MAX or count > SIBLINGS_MAX or vote_count > VOTES_MAX:
        raise DamagedRecord(
            "the record's header is invalid: it has too many context entries, siblings or votes "
            "(marks of which replica accepted which sibling)"
        )
    return head


def _check_payload(key: StorageKey, data: bytes, start: int, count: int, payload: int) -> None:
    for at in range(start, start + count * META.size, META.size):
        length, extra, checksum = _LENGTHS.unpack_from(data, at + _LENGTHS_AT)
        end = payload + extra + length
        if _hash(key, data[at : at + CHECKSUMMED.size], memoryview(data)[payload:end]) != checksum:
            raise DamagedRecord("a value in the record does not match its checksum")
        payload = end
    if payload != len(data):
        raise DamagedRecord(f"the record has {len(data)} bytes, but its header says {payload}")


def _decode_versions(data: bytes, start: int, count: int, payload: int) -> tuple[Version, ...]:
    versions = []
    for offset in range(start, start + count * META.size, META.size):
        versions.append(version := _decode_version(META.unpack_from(data, offset), data, payload))
        payload += len(version.extension) + len(version.value)
    return tuple(versions)


def _decode_version(fields: tuple[Any, ...], data: bytes, payload: int) -> Version:
    """Build a version from the fields of META, and from its payload at an offset in `data`."""
    actor, counter, stamp, write_id, expires_ms, length, flags, tag, extra, checksum = fields
    value = payload + extra
    return _new(
        Version,
        (
            _new(Dot, (actor, counter)), stamp, write_id, expires_ms, flags & TOMBSTONE != 0,
            flags & EXPLICIT != 0, tag, flags >> COMPRESSION_SHIFT, data[payload:value], checksum,
            data[value : value + length],
        ),
    )  # fmt: skip


def _decode_votes(votes: bytes, versions: tuple[Version, ...]) -> tuple[Vote, ...]:
    pairs = VOTE.iter_unpack(votes)
    return tuple(sorted([_new(Vote, (owner, versions[index].dot)) for owner, index in pairs]))


def _encode_metadata(context: Context, count: int, versions: bytes) -> bytes:
    head = HEAD.pack(FORMAT, count, len(context.vector), len(context.dots))
    return head + encode_pairs(context) + versions


def _encode_meta(version: Version) -> bytes:
    (
        (actor, counter), stamp, write_id, expires, is_tombstone, is_explicit, tag, compression,
        extension, checksum, value,
    ) = version  # fmt: skip
    flags = is_tombstone * TOMBSTONE | is_explicit * EXPLICIT | compression << COMPRESSION_SHIFT
    length, extra = len(value), len(extension)
    return META.pack(actor, counter, stamp, write_id, expires, length, flags, tag, extra, checksum)


def _encode_votes(record: Record) -> bytes:
    index = {version.dot: at for at, version in enumerate(record.versions)}
    return b"".join([VOTE.pack(owner, index[dot]) for owner, dot in record.votes])


def _assemble(
    key: StorageKey, metadata: bytes, votes: bytes, *payload: bytes | memoryview
) -> Encoded:
    """Join the parts of a record, and add the head checksum."""
    tail = VOTE_HEAD.pack(_hash(key, metadata, votes), len(votes) // _VOTE_BYTES)
    return b"".join((metadata, tail, votes, *payload))  # type: ignore[return-value]


def _hash(key: StorageKey, head: bytes, rest: bytes | memoryview) -> int:
    return _digest(key + head + rest, SEED) & MASK
