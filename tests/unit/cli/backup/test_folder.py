"""The backup directory: integrity, deduplication, pruning and choosing a snapshot."""

from __future__ import annotations

import hashlib
import json
import os
import stat
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from kvnode.cli.backup import catalog
from kvnode.cli.backup.folder import BackupFolder, DamagedBackup, SavedKeyspace, Snapshot
from kvnode.cli.errors import CommandError
from kvnode.storage import durable


def snapshot(
    name: str, *segments: str, keyspace: str = "carts", cluster: str = "00", keys: int = 1
) -> Snapshot:
    space = SavedKeyspace(
        name=keyspace, n=3, r=2, w=2, sloppy=True, resolve="majority", ttl_ms=0, durability="fsync",
        keys=keys, segments=segments,
    )  # fmt: skip
    return Snapshot(name=name, cluster="c", cluster_id=cluster, ended="then", keyspaces=(space,))


def latest(folder: BackupFolder, *keyspaces: str, cluster: str | None = None) -> Snapshot:
    return catalog.choose(folder, None, keyspaces, cluster)


def prune(folder: BackupFolder, keep: int, *, all_clusters: bool = False) -> list[str]:
    taken = folder.load(folder.names()[-1])
    catalog.prune(folder, taken.cluster_id, keep, all_clusters=all_clusters, taken=taken.name)
    return folder.names()


def files(tmp_path: Path) -> list[Path]:
    return [path for path in tmp_path.rglob("data/*/*") if path.is_file()]


def test_a_segment_is_written_once(folder: BackupFolder, tmp_path: Path) -> None:
    name, is_new = folder.add(b"segment")

    assert is_new
    assert folder.add(b"segment") == (name, False)
    assert folder.read(name) == b"segment"
    assert len(files(tmp_path)) == 1


@pytest.mark.parametrize("damage", [b"", b"x", b"x\x9c\x03\x00\x00\x00\x00\x01"])
def test_a_corrupt_or_missing_segment_is_reported(
    folder: BackupFolder, tmp_path: Path, damage: bytes
) -> None:
    name, _ = folder.add(b"segment")
    (place,) = files(tmp_path)
    place.write_bytes(damage)

    with pytest.raises(DamagedBackup, match=name):
        folder.read(name)

    place.unlink()
    with pytest.raises(DamagedBackup, match="missing"):
        folder.read(name)


def test_the_latest_snapshot_is_chosen_and_a_missing_or_corrupt_one_is_reported(
    folder: BackupFolder, tmp_path: Path
) -> None:
    with pytest.raises(CommandError, match="no backup"):
        latest(folder)
    for day in ("2026-01-01", "2026-01-02"):
        folder.save(snapshot(day, "00" * 32))

    assert latest(folder) == snapshot("2026-01-02", "00" * 32)
    assert folder.load("2026-01-01").name == "2026-01-01"
    with pytest.raises(CommandError, match="available: 2026-01-01, 2026-01-02"):
        folder.load("2025")
    place = tmp_path / "backups" / "snapshots" / "2026-01-02.json"
    place.write_text(place.read_text().replace("carts", "cards"))
    with pytest.raises(DamagedBackup, match="2026-01-02"):
        latest(folder)


def test_pruning_removes_old_snapshots_and_their_unused_segments(
    folder: BackupFolder, tmp_path: Path
) -> None:
    names = [folder.add(data)[0] for data in (b"old", b"both", b"new")]
    folder.save(snapshot("1", *names[:2]))
    folder.save(snapshot("2", *names[1:]))

    assert prune(folder, 5) == ["1", "2"]
    assert prune(folder, 1) == ["2"]
    assert sorted(place.name for place in files(tmp_path)) == sorted(names[1:])


