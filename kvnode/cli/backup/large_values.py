"""Ensures that a backup has all chunks of every large value, even one written during the backup.

A large value's chunks ("parts") are spread over the keyspace, and the manifest that refers to them
is written last. The backup's scan can pass the chunks' positions before they are written, or before
their TTL is renewed, and still find the new manifest. Such chunks are fetched after the scan. Nodes
keep them for a day, even if the value has been replaced since. Only a cache removes them at once,
and the backup then records the value as deleted.
"""

from __future__ import annotations

import hashlib
import itertools
import math
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from typing import Protocol

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli import terminal
from kvnode.cli.backup.replaced_keys import RecordSource, unmixed_records
from kvnode.cli.backup.typed_keys import without_deleted_members
from kvnode.core.constants import WRITE_ID_BYTES
from kvnode.core.versions.saved import SavedVersion, is_saved_header, packed, saved_versions
from kvproto.formats.parts import MANIFEST_MARK, BadManifest, Manifest, is_part_key, split


class Source(RecordSource, Protocol):
    """A keyspace whose records can be read exactly as the nodes store them."""

    async def get(self, key: bytes, /) -> bytes | None:
        """Return the value that is stored under a key."""


async def with_all_parts(
    source: Source, on_unstable: Callable[[bytes], None]
) -> AsyncIterator[SavedRecord]:
    """Yield the records of a keyspace, and then any chunks of large values that the scan missed."""
    manifests: list[tuple[bytes, SavedVersion, Manifest]] = []
    parts: dict[bytes, SavedVersion] = {}
    async with aclosing(without_deleted_members(unmixed_records(source, on_unstable))) as records:
        async for record in records:
            yield record
            if record.collection or is_saved_header(record.versions):
                continue
            if is_part_key(record.key):
                for version in saved_versions(record.versions):
                    parts[record.key] = version._replace(value=b"")
            elif MANIFEST_MARK in record.versions:
                manifests += (
                    (record.key, version, manifest)
                    for version in saved_versions(record.versions)
                    if (manifest := manifest_of(version)) is not None
                )
    for key, version, manifest in manifests:
        card = manifest.card(key)
        for part in itertools.chain(manifest.keys(key), [card]):
            seen = parts.get(part)
            if seen is not None and _end_ms(seen) >= _end_ms(version):
                continue
            if (value := await source.get(part)) is None:
                if part == card or _end_ms(version) <= time.time() * 1_000:
                    break
                if await source.get(key) != version.value:
                    yield _saved(key, version, version.timestamp + 1, None)
                else:
                    name = terminal.brief(key)
                    print(
                        f"chunks of the large value of {name} are missing in the cluster",
                        file=sys.stderr,
                    )
                break
            # Give the fetched chunk a timestamp above that of any outdated copy already in the
            # backup.
            timestamp = max(version.timestamp, seen.timestamp + 1 if seen else 0)
            yield _saved(part, version, timestamp, value)


def _saved(key: bytes, manifest: SavedVersion, timestamp: int, value: bytes | None) -> SavedRecord:
    """Return a record that completes a manifest. A value of None stands for a delete."""
    write_id = hashlib.blake2b(manifest.write_id + key, digest_size=WRITE_ID_BYTES).digest()
    version = SavedVersion(
        timestamp, write_id, expires_ms=0, is_deleted=value is None, value=value or b""
    )
    return SavedRecord(b"", key, packed([version]))


def manifest_of(version: SavedVersion) -> Manifest | None:
    """Return the manifest that a version holds, or None for any other value."""
    try:
        meaning = split(version.value)
    except BadManifest:
        return None
    return meaning if isinstance(meaning, Manifest) else None


def _end_ms(version: SavedVersion) -> float:
    """Return a version's expiry time in Unix ms: 0 for a tombstone, and infinity if it has no
    TTL.
    """
    return 0 if version.is_deleted else version.expires_ms or math.inf
