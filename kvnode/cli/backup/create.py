"""`kvnode backup`: saves keyspaces into a new or existing backup directory.

After the replicas have caught up, each partition is read from r replicas while the cluster
serves requests. A backup is therefore complete even with a node down, and contains every write that
was acknowledged before it started. With several regions, that takes a majority in each of them,
because a `local` write may exist in only one. Later writes may or may not be included.

A snapshot appears only when it is complete and durable. Older ones are removed only after that, or
if the disk is full, and the latest `--keep` always stay. A backup that fails removes its files, and
the next backup removes those of one that was killed.

A keyspace that is dropped during the backup is left out, unless the user asked for it by name.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

import kvclient
from kvclient._calls.raw_keyspace import RawKeyspace, SavedRecord
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.backup import catalog, users
from kvnode.cli.backup.conflict_log import encode_conflict
from kvnode.cli.backup.folder import BackupFolder, SavedKeyspace, Snapshot, segments_of
from kvnode.cli.backup.large_values import with_all_parts
from kvnode.cli.backup.segments import SEGMENT_LEAST, Segment, Segmenter, is_key
from kvnode.cli.backup.used_parts import ConflictReader
from kvnode.cli.cluster import target
from kvnode.cli.errors import FAILED, MAY_LACK_WRITES, CommandError, UsageError, describe_error
from kvnode.cli.progress import Progress, progress
from kvnode.cli.repair.losses import warn_of_losses
from kvnode.cli.repair.missed_writes import wait_for_replicas
from kvnode.storage.durable import is_disk_full

_ATTEMPTS = 3
"""The maximum number of attempts to back up a keyspace that is dropped and recreated while it is
read.
"""


@dataclass(slots=True)
class ByteCounts:
    """The number of bytes that a backup wrote and reused."""

    new_bytes: int = 0
    """The size of the data files (segments) that this backup had to write, because no earlier
    backup has them.
    """
    old_bytes: int = 0


def backup(arguments: Arguments) -> int:
    """Take a backup, or list or verify the existing ones."""
    folder = BackupFolder(arguments.folder)
    _check_usage(arguments)
    if arguments.list or arguments.verify:
        interrupts.set_outcome("not all backups were read; nothing was changed")
    if arguments.list:
        return catalog.show(folder, arguments.keyspace, as_json=arguments.json)
    if arguments.verify:
        with folder.being_read():
            return verify(folder)
    with folder.written():
        catalog.free_space(folder)
        snapshot = asyncio.run(_back_up(arguments, folder))
    return MAY_LACK_WRITES if snapshot.may_lack_writes else 0


def _check_usage(arguments: Arguments) -> None:
    if arguments.list and (arguments.verify or arguments.keep):
        raise UsageError("--list cannot be combined with --verify or --keep")
    if arguments.verify and arguments.keep:
        raise UsageError("--verify does not create a backup, so it cannot be combined with --keep")
    if arguments.json and not arguments.list:
        raise UsageError("--json needs --list")
    if arguments.all_clusters and not arguments.keep:
        raise UsageError("--all-clusters needs --keep N")


async def _back_up(arguments: Arguments, folder: BackupFolder) -> Snapshot:
    """Take a backup and apply --keep. If the disk is full, apply --keep first and try again."""
    async with kvclient.AsyncClient(
        target.reachable(arguments),
        timeout=arguments.timeout,
        session=False,
        # The default number of conflicts would cut the conflict log short.
        bounds=target.scan_bounds(arguments, conflicts=sys.maxsize),
        **target.region_options(arguments),
    ) as client:
        cluster_id, keep = client.topology.cluster_id, arguments.keep
        target.check_cluster(cluster_id, arguments)
        prune = partial(
            catalog.prune, folder, cluster_id.hex(), keep, all_clusters=arguments.all_clusters
        )
        while True:  # Each further attempt needs a snapshot to be removed.
            try:
                snapshot = await _take(arguments, folder, client)
                break
            except BaseException as error:
                catalog.free_space(folder)
                if not is_disk_full(error):
                    raise
                interrupts.set_outcome("no backup was saved; --keep may have removed older ones")
                if not (keep and prune()):
                    raise CommandError(
                        f"no backup was saved: {describe_error(error)[0]}; enlarge the disk, or "
                        "pass --keep with fewer backups than `--list` shows"
                    ) from error
    if keep:
        prune(taken=snapshot.name)
    return snapshot


async def _take(
    arguments: Arguments, folder: BackupFolder, client: kvclient.AsyncClient
) -> Snapshot:
    """Save a snapshot, report it, and return it."""
    began, written = time.monotonic(), ByteCounts()
    with progress("saved", noun="keys") as shown:
        writer = BackupWriter(folder, written, shown)
        snapshot, saved_users = await _read_cluster(arguments, folder, client, writer)
    folder.check_segments(snapshot)
    with interrupts.deferred():
        folder.save(snapshot, saved_users)
        pruning = "--keep may not have removed all older backups"
        rest = pruning if arguments.keep else "earlier backups are unchanged"
        interrupts.set_outcome(f"backup {snapshot.name} was saved; {rest}")
    took, keys = terminal.seconds(time.monotonic() - began), terminal.count(snapshot.keys, "key")
    new, old = terminal.size(written.new_bytes), terminal.size(written.old_bytes)
    print(f"saved {keys} as {snapshot.name} in {took}: {new} written, {old} reused", flush=True)
    return snapshot


async def _read_cluster(
    arguments: Arguments, folder: BackupFolder, client: kvclient.AsyncClient, writer: BackupWriter
) -> tuple[Snapshot, list[users.SavedUser] | None]:
    """Write the data files (segments) of a backup. Return the snapshot that lists them, and the
    users to save.
    """
    began, named = datetime.now(UTC), list(dict.fromkeys(arguments.keyspace))
    topology = client.topology
    if unknown := [name for name in named if name not in topology.keyspaces]:
        there = ", ".join(topology.keyspaces)
        raise CommandError(f"keyspace {unknown[0]!r} not found; available: {there}")
    names = named or list(topology.keyspaces)
    may_lack_writes = not await wait_for_replicas(topology, names, arguments.timeout)
    spaces = []
    for name in names:
        stored = client.keyspace(name).stored()
        settings = client.topology.keyspaces.get(name, topology.keyspaces[name])
        others = [topology.keyspaces[each] for each in topology.keyspaces if each != name]
        conflicts = partial(client.conflicts, name, state="settled")
        space = await save_keyspace(writer, settings, stored, others, conflicts)
        if space is not None:
            spaces.append(space)
            if client.topology.generations.get(name) != topology.generations.get(name):
                may_lack_writes = True
                print(
                    f"warning: keyspace {name!r} was flushed or recreated during the backup, "
                    "so the backup may lack its earlier contents",
                    file=sys.stderr,
                )
        elif named:
            raise CommandError(
                f"no backup was saved: keyspace {name!r} was dropped during the backup"
            )
        else:
            print(
                f"keyspace {name!r} was dropped during the backup, and is left out",
                file=sys.stderr,
            )
    may_lack_writes |= await asyncio.to_thread(warn_of_losses, topology, names)
    lost = await _settled_conflicts(client, spaces)
    snapshot = Snapshot(
        name=folder.new_name(began),
        cluster=topology.name,
        cluster_id=topology.cluster_id.hex(),
        ended=f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}",
        keyspaces=tuple(spaces),
        conflicts=tuple(writer.conflicts(lost)),
        may_lack_writes=may_lack_writes or writer.has_unstable_keys,
    )
    return snapshot, None if named else await users.read(client)


async def save_keyspace(
    writer: BackupWriter,
    settings: kvclient.KeyspaceSettings,
    stored: RawKeyspace,
    others: Sequence[kvclient.KeyspaceSettings] = (),
    conflicts: ConflictReader | None = None,
) -> SavedKeyspace | None:
    """Save a keyspace; return None if it was dropped before it had been read completely.

    A keyspace that is flushed or recreated meanwhile is read again. The cluster's other keyspaces,
    `others`, only determine the advice after a failure. The large values in `conflicts` keep their
    chunks.
    """
    attempts = 0
    while True:
        generation = await stored.generation()
        try:
            records = with_all_parts(stored, writer.on_unstable, conflicts)
            space = await writer.keyspace(settings, records)
            # After a drop or a flush, the nodes may have erased keys before the last page was read.
            if await stored.settings() is None or await stored.generation() != generation:
                raise kvclient.UnknownKeyspace("it was dropped or flushed while it was being read")
        except kvclient.PermissionDenied as error:
            advice = "a backup needs the right to read each whole keyspace (see --keyspace)"
            raise CommandError(f"no backup was saved: {error}; {advice}") from error
        except kvclient.KVError as error:
            if (current := await stored.settings()) is None:
                return None
            attempts += 1
            was_replaced = isinstance(error, kvclient.UnknownKeyspace | kvclient.InvalidRequest)
            if not was_replaced or attempts == _ATTEMPTS:
                cause, _ = describe_error(error)
                text = f"no backup was saved: reading keyspace {settings.name!r} failed: {cause}"
                if isinstance(error, kvclient.Unavailable):  # The same quorum would fail likewise.
                    others = [each for each in others if (each.n, each.r) != (current.n, current.r)]
                if others:
                    text += "; --keyspace NAME may still save the others"
                raise CommandError(text) from error
            settings = current
        else:
            return space


async def _settled_conflicts(
    client: kvclient.AsyncClient, spaces: Sequence[SavedKeyspace]
) -> list[kvclient.Conflict]:
    """Return the resolved conflicts of these keyspaces. Each is queried separately, because the
    user may not be allowed to read other keyspaces.
    """
    names = sorted(space.name for space in spaces)
    logs = await asyncio.gather(*(client.conflicts(name, state="settled") for name in names))
    return [conflict for log in logs for conflict in log]


class BackupWriter:
    """Writes keyspaces and the conflict log into a backup's data files (segments)."""

    def __init__(self, folder: BackupFolder, written: ByteCounts, shown: Progress) -> None:
        self._folder = folder
        self._written = written
        self._shown = shown
        """Whether a header or a member of a typed key has been saved."""
        self.has_unstable_keys = False

    def on_unstable(self, key: bytes) -> None:
        """Warn of a key that could not be read whole, and mark the backup as incomplete."""
        self.has_unstable_keys = True
        print(
            f"warning: {terminal.brief(key)} was being replaced each time that it was read, "
            "so the backup may lack it, or hold parts of its old and new contents",
            file=sys.stderr,
        )

    async def keyspace(
        self, settings: kvclient.KeyspaceSettings, every: AsyncIterator[SavedRecord]
    ) -> SavedKeyspace:
        """Save all keys of a keyspace. A thread writes each segment while the next one is read."""
        cutter, keys, shown = Segmenter(), 0, 0
        segments: list[str] = []
        writing: Future[str] | None = None
        # Leaving this block waits for the thread, so no file appears after the backup has ended.
        with ThreadPoolExecutor(1) as thread:
            async for key in every:
                keys += is_key(key)
                if (segment := cutter.add(key)) is not None:
                    if writing is not None:
                        segments.append(await asyncio.wrap_future(writing))
                    writing = thread.submit(self._add, segment)
                    self._shown.file_done(keys - shown)
                    shown = keys
        if writing is not None:
            segments.append(writing.result())
        if (segment := cutter.end()) is not None:
            segments.append(self._add(segment))
        self._shown.file_done(keys - shown)
        return SavedKeyspace(
            name=settings.name,
            n=settings.n,
            r=settings.r,
            w=settings.w,
            sloppy=settings.is_sloppy,
            resolve=settings.resolve,
            ttl_ms=settings.ttl_ms,
            durability=settings.durability,
            isolate_commands=settings.isolate_commands,
            feed_s=settings.feed_s,
            notify_keyspace_events=settings.notify_keyspace_events,
            max_bytes=settings.max_bytes,
            evict=settings.evict,
            consistency=settings.consistency,
            home=settings.home,
            keys=keys,
            segments=tuple(segments),
        )

    def conflicts(self, lost: Iterable[kvclient.Conflict]) -> Iterator[str]:
        """Save resolved conflicts as JSON Lines; yield the names of the segments."""
        lines: list[str] = []
        size = 0
        for line in map(encode_conflict, lost):
            lines.append(line)
            size += len(line)
            if size >= SEGMENT_LEAST:
                yield self._add(Segment("".join(lines).encode(), len(lines)))
                lines, size = [], 0
        if lines:
            yield self._add(Segment("".join(lines).encode(), len(lines)))

    def _add(self, segment: Segment) -> str:
        name, is_new = self._folder.add(segment.data)
        if is_new:
            self._written.new_bytes += len(segment.data)
        else:
            self._written.old_bytes += len(segment.data)
        return name


def verify(folder: BackupFolder) -> int:
    """Verify the checksums of all backups in a directory; return the exit status."""
    checked: set[str] = set()
    problems = 0
    names = folder.names()
    for name in names:
        try:
            snapshot = folder.load(name)
            folder.users(name)
        except CommandError as error:
            problems += 1
            print(f"{name}: {error}", file=sys.stderr)
            continue
        catalog.warn_if_incomplete(snapshot)
        problems += _count_bad(folder, snapshot, checked)
    if not names:
        raise CommandError(f"{folder.path} holds no backup")
    size = terminal.count(len(checked), "file")
    print(f"verified {terminal.count(len(names), 'backup')}, {size}: {problems:,} damaged")
    return FAILED if problems else 0


def _count_bad(folder: BackupFolder, snapshot: Snapshot, checked: set[str]) -> int:
    bad = 0
    for name in segments_of(snapshot):
        if name in checked:
            continue
        checked.add(name)
        try:
            folder.read(name)
        except CommandError as error:
            bad += 1
            print(f"{snapshot.name}: {error}", file=sys.stderr)
    return bad
