"""Restoring a backup: batching, resuming and selecting keyspaces."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace

import pytest

from kvclient import Conflict, KVError, Sibling
from kvclient._calls.raw_keyspace import SavedRecord
from kvclient._transport.unary import first_answer
from kvnode.cli.backup.batches import requests_of, within_limit
from kvnode.cli.backup.conflict_log import encode_conflict
from kvnode.cli.backup.folder import BackupFolder, Snapshot
from kvnode.cli.backup.restore import Restorer, select_keyspaces
from kvnode.cli.backup.resume import ForeignData, find_resume_point
from kvnode.cli.backup.segments import packed
from kvnode.cli.backup.used_parts import used_cards
from kvnode.cli.errors import CommandError
from kvnode.cli.progress import Lines
from kvnode.core.versions import saved
from kvnode.core.versions.saved import SavedVersion
from kvnode.runtime import uploads
from kvproto.formats import parts
from kvproto.formats.reserved import LEASE_KEY_MARK
from kvproto.transport.status import Code, Status, StreamEnded
from tests.support.fakes.closing import NEVER_CLOSED
from tests.unit.cli.backup.builders import space


class Store:
    def __init__(self) -> None:
        self.taken: list[list[SavedRecord]] = []

    def first_owner(self, key: SavedRecord) -> int:
        return 1

    async def restore(self, several: Iterable[SavedRecord]) -> int:
        self.taken.append(list(several))
        return sum(one.key == b"old" for one in self.taken[-1])


def test_restore_sends_all_keys_and_counts_the_expired_ones(
    folder: BackupFolder,
) -> None:
    keys = [record(0), record(1)._replace(collection=b"room"), record(2)._replace(key=b"old")]
    name, _ = folder.add(b"".join(map(packed, keys)))
    store, restoring = Store(), Restorer(folder)

    shown = Lines("restored", 3)
    asyncio.run(restoring.keyspace(space("carts", name), store, shown, done={}))

    assert store.taken == [keys]
    assert (restoring.keys, restoring.expired) == (2, 1)


def test_restore_batches_are_bounded_and_grouped_by_owner() -> None:
    small = [SavedRecord(b"", b"%d" % at, b"v") for at in range(600)]
    medium = [SavedRecord(b"", b"medium", bytes(200_000))] * 3

    batches = list(requests_of(small, lambda key: int(key.key) % 2))

    assert [len(batch) for batch in batches] == [256, 256, 44, 44]
    assert all(len({int(key.key) % 2 for key in batch}) == 1 for batch in batches)
    assert [len(batch) for batch in requests_of(medium, lambda _: 1)] == [2, 1]


def test_large_siblings_are_sent_one_by_one() -> None:
    versions = [SavedVersion(at, bytes(16), 0, False, bytes(200_000)) for at in (5, 6)]
    (batch,) = requests_of([SavedRecord(b"", b"large", saved.packed(versions))], lambda _: 1)

    sent = [saved.saved_versions(key.versions) for (key,) in within_limit(batch)]

    assert [[one for one in each if not one.expires_ms] for each in sent] == [
        [one] for one in versions
    ]


def record(number, **changed):
    version = SavedVersion(7, bytes(16), 0, False, b"v")._replace(**changed)
    return SavedRecord(b"", b"%d" % number, saved.packed([version]))


def saved_space(folder, segments):
    return space("carts", *(folder.add(b"".join(map(packed, keys)))[0] for keys in segments))


def resume(folder, keyspace, present):
    return resume_point(folder, keyspace, present).segments


def resume_point(folder, keyspace, present, cards=None):
    async def listing():
        for key in present:
            yield key

    return asyncio.run(find_resume_point(folder, keyspace, listing(), cards))


def restore(folder, keyspace, done, *, cards=None):
    store, shown = Store(), Lines("restored", 0)
    asyncio.run(Restorer(folder).keyspace(keyspace, store, shown, done=done, cards=cards))
    return [key for request in store.taken for key in request]


@pytest.mark.slow
def test_a_restore_resumes_after_an_interruption_at_any_key(folder):
    keyspace = saved_space(folder, [[record(at), record(100 + at)] for at in range(10)])
    order = restore(folder, keyspace, {})
    assert len(set(order)) == 20

    for written in range(len(order) + 1):
        again = restore(folder, keyspace, resume(folder, keyspace, order[:written]))

        # The round that was in progress is repeated: its writes may be on one replica only.
        begin = 14 if written > 14 else 8 if written > 8 else 0
        assert again == order[begin:]


def test_a_segment_with_a_missing_key_is_restored_again_unless_the_key_has_expired(folder):
    segments = [[record(at)] for at in range(8)]
    segments[0].append(record(100))
    segments[2].append(record(101, expires_ms=5))

    done = resume(folder, saved_space(folder, segments), [record(at) for at in range(8)])

    assert done == {2: 2, 4: 1, 6: 1}


@pytest.mark.parametrize(
    "other",
    [
        record(2),
        record(1, timestamp=8),
        record(1, value=b"2"),
        record(1, expires_ms=1 << 50),
        record(1, is_deleted=True, value=b"", timestamp=8),
        record(1)._replace(collection=b"room"),
    ],
)
def test_a_keyspace_with_any_other_write_is_not_resumed(folder, other):
    with pytest.raises(ForeignData):
        resume(folder, saved_space(folder, [[record(0), record(1)]]), [record(0), other])


def test_a_version_that_get_latest_has_written_back_counts_as_restored(folder):
    keyspace = saved_space(folder, [[record(0)]])
    assert resume_point(folder, keyspace, [record(0, write_id=b"\1" * 16)]).has_all_values


def test_siblings_with_the_same_timestamp_are_told_apart_by_their_values(folder):
    one, other = (SavedVersion(7, bytes([at]) * 16, 0, False, b"%d" % at) for at in (1, 2))
    both = record(0)._replace(versions=saved.packed([one, other]))
    keyspace = saved_space(folder, [[both]])
    assert resume_point(folder, keyspace, [both]).has_all_values
    assert not resume_point(folder, keyspace, [record(0, **one._asdict())]).has_all_values


def test_changes_that_nodes_make_to_large_values_do_not_prevent_resuming(folder):
    manifest = uploads.manifest_of(2 * parts.PART_BYTES, parts.digest())
    part, card = next(manifest.keys(b"film")), manifest.card(b"film")
    keyspace = saved_space(folder, [[record(0, expires_ms=1 << 50)._replace(key=part)]])
    present = [record(0, timestamp=8)._replace(key=key) for key in (part, card)]

    assert resume(folder, keyspace, present) == {}
    with pytest.raises(ForeignData):
        resume(folder, keyspace, [record(0, is_deleted=True, timestamp=9)._replace(key=part)])


def test_only_parts_that_a_live_manifest_or_the_conflict_log_refers_to_are_restored(folder):
    manifests = [uploads.manifest_of(2 * parts.PART_BYTES, parts.digest()) for _ in range(5)]
    one, sibling, expired, loser, replaced = manifests

    def parts_of(*several):
        names = (name for each in several for name in (*each.keys(b"0"), each.card(b"0")))
        return [record(0)._replace(key=name) for name in names]

    versions = [
        SavedVersion(7, bytes(16), expires_ms, False, manifest.encoded())
        for manifest, expires_ms in ((one, 0), (sibling, 1 << 50), (expired, 5))
    ]
    lease = record(0)._replace(key=LEASE_KEY_MARK + bytes(24))
    needed = [*parts_of(one, sibling, loser), lease, SavedRecord(b"", b"0", saved.packed(versions))]
    keyspace = saved_space(folder, [parts_of(expired, replaced), needed])
    lost = Sibling("n1:1", loser.encoded(), 7, False, 0, has_won=False)
    log, _ = folder.add(encode_conflict(Conflict("carts", b"0", (lost,), {}, 5, "newest")).encode())
    snapshot = Snapshot(name="1", cluster="c", cluster_id="", ended="", conflicts=(log,))

    cards = asyncio.run(used_cards(folder, snapshot, keyspace, now_ms=10))

    assert restore(folder, keyspace, {}, cards=cards) == needed
    for present in (needed, needed + parts_of(replaced)):  # An earlier release wrote all parts.
        assert resume_point(folder, keyspace, present, cards).has_all_values
    assert not resume_point(folder, keyspace, needed[1:], cards).has_all_values


def test_settled_conflicts_go_to_the_keyspaces_that_are_restored(folder: BackupFolder) -> None:
    lost = [Conflict(name, b"k", (), {}, 5, "newest") for name in ("carts", "other", "carts")]
    name, _ = folder.add("".join(map(encode_conflict, lost)).encode())
    snapshot = Snapshot(name="1", cluster="c", cluster_id="", ended="", conflicts=(name,))

    found = list(Restorer(folder).conflicts(snapshot, {"carts": "before"}))

    assert found == [("before", [lost[0], lost[2]])]


def test_keyspaces_are_selected_by_name_and_into_renames_one() -> None:
    both = (space("default"), space("carts"))
    snapshot = Snapshot(name="1", cluster="c", cluster_id="", ended="", keyspaces=both)

    assert select_keyspaces(snapshot, [], None) == [(both[0], "default"), (both[1], "carts")]
    assert select_keyspaces(snapshot, ["carts"], "before") == [(both[1], "before")]
    with pytest.raises(CommandError, match="no keyspace 'cards'; it has default, carts"):
        select_keyspaces(snapshot, ["cards"], None)
    with pytest.raises(CommandError, match="--into needs exactly one keyspace"):
        select_keyspaces(snapshot, [], "before")


def test_a_restore_is_complete_only_if_no_live_value_is_missing(folder):
    live = [record(at) for at in range(3)]
    gone = [record(8, expires_ms=5), record(9, is_deleted=True, value=b"")]
    keyspace = replace(saved_space(folder, [live, gone]), keys=4)

    complete = [resume_point(folder, keyspace, live[:count]).has_all_values for count in range(4)]

    assert complete == [False, False, False, True]


@pytest.mark.parametrize(
    "status",
    [
        Status(Code.UNAVAILABLE, "write quorum not met"),
        Status(Code.RESOURCE_EXHAUSTED, "the disk is full"),
        Status(Code.UNAUTHENTICATED, "wrong name or password"),
    ],
)
def test_a_failed_restore_gives_the_reason_of_the_nodes_once(folder, status):
    async def refuse(address, left_s):
        raise StreamEnded(*status)

    with pytest.raises(KVError) as caught:
        asyncio.run(
            first_answer(["a:1", "b:1", "c:1"], refuse, 60, closed=NEVER_CLOSED, stagger_s=0.001)
        )
    snapshot = Snapshot(name="1", cluster="c", cluster_id="", ended="")

    message = str(Restorer(folder).failure(caught.value, snapshot, 5))

    assert message.count(status.details) == 1
    assert "reached" not in message
