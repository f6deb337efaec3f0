"""Encodes a session as a token: the contexts of its keys, and its watermarks.

    header
    for each key:        lengths, keyspace, key, context, extra pairs
    for each watermark:  partition, length, pairs

The bytes are compressed and then encoded in URL-safe Base64. In format 2, each key is preceded by
the length and name of its collection. A token without collections uses the shorter format 1.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Iterator, Sequence
from struct import Struct
from typing import NamedTuple

from kvclient._base.key_names import Entry, Name
from kvclient._base.url_text import from_url_text

_PLAIN, _WITH_COLLECTIONS = 1, 2
_HEAD = Struct("<B16sBII")  # format, cluster id, log2 of partitions, key count, watermark count
_LENGTHS = Struct("<HHII")  # lengths of keyspace, key, context, extra pairs
_MARK = Struct("<II")  # a watermark's partition and its length in bytes
_COLLECTION = Struct("<H")  # the length of a collection's name

HEAD_BYTES, MARK_BYTES = _HEAD.size, _MARK.size


class SeenVersions(NamedTuple):
    """The versions of one key that a session has seen."""

    keyspace: str
    key: Name
    context: bytes
    extra: bytes


class TokenContents(NamedTuple):
    """The decoded contents of a session token."""

    cluster_id: bytes
    partition_bits: int
    keys: Sequence[SeenVersions]
    marks: Sequence[tuple[int, bytes]]


def encoded(contents: TokenContents) -> str:
    """Encode a session token."""
    cluster_id, bits, keys, marks = contents
    is_plain = not any(isinstance(seen.key, Entry) for seen in keys)
    form = _PLAIN if is_plain else _WITH_COLLECTIONS
    parts = [_HEAD.pack(form, cluster_id.ljust(16, b"\0"), bits, len(keys), len(marks))]
    for seen in keys:
        name = _packed(seen.key)[_COLLECTION.size if is_plain else 0 :]
        fields = (seen.keyspace.encode(), name, seen.context, seen.extra)
        parts += (_LENGTHS.pack(*map(len, fields)), *fields)
    for partition, pairs in marks:
        parts += (_MARK.pack(partition, len(pairs)), pairs)
    return base64.urlsafe_b64encode(zlib.compress(b"".join(parts), 6)).decode()


def decoded(exported: str, most: int) -> TokenContents:
    """Decode a session token whose uncompressed size is at most `most` bytes.

    Raises:
        ValueError, struct.error, zlib.error: The token is malformed or too large.
    """
    data = _inflated(exported, most)
    form, cluster, bits, keys, marks = _HEAD.unpack_from(data)
    if form not in (_PLAIN, _WITH_COLLECTIONS) or bits > 32:
        raise ValueError(form, bits)
    fields = _Fields(data, _HEAD.size)
    contents = TokenContents(
        b"" if cluster == bytes(16) else cluster,
        bits,
        [_seen(fields.take(_LENGTHS), is_plain=form == _PLAIN) for _ in range(keys)],
        [fields.take_mark() for _ in range(marks)],
    )
    fields.end()
    return contents


def size_of(seen: SeenVersions) -> int:
    """Return an upper bound on the uncompressed size of one key's entry."""
    fields = seen.keyspace.encode(), _packed(seen.key), seen.context, seen.extra
    return _LENGTHS.size + sum(map(len, fields))


def _seen(fields: Iterator[bytes], *, is_plain: bool) -> SeenVersions:
    keyspace, name, context, extra = fields
    return SeenVersions(keyspace.decode(), name if is_plain else _unpacked(name), context, extra)


def _packed(key: Name) -> bytes:
    collection, rest = key if isinstance(key, Entry) else (b"", key)
    return _COLLECTION.pack(len(collection)) + collection + rest


def _unpacked(name: bytes) -> Name:
    (length,) = _COLLECTION.unpack_from(name)
    end = _COLLECTION.size + length
    return Entry(name[_COLLECTION.size : end], name[end:]) if length else name[end:]


class _Fields:
    """A cursor over a token's bytes. Raises ValueError if they are truncated."""

    def __init__(self, data: bytes, start: int) -> None:
        self._data = data
        self._at = start

    def take(self, lengths: Struct) -> Iterator[bytes]:
        sizes = lengths.unpack_from(self._data, self._at)
        self._at += lengths.size
        return iter([self._bytes(size) for size in sizes])

    def take_mark(self) -> tuple[int, bytes]:
        partition, size = _MARK.unpack_from(self._data, self._at)
        self._at += _MARK.size
        return partition, self._bytes(size)

    def end(self) -> None:
        if self._at != len(self._data):
            raise ValueError("trailing bytes")

    def _bytes(self, size: int) -> bytes:
        start, self._at = self._at, self._at + size
        if self._at > len(self._data):
            raise ValueError("truncated")
        return self._data[start : self._at]


def _inflated(exported: str, most: int) -> bytes:
    inflate = zlib.decompressobj()
    data = inflate.decompress(from_url_text(exported), most)
    if not inflate.eof:
        raise ValueError("truncated, or above the size limit for session tokens")
    return data
