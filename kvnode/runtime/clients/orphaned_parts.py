"""Removes the parts of abandoned uploads, and any others that no manifest refers to.

The parts of a large value are stored with a *card* (kvproto.formats.parts), a small record that
names the value's key. Those of a replaced value normally go much sooner
(kvnode.core.jobs.replaced_parts). Every scrub pass visits each card:

    the key's manifest refers to the parts   -> nothing happens
    it does not                              -> the card records since when
    it has not for long enough               -> the parts are deleted, then the card

Stores of 0.2.0 and earlier have parts with the keyspace's TTL. That expiry is removed in the
background when the manifest is touched or the scrub reads it, so that the manifest cannot outlive
its parts.

Invariants:
- Parts are deleted only if all replicas of the value's key answered and none referred to them, at
  two times `UPLOAD_MS` apart and at every pass in between.
- One node is responsible for a card, as long as that node is reachable.
- A manifest without a card, as in stores of 0.1.0, is given one.

Parts without a card are never removed if their value was replaced before a pass saw its manifest.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from kvnode.core.jobs.replaced_parts import UPLOAD_MS
from kvnode.core.keys import (
    StorageKey,
    decode_key,
    encode_key,
    keyspace_of,
    partition_of_key,
)
from kvnode.core.messages.events import NodeNumber
from kvnode.core.node import Node
from kvnode.core.ring.topology import Evict
from kvnode.core.tasks.failures import JobFailed, JobName
from kvnode.runtime.clients.executor import Executor
from kvnode.runtime.clients.local_client import LocalClient, LocalRequestFailed
from kvnode.runtime.clock import wall_ms
from kvproto.formats.parts import (
    CARD_KEY_END,
    MANIFEST_BYTES,
    MANIFEST_MARK,
    BadManifest,
    Card,
    Manifest,
    card_of,
    is_card_key,
    split,
)

log = logging.getLogger(__name__)

BRIEF_KEEP_MS = 3_600_000
"""Replaces `UPLOAD_MS` in a cache and on a node in memory, where space is scarce: one hour."""
_WAITING_MAX = 1_024
"""The most large values that can be queued for an orphan check. Others wait for the next scrub
pass.
"""
_PAUSE_S = 0.01
_CARD_END = encode_key("", CARD_KEY_END)[-len(CARD_KEY_END) - 2 :]
"""The suffix of the storage key of a card, the record that links parts to their large value."""


class PartStore(Protocol):
    """The key-value operations needed to manage the parts of large values. See `LocalClient`."""

    async def get(
        self, keyspace: str, key: bytes, *, r: int = 0, level: str = ""
    ) -> tuple[bytes, ...]:
        """Return the values of a key."""

    async def put(self, keyspace: str, key: bytes, value: bytes) -> None:
        """Set a key."""

    async def amend(self, keyspace: str, key: bytes, value: bytes) -> None:
        """Change a key's value, but not the time at which it was written."""

    async def delete(self, keyspace: str, key: bytes) -> None:
        """Delete a key."""

    async def expires(self, keyspace: str, key: bytes) -> bool:
        """Return whether a key has a value with an expiry."""

    async def remove_expiry(self, keyspace: str, key: bytes) -> None:
        """Make a key's value permanent."""


class _Seen(NamedTuple):
    """The key of a large value's manifest or card record, queued for an orphan check."""

    keyspace: str
    key: bytes


