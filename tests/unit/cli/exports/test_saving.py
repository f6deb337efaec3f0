"""`kvnode save`, with an in-memory keyspace."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import kvclient
from kvnode.cli.data.files import Tally
from kvnode.cli.exports.saving import Saver
from kvnode.cli.progress import Lines


class Values(dict[bytes, bytes]):
    """A fake keyspace in which the key p/bad is corrupt and p/gone is deleted after the scan."""

    async def keys(self, prefix: bytes = b"", /) -> AsyncIterator[bytes]:  # type: ignore[override]
        for key in self:
            if key.startswith(prefix):
                yield key

    async def get_merged_pieces(self, key: bytes, /) -> AsyncIterator[bytes] | None:
        if key == b"p/bad":
            raise kvclient.CorruptData("damaged")
        if key.startswith(b"p/typed"):
            raise kvclient.WrongType("the key holds a set")
        return None if key == b"p/gone" else self._pieces(self[key])

    async def _pieces(self, value: bytes) -> AsyncIterator[bytes]:
        for at in range(0, len(value), 2):
            yield value[at : at + 2]


def saved(values: dict[bytes, bytes], folder: Path) -> Tally:
    tally = Tally()
    saving = Saver(Values(values), bytes(folder), tally, Lines("saved", 0))
    asyncio.run(saving.run(Values(values).keys(b"p/"), b"p/", jobs=3))
    return tally


def files(folder: Path) -> dict[bytes, bytes]:
    found = (path for path in folder.rglob("*") if path.is_file())
    return {os.fsencode(path.relative_to(folder)): path.read_bytes() for path in found}


def test_each_file_is_named_by_its_key_without_the_prefix(tmp_path: Path) -> None:
    values = {b"p/a": b"12345", b"p/deep/\xffb": b"", b"other": b"1", b"p/gone": b""}

    tally = saved(values, tmp_path / "new")

    assert files(tmp_path / "new") == {b"a": b"12345", b"deep/\xffb": b""}
    assert (tally.files, tally.size, tally.problems) == (2, 5, {})


def test_save_never_writes_outside_its_directory_and_reports_failed_keys(tmp_path: Path) -> None:
    folder, outside = tmp_path / "in", tmp_path / "out"
    outside.mkdir()
    folder.mkdir()
    (folder / "link").symlink_to(outside)
    names = [b"../x", b"a/../../x", b"/x", b"", b"a//b", b"nul\0", b".", b"link/x", b"bad", b"good"]

    tally = saved({b"p/" + name: b"1" for name in names}, folder)

    assert files(outside) == {}
    assert files(folder) == {b"good": b"1"}
    assert {key for key, _ in tally.problems["failed"]} == {b"p/" + name for name in names[:-1]}


def test_a_link_is_followed_only_within_the_folder_and_a_mode_is_kept(tmp_path):
    folder = tmp_path / "in"
    folder.mkdir()
    (folder / "secret").touch(0o600)
    (folder / "near").symlink_to("secret")
    (folder / "far").symlink_to(tmp_path / "outside")
    (folder / "up").symlink_to(tmp_path)

    tally = saved({b"p/near": b"1", b"p/far": b"2", b"p/up/new/x": b"3"}, folder)

    assert (folder / "secret").read_bytes() == b"1"
    assert (folder / "secret").stat().st_mode & 0o777 == 0o600
    assert list(tmp_path.iterdir()) == [folder]
    assert tally.count("failed") == 2


def test_typed_keys_are_skipped_and_are_not_failures(tmp_path: Path) -> None:
    values = {b"p/typed/%d" % at: b"" for at in range(200)} | {b"p/a": b"1"}

    tally = saved(values, tmp_path)

    assert (tally.problems, [path.name for path in tmp_path.iterdir()]) == ({}, ["a"])


def test_files_in_an_open_directory_are_closed_to_others(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    (tmp_path / "old").touch()
    (tmp_path / "old").chmod(0o664)

    saved({b"p/old": b"1", b"p/a/b/new": b"2"}, tmp_path)

    assert [each for each in tmp_path.rglob("*") if each.stat().st_mode & 0o007] == []
    assert tmp_path.stat().st_mode & 0o777 == 0o755
    assert (tmp_path / "old").stat().st_mode & 0o777 == 0o660
