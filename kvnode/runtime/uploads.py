"""Names new large values. This needs randomness, which the node's core must not import."""

from __future__ import annotations

import secrets

from kvproto.formats.parts import PART_BYTES, SUM_BYTES, Digest, Manifest


def manifest_of(size: int, digest: Digest, part_bytes: int = PART_BYTES) -> Manifest:
    """Return a new manifest, with a unique name, for a value that is about to be stored."""
    name = digest.digest()[:SUM_BYTES] + secrets.token_bytes(SUM_BYTES)
    return Manifest(size=size, part_bytes=part_bytes, name=name)
