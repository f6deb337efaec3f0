"""`kvnode restore`: writes a backup into empty keyspaces of a cluster of any size.

Every write keeps its timestamp, write id and expiry, and the conflict log keeps its times. Replica
placement and quorums are those of the target cluster. A backup of the restored data therefore
equals the original. Expired values are skipped, and so are the parts that no manifest refers to.

Nothing is written until every target keyspace is known to hold nothing but data of this snapshot.
Segments are restored in the rounds that `resume` defines, so that an interrupted restore can
continue. Success is reported only after every write was acknowledged.

The headers of typed keys are written after all other records. The cleanup job would take a header
whose members are still missing for that of an emptied key, and would remove its expiry.

The indexes of a table are incomplete from before its first record until `indexing` is done.
"""

from __future__ import annotations

import asyncio
import itertools
import shlex
import time
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Protocol

import kvclient
from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.backup import catalog, settings, users
from kvnode.cli.backup.batches import BATCH_BYTES, requests_of, send_all, within_limit
from kvnode.cli.backup.conflict_log import decode_conflict
from kvnode.cli.backup.folder import BackupFolder, SavedKeyspace, Snapshot
from kvnode.cli.backup.indexing import RestoredTables
from kvnode.cli.backup.losses import end_losses
from kvnode.cli.backup.missing import restore_missing
from kvnode.cli.backup.resume import ForeignData, ResumePoint, find_resume_point, rounds_of
from kvnode.cli.backup.segments import count_keys, is_key, keys_of
from kvnode.cli.backup.tables import is_table_data, saved_tables
from kvnode.cli.backup.used_parts import is_unused_part, used_cards
from kvnode.cli.backup.value_limit import check_value_limit
from kvnode.cli.cluster import config_file, target
from kvnode.cli.cluster.generations import GenerationGuard
from kvnode.cli.errors import CommandError, UsageError, describe_error
from kvnode.cli.progress import Lines, Progress, progress
from kvnode.cli.repair.losses import statuses_of
from kvnode.cli.tables.outcome import IndexOutcome
from kvnode.core.versions.saved import (
    is_saved_header,
)
from kvproto.formats.replica_answers import PENDING, UNREACHED
from kvproto.formats.reserved import RESTORE_MARKER_KEY


class Store(Protocol):
    """The keyspace that a restore writes to."""

    def first_owner(self, key: SavedRecord) -> int:
        """Return the number of the node that should coordinate the write of a key."""

    async def restore(self, several: Iterable[SavedRecord]) -> int:
        """Write records with their original timestamps; return how many had expired."""


def restore(arguments: Arguments) -> int:
    """Restore a backup into the cluster."""
    if not arguments.missing and (arguments.dry_run or arguments.prefix is not None):
        raise UsageError("--prefix and --dry-run need --missing")
    if arguments.missing and arguments.users:
        raise UsageError("--missing restores only keys, so it cannot be combined with --users")
    folder = BackupFolder(arguments.folder)
    began, restorer = time.monotonic(), Restorer(folder)
    with folder.being_read():
        snapshot = catalog.choose(
            folder, arguments.snapshot, arguments.keyspace, arguments.from_cluster
        )
        spaces = select_keyspaces(snapshot, arguments.keyspace, arguments.into)
        catalog.warn_if_incomplete(snapshot)
        if arguments.missing:
            return restore_missing(arguments, folder, snapshot, spaces)
        total = sum(space.keys for space, _ in spaces)
        interrupts.set_outcome(lambda: restorer.describe_progress(snapshot, total))
        try:
            with progress("restored", files=total, noun="keys") as shown:
                asyncio.run(_restore_snapshot(arguments, snapshot, spaces, restorer, shown))
            interrupts.set_outcome(
                "the restore had finished before the interrupt, so no work was cut short"
            )
        except (CommandError, kvclient.KVError, OSError) as error:
            raise restorer.failure(error, snapshot, total) from error
        finally:
            if restorer.has_changed_keyspaces:
                config_file.update(arguments)
    _print_summary(restorer, snapshot, total, began)
    restorer.indexes.report()
    return 0


