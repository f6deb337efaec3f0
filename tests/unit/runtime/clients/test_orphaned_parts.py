"""Unreferenced parts are deleted after their grace period, and referenced ones never are."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvnode.core.jobs.replaced_parts import UPLOAD_MS
from kvnode.core.keys import encode_key
from kvnode.core.ring.topology import Keyspace
from kvnode.core.tasks.failures import JobFailed, JobName
from kvnode.runtime import uploads
from kvnode.runtime.clients.local_client import LocalClient, LocalRequestFailed
from kvnode.runtime.clients.orphaned_parts import OrphanCollector
from kvnode.storage.port import Position
from kvproto.formats import parts
from kvproto.formats.parts import Card, Manifest, card_of
from tests.unit.core.builders import cart, generations_of_carts, topology
from tests.unit.runtime.builders import Site, node

OWNERS = 3


class Memory:
    """A keyspace held in a dict, with a simulated scrub."""

    def __init__(self, runner: asyncio.Runner) -> None:
        self._run = runner.run
        self.values: dict[bytes, tuple[bytes, ...]] = {}
        self.expiring: set[bytes] = set()
        self.now_ms = 1_000_000
        self.is_mine = True
        self.silent = False
        """Whether one of the replicas does not respond."""
        self.is_paused = self.is_cache = False
        self.leftovers = OrphanCollector(
            self,
            owners=lambda *_: OWNERS,
            is_mine=lambda _: self.is_mine,
            now_ms=lambda: self.now_ms,
            is_paused=lambda: self.is_paused,
            is_space_scarce=lambda _: self.is_cache,
        )

    async def get(self, keyspace: str, key: bytes, *, r: int = 0) -> tuple[bytes, ...]:
        assert keyspace == "default"
        if r == OWNERS and self.silent:
            raise LocalRequestFailed("2 of 3 owners")
        return self.values.get(key, ())

    async def put(self, keyspace: str, key: bytes, value: bytes) -> None:
        self.values[key] = (value,)

    amend = put

    async def delete(self, keyspace: str, key: bytes) -> None:
        self.values.pop(key, None)

    async def expires(self, keyspace: str, key: bytes) -> bool:
        return key in self.expiring

    async def remove_expiry(self, keyspace: str, key: bytes) -> None:
        self.expiring.discard(key)

    def load(self, key: bytes, value: bytes, *, has_card: bool = True) -> Manifest:
        """Store a value in parts of three bytes."""
        made = uploads.manifest_of(len(value), parts.digest(value))
        manifest = Manifest(size=made.size, part_bytes=3, name=made.name)
        for index, name in enumerate(manifest.keys(key)):
            self.values[name] = (value[3 * index : 3 * index + 3],)
        if has_card:
            self.values[manifest.card(key)] = (Card(count=manifest.count, key=key).encoded(),)
        self.values[key] = (manifest.encoded(),)
        return manifest

    def scrub(self, after_ms: int = 0) -> None:
        """Advance the clock, and run one scrub pass."""
        self.now_ms += after_ms

        async def look() -> None:
            for key, values in list(self.values.items()):
                self.leftovers.note(encode_key("default", key), b"head" + b"".join(values))
            task = asyncio.create_task(self.leftovers.run())
            await self.leftovers._waiting.join()
            task.cancel()

        self._run(look())


def lost_since(store: Memory, name: bytes) -> int:
    card = card_of(store.values[name][0])
    assert card is not None
    return card.lost_ms


@pytest.fixture
def store() -> Iterator[Memory]:
    with asyncio.Runner() as runner:
        yield Memory(runner)


def replaced(store: Memory) -> None:
    store.values[b"k"] = (b"small",)


def deleted(store: Memory) -> None:
    del store.values[b"k"]


def loaded_anew(store: Memory) -> None:
    store.load(b"k", b"another value")


@pytest.mark.parametrize("lose", [replaced, deleted, loaded_anew])
def test_unreferenced_parts_are_deleted_after_the_grace_period(
    store: Memory, lose: Callable[[Memory], None]
) -> None:
    store.load(b"other", b"0123456")
    other = dict(store.values)
    store.load(b"k", b"0123456789")
    lose(store)
    left = {key: value for key, value in store.values.items() if key in other or key == b"k"}
    store.scrub()
    store.scrub(UPLOAD_MS - 1)
    assert len(store.values) >= len(other) + 5
    store.scrub(1)
    assert store.leftovers.removed == 4
    assert left.items() <= store.values.items()
    named = {b"k"} & store.values.keys()
    assert len(store.values) == len(other) + len(named) + (6 if lose is loaded_anew else 0)


def test_referenced_parts_are_never_deleted(store: Memory) -> None:
    store.load(b"k", b"0123456789")
    before = dict(store.values)
    for _ in range(3):
        store.scrub(UPLOAD_MS)
    assert store.values == before


def test_parts_of_a_sibling_count_as_referenced(store: Memory) -> None:
    store.load(b"k", b"0123456789")
    store.values[b"k"] = (b"rival", *store.values[b"k"])
    before = dict(store.values)
    store.scrub(UPLOAD_MS)
    store.scrub(UPLOAD_MS)
    assert store.values == before


def test_no_part_is_deleted_while_a_replica_does_not_respond(store: Memory) -> None:
    name = store.load(b"k", b"0123456789").card(b"k")
    deleted(store)
    store.silent = True
    store.scrub()
    assert lost_since(store, name) == 0
    store.silent = False
    store.scrub()
    store.silent = True
    store.scrub(UPLOAD_MS)
    assert store.leftovers.removed == 0


def test_restoring_a_value_resets_the_grace_period(store: Memory) -> None:
    manifest = store.load(b"k", b"0123456789")
    deleted(store)
    store.scrub()
    store.values[b"k"] = (manifest.encoded(),)
    store.scrub(UPLOAD_MS)
    assert lost_since(store, manifest.card(b"k")) == 0
    deleted(store)
    store.scrub(UPLOAD_MS)
    assert store.leftovers.removed == 0


def test_a_value_without_a_card_gets_one(store: Memory) -> None:
    """Stores of 0.1.0 have no cards."""
    manifest = store.load(b"k", b"0123456789", has_card=False)
    store.values[b"fake"] = (Manifest(size=9, part_bytes=3, name=bytes(32)).encoded(),)
    store.scrub()
    assert store.values[manifest.card(b"k")] == (Card(count=4, key=b"k").encoded(),)
    assert sum(parts.is_card_key(key) for key in store.values) == 1


def test_node_that_is_not_responsible_deletes_nothing(store: Memory) -> None:
    store.load(b"k", b"0123456789")
    deleted(store)
    store.is_mine = False
    before = dict(store.values)
    store.scrub()
    store.scrub(UPLOAD_MS)
    assert store.values == before


async def test_local_client_gets_puts_and_deletes() -> None:
    async with Site(topology(1, keyspaces=[Keyspace(name="default", n=1, r=1, w=1)])) as site:

        def sync(_: Position) -> None:
            asyncio.get_running_loop().call_soon(site.sync)

        site.pump._request_sync = sync
        inside = LocalClient(site.clients.executor)
        assert await inside.get("default", b"k", r=1) == ()
        await inside.put("default", b"k", b"v")
        assert await inside.get("default", b"k", r=1) == (b"v",)
        await inside.delete("default", b"k")
        assert await inside.get("default", b"k") == ()
        with pytest.raises(LocalRequestFailed, match="none"):
            await inside.put("none", b"k", b"v")
        site.clients.drain()
        with pytest.raises(LocalRequestFailed, match="stopping"):
            await inside.get("default", b"k")


def test_a_users_own_key_that_looks_like_a_part_is_no_card(store: Memory) -> None:
    store.leftovers.note(encode_key("default", b"kvnode.part"), b"")
    assert store.leftovers._waiting.empty()


def test_collector_knows_the_replicas_of_created_keyspaces_but_not_dropped_ones() -> None:
    made, dropped, _ = generations_of_carts()
    for known, count in ((made, 3), (dropped, 0)):
        executor: Any = None
        leftovers = OrphanCollector.of(node(known), executor)
        assert leftovers._owners("carts", b"k") == count
        assert leftovers._is_mine(cart(made)) is bool(count)


def test_no_part_is_removed_while_cleanup_is_paused(store):
    store.load(b"k", b"0123456789")
    deleted(store)
    before = dict(store.values)
    store.is_paused = True
    store.scrub()
    store.scrub(UPLOAD_MS)
    assert store.values == before


def test_an_exception_while_collecting_parts_is_a_failure_of_the_cleanup_job(store):
    manifest = store.load(b"k", b"0123456789")
    store.leftovers.note(encode_key("default", manifest.card(b"k")), b"head")
    store.values = None
    with pytest.raises(JobFailed) as failed:
        store._run(store.leftovers.run())
    assert failed.value.job is JobName.CLEANUP


@pytest.mark.parametrize("has_card", [True, False])
def test_a_touch_removes_the_expiry_that_an_older_version_gave_to_parts(store, has_card) -> None:
    manifest = store.load(b"k", b"0123456789", has_card=has_card)
    store.expiring = set(store.values)
    store.is_mine = False  # the scrub of this node leaves the value to another one
    store.leftovers.note_touch(encode_key("default", b"k"), manifest.encoded())
    store.scrub()
    assert store.expiring == {b"k"}
