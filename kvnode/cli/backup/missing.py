"""`kvnode restore --missing`: brings back the keys of a backup that a running cluster lacks.

The nodes decide which keys are missing (kvnode.runtime.clients.missing_keys). This module selects
the records, and sends them in an order that is safe to interrupt at any point:

- A typed key's header is sent before its members, and again after them to complete the key.
- A large value's manifest is sent after its parts. Parts are also sent for a manifest that still
  exists, because they live on other nodes and can be lost without it.
- A table's declarations are sent before its records, which `missing_records` indexes.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import nullcontext
from dataclasses import dataclass, field

import kvclient
from kvclient._calls.lock_state import is_lock_value
from kvclient._calls.raw_keyspace import RawKeyspace, SavedRecord
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.backup import settings
from kvnode.cli.backup.batches import requests_of, send_all, within_limit
from kvnode.cli.backup.folder import BackupFolder, SavedKeyspace, Snapshot
from kvnode.cli.backup.large_values import manifest_of
from kvnode.cli.backup.losses import end_losses
from kvnode.cli.backup.missing_records import LiveTables, selected
from kvnode.cli.backup.segments import is_key, is_member, keys_of
from kvnode.cli.backup.tables import is_table_data, saved_tables
from kvnode.cli.cluster import config_file, target
from kvnode.cli.cluster.generations import GenerationGuard
from kvnode.cli.errors import FAILED, CommandError, describe_error
from kvnode.cli.progress import Lines, Progress, progress
from kvnode.cli.repair.losses import losses_of, statuses_of
from kvnode.cli.repair.missed_writes import wait_for_replicas
from kvnode.cli.tables.outcome import IndexOutcome
from kvnode.core.typed_keys import MEMBER_MARK, SCORE_BOUNDS
from kvnode.core.versions.saved import is_saved_header, packed, saved_contents
from kvproto import kv_pb2
from kvproto.formats.mergeable import is_mergeable
from kvproto.formats.parts import MANIFEST_MARK, Card, Manifest, is_part_key
from kvproto.formats.reserved import RESTORE_MARKER_KEY
from kvproto.text.formatting import printable


@dataclass
class MissingCounts:
    """What has become of the selected keys of a backup."""

    restored: int = 0
    kept: int = 0
    expired: int = 0
    locks: int = 0
    incomplete: int = 0
    """The large values that were not restored, because the backup lacks some of their parts."""
    has_loss: bool = False
    """Whether the cluster still reports a loss, which this backup cannot end."""
    has_begun: bool = False
    """Whether the cluster may have been changed."""
    indexes: IndexOutcome = field(default_factory=IndexOutcome)


def restore_missing(
    arguments: Arguments,
    folder: BackupFolder,
    snapshot: Snapshot,
    spaces: list[tuple[SavedKeyspace, str]],
) -> int:
    """Restore the missing keys of some keyspaces, each given with its name in the cluster."""
    counts, began = MissingCounts(), time.monotonic()

    def outcome(advice: str = "Run") -> str:
        if not counts.has_begun:
            return "nothing was changed"
        keys = terminal.count(counts.restored, "key")
        return f"the restore is incomplete after {keys}. {advice} the same command again to resume"

    interrupts.set_outcome(outcome)
    try:
        asyncio.run(_restore_keyspaces(arguments, folder, snapshot, spaces, counts))
    except (CommandError, kvclient.KVError, OSError) as error:
        cause, status = describe_error(error)
        state = outcome("Correct the cause, then run")
        raise CommandError(f"{cause}: {state}", status=status) from error
    interrupts.set_outcome(
        "the restore had finished before the interrupt, so no work was cut short"
    )
    keys = f"{terminal.count(counts.restored, 'missing key')} of {snapshot.name}"
    others = f"{counts.kept:,} left unchanged, {counts.expired:,} had expired"
    if counts.locks:
        others += f", {terminal.count(counts.locks, 'lock')} skipped"
    if arguments.dry_run:
        print(f"would restore {keys}: {others}", file=sys.stderr)
    else:
        print(f"restored {keys} in {terminal.seconds(time.monotonic() - began)}: {others}")
    counts.indexes.report()
    if counts.incomplete:
        values = terminal.count(counts.incomplete, "large value")
        raise CommandError(f"the backup lacks chunks of {values}: try an earlier --snapshot")
    return FAILED if counts.has_loss else 0


async def _restore_keyspaces(
    arguments: Arguments,
    folder: BackupFolder,
    snapshot: Snapshot,
    spaces: list[tuple[SavedKeyspace, str]],
    counts: MissingCounts,
) -> None:
    addresses, regions = target.reachable(arguments), target.region_options(arguments)
    async with (
        kvclient.AsyncClient(addresses, timeout=arguments.timeout, session=False, **regions) as db,
        GenerationGuard(db) as guard,
    ):
        target.check_cluster(db.topology.cluster_id, arguments)
        options = kv_pb2.MissingKeys(
            since_ms=await db.stored().now_ms(), backup=snapshot.name, dry_run=arguments.dry_run
        )
        if not await wait_for_replicas(
            db.topology, [name for _, name in spaces], arguments.timeout
        ):
            raise CommandError("the replicas have not caught up, so existing keys may seem missing")
        counts.has_begun = not arguments.dry_run
        statuses = await asyncio.to_thread(statuses_of, db.topology)
        total, prefix = sum(each.keys for each, _ in spaces), arguments.prefix or b""
        all_tables: list[LiveTables] = []
        with (
            nullcontext(Lines("checked", total, noun="keys"))  # A bar would capture the list.
            if arguments.dry_run
            else progress("checked", files=total, noun="keys")
        ) as shown:
            for space, name in spaces:
                if name not in db.topology.keyspaces and not arguments.dry_run:
                    await settings.restore(db, space, name, keep_existing=True)
                    await asyncio.to_thread(config_file.update, arguments)
                guard.add(name)
                store = db.keyspace(name).stored() if name in db.topology.keyspaces else None
                has_loss, tables = bool(losses_of(statuses, [name])), None
                if not arguments.dry_run:
                    tables = LiveTables(db.keyspace(name), prefix, counts.indexes, has_loss)
                    all_tables.append(tables)
                restorer = _KeyspaceRestorer(folder, space, name, store, options, counts, tables)
                await restorer.run(prefix, shown)
                if has_loss:
                    await restorer.restore_lost_members()
        ends_losses = not (arguments.dry_run or arguments.prefix or counts.incomplete)
        if ends_losses := ends_losses and not any(each.error for each in all_tables):
            names = [name for _, name in spaces]
            for store in (db.keyspace(name).stored() for name in names):
                if await store.get(RESTORE_MARKER_KEY):  # This has completed an earlier restore.
                    await store.delete(RESTORE_MARKER_KEY)
            counts.has_loss = not await end_losses(db.topology, statuses, names, snapshot)
        for each in all_tables:
            await each.finish(has_loss=each.has_loss and (counts.has_loss or not ends_losses))


@dataclass
class _KeyspaceRestorer:
    """Restores the missing keys of one keyspace."""

    folder: BackupFolder
    space: SavedKeyspace
    name: str
    store: RawKeyspace | None
    """None in a dry run for a keyspace that does not exist."""
    options: kv_pb2.MissingKeys
    counts: MissingCounts
    tables: LiveTables | None
    """None in a dry run."""
    _kept_typed: set[bytes] = field(default_factory=set)
    """The typed keys that were not restored whole, because they have members."""

    async def run(self, prefix: bytes, shown: Progress) -> None:
        """Restore the keys and collections whose names have a prefix."""
        large: dict[bytes, SavedRecord] = {}
        opened: dict[bytes, SavedRecord] = {}
        empty: dict[bytes, SavedRecord] = {}
        saved = selected(await saved_tables(self.folder, self.space), prefix)
        declarations = [each.incomplete for each in saved]
        self._count(declarations, await self._send(declarations))
        if self.tables is not None:
            await self.tables.begin(saved)
        async for records in self._segments():
            values, headers = self._select(records, prefix, large)
            if self.tables is None:
                self._count(values, await self._send(values))
            else:
                self._count(values, await self.tables.restore(values, self._send))
            # A header outlives the key's last member, so it is offered only once a member follows.
            empty |= {each.key: each for each in headers}
            headers = [
                empty.pop(x.collection)
                for x in records
                if x.collection in empty and self._is_item(x)
            ]
            missing = await self._send(headers)
            self.counts.kept += len(headers) - len(missing)
            self._kept_typed.update(each.key for each in {*headers}.difference(missing))
            if self.options.dry_run:
                self._count(missing, missing)
            else:
                opened |= {each.key: each for each in missing}
                await self._send(x for x in records if x.collection in opened and is_member(x))
                # The members of the last key may continue in the next segment.
                last = records[-1].collection or records[-1].key
                await self._complete([opened.pop(key) for key in [*opened] if key != last])
            shown.file_done(sum(map(is_key, records)))
        await self._complete([*opened.values()])
        await self._restore_large([*large.values()])

    async def restore_lost_members(self) -> None:
        """After `run`, offer the members of the typed keys that it has left alone."""
        repaired: set[bytes] = set()
        async for records in self._segments():
            members = (x for x in records if x.collection in self._kept_typed and is_member(x))
            repaired.update(each.collection for each in await self._send(members))
        self.counts.kept -= len(repaired)
        self.counts.restored += len(repaired)
        if self.options.dry_run:
            for key in sorted(repaired):
                print(self.name, printable(key), sep="\t")

    async def _segments(self) -> AsyncIterator[list[SavedRecord]]:
        for segment in self.space.segments:
            yield [*keys_of(await asyncio.to_thread(self.folder.read, segment))]

    def _select(
        self, records: list[SavedRecord], prefix: bytes, large: dict[bytes, SavedRecord]
    ) -> tuple[list[SavedRecord], list[SavedRecord]]:
        """Return the values and the headers to restore, and add the manifests to `large`."""
        values, headers = [], []
        for record in records:
            if not record.collection:
                large.pop(record.key, None)  # A backup can end with the tombstone of a manifest.
            if not ((record.collection or record.key).startswith(prefix) and is_key(record)):
                continue
            if is_table_data(record):
                continue
            if (live := self._live(record)) is None:
                self.counts.expired += 1
            elif is_saved_header(live.versions):
                headers.append(live)
            elif _is_lock(live):
                self.counts.locks += 1
            elif _manifests(live):
                large[live.key] = live
            else:
                values.append(live)
        return values, headers

    def _is_item(self, record: SavedRecord) -> bool:
        """Return whether a record shows that its typed key had a member."""
        is_bounds = record.key == MEMBER_MARK + SCORE_BOUNDS
        return is_member(record) and not is_bounds and self._live(record) is not None

    def _live(self, record: SavedRecord) -> SavedRecord | None:
        """Return a record with only the versions that a read would return, if there are any."""
        versions, header, _ = saved_contents(record.versions)
        now_ms = self.options.since_ms
        if header is not None and not versions:
            return record if header.type_at(now_ms) else None
        is_merged = self.space.resolve == "siblings" or any(
            is_mergeable(x.write_id) for x in versions
        )
        if not is_merged or is_part_key(record.key):
            versions = versions[-1:]
        live = [each for each in versions if each.is_live(now_ms)]
        return record._replace(versions=packed(live)) if live else None

    async def _complete(self, headers: list[SavedRecord]) -> None:
        self._count(headers, await self._send(headers, completes=True))

    async def _restore_large(self, records: list[SavedRecord]) -> None:
        absent = {*await self._send(records, dry_run=True)}
        owners: dict[bytes, SavedRecord] = {}
        for record in records:
            for manifest in await self._needed_manifests(record, is_absent=record in absent):
                owners |= dict.fromkeys(manifest.keys(record.key), record)
        repaired: set[SavedRecord] = set()
        unseen = dict(owners)
        if owners:
            async for segment in self._segments():
                wanted = (x for x in segment if not x.collection and x.key in owners)
                parts = [*filter(None, map(self._live, wanted))]
                repaired.update(owners[part.key] for part in await self._send(parts))
                for part in parts:
                    unseen.pop(part.key, None)
        incomplete = {*unseen.values()}
        for record in incomplete:
            print(f"the backup lacks chunks of {terminal.brief(record.key)}", file=sys.stderr)
        self.counts.incomplete += len(incomplete)
        restored = [*await self._send(absent - incomplete), *(repaired - absent - incomplete)]
        self._count([each for each in records if each not in incomplete], restored)

    async def _needed_manifests(self, record: SavedRecord, *, is_absent: bool) -> list[Manifest]:
        """Return the manifests whose parts the key needs, and protect those from cleanup."""
        manifests = _manifests(record)
        if self.store is None:
            return manifests
        if not is_absent:
            current = await self.store.own_record(record.key) or b""
            manifests = [each for each in manifests if each.encoded() in current]
        elif not self.options.dry_run:
            for each in manifests:
                card = Card(count=each.count, key=record.key)
                await self.store.put(each.card(record.key), card.encoded())
        return manifests

    async def _send(
        self, records: Iterable[SavedRecord], *, dry_run: bool = False, completes: bool = False
    ) -> list[SavedRecord]:
        """Offer records to the cluster, and return those that were missing."""
        if (store := self.store) is None:
            return [*records]
        options, missing = kv_pb2.MissingKeys(), list[SavedRecord]()
        options.CopyFrom(self.options)
        options.dry_run |= dry_run
        options.completes = completes

        async def send(batch: list[SavedRecord]) -> None:
            results = [await store.restore_missing(each, options) for each in within_limit(batch)]
            missing.extend(x for x, *found in zip(batch, *results, strict=True) if any(found))

        await send_all(requests_of(records, store.first_owner), send)
        return missing

    def _count(self, offered: list[SavedRecord], restored: list[SavedRecord]) -> None:
        self.counts.restored += len(restored)
        self.counts.kept += len(offered) - len(restored)
        if self.options.dry_run:
            for collection, key, _ in restored:
                names = (collection, key) if collection else (key,)
                print(self.name, *map(printable, names), sep="\t")


def _is_lock(record: SavedRecord) -> bool:
    """Return whether a record is a lock. Its holder has released it, or must learn of its loss."""
    newest = saved_contents(record.versions).versions[-1]
    return newest.expires_ms > 0 and is_lock_value(newest.value)


def _manifests(record: SavedRecord) -> list[Manifest]:
    if record.collection or MANIFEST_MARK not in record.versions:
        return []
    return [*filter(None, map(manifest_of, saved_contents(record.versions).versions))]
