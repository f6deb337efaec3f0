"""Scan cursors, which must not reveal where a scan stopped.

A scan passes the keys of all keyspaces, so it can stop at a key that its caller may not read. Two
things keep that key secret. `next_in_range` replaces it by a position that contains only its token,
so the length of a cursor does not depend on it. `CursorCipher` then encrypts the position.

    cursor   u8 format 2 | 16 random bytes | AES-SIV of (u16 length | position | zero padding)

The key is derived from the cluster key, so every node can decrypt the cursors of every other node,
also after a restart. The random bytes keep two cursors for one position from being equal.
"""

from __future__ import annotations

import os
import struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from kvnode.runtime.clients.columns import InvalidOperation

SEALED = b"\x02"
"""The first byte of a cursor."""
TOKEN_BYTES = 8
NO_CURSOR = "invalid scan cursor"

_NONCE_BYTES = 16
_CIPHER_KEY_BYTES = 64
_PADDING_BYTES = 32
_LENGTH = struct.Struct(">H")


class CursorCipher:
    """Encrypts and authenticates scan positions."""

    def __init__(self, cluster_key: bytes) -> None:
        derivation = HKDF(SHA256(), _CIPHER_KEY_BYTES, salt=None, info=b"kvnode cursors")
        self._cipher = AESSIV(derivation.derive(cluster_key))

    def seal(self, position: bytes, *, purpose: bytes, min_bytes: int) -> bytes:
        """Return the cursor for a position.

        Args:
            position: Where the listing continues.
            purpose: The kind of listing. The cursor is valid for no other kind.
            min_bytes: All positions up to this length give cursors of the same length.
        """
        size = _LENGTH.size + max(len(position), min_bytes)
        size += -size % _PADDING_BYTES
        padded = (_LENGTH.pack(len(position)) + position).ljust(size, b"\0")
        nonce = os.urandom(_NONCE_BYTES)
        encrypted: bytes = self._cipher.encrypt(padded, [purpose, nonce])
        return SEALED + nonce + encrypted

    def open(self, cursor: bytes, *, purpose: bytes) -> bytes:
        """Return the position in a cursor.

        Raises:
            InvalidOperation: This cluster did not issue the cursor for this purpose.
        """
        start = len(SEALED) + _NONCE_BYTES
        if not cursor.startswith(SEALED) or len(cursor) < start + _PADDING_BYTES:
            raise InvalidOperation(NO_CURSOR)
        nonce = cursor[len(SEALED) : start]
        try:
            padded: bytes = self._cipher.decrypt(cursor[start:], [purpose, nonce])
        except InvalidTag:
            raise InvalidOperation(NO_CURSOR) from None
        (length,) = _LENGTH.unpack_from(padded)
        return padded[_LENGTH.size : _LENGTH.size + length]
