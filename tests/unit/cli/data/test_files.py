"""`kvnode load` and `kvnode verify`, with an in-memory store that can inject failures."""

from __future__ import annotations

import asyncio
import math
import os
from pathlib import Path

import pytest

import kvclient
from kvnode.cli.data import files
from kvnode.cli.data.files import GIVE_UP_AFTER, FileProcessor, Loader, Tally, Verifier
from kvnode.cli.data.walk import walk
from kvnode.cli.progress import Lines
from kvproto.formats import parts
from tests.support.fakes.async_keyspace import Memory

BIG = parts.PART_BYTES * 2 + 100


def worked(kind: type[FileProcessor], folder: Path, store: Memory, jobs: int = 4) -> Tally:
    async def run() -> Tally:
        found = walk(folder)
        return await kind(store, jobs=jobs, shown=Lines("x", 1)).run(found)

    return asyncio.run(run())


def listed(tally: Tally) -> dict[str, list[tuple[bytes, str]]]:
    return {kind: sorted(problems) for kind, problems in tally.problems.items()}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub" / "big").write_bytes(os.urandom(BIG))
    (tmp_path / "empty").touch()
    (tmp_path / "exact").write_bytes(bytes(parts.PART_BYTES))
    (tmp_path / "marked").write_bytes(parts.MARK + b"parts\0 and more")
    for i in range(20):
        (tmp_path / f"small{i}").write_bytes(b"%d" % i)
    return tmp_path


def test_loaded_files_pass_verification(folder: Path) -> None:
    store = Memory()
    loaded = worked(Loader, folder, store)
    assert (loaded.files, loaded.problems) == (24, {})
    assert loaded.size == walk(folder).size
    assert store.values[b"small7"] == b"7"
    assert store.values[b"empty"] == b""
    verified = worked(Verifier, folder, store)
    assert (verified.files, verified.size, verified.problems) == (24, loaded.size, {})


def test_a_manifest_is_written_after_all_its_parts(folder: Path) -> None:
    store = Memory()
    worked(Loader, folder, store)
    order = list(store.values)
    written = [key for key in order if key.startswith(b"\0")]
    assert len(written) == 4
    assert order.index(b"sub/big") > max(map(order.index, written))
    card = parts.card_of(store.values[written[0]])
    assert card == parts.Card(count=3, key=b"sub/big")


def stored_parts(store: Memory) -> list[bytes]:
    return [key for key in store.values if parts.is_part_key(key) and not parts.is_card_key(key)]


@pytest.mark.parametrize("error", [kvclient.StorageFull, kvclient.Unavailable])
def test_the_parts_of_a_file_that_fails_are_deleted_again(folder: Path, error) -> None:
    store = Memory()
    store.failing, store.error = {(2).to_bytes(4)}, error("refused")
    assert worked(Loader, folder, store, jobs=1).count("failed") == 1
    assert stored_parts(store) == []


@pytest.mark.parametrize(
    ("last", "is_stalled", "kept"),
    [((2).to_bytes(4), False, 0), ((2).to_bytes(4), True, 3), (b"sub/big", False, 3)],
    ids=["during the parts", "with stalled deletes", "during the manifest"],
)
def test_an_interrupt_deletes_the_parts_unless_their_manifest_was_sent(
    folder: Path, monkeypatch: pytest.MonkeyPatch, last: bytes, is_stalled: bool, kept: int
) -> None:
    class Interrupting(Memory):
        async def put(self, key, value, /, *, ttl=None):
            await super().put(key, value, ttl=ttl)
            if key.endswith(last):
                self.loading.cancel()
                await asyncio.Event().wait()

        async def delete(self, key, /):
            if is_stalled:
                await asyncio.Event().wait()
            await super().delete(key)

    async def run() -> None:
        store.loading = asyncio.current_task()
        await Loader(store, jobs=1, shown=Lines("x", 1)).run(walk(folder))

    monkeypatch.setattr(files, "_DISCARD_S", 0.01 if is_stalled else 60)
    store = Interrupting()
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(run())
    assert len(stored_parts(store)) == kept