def _print_summary(restorer: Restorer, snapshot: Snapshot, total: int, began: float) -> None:
    if total and restorer.was_complete:
        keys = terminal.count(total, "key")
        print(f"the restore of {snapshot.name} ({keys}) was already complete")
        return
    took, done = terminal.seconds(time.monotonic() - began), terminal.count(restorer.keys, "key")
    resumed = f", {restorer.skipped:,} were already restored" if restorer.skipped else ""
    print(
        f"restored {done} of {snapshot.name} in {took}: {restorer.expired:,} had expired{resumed}"
    )


def select_keyspaces(
    snapshot: Snapshot, names: list[str], into: str | None
) -> list[tuple[SavedKeyspace, str]]:
    """Return the keyspaces to restore, each with its name in the target cluster."""
    known = {space.name: space for space in snapshot.keyspaces}
    if unknown := [name for name in names if name not in known]:
        there = ", ".join(known)
        raise CommandError(f"{snapshot.name} has no keyspace {unknown[0]!r}; it has {there}")
    chosen = [known[name] for name in dict.fromkeys(names) or known]
    if into is not None and len(chosen) != 1:
        raise CommandError("--into needs exactly one keyspace: select it with --keyspace")
    return [(space, into or space.name) for space in chosen]


async def _restore_snapshot(
    arguments: Arguments,
    snapshot: Snapshot,
    spaces: list[tuple[SavedKeyspace, str]],
    restorer: Restorer,
    shown: Progress,
) -> None:
    folder, addresses = restorer.folder, target.reachable(arguments)
    wants_users = arguments.users or not (arguments.keyspace or arguments.into)
    saved_users = folder.users(snapshot.name) if wants_users else None
    async with (
        kvclient.AsyncClient(
            addresses, timeout=arguments.timeout, session=False, **target.region_options(arguments)
        ) as client,
        GenerationGuard(client) as guard,
    ):
        target.check_cluster(client.topology.cluster_id, arguments)
        for _, name in spaces:
            guard.add(name)  # A flush would also remove the keys that a resumed restore skips.
        now_ms = await client.stored().now_ms()
        cards = {name: await used_cards(folder, snapshot, space, now_ms) for space, name in spaces}
        done = [
            await _resume_point(client, folder, space, name, cards[name]) for space, name in spaces
        ]
        tables = {name: await saved_tables(folder, space) for space, name in spaces}
        restorer.was_complete = all(point.has_all_values for point in done) and not any(
            point.has_marker and point.tables for point in done
        )
        restorer.has_begun = True
        statuses = await asyncio.to_thread(statuses_of, client.topology)
        names = {space.name: name for space, name in spaces}
        try:
            for (space, name), point in zip(spaces, done, strict=True):
                existing = client.topology.keyspaces.get(name)
                keep = arguments.keep_settings and existing is not None
                restorer.has_changed_keyspaces |= await settings.restore(
                    client, space, name, keep_existing=arguments.keep_settings
                )
                guard.add(name)  # The keyspace may have been created just now.
                store = client.keyspace(name).stored()
                indexes = RestoredTables(client.keyspace(name), tables[name], restorer.indexes)
                is_unfinished = point.has_marker or not point.has_all_values
                async with settings.limit_lifted(client, name, keep=keep):
                    if not point.has_all_values:
                        await store.put(RESTORE_MARKER_KEY, b"unfinished")
                    if is_unfinished:
                        await indexes.declare(point.tables)
                    await restorer.keyspace(
                        space, store, shown, done=point.segments, cards=cards[name]
                    )
                    if is_unfinished:
                        await indexes.index(folder, space, Lines("indexed", 0, noun="records"))
                await indexes.check()
            for name, lost in restorer.conflicts(snapshot, names):
                await client.keyspace(name).stored().restore_conflicts(lost)
            for (_, name), point in zip(spaces, done, strict=True):
                if point.has_marker or not point.has_all_values:
                    await client.keyspace(name).stored().delete(RESTORE_MARKER_KEY)
        except kvclient.KVError:
            await asyncio.to_thread(
                check_value_limit, addresses, folder, snapshot, names, sent_bytes=restorer.largest
            )
            raise
        await end_losses(client.topology, statuses, [*names.values()], snapshot)
        if wants_users:
            # When restoring into the original cluster, do not recreate missing users by default:
            # they were removed on purpose.
            is_other_cluster = client.topology.cluster_id.hex() != snapshot.cluster_id
            await users.restore(client, saved_users, create=arguments.users or is_other_cluster)


