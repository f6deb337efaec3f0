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
from typing import Any, NamedTuple, NewType

import mmh3

from kvnode.core.constants import CONTEXT_ENTRIES_MAX, EXPIRES_MS_MAX, SIBLINGS_MAX, VOTES_MAX
from kvnode.core.keys import StorageKey
from kvnode.core.versions.dvvset import Context, Dot, Record, Version, Vote
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.layout import (
    CHECKSUMMED,
    COMPRESSION_SHIFT,
    EXPLICIT,
    HEAD,
    LAST,
    MASK,
    META,
    SEED,
    TOMBSTONE,
    VOTE,
    VOTE_HEAD,
    metadata_end,
    pairs_of,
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
_new = tuple.__new__  # `visible_value` takes 19 % less time than with the constructor.
_SINGLE_VERSION = bytes((FORMAT, 1))
_NO_DOTS = b"\x00\x00"
_NO_SINGLE_DOTS: frozenset[Dot] = frozenset()
_LENGTHS = struct.Struct("<IxxHQ")
_LENGTHS_AT = 48  # The byte offset of the value's length within a version's metadata (META).
# The byte offsets of these fields, counted back from the end of a version's metadata (META).
_STAMP_MS_BACK, _EXPIRES_BACK, _FLAGS_BACK, _TYPE_BACK = 46, 24, 12, 11
_NEVER = bytes(8)
_DIGEST_SEED = 0x64696765  # The hash seed: "dige" in ASCII.


try:
    from kvnode.core.versions import _fast_record
except ImportError:  # The C extension was not built.
    _fast_record = None  # type: ignore[assignment]
HAS_EXTENSION = _fast_record is not None
"""Whether the C extension is loaded."""


EncodedChange = tuple[Encoded, int, int, Timestamp, int, int, bool]
"""The result of a write that the C extension has applied directly to an encoded record.

The fields are, in order:
- the new record;
- the actor, counter and timestamp of the new record's only version;
- the hashes of the old record (0 if there was none) and the new record, for the hash trees;
- True if neither record is a tombstone, has an expiry or can need cleanup.
"""


def compiled(name: str) -> Any:
    """Return the C extension's function with this name.

    If the extension is not built, return a stub that always returns None. Callers then fall back to
    their Python implementation.
    """
    return getattr(_fast_record, name, lambda *_: None)


_is_valid = compiled("is_valid")
_visible_value = compiled("visible_value")
_verified_digest = compiled("digest")


class DamagedRecord(Exception):
    """The stored bytes are corrupt. This must never be treated as a missing key."""


def make_version(
    key: StorageKey,
    *,
    dot: Dot,
    timestamp: Timestamp,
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
    meta = CHECKSUMMED.pack(
        *dot, timestamp, write_id, expires_ms, len(value), flags, type_tag, len(extension)
    )
    checksum = _hash(key, meta, extension, value)
    return Version(
        dot, timestamp, write_id, expires_ms, is_tombstone, is_explicit, type_tag, compression,
        extension, checksum, value,
    )  # fmt: skip


def encode(key: StorageKey, record: Record) -> Encoded:
    """Encode a record for storage or for another node. The checksums include `key`."""
    assert fits(record)
    versions, context = record.versions, record.context
    head = HEAD.pack(FORMAT, len(versions), len(context.vector), len(context.dots))
    metadata = b"".join([head, encode_pairs(context), *map(_encode_meta, versions)])
    votes = _encode_votes(record)
    tail = VOTE_HEAD.pack(_hash(key, metadata, votes), len(record.votes))
    payload = [version.extension + version.value for version in versions]
    return Encoded(b"".join((metadata, tail, votes, *payload)))


def decode(key: StorageKey, data: bytes, *, is_verified: bool = False) -> Record:
    """Decode a record. Pass `is_verified` to skip checksums that were just verified.

    Raises:
        DamagedRecord: A checksum, a length or the format is wrong.
    """
    try:
        is_verified = is_verified or _is_valid(key, data, CONTEXT_ENTRIES_MAX)
        return _decode(key, data, is_verified=is_verified)
    except (struct.error, IndexError) as exc:
        raise DamagedRecord(f"record of {len(data)} bytes is cut short") from exc


def verify(key: StorageKey, data: bytes) -> None:
    """Verify all checksums without decoding the record.

    Raises:
        DamagedRecord: A checksum, a length or the format is wrong.
    """
    if _is_valid(key, data, CONTEXT_ENTRIES_MAX):
        return  # The common case: the C extension has verified the record.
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
    """Verify a single-version record and extract its value, in a tenth of the time of `decode`.

    Returns None if the record is corrupt, holds a typed value such as a counter, has siblings, or
    has a context that is not a pure version vector.
    """
    found = _visible_value(key, data, CONTEXT_ENTRIES_MAX)
    return visible_value_py(key, data) if found is None else _new(VisibleValue, found)


def visible_value_py(key: StorageKey, data: bytes) -> VisibleValue | None:
    """The Python implementation of `visible_value`."""
    if data[:2] != _SINGLE_VERSION or data[4:6] != _NO_DOTS:
        return None
    try:
        verify(key, data)
    except DamagedRecord:
        return None
    end = HEAD.size + 16 * (data[2] | data[3] << 8)
    _, _, timestamp, _, expires_ms, _, flags, tag, extra, _, _, votes = LAST.unpack_from(data, end)
    if tag:
        return None
    start = end + LAST.size + VOTE.size * votes + extra
    is_tombstone = flags & TOMBSTONE != 0
    vector = data[HEAD.size : end]
    return VisibleValue(data[start:], timestamp, expires_ms, is_tombstone, vector, digest_of(data))


def digest_of(data: bytes) -> int:
    """Return a hash of a verified record's state, excluding its votes."""
    digest: int = _digest(metadata_of(data), _DIGEST_SEED) & MASK
    return digest


def verified_digest(key: StorageKey, data: bytes) -> int | None:
    """Verify a record's checksums with the C extension, and return the same hash as `digest_of`.

    None means that the record was not verified, and the caller must use `verify`.
    """
    found: int | None = _verified_digest(key, data, CONTEXT_ENTRIES_MAX)
    return found


def vector_of(data: bytes) -> bytes:
    """Return the encoded version vector of a verified record.

    The record's context must be a pure version vector, without individually listed writes.
    """
    return data[HEAD.size : HEAD.size + 16 * (data[2] | data[3] << 8)]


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
    end = metadata_end(data)
    due = 0
    for at in range(end, end - data[1] * META.size, -META.size):
        if not data[at - _FLAGS_BACK] & TOMBSTONE:
            expiry = data[at - _EXPIRES_BACK : at - _EXPIRES_BACK + 8]
            if expiry == _NEVER:
                return None
            due = max(due, int.from_bytes(expiry, "little"))
        stamp_ms = data[at - _STAMP_MS_BACK : at - _STAMP_MS_BACK + 6]
        due = max(due, int.from_bytes(stamp_ms, "little"))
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
    end = metadata_end(data)
    if data[1] != 1 or data[end - _TYPE_BACK]:
        return UNDECIDED
    if data[end - _FLAGS_BACK] & TOMBSTONE:
        return DELETED
    expiry = data[end - _EXPIRES_BACK : end - _EXPIRES_BACK + 8]
    return FOREVER if expiry == _NEVER else int.from_bytes(expiry, "little")


def timestamp_of(data: bytes) -> int:
    """Return the timestamp of a record that has one version."""
    timestamp: int = META.unpack_from(data, metadata_end(data) - META.size)[2]
    return timestamp


def encode_pairs(context: Context) -> bytes:
    """Encode a causal context as 16-byte (actor, counter) pairs.

    The version vector comes first, sorted by actor. The ids (dots) of individually listed writes
    follow.
    """
    assert len(context.vector) + len(context.dots) <= CONTEXT_ENTRIES_MAX
    flat = [number for entry in sorted(context.vector.items()) for number in entry]
    if context.dots:
        flat += [number for dot in sorted(context.dots) for number in dot]
    return pairs_of(len(flat) // 2).pack(*flat)


def decode_pairs(data: bytes, start: int, entries: int, dots: int) -> Context:
    """Return the context that `encode_pairs` wrote at `start`."""
    flat = iter(pairs_of(entries + dots).unpack_from(data, start))
    pairs = zip(flat, flat, strict=True)
    if not dots:
        return Context(dict(pairs), _NO_SINGLE_DOTS)
    listed = list(pairs)
    return Context(dict(listed[:entries]), frozenset(Dot(*pair) for pair in listed[entries:]))


def _decode(key: StorageKey, data: bytes, *, is_verified: bool) -> Record:
    head = _read_head(data) if is_verified else _check_head(key, data)
    (_, _, entries, dots), start, count, vote_count, votes_end = head
    if not is_verified:
        _check_payload(key, data, start, count, votes_end)
    versions = _decode_versions(data, start, count, votes_end)
    votes: tuple[Vote, ...] = ()
    if vote_count:
        votes = _decode_votes(data, votes_end - vote_count * VOTE.size, vote_count, versions)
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
        (actor, counter, stamp, write_id, expires, length, flags, tag, extra, checksum) = (
            META.unpack_from(data, offset)
        )
        end = payload + extra + length
        versions.append(
            Version(
                Dot(actor, counter), stamp, write_id, expires, flags & TOMBSTONE != 0,
                flags & EXPLICIT != 0, tag, flags >> COMPRESSION_SHIFT,
                data[payload : payload + extra], checksum, data[payload + extra : end],
            )
        )  # fmt: skip
        payload = end
    return tuple(versions)


def _decode_votes(
    data: bytes, start: int, count: int, versions: tuple[Version, ...]
) -> tuple[Vote, ...]:
    pairs = VOTE.iter_unpack(data[start : start + count * VOTE.size])
    return tuple(sorted([Vote(owner, versions[index].dot) for owner, index in pairs]))


def _encode_meta(version: Version) -> bytes:
    flags = (
        version.is_tombstone * TOMBSTONE
        | version.is_explicit * EXPLICIT
        | version.compression << COMPRESSION_SHIFT
    )
    return META.pack(
        *version.dot, version.timestamp, version.write_id, version.expires_ms,
        len(version.value), flags, version.type_tag, len(version.extension), version.checksum,
    )  # fmt: skip


def _encode_votes(record: Record) -> bytes:
    if not record.votes:
        return b""
    index = {version.dot: at for at, version in enumerate(record.versions)}
    return b"".join(VOTE.pack(vote.owner, index[vote.dot]) for vote in record.votes)


def _hash(*parts: bytes | memoryview) -> int:
    low: int = _digest(b"".join(parts), SEED) & MASK
    return low
