"""Computes a key's token, its position on the ring. Nodes and clients in every language must agree
on it.

A token depends only on the keyspace's name and the key's partition part. The test vectors in
token_vectors.json must never change, because tokens determine where existing data is stored.

The hash is MurmurHash3_x64_128 (Appleby) with the seed `SEED`, over

    length of the keyspace's name in UTF-8 (2 bytes, big-endian) | the name | the partition part

MurmurHash3 yields two 64-bit words h1 and h2, written little-endian with h1 first. The token is the
first 8 of these 16 bytes read as a big-endian number, which is h1 with its bytes reversed. The
partition is the token's top bits, as in Dynamo (SOSP 2007), section 6.2, strategy 3.
"""

from __future__ import annotations

from functools import lru_cache
from struct import Struct
from typing import Final

import mmh3

SEED: Final = 0x6B76_6E64
"""The hash seed ("kvnd" in ASCII), which makes tokens differ from unseeded MurmurHash3. Never
change it.
"""
TOKEN_BITS: Final = 64

_first_word = Struct(">Q").unpack_from
_digest = mmh3.mmh3_x64_128_digest


@lru_cache(maxsize=1024)
def _prefix(keyspace: str) -> bytes:
    name = keyspace.encode()
    return len(name).to_bytes(2, "big") + name


def token(keyspace: str, partition_part: bytes) -> int:
    """Return the token of a key, 0 to 2**64 - 1.

    This takes about 0.4 us for a short key, and runs once per operation.

    Raises:
        OverflowError: The keyspace's name is longer than 65,535 bytes.
    """
    word: int = _first_word(_digest(_prefix(keyspace) + partition_part, SEED))[0]
    return word


def token_bytes(keyspace: str, partition_part: bytes) -> bytes:
    """Return a key's token as eight big-endian bytes, the prefix of its storage key."""
    digest: bytes = _digest(_prefix(keyspace) + partition_part, SEED)
    return digest[:8]


def partition_of(token: int, partition_bits: int) -> int:
    """Return the partition of a token: its top `partition_bits` (0 to 64) bits."""
    return token >> (TOKEN_BITS - partition_bits)
