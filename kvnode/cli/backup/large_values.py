"""Ensures that a backup has all chunks of every large value, even one written during the backup.

A large value's chunks ("parts") are spread over the keyspace, and the manifest that refers to them
is written last. The backup's scan can pass the chunks' positions before they are written, or before
their TTL is renewed, and still find the new manifest. Such chunks are fetched after the scan.

Nodes may also remove the chunks of a value that is replaced during the backup. The key is then read
again, so its record is held back until its chunks are saved.

Chunks that no manifest refers to when the scan reaches them are left out. If their manifest appears
later, they are fetched like the others that the scan has missed.
"""

from __future__ import annotations

import hashlib
import itertools
import math
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing
from typing import Protocol

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli import terminal
from kvnode.cli.backup.replaced_keys import RecordSource, unmixed_records
from kvnode.cli.backup.typed_keys import without_deleted_members
from kvnode.cli.backup.used_parts import ConflictReader, KeyReader, PartUsage
from kvnode.core.constants import WRITE_ID_BYTES
from kvnode.core.versions.saved import SavedVersion, packed, saved_contents
from kvproto.formats.parts import (
    MANIFEST_MARK,
    BadManifest,
    Manifest,
    card_key_of,
    is_card_key,
    is_part_key,
    split,
)
from kvproto.formats.reserved import RESTORE_MARKER_KEY, is_lease_key

_ATTEMPTS = 5


class Source(RecordSource, KeyReader, Protocol):
    """A keyspace whose records can be read exactly as the nodes store them."""


async def with_all_parts(
    source: Source, on_unstable: Callable[[bytes], None], conflicts: ConflictReader | None = None
) -> AsyncIterator[SavedRecord]:
    """Yield the records of a keyspace. Each manifest comes after all chunks of its value.

    `on_unstable` receives each key that was being replaced during every attempt to read it. The
    chunks of the values in `conflicts` are saved too.
    """
    usage = PartUsage(source, conflicts)
    held: list[SavedRecord] = []
    parts: dict[bytes, SavedVersion] = {}
    async with aclosing(without_deleted_members(unmixed_records(source, on_unstable))) as records:
        async for record in records:
            if not record.collection and is_part_key(record.key):
                if record.key == RESTORE_MARKER_KEY or await usage.is_unused(record):
                    continue
                for version in saved_contents(record.versions).versions:
                    parts[record.key] = version._replace(value=b"")
            elif _manifests(record):
                held.append(record)
                continue
            yield record
    cards = {name for name, seen in parts.items() if is_card_key(name) and not seen.is_deleted}
    for record in held:
        async for each in _completed(source, record, parts, on_unstable):
            cards.update(manifest.card(each.key) for _, manifest in _manifests(each))
            yield each
    for name, seen in parts.items():
        # The card was removed during the scan, so nodes would never remove a restored chunk.
        if not (seen.is_deleted or is_lease_key(name) or card_key_of(name) in cards):
            yield _saved(name, seen, seen.timestamp + 1, None)


async def _completed(
    source: Source,
    record: SavedRecord,
    parts: dict[bytes, SavedVersion],
    on_unstable: Callable[[bytes], None],
) -> AsyncIterator[SavedRecord]:
    """Yield the chunks that the scan has missed, and then the record or its successor."""
    key = record.key
    for _ in range(_ATTEMPTS):
        incomplete = []
        for version, manifest in _manifests(record):
            card = manifest.card(key)
            for part in itertools.chain([card], manifest.keys(key)):
                seen = parts.get(part)
                if seen is not None and _end_ms(seen) >= _end_ms(version):
                    continue
                if (value := await source.get(part)) is not None:
                    # The timestamp must be above that of any outdated copy in the backup.
                    timestamp = max(version.timestamp, seen.timestamp + 1 if seen else 0)
                    yield _saved(part, version, timestamp, value)
                elif part != card:
                    incomplete += [version] if _end_ms(version) > time.time() * 1_000 else []
                    break
        if incomplete:
            current = await _current_versions(source, key, incomplete[0])
            if not {one.value for one in incomplete} <= {one.value for one in current}:
                if not current:
                    return
                record = record._replace(versions=packed(current))
                continue
            name = terminal.brief(key)
            print(
                f"chunks of the large value of {name} are missing in the cluster", file=sys.stderr
            )
        yield record
        return
    on_unstable(key)


async def _current_versions(
    source: Source, key: bytes, saved: SavedVersion
) -> Sequence[SavedVersion]:
    """Return the versions that a key has now. Without the right to scan, confirm a saved one."""
    if (record := await source.own_record(key)) is None:
        return [saved] if await source.get(key) == saved.value else []
    return saved_contents(record).versions if record else []


def _manifests(record: SavedRecord) -> list[tuple[SavedVersion, Manifest]]:
    if record.collection or MANIFEST_MARK not in record.versions or is_part_key(record.key):
        return []
    versions = saved_contents(record.versions).versions
    return [(each, manifest) for each in versions if (manifest := manifest_of(each))]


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
