"""Backs typed keys up from a node in the test's process, and restores them into another."""

import itertools
import random

import pytest

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli.backup.folder import BackupFolder
from kvnode.cli.backup.resume import ForeignData
from kvnode.cli.backup.segments import count_keys
from kvnode.cli.backup.typed_keys import without_deleted_members
from kvnode.core.typed_keys import MEMBER_MARK, KeyType
from kvnode.core.versions import saved
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.header import Header
from kvnode.redis.state.list_entries import Claim, Destination
from kvnode.redis.typed.sweeps import check, sweep
from kvnode.runtime.clients.validation import InvalidOperation
from kvnode.runtime.clock import wall_ms
from tests.unit.cli.backup.builders import Store, backup_after, restore
from tests.unit.redis.builders import on_a_node
from tests.unit.redis.typed.builders import run_job, stored_members

pytestmark = pytest.mark.slow

IN_2100_MS = 4_102_444_800_000
HOUR_AGO = timestamp(wall_ms() - 3_600_000)
HISTORY = [
    "SADD kept a b c", "SREM kept b", f"PEXPIREAT kept {IN_2100_MS}",
    "SADD again old", "DEL again", "SADD again new",
    "SADD deleted a", "DEL deleted",
    "SADD string a", "SET string 5", "INCR string",
    "SADD expired a", "PEXPIRE expired 1",
]  # fmt: skip
QUESTIONS = [
    "SMEMBERS kept", "PEXPIRETIME kept", "SMEMBERS again", "TTL again", "SCARD again",
    "SMEMBERS deleted", "SMEMBERS expired", "GET string", "DBSIZE",
]  # fmt: skip
ANSWERS = [[b"a", b"c"], IN_2100_MS, [b"new"], -1, 1, [], [], b"6", 3]


async def clean_up(site):
    for key in (b"kept", b"again", b"deleted", b"string", b"expired"):
        for job in (sweep, sweep, check):
            await run_job(site, job, key)


def test_a_restore_brings_back_no_deleted_or_expired_member_and_writes_headers_last(tmp_path):
    records = backup_after(HISTORY)
    assert count_keys(records) == 4

    async def test(site):
        _, taken = await restore(site, BackupFolder(tmp_path), records)
        are_headers = [saved.is_saved_header(each.versions) for each in taken]
        assert are_headers == sorted(are_headers)
        assert await site.connect().pipeline(*QUESTIONS) == ANSWERS
        for key in (b"deleted", b"string", b"expired"):
            assert await stored_members(site, key) == 0

    on_a_node(test)


def test_the_headers_of_deleted_keys_hide_the_members_in_records_that_were_not_reduced():
    records = backup_after(HISTORY, is_reduced=False)

    async def test(site):
        await Store(site).restore(records)
        assert await site.connect().pipeline(*QUESTIONS) == ANSWERS
        await clean_up(site)
        assert await site.connect().pipeline(*QUESTIONS) == ANSWERS
        assert await stored_members(site, b"again") == 1

    on_a_node(test)


def test_a_restore_resumes_at_any_record_although_the_cleanup_job_has_run(tmp_path):
    records = sorted(backup_after(HISTORY), key=lambda each: saved.is_saved_header(each.versions))
    for written in range(1, len(records) + 1):

        async def test(site, written=written):
            await Store(site).restore(records[:written])
            await clean_up(site)
            await restore(site, BackupFolder(tmp_path), records)
            assert await site.connect().pipeline(*QUESTIONS) == ANSWERS
            point, _ = await restore(site, BackupFolder(tmp_path), records)
            assert point.has_all_values

        on_a_node(test)


@pytest.mark.parametrize("line", ["SADD kept z", "SREM kept a", "DEL kept", "PERSIST kept"])
def test_a_restore_refuses_a_typed_key_that_was_changed_since(tmp_path, line):
    records = backup_after(HISTORY)

    async def test(site):
        await restore(site, BackupFolder(tmp_path), records)
        await site.connect()(*line.split())
        with pytest.raises(ForeignData) as found:
            await restore(site, BackupFolder(tmp_path), records)
        assert found.value.key == b"kept"

    on_a_node(test)


def test_release_020_can_read_no_typed_record_and_every_record_once_typed_keys_are_deleted():
    for record in backup_after(["SADD k a"]):
        with pytest.raises(saved.DamagedSave):
            saved.saved_versions(record.versions)  # The decoder of that release.
    records = backup_after(["SADD k a", "DEL k", "SADD s a", "SET s v"])
    assert all(saved.saved_versions(each.versions) for each in records)
    assert count_keys(records) == 1


async def test_an_old_entry_with_a_reserved_key_survives_a_restore_and_a_backup(site):
    version = saved.SavedVersion(HOUR_AGO, bytes(16), 0, False, b"v")
    records = [SavedRecord(b"c", MEMBER_MARK + end, saved.packed([version])) for end in (b"", b"?")]
    await Store(site).restore(records)
    await run_job(site, check, b"c")
    assert [each async for each in without_deleted_members(Store(site).saved())] == records