async def _resume_point(
    client: kvclient.AsyncClient,
    folder: BackupFolder,
    space: SavedKeyspace,
    name: str,
    cards: Container[bytes] | None,
) -> ResumePoint:
    """Return how much of the backup the target keyspace already holds. Raises CommandError if it
    holds other data, or a part of the backup that no interrupted restore has left.
    """
    if name not in client.topology.keyspaces:
        return ResumePoint({}, has_all_values=False)
    try:
        present = client.keyspace(name).stored().saved()
        point = await find_resume_point(folder, space, present, cards)
    except ForeignData as found:
        key = terminal.brief(found.key)
        why = f"is not empty: the backup lacks its key {key}, or has another version of it. Restore"
        if found.is_tombstone:
            why = (
                f"still holds the tombstone of a deleted key ({key}) or of one of its members, and "
                "tombstones would hide restored values. Nodes remove them a minute or two after "
                "the delete if all replicas are up (see `kvnode why-not-reaped`). If you have "
                "deleted all keys, try again then. Otherwise restore"
            )
    else:
        if point.has_all_values or point.has_marker or not point.has_values:
            return point
        why = (
            "is not empty, and has no interrupted restore to resume: the keys that it lacks may "
            "have been deleted on purpose. Restore"
        )
    raise CommandError(
        f"nothing was restored: keyspace {name!r} {why} under another name with "
        f"--keyspace {shlex.quote(space.name)} --into NAME. To restore only the keys that "
        "are absent, pass --missing"
    )