class OrphanCollector:
    """Deletes the parts of large values that no manifest has referred to for long.

    It checks each card (the record that links parts to their value's key) that the node's scrub
    finds.
    """

    def __init__(
        self,
        store: PartStore,
        *,
        owners: Callable[[str, bytes], int],
        is_mine: Callable[[StorageKey], bool],
        now_ms: Callable[[], int],
        is_paused: Callable[[], bool],
        is_space_scarce: Callable[[str], bool],
    ) -> None:
        """Create a collector with an empty queue.

        Args:
            store: The node's own client.
            owners: Returns the number of active replicas, given a keyspace and a key.
            is_mine: Returns whether this node is responsible for a storage key.
            now_ms: The wall clock.
            is_paused: Returns whether the cleanup job, which includes this work, is paused.
            is_space_scarce: Returns whether a keyspace keeps parts only for `BRIEF_KEEP_MS`.
        """
        self._is_space_scarce = is_space_scarce
        self._store = store
        self._owners = owners
        self._is_mine = is_mine
        self._now_ms = now_ms
        self._is_paused = is_paused
        self._waiting: asyncio.Queue[_Seen] = asyncio.Queue(_WAITING_MAX)
        self.removed = 0
        """The number of parts deleted since the node started."""

    def note(self, name: StorageKey, record: bytes) -> None:
        """Queue a record from the scrub for checking, if it is a large value's manifest or card.

        This is cheap for all other records.
        """
        # An encoded record ends with its value, so a manifest would be its last bytes.
        is_manifest = record.startswith(MANIFEST_MARK, -MANIFEST_BYTES)
        if (is_manifest or name.endswith(_CARD_END)) and self._accepts_work():
            keyspace, key, entry = decode_key(name)
            if not entry and (is_manifest or is_card_key(key)) and self._is_mine(name):
                # Keys in a collection are skipped, because their values are never split into parts.
                self._waiting.put_nowait(_Seen(keyspace, key))

    def note_touch(self, name: StorageKey, value: bytes) -> None:
        """Queue a large value's manifest for checking, when this node coordinates its TTL update
        (touch).
        """
        if value.startswith(MANIFEST_MARK) and self._accepts_work():
            keyspace, key, entry = decode_key(name)
            if not entry:
                self._waiting.put_nowait(_Seen(keyspace, key))

    def _accepts_work(self) -> bool:
        return not (self._waiting.full() or self._is_paused())

    @classmethod
    def of(cls, node: Node, executor: Executor) -> OrphanCollector:
        """Create a node's orphan collector."""
        return cls(
            LocalClient(executor),
            owners=lambda name, key: node.topology.active_replicas(name, key),  # noqa: PLW0108
            is_mine=lambda key: _is_responsible(node, key),
            now_ms=wall_ms,
            is_paused=lambda: node.jobs.is_paused(JobName.CLEANUP),
            is_space_scarce=lambda name: _is_space_scarce(node, name),
        )

    async def run(self) -> None:
        """Process the queue until cancelled.

        Raises:
            JobFailed: An unexpected error occurred.
        """
        while True:
            seen = await self._waiting.get()
            try:
                if is_card_key(seen.key):
                    await self._check_card(seen)
                else:
                    await adopt(self._store, seen.keyspace, seen.key)
            except LocalRequestFailed as exc:
                log.debug("leftovers_wait why=%s", exc)  # the next pass retries
            except Exception as exc:
                raise JobFailed(JobName.CLEANUP) from exc
            self._waiting.task_done()
            await asyncio.sleep(_PAUSE_S)

    async def _check_card(self, seen: _Seen) -> None:
        cards = [card_of(value) for value in await self._store.get(seen.keyspace, seen.key)]
        if len(cards) != 1 or cards[0] is None:
            return
        card, now_ms = cards[0], self._now_ms()
        keep_ms = BRIEF_KEEP_MS if self._is_space_scarce(seen.keyspace) else UPLOAD_MS
        if await self._is_referenced(seen, card):
            if card.lost_ms:
                await self._mark(seen, card, 0)
        elif not card.lost_ms:
            await self._mark(seen, card, now_ms)
        elif now_ms - card.lost_ms >= keep_ms:
            await self._remove(seen, card)

    async def _is_referenced(self, seen: _Seen, card: Card) -> bool:
        """Return whether any replica of the large value's key has a manifest that refers to these
        parts.
        """
        replicas = self._owners(seen.keyspace, card.key)
        values = await self._store.get(seen.keyspace, card.key, r=replicas)
        return any(one.card(card.key) == seen.key for one in _manifests(values))

    async def _mark(self, seen: _Seen, card: Card, lost_ms: int) -> None:
        marked = Card(count=card.count, key=card.key, lost_ms=lost_ms)
        await self._store.amend(seen.keyspace, seen.key, marked.encoded())

    async def _remove(self, seen: _Seen, card: Card) -> None:
        for part in card.parts(seen.key):
            await self._store.delete(seen.keyspace, part)
            self.removed += 1
        await self._store.delete(seen.keyspace, seen.key)
        log.info(
            "leftovers_removed parts=%d note=removed chunks of a large value that no key refers to",
            card.count,
        )


async def adopt(
    store: PartStore, keyspace: str, key: bytes, *, is_card_enough: bool = False
) -> None:
    """Bring a large value that was stored by 0.2.0 or earlier into today's form.

    This writes the missing card (the record that links the parts to the value's key), and removes
    the TTL from the parts. With `is_card_enough`, parts that already have a card are left as they
    are.

    Raises:
        LocalRequestFailed: A read or a write failed.
    """
    seen = _Seen(keyspace, key)
    for manifest in _manifests(await store.get(keyspace, key)):
        name = manifest.card(key)
        first = next(manifest.keys(key), None)
        if await store.get(keyspace, name):
            if not is_card_enough:
                await _keep_parts(store, seen, manifest, last=name)
        elif first is not None and await store.get(keyspace, first):
            await _keep_parts(store, seen, manifest, last=first)
            await store.put(keyspace, name, Card(count=manifest.count, key=key).encoded())


async def _keep_parts(store: PartStore, seen: _Seen, manifest: Manifest, *, last: bytes) -> None:
    """Remove the TTL from all parts of a large value, if the key `last` still has one.

    `last` is updated after all other keys, so that an interrupted attempt is repeated later.
    """
    if await store.expires(seen.keyspace, last):
        for part in manifest.keys(seen.key):
            if part != last:
                await store.remove_expiry(seen.keyspace, part)
        await store.remove_expiry(seen.keyspace, last)


def _owners(node: Node, key: StorageKey) -> Sequence[NodeNumber]:
    """Return the replicas of a key, or none if its keyspace has been dropped."""
    topology = node.topology
    keyspace = topology.stored(keyspace_of(key))
    partition = partition_of_key(key, topology.partition_bits)
    return topology.owner_numbers[partition][: keyspace.n if keyspace else 0]


def _is_space_scarce(node: Node, name: str) -> bool:
    keyspace = node.topology.keyspace(name)
    is_cache = keyspace is not None and keyspace.max_bytes > 0 and keyspace.evict is Evict.LRU
    return is_cache or node.limits.memory_store_bytes > 0


def _is_responsible(node: Node, key: StorageKey) -> bool:
    """Return whether this node is the first reachable replica of a key."""
    others = node.coordinator.reachable
    first = (owner for owner in _owners(node, key) if owner == node.number or owner in others)
    return next(first, None) == node.number


def _manifests(values: tuple[bytes, ...]) -> list[Manifest]:
    found = []
    for value in values:
        try:
            meaning = split(value)
        except BadManifest:
            continue
        if isinstance(meaning, Manifest):
            found.append(meaning)
    return found