@pytest.mark.parametrize(
    ("collection", "value"),
    [
        (b"", saved.packed_header(Header(created=5, key_type=0))),
        (b"", saved.packed_header(Header(key_type=KeyType.SET))),
        (b"", saved.packed_header(Header(created=(1 << 64) - 1, key_type=KeyType.SET))),
        (b"", saved.packed_header(Header(created=5, key_type=KeyType.SET, touched=1 << 63))),
        (b"", saved.packed_header(Header(created=5, key_type=KeyType.SET))[:20]),
        (b"c", saved.packed_header(Header(created=5, key_type=KeyType.SET))),
        (b"c", saved.packed_member([], 0)),
    ],
    ids=range(7),
)
async def test_a_forged_record_is_refused(site, collection, value):
    with pytest.raises(InvalidOperation):
        await Store(site).restore([SavedRecord(collection, b"k", value)])


async def test_any_header_that_is_accepted_leaves_a_key_that_can_be_used(site, seed):
    rng, stamps = random.Random(seed), (1, 2, HOUR_AGO, HOUR_AGO + 1)
    redis = site.connect()
    for number in range(24):
        cleared, created, retired_at, touched = (rng.choice(stamps) for _ in range(4))
        expires_ms = (0, 1, wall_ms() - 5, 1 << 48, 1 << 63, (1 << 64) - 1)[number % 6]
        retired, key = rng.choice((0, created)), b"k%d" % number
        header = Header(cleared, created, KeyType.SET, retired, retired_at, touched, expires_ms)
        await Store(site).restore([SavedRecord(b"", key, saved.packed_header(header))])
        assert await redis("SADD", key, "a") == 1
        for job in (sweep, check):
            await run_job(site, job, key)
        assert await redis.pipeline(("SMEMBERS", key), ("DEL", key)) == [[b"a"], 1], header


def test_a_sorted_set_is_restored_with_an_index_that_matches_its_members(tmp_path):
    def is_index(record):
        return record.key.startswith(MEMBER_MARK + b"i")

    async def test(site):
        redis, store = site.connect(), Store(site)
        await redis("ZADD", "z", 1, "a", 2, "b")
        old = [each async for each in store.saved()]
        await redis("ZADD", "z", 3, "a")

        async def scan_during_the_change():
            for each in old:
                if is_index(each) or not each.collection:
                    yield each
            async for each in store.saved():
                if each.collection and not is_index(each):
                    yield each

        records.extend([each async for each in without_deleted_members(scan_during_the_change())])

    async def check_restored(site):
        await restore(site, BackupFolder(tmp_path), records)
        replies = await site.connect().pipeline("ZRANGE z 0 -1", "ZRANK z a", "ZCARD z")
        assert replies == [[b"b", b"a"], 1, 2]

    records = []
    on_a_node(test)
    on_a_node(check_restored)


def test_forged_members_can_break_only_their_own_key():
    last = (1 << 64) - 1
    moves = [Destination(b"to", b"l1", last), Destination(b"\0kvnode.part\0", b"", 0)]
    values = [b"", b"\xff" * 9, *(Claim(bytes(12), b"item", last, to).encoded() for to in moves)]
    commands = {
        KeyType.HASH: ["HGETALL k", "HINCRBY k f 1"],
        KeyType.SORTED_SET: ["ZRANGE k 0 -1", "ZPOPMIN k", "ZADD k 1 a"],
        KeyType.LIST: ["LRANGE k 0 -1", "RPUSH k a", "LPOP k 9"],
        KeyType.STREAM: ["XRANGE k - +", "XADD k * a b"],
        KeyType.HYPERLOGLOG: ["PFCOUNT k", "PFADD k a"],
    }

    async def test(site):
        redis = site.connect()
        for (key_type, lines), value in itertools.product(commands.items(), values):
            key, letter = b"k%d" % len(used), key_type.letter
            used.append(key)
            member = saved.packed([saved.SavedVersion(HOUR_AGO, bytes(16), 0, False, value)])
            names = [letter, letter + b"\0", letter + b"\xff" * 30, b"i", b"j"]
            records = [SavedRecord(key, MEMBER_MARK + name, member) for name in names]
            header = saved.packed_header(Header(created=HOUR_AGO, key_type=key_type))
            await Store(site).restore([*records, SavedRecord(b"", key, header)])
            for line in lines:
                await redis(*(key if word == "k" else word for word in line.split()))
            await redis("DEL", key)
            assert await redis.pipeline(("SADD", key, "a"), ("SMEMBERS", key)) == [1, [b"a"]]
        assert site.redis.host.clock.last < timestamp(wall_ms() + 1_000)
        site.alarms.clear()  # A command that cannot parse a member fails with an alarm.

    used = []
    on_a_node(test)