class Restorer:
    """Writes a backup's records to the cluster in concurrent batches, and counts them."""

    def __init__(self, folder: BackupFolder) -> None:
        self.folder = folder
        self.keys = self.expired = 0
        self.skipped = 0
        """The number of keys that an earlier, interrupted run had already restored."""
        self.was_complete = False
        """Whether the cluster held all values of the backup before this run."""
        self.has_begun = False
        """Whether the cluster may have been changed."""
        self.has_changed_keyspaces = False
        self.indexes = IndexOutcome()
        self.largest = 0
        """The size in bytes of the largest encoded record or conflict that has been sent."""

    def describe_progress(self, snapshot: Snapshot, total: int, advice: str = "Run") -> str:
        """Describe how far an unfinished restore of `total` keys got, and how to resume it."""
        if not self.has_begun:
            return "nothing was restored"
        return (
            f"the restore of {snapshot.name} is incomplete, with "
            f"{self.keys + self.expired + self.skipped:,} of {total:,} keys done. "
            f"{advice} the same command again to resume"
        )

    def failure(self, error: Exception, snapshot: Snapshot, total: int) -> CommandError:
        """Return the error that says why the restore stopped and how far it got."""
        cause, status = describe_error(error)
        if isinstance(error, kvclient.Unavailable):
            cause = _summarise_failures(error) or cause
        if self.has_begun:
            cause += f": {self.describe_progress(snapshot, total, 'Correct the cause, then run')}"
        return CommandError(cause, status=status)

    async def keyspace(
        self,
        space: SavedKeyspace,
        store: Store,
        shown: Progress,
        *,
        done: Mapping[int, int],
        cards: Container[bytes] | None = None,
    ) -> None:
        """Write the keys of a keyspace.

        Args:
            space: The keyspace in the backup.
            store: The keyspace to write into.
            shown: The progress display.
            done: The segments to skip, by position, each with its number of keys. Their headers
                are written nevertheless, and are not in that number.
            cards: The cards of the large values whose parts are written, or None for all.
        """
        self.skipped += sum(done.values())
        shown.file_done(sum(done.values()))
        rounds, with_headers = rounds_of(len(space.segments)), set(done)

        def without_headers(records: Iterable[tuple[int, SavedRecord]]) -> Iterator[SavedRecord]:
            for position, key in records:
                if is_saved_header(key.versions):
                    with_headers.add(position)
                elif is_table_data(key):
                    self.keys += is_key(key)  # It stands for what is computed in its place.
                    shown.file_done(is_key(key))
                elif not is_unused_part(key, cards):
                    yield key

        for positions in rounds:
            records = await self._read(space, [at for at in positions if at not in done])
            await self._write(without_headers(records), store, shown)
        for positions in rounds:
            records = await self._read(space, [at for at in positions if at in with_headers])
            headers = (key for _, key in records if is_saved_header(key.versions))
            await self._write(headers, store, shown)

    async def _read(
        self, space: SavedKeyspace, positions: list[int]
    ) -> Iterator[tuple[int, SavedRecord]]:
        """Return the records of several segments in turn, each with its segment's position."""
        segments = await asyncio.gather(
            *(asyncio.to_thread(self.folder.read, space.segments[at]) for at in positions)
        )
        return (
            (position, key)
            for several in itertools.zip_longest(*map(keys_of, segments))
            for position, key in zip(positions, several, strict=True)
            if key is not None
        )

    async def _write(self, keys: Iterable[SavedRecord], store: Store, shown: Progress) -> None:
        async def send(several: list[SavedRecord]) -> None:
            self.largest = max(self.largest, *(len(key.versions) for key in several))
            # A key with large siblings is restored in several requests. It counts as expired only
            # if every request reports that.
            expired = min([await store.restore(request) for request in within_limit(several)])
            keys = count_keys(several)
            # Cap the count: for older backups, nodes also count expired chunks of large values,
            # which are not keys.
            expired = min(expired, keys)
            self.expired += expired
            self.keys += keys - expired
            shown.file_done(keys)

        await send_all(requests_of(keys, store.first_owner), send)

    def conflicts(
        self, snapshot: Snapshot, names: dict[str, str]
    ) -> Iterator[tuple[str, list[kvclient.Conflict]]]:
        """Yield the conflict log in request-sized batches, each with its target keyspace.

        Args:
            snapshot: The backup.
            names: Maps each keyspace in the backup to its name in the target cluster.
        """
        for segment in snapshot.conflicts:
            size, found = 0, dict[str, list[kvclient.Conflict]]()
            for line in self.folder.read(segment).splitlines():
                conflict = decode_conflict(line)
                if conflict.keyspace not in names:
                    continue
                self.largest = max(self.largest, len(line))
                found.setdefault(names[conflict.keyspace], []).append(conflict)
                if (size := size + len(line)) >= BATCH_BYTES:
                    yield from found.items()
                    size, found = 0, {}
            yield from found.items()


def _summarise_failures(error: kvclient.Unavailable) -> str:
    """Return each reason why a request failed once, with its nodes, or "" if none is known.

    The client labels every failed call "unreached", even if the node responded with a refusal.
    """
    nodes = defaultdict[str, list[str]](list)
    for reply in error.replies:
        if reply.answer == PENDING:
            nodes["no response in time"].append(reply.node)
        elif reply.answer.startswith(f"{UNREACHED}: "):
            nodes[reply.answer.removeprefix(f"{UNREACHED}: ")].append(reply.node)
        else:
            return ""
    reasons = "; ".join(f"{reason} ({', '.join(names)})" for reason, names in nodes.items())
    return reasons and f"a request failed on every node that was tried: {reasons}"