def test_a_file_is_stored_again_if_its_parts_went_during_a_slow_write_of_its_manifest(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Forgetful(Memory):
        async def put(self, key, value, /, *, ttl=None):
            if key == b"sub/big" and key not in self.values:
                self.values = {k: v for k, v in self.values.items() if not parts.is_part_key(k)}
            await super().put(key, value, ttl=ttl)

    monkeypatch.setattr("kvnode.cli.data.files._SLOW_WRITE_S", -1)
    store = Forgetful()
    worked(Loader, folder, store)
    assert worked(Verifier, folder, store).problems == {}


def test_no_manifest_is_written_when_a_part_failed(folder: Path) -> None:
    store = Memory()
    store.failing = {(1).to_bytes(4)}
    assert listed(worked(Loader, folder, store)) == {"failed": [(b"sub/big", "nobody is there")]}
    assert b"sub/big" not in store.values


def test_parts_never_expire_so_a_manifest_cannot_outlive_them(folder: Path) -> None:
    store = Memory()

    async def run() -> None:
        work = Loader(store, jobs=2, shown=Lines("x", 1))
        await work.run(walk(folder))

    asyncio.run(run())
    assert store.ttls[b"sub/big"] is None  # The manifest gets the keyspace's default TTL.
    assert [ttl for key, ttl in store.ttls.items() if parts.is_part_key(key)] == [math.inf] * 4


def test_a_reloaded_file_shares_no_parts_with_its_previous_value(folder: Path) -> None:
    """The old parts can therefore be removed at any time."""
    store = Memory()
    worked(Loader, folder, store)
    first = {key for key in store.values if key.startswith(b"\0")}
    worked(Loader, folder, store)
    assert len({key for key in store.values if key.startswith(b"\0")}) == 2 * len(first)
    assert worked(Verifier, folder, store).problems == {}


def test_an_old_manifest_keeps_its_parts_while_a_new_file_is_loaded(folder: Path) -> None:
    store = Memory()
    worked(Loader, folder, store)
    before = dict(store.values)
    (folder / "sub" / "big").write_bytes(os.urandom(BIG))
    store.failing = {b"sub/big"}  # The new manifest is never stored.
    worked(Loader, folder, store)
    assert before.items() <= store.values.items()


@pytest.mark.parametrize("jobs", [1, 3])
def test_jobs_limits_the_requests_in_flight(folder: Path, jobs: int) -> None:
    store = Memory()
    worked(Loader, folder, store, jobs)
    worked(Verifier, folder, store, jobs)
    assert store.most == jobs


def test_every_kind_of_difference_is_found(folder: Path) -> None:
    store = Memory()
    worked(Loader, folder, store)
    del store.values[b"small1"]
    store.values[b"small2"] = b"3"
    store.values[b"small3"] = b"33"
    store.values[b"small4"] = parts.MARK + b"?"
    store.failing = {b"small5"}
    store.values[b"exact"] = store.values[b"exact"][:1000] + b"x" + store.values[b"exact"][1001:]
    assert listed(worked(Verifier, folder, store)) == {
        "differ": [
            (b"exact", "first difference at byte 1,000"),
            (b"small2", "first difference at byte 0"),
            (b"small3", "2 bytes stored, 1 in the file"),
        ],
        "failed": [
            (
                b"small4",
                (
                    "the value starts with the prefix that kvnode reserves for large values, "
                    "but is not a valid manifest (the index of a large value's chunks)"
                ),
            ),
            (b"small5", "nobody is there"),
        ],
        "missing": [(b"small1", "no such key")],
    }


@pytest.mark.parametrize(
    ("part", "damaged", "expected"),
    [
        (1, None, ("missing", f"the chunk at byte {parts.PART_BYTES:,}")),
        (2, bytes(100), ("differ", f"first difference at byte {2 * parts.PART_BYTES:,}")),
        (2, b"", ("differ", f"0 bytes stored in the chunk at byte {2 * parts.PART_BYTES:,}")),
    ],
)
def test_a_damaged_part_is_found(
    folder: Path, part: int, damaged: bytes | None, expected: tuple[str, str]
) -> None:
    store = Memory()
    (folder / "sub" / "big").write_bytes(b"\1" * BIG)
    worked(Loader, folder, store)
    manifest = parts.split(store.values[b"sub/big"])
    assert isinstance(manifest, parts.Manifest)
    key = list(manifest.keys(b"sub/big"))[part]
    if damaged is None:
        del store.values[key]
    else:
        store.values[key] = damaged
    kind, why = expected
    assert listed(worked(Verifier, folder, store)) == {kind: [(b"sub/big", why)]}


def test_a_file_that_vanishes_or_changes_is_failed_and_the_rest_is_loaded(folder: Path) -> None:
    found = walk(folder)
    (folder / "small1").unlink()
    os.truncate(folder / "sub" / "big", parts.PART_BYTES * 3)
    (folder / "empty").write_bytes(bytes(parts.PART_BYTES + 1))

    async def run() -> Tally:
        return await Loader(Memory(), jobs=2, shown=Lines("x", 1)).run(found)

    tally = asyncio.run(run())
    assert listed(tally) == {
        "failed": [
            (b"empty", "changed while it was being read"),
            (b"small1", "cannot be read: No such file or directory"),
        ]
    }
    assert tally.files == 22


def test_load_gives_up_after_many_consecutive_failures(tmp_path: Path) -> None:
    for i in range(GIVE_UP_AFTER + 50):
        (tmp_path / f"{i}").touch()
    store = Memory()
    store.failing = {b"*"}
    tally = worked(Loader, tmp_path, store, jobs=1)
    assert store.calls == GIVE_UP_AFTER
    assert tally.count("failed") == GIVE_UP_AFTER + 50
    assert (b"99", "skipped after too many failures") in tally.problems["failed"]


def test_an_unknown_keyspace_ends_the_load_at_once(folder: Path) -> None:
    store = Memory()
    store.failing = {b"*"}
    store.error = kvclient.UnknownKeyspace("no keyspace 'x'")
    with pytest.raises(kvclient.UnknownKeyspace):
        worked(Loader, folder, store)


def test_only_the_first_differences_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    tally = Tally()
    for i in range(25):
        tally.note("missing", b"%02d\x1b" % i, "no such key")
    files.report(tally, ("missing",))
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "missing: 00\\x1b: no such key"
    assert lines[20:] == ["missing: … and 5 more"]