def test_a_directory_with_other_files_is_refused_for_backups(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").touch()

    with (
        pytest.raises(CommandError, match="holds other files"),
        BackupFolder(tmp_path).written(),
    ):
        pass


def test_one_backup_is_taken_at_a_time(folder: BackupFolder, tmp_path: Path) -> None:
    with (
        pytest.raises(CommandError, match="is running"),
        BackupFolder(tmp_path / "backups").written(),
    ):
        pass


def test_backups_that_start_in_the_same_second_get_distinct_names(folder: BackupFolder) -> None:
    began = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
    names = []
    for _ in range(3):
        names.append(folder.new_name(began))
        folder.save(snapshot(names[-1]))

    assert names == [f"2026-01-02T03-04-05Z{which}" for which in ("", "-02", "-03")]
    assert folder.names() == names


def test_pruning_keeps_the_latest_snapshots_of_each_keyspace(folder: BackupFolder) -> None:
    for name, keyspace in enumerate(("carts", "carts", "users", "users", "users")):
        folder.save(snapshot(str(name), keyspace=keyspace))

    assert prune(folder, 2) == ["0", "1", "3", "4"]
    assert latest(folder, "carts").name == "1"


def test_a_name_that_pruning_freed_is_not_used_again(folder):
    folder.save(snapshot("2026-01-02T03-04-05Z-02"))

    assert folder.new_name(datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)).endswith("Z-03")


def test_backups_of_another_cluster_are_removed_only_on_request(folder, tmp_path):
    old = folder.add(b"old")[0]
    folder.save(snapshot("1", old, cluster="aa"))
    folder.save(snapshot("2", cluster="bb", keys=0))
    folder.save(snapshot("3", cluster="bb", keys=0))

    assert prune(folder, 1) == ["1", "3"]
    assert folder.read(old) == b"old"
    assert prune(folder, 1, all_clusters=True) == ["3"]
    assert files(tmp_path) == []


def test_the_backups_of_a_new_cluster_do_not_hide_those_of_the_old_one(folder):
    folder.save(snapshot("1", cluster="aa"))
    folder.save(snapshot("2", cluster="bb", keys=0))

    assert latest(folder).name == catalog.choose(folder, "latest", [], None).name == "1"
    assert catalog.choose(folder, "2", [], None).name == "2"

    folder.save(snapshot("3", cluster="bb"))

    with pytest.raises(CommandError, match=r"--from-cluster aa .* or --from-cluster bb"):
        latest(folder)
    assert (latest(folder, cluster="a").name, latest(folder, cluster="bb").name) == ("1", "3")
    with pytest.raises(CommandError, match="is a backup of cluster bb"):
        catalog.choose(folder, "3", [], "aa")


def test_empty_backups_do_not_displace_the_last_one_with_keys(folder, capsys):
    for name, keys in (("1", 5), ("2", 5), ("3", 0), ("4", 0)):
        folder.save(snapshot(name, keys=keys))
    assert prune(folder, 1) == ["2", "4"]
    assert "kept 2, because later backups have no keys of keyspace carts" in capsys.readouterr().err
    folder.save(snapshot("5", keys=1))
    assert prune(folder, 1) == ["5"]


def test_the_new_backup_is_kept_even_if_the_clock_was_set_back(folder):
    for name in ("2027", "2026"):
        folder.save(snapshot(name))

    catalog.prune(folder, "00", 1, all_clusters=False, taken="2026")

    assert folder.names() == ["2026"]


def test_no_segment_is_removed_while_a_snapshot_is_unreadable(folder, tmp_path, capsys):
    folder.save(snapshot("1", folder.add(b"old")[0]))
    folder.save(snapshot("2"))
    folder.save(snapshot("3"))
    (folder.path / "snapshots" / "1.json").write_bytes(b"\xff")

    assert prune(folder, 1) == ["1", "3"]
    assert len(files(tmp_path)) == 1
    assert latest(folder).name == "3"
    assert catalog.show(folder, [], as_json=True) == 1
    assert '"snapshot": "3"' in capsys.readouterr().out


def test_nothing_is_removed_while_a_restore_reads_the_folder(folder):
    for name in "12":
        folder.save(snapshot(name))

    with BackupFolder(folder.path).being_read():
        assert prune(folder, 1) == ["1", "2"]
    assert prune(folder, 1) == ["2"]


@pytest.mark.parametrize("damage", [b"", b"x" * 15])
def test_a_damaged_segment_is_written_again_instead_of_reused(folder, tmp_path, damage):
    name, _ = folder.add(b"segment")
    files(tmp_path)[0].write_bytes(damage)

    assert folder.add(b"segment") == (name, True)
    assert folder.read(name) == b"segment"


