"""The opaque causal contexts that clients hold. They are signed, so a forged context cannot
supersede a write.

    u8 format | u16 single dots | entries and single dots (16 bytes each) | 16 MAC

A context consists of version vector entries and *single dots*, the ids of individually listed
writes. The MAC is a BLAKE2b hash (RFC 7693) keyed with the cluster key. It covers the length of the
storage key, the storage key and the context, so a context is valid only for one key in one cluster.

A session's *watermark* is a version vector that summarises the keys that the session no longer
tracks. A watermark needs no MAC, because a forged one can only make a read stricter.

See docs/internals/read-path.md.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from functools import lru_cache
from hashlib import blake2b
from hmac import compare_digest

from kvnode.core.constants import CONTEXT_ENTRIES_MAX, WATERMARK_ENTRIES_MAX
from kvnode.core.keys import StorageKey
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context
from kvnode.core.versions.layout import PAIR
from kvnode.core.versions.record import decode_pairs, encode_pairs

FORMAT = 1
MAC_BYTES = 16
_HEAD = struct.Struct("<BH")
_HEAD_BYTES, _PAIR_BYTES = _HEAD.size, PAIR.size
_NO_DOTS = _HEAD.pack(FORMAT, 0)


class ForgedContext(Exception):
    """The bytes are not a context that this cluster issued for this key."""


class WrongSignature(ForgedContext):
    """The bytes have the form of a context, but belong to another key, generation or cluster."""


def sign_context(cluster_key: bytes, key: StorageKey, context: Context) -> bytes:
    """Encode and sign a context of `key`. This takes about 2 microseconds."""
    body = _HEAD.pack(FORMAT, len(context.dots)) + encode_pairs(context)
    return body + _mac(cluster_key, key, body)


def sign_vector(cluster_key: bytes, key: StorageKey, vector: bytes) -> bytes:
    """Sign a context that consists only of a version vector, given in its encoded form.

    The result equals that of `sign_context`.
    """
    body = _NO_DOTS + vector
    return body + _mac(cluster_key, key, body)


def open_context(cluster_key: bytes, key: StorageKey, data: bytes) -> Context:
    """Verify and decode a signed context. Empty bytes give the empty context.

    Raises:
        ForgedContext: The context is invalid. The message can be shown to the client.
    """
    if not data:
        return NOTHING_SEEN
    pairs, rest = divmod(len(data) - _HEAD_BYTES - MAC_BYTES, _PAIR_BYTES)
    if pairs < 0 or rest or data[0] != FORMAT or pairs < (dots := data[1] | data[2] << 8):
        raise ForgedContext("invalid context")
    if pairs > CONTEXT_ENTRIES_MAX:
        raise ForgedContext(
            f"the causal context must have at most {CONTEXT_ENTRIES_MAX} version vector entries, "
            f"got {pairs:,}"
        )
    body = data[:-MAC_BYTES]
    if not compare_digest(_mac(cluster_key, key, body), data[-MAC_BYTES:]):
        raise WrongSignature("context was not given out by this cluster for this key")
    return decode_pairs(data, _HEAD_BYTES, pairs - dots, dots)


def open_watermark(data: bytes) -> Mapping[int, int]:
    """Decode a session's watermark, a version vector that summarises the writes the session has
    seen.

    For each actor (writing node), the result gives the counter up to which a replica must have seen
    that actor's writes.

    Raises:
        ForgedContext: The data contains a partial pair, or too many pairs.
    """
    if len(data) % PAIR.size or len(data) > WATERMARK_ENTRIES_MAX * PAIR.size:
        raise ForgedContext(
            "the session's watermark (a version vector of the writes it has seen) must be at "
            f"most {WATERMARK_ENTRIES_MAX} pairs of 16 bytes, got {len(data):,} bytes"
        )
    return dict(PAIR.iter_unpack(data))


def widen_watermark(data: bytes, seen: Context) -> bytes:
    """Return a session's watermark (a version vector that replicas must have reached), extended to
    cover the context `seen`.

    If the result is too large, the oldest actors (writing nodes) are dropped, as in contexts. A
    write that `seen` lists individually is taken to include all of its actor's earlier writes, so
    the watermark may demand more than the session saw.
    """
    pairs = dict(open_watermark(data))
    for actor, counter in (*sorted(seen.vector.items()), *sorted(seen.dots)):
        pairs[actor] = max(counter, pairs.get(actor, 0))
    return b"".join(PAIR.pack(*pair) for pair in sorted(pairs.items())[-WATERMARK_ENTRIES_MAX:])


def _mac(cluster_key: bytes, key: StorageKey, body: bytes) -> bytes:
    # The length prefix keeps different (key, body) pairs from giving the same input.
    mac = _keyed(cluster_key).copy()
    mac.update(len(key).to_bytes(4, "little") + key + body)
    return mac.digest()


@lru_cache(maxsize=8)
def _keyed(cluster_key: bytes) -> blake2b:
    """Return a BLAKE2b hash object initialised with the cluster key.

    Caching this object saves a third of the cost of a MAC.
    """
    return blake2b(key=cluster_key, digest_size=MAC_BYTES)
