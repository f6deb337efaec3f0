"""Saving keyspaces into a backup, and verifying backups."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import kvclient
from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli.backup.create import BackupWriter, ByteCounts, save_keyspace, verify
from kvnode.cli.backup.folder import BackupFolder, SavedKeyspace, Snapshot
from kvnode.cli.backup.segments import keys_of
from kvnode.cli.errors import CommandError
from kvnode.cli.progress import Lines
from kvnode.core.versions.saved import SavedVersion, packed, saved_versions
from kvnode.runtime import uploads
from kvproto.formats import parts

CARTS = kvclient.KeyspaceSettings(name="carts", n=3, r=2, w=2)


async def saved(count: int) -> AsyncIterator[SavedRecord]:
    for at in range(count):
        yield SavedRecord(b"", b"%d" % at, packed([SavedVersion(1, bytes(16), 0, False, b"v")]))


def taken(folder: BackupFolder) -> tuple[SavedKeyspace, ByteCounts]:
    written = ByteCounts()
    taking = BackupWriter(folder, written, Lines("saved", 0))
    return asyncio.run(taking.keyspace(CARTS, saved(5))), written


def test_a_second_backup_of_unchanged_data_reuses_all_segments(folder: BackupFolder) -> None:
    space, first = taken(folder)
    again, second = taken(folder)

    assert space == again
    assert (space.name, space.keys) == ("carts", 5)
    assert [key.key for key in keys_of(folder.read(*space.segments))] == [
        b"%d" % at for at in range(5)
    ]
    assert first.old_bytes == second.new_bytes == 0 < first.new_bytes == second.old_bytes


def test_verify_names_the_damaged_file(
    folder: BackupFolder, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    space, _ = taken(folder)
    folder.save(Snapshot(name="1", cluster="c", cluster_id="", ended="", keyspaces=(space,)))

    assert verify(folder) == 0
    (place,) = tmp_path.glob("backups/data/*/*")
    place.write_bytes(b"")

    assert verify(folder) == 1
    assert str(place) in capsys.readouterr().err


FLUSH = object()


class Source:
    """A keyspace whose scans yield these records, raise these errors, and reach these flushes."""

    def __init__(self, *scans, settings=CARTS, values=None):
        self.scans, self.current, self.values = list(scans), settings, values or {}
        self.flushes = 0

    async def saved_pages(self):
        for each in self.scans.pop(0):
            if isinstance(each, Exception):
                raise each
            if each is FLUSH:
                self.flushes += 1
                return
            yield [each]

    async def generation(self):
        return 1 + self.flushes

    async def settings(self):
        return self.current

    async def get(self, key):
        return self.values.get(key)

    async def own_record(self, key):
        return record(key, self.values[key]).versions if key in self.values else b""


def record(key, value=b"v", expires_ms=0):
    return SavedRecord(b"", key, packed([SavedVersion(7, bytes(16), expires_ms, False, value)]))


def save(folder, source, others=(), conflicts=None):
    return asyncio.run(
        save_keyspace(
            BackupWriter(folder, ByteCounts(), Lines("saved", 0)), CARTS, source, others, conflicts
        )
    )


@pytest.mark.parametrize("ending", [[kvclient.UnknownKeyspace("gone")], []])
def test_a_keyspace_that_is_dropped_during_its_scan_is_left_out(folder, ending):
    assert save(folder, Source([record(b"a"), *ending], settings=None)) is None


def test_a_keyspace_that_is_recreated_during_its_scan_is_read_again(folder):
    recreated = kvclient.KeyspaceSettings(name="carts", n=1, r=1, w=1)
    scans = [record(b"old"), kvclient.InvalidRequest("was dropped")], [record(b"new")]

    space = save(folder, Source(*scans, settings=recreated))

    assert space.n == 1
    assert list(keys_of(folder.read(*space.segments))) == [record(b"new")]


def test_a_scan_that_a_flush_cuts_short_without_an_error_is_repeated(folder):
    space = save(folder, Source([record(b"old"), FLUSH], [record(b"new")]))

    assert list(keys_of(folder.read(*space.segments))) == [record(b"new")]


def test_a_keyspace_that_is_flushed_during_every_scan_fails_the_backup(folder):
    with pytest.raises(CommandError, match=r"no backup was saved.*flushed"):
        save(folder, Source(*[[record(b"a"), FLUSH]] * 10))


def test_a_keyspace_that_cannot_be_read_fails_the_backup(folder):
    with pytest.raises(CommandError, match="no backup was saved"):
        save(folder, Source([record(b"a"), kvclient.Unavailable("too few replicas")]))


@pytest.mark.parametrize(("quorums", "is_advised"), [([], False), ([2], False), ([2, 1], True)])
def test_other_keyspaces_are_suggested_only_if_their_quorum_differs(folder, quorums, is_advised):
    others = [kvclient.KeyspaceSettings(name=f"r{r}", n=3, r=r, w=2) for r in quorums]
    with pytest.raises(CommandError) as caught:
        save(folder, Source([kvclient.Unavailable("too few replicas")]), others)
    assert ("--keyspace" in str(caught.value)) is is_advised


def test_parts_that_were_written_behind_the_scan_are_fetched(folder, capsys):
    manifest = uploads.manifest_of(3 * parts.PART_BYTES, parts.digest())
    seen, missed, outdated = manifest.keys(b"film")
    scan = [record(seen, b"1"), record(outdated, b"3", 5), record(b"film", manifest.encoded())]

    space = save(folder, Source(scan, values={missed: b"2", outdated: b"3"}))

    *added, last = list(keys_of(folder.read(*space.segments)))[len(scan) - 1 :]
    versions = {key.key: saved_versions(key.versions)[0] for key in added}
    assert {key: (one.value, one.expires_ms) for key, one in versions.items()} == {
        missed: (b"2", 0),
        outdated: (b"3", 0),
    }
    assert versions[outdated].timestamp > 7
    assert last == scan[-1]
    assert capsys.readouterr().err == ""

    save(folder, Source(scan, values={b"film": manifest.encoded()}))

    assert "are missing in the cluster" in capsys.readouterr().err


@pytest.mark.parametrize("successor", ["large", "small", "absent"])
def test_a_value_whose_parts_are_removed_during_a_backup_is_saved_as_it_is_now(
    folder, capsys, successor
):
    old, new = (uploads.manifest_of(2 * parts.PART_BYTES, parts.digest()) for _ in range(2))
    values = {
        "large": dict.fromkeys(new.keys(b"film"), b"new") | {b"film": new.encoded()},
        "small": {b"film": b"small"},
        "absent": {},
    }[successor]
    scan = [record(old.part(b"film", 0)), record(b"film", old.encoded())]

    space = save(folder, Source(scan, values=values))

    records = [*keys_of(folder.read(*space.segments))]
    latest = {each.key: saved_versions(each.versions)[0] for each in records}
    assert {key: one.value for key, one in latest.items() if not one.is_deleted} == values
    assert space.keys == (successor != "absent")
    assert capsys.readouterr().err == ""


def upload(key):
    """Return the manifest of a new large value, and its parts and card by their keys."""
    manifest = uploads.manifest_of(2 * parts.PART_BYTES, parts.digest())
    card = {manifest.card(key): parts.Card(count=manifest.count, key=key).encoded()}
    return manifest.encoded(), dict.fromkeys(manifest.keys(key), b"part") | card


def test_only_the_parts_of_current_values_and_of_the_conflict_log_are_saved(folder):
    (manifest, current), (loser, lost), (_, replaced), (_, cut) = map(upload, [b"a"] * 3 + [b"b"])
    needed = current | lost | {b"a": manifest}
    values = replaced | cut | needed

    async def conflicts():
        sibling = kvclient.Sibling("n1:1", loser, 7, False, 0, has_won=False)
        return [kvclient.Conflict("carts", b"a", (sibling,), {}, 5, "newest")]

    source = Source([record(*each) for each in values.items()], values=values)
    space = save(folder, source, conflicts=conflicts)

    assert [each.key for each in keys_of(folder.read(*space.segments))] == [*needed]


def test_an_upload_that_ends_during_the_scan_is_saved_whole(folder):
    manifest, values = upload(b"a")
    scan = [record(*each) for each in (values | {b"a": manifest}).items()]

    space = save(folder, Source(scan, values=values))

    assert {each.key for each in keys_of(folder.read(*space.segments))} == {*values, b"a"}