def test_a_backup_is_durable_before_an_older_one_is_removed(folder, tmp_path, monkeypatch):
    reused = folder.add(b"reused")[0]
    folder.save(snapshot("1", folder.add(b"old")[0], reused))
    snapshots, synced = folder.path / "snapshots", []
    monkeypatch.setattr(durable, "FULL_SYNC", None)
    monkeypatch.setattr(
        os,
        "fsync",
        lambda fd: synced.append((os.fstat(fd).st_ino, folder.names(), files(tmp_path))),
    )

    folder.save(snapshot("2", folder.add(b"reused")[0], folder.add(b"new")[0]))
    prune(folder, 1)

    segments = files(tmp_path)
    needed = [*segments, *(each.parent for each in segments), folder.path / "data"]
    before_it_appeared = {inode for inode, names, _ in synced if names == ["1"]}
    assert {each.stat().st_ino for each in (*needed, snapshots / "2.json")} <= before_it_appeared
    directory = [(names, len(held)) for at, names, held in synced if at == snapshots.stat().st_ino]
    assert directory == [(["1", "2"], 3), (["2"], 3)]
    assert len(segments) == 2


def test_other_users_can_read_nothing_of_a_backup(folder):
    folder.save(snapshot("1", folder.add(b"segment")[0]), users=[])

    modes = {stat.S_IMODE(each.stat().st_mode) for each in (folder.path, *folder.path.rglob("*"))}

    assert modes == {0o600, 0o700}


def test_a_freshly_formatted_disk_takes_a_backup(tmp_path):
    (tmp_path / "lost+found").mkdir()
    folder = BackupFolder(tmp_path)

    with folder.written():
        folder.save(snapshot("1"))

    assert latest(folder).name == "1"


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"isolate_commands": False},
        {"feed_s": 60},
        {"notify_keyspace_events": "gK"},
        {"max_bytes": 5},
        {"evict": "lru"},
        {"consistency": "each"},
        {"home": "us"},
    ],
)
def test_a_snapshot_keeps_each_setting_of_a_keyspace(tmp_path, settings):
    folder, usual = BackupFolder(tmp_path), snapshot("1")
    saved = replace(usual, keyspaces=(replace(usual.keyspaces[0], **settings),))

    with folder.written():
        folder.save(saved)

    assert folder.load("1") == saved


def test_only_the_files_that_no_backup_uses_are_freed(folder):
    snapshots = folder.path / "snapshots"
    folder.save(replace(snapshot("1", folder.add(b"1")[0]), may_lack_writes=True), users=[])
    folder.save(replace(snapshot("2"), conflicts=(folder.add(b"2")[0],)), users=[])
    (snapshots / "2.json").rename(snapshots / "renamed.json")
    shard = files(folder.path)[0].parent
    for foreign in (shard / "notes.txt", snapshots / "notes.txt"):
        foreign.touch()
    before = sorted(each for each in folder.path.rglob("*") if each.is_file())
    folder.add(b"of a killed backup")
    for left in (shard / ".a.1.tmp", snapshots / ".3.json.1.tmp", snapshots / "3.users"):
        left.touch()

    with BackupFolder(folder.path).being_read():
        catalog.free_space(folder)

    assert sorted(each for each in folder.path.rglob("*") if each.is_file()) == before


def test_a_snapshot_that_cannot_be_opened_keeps_all_segments_and_fails_no_backup(folder, capsys):
    folder.add(b"segment")
    (unopenable := folder.path / "snapshots" / "1.json").mkdir()

    catalog.free_space(folder)

    assert len(files(folder.path)) == 1
    assert str(unopenable) in capsys.readouterr().err


@pytest.mark.parametrize("number", [1, 2])
def test_a_snapshot_of_an_earlier_format_has_the_defaults_of_the_later_settings(tmp_path, number):
    folder, saved = BackupFolder(tmp_path), snapshot("1")
    with folder.written():
        folder.save(saved)
    file = tmp_path / "snapshots" / "1.json"
    fields = json.loads(file.read_text().rsplit("\n", 2)[0]) | {"format": number}
    first = ("name", "n", "r", "w", "sloppy", "resolve", "ttl_ms", "durability", "keys", "segments")
    fields["keyspaces"] = [{name: each[name] for name in first} for each in fields["keyspaces"]]
    text = json.dumps(fields)
    file.write_text(f"{text}\n{hashlib.sha256(text.encode()).hexdigest()}\n")

    assert folder.load("1") == saved
