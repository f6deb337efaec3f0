"""A backup of a typed key is correct although a client replaces the key between two pages."""

import asyncio
import itertools

import pytest

import kvclient
from kvclient.testing import Cluster
from kvnode.cli.backup import replaced_keys
from kvnode.cli.backup.folder import BackupFolder
from kvnode.cli.backup.large_values import with_all_parts
from kvnode.cli.backup.segments import is_member
from kvnode.cli.data import whole_keys
from kvnode.cli.main import main
from kvnode.core.constants import PAGE_BYTES
from kvnode.core.versions.saved import saved_contents
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

FIELDS = 40
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def cluster():
    with Cluster(scaled(1, soak=3), links=False) as running:
        yield running


@pytest.fixture
def key(cluster):
    with cluster.client(timeout=60) as db:
        name = b"k%d" % next(NUMBERS)
        db.run_commands(fill(name, b"old"))
        yield name
        db.run_commands([("DEL", name)])


def fill(key, word):
    """Return the commands that write a hash of several pages."""
    value = word.ljust(2 * PAGE_BYTES // FIELDS)
    return [("HSET", key, number, value) for number in range(FIELDS)]


def backup(cluster, key, change, *, times=1, on_unstable=pytest.fail):
    """Return the values that a backup has for a key and its members, and the number of its scans.

    The commands `change` follow the key's first page in each of the first `times` scans.
    """
    scans = 0

    async def read():
        # A scan with read-ahead would have its next page before the change.
        async with kvclient.AsyncClient(cluster.seeds, timeout=60) as db:
            stored, page_of = db.stored(), db._connection.page
            db._connection.page = lambda request, timeout, ahead=None: page_of(request, timeout)
            pages, key_page = stored.saved_pages, stored.key_page

            async def disturb():
                nonlocal scans
                scans += 1
                if scans <= times:
                    await db.run_commands(change)

            async def disturbed_pages():
                async for page in pages():
                    if not scans and any(key in (each.collection, each.key) for each in page):
                        await disturb()
                    yield page

            async def disturbed_key_page(name, cursor):
                page = await key_page(name, cursor)
                if name == key and not cursor:
                    await disturb()
                return page

            stored.saved_pages, stored.key_page = disturbed_pages, disturbed_key_page
            return [each async for each in with_all_parts(stored, on_unstable)]

    values = [
        version.value.strip()
        for each in asyncio.run(read())
        if key == (each.collection if is_member(each) else each.key)
        for version in saved_contents(each.versions).versions
        if not version.is_deleted
    ]
    return values, scans


def test_a_rewritten_hash_has_only_its_new_fields(cluster, key):
    values, _ = backup(cluster, key, [("DEL", key), *fill(key, b"new")])
    assert values == [b"new"] * FIELDS


def test_a_hash_that_is_empty_for_a_moment_is_saved(cluster):
    with cluster.client(timeout=60) as db:
        db.run_commands([("HSET", "swapped", "a", "old"), ("HDEL", "swapped", "a")])
        values, _ = backup(cluster, b"swapped", [("HSET", "swapped", "b", "new")])
    assert values == [b"new"]


def test_a_hash_that_a_rename_replaces_has_only_its_new_fields(cluster, key):
    values, _ = backup(cluster, key, [("HSET", "other", "f", "new"), ("RENAME", "other", key)])
    assert values == [b"new"]


def test_a_deleted_hash_has_no_fields(cluster, key):
    assert backup(cluster, key, [("DEL", key)])[0] == []


def test_a_hash_that_becomes_a_string_is_saved_as_that(cluster, key):
    assert backup(cluster, key, [("SET", key, "text")])[0] == [b"text"]


def test_other_writes_cause_no_second_read(cluster, key):
    values, scans = backup(cluster, key, [("HSET", key, "f", "new"), ("EXPIRE", key, 3_600)])
    assert (values.count(b"old"), scans) == (FIELDS, 1)


def test_a_hash_that_is_replaced_during_every_read_is_reported(cluster, key):
    unstable = []
    backup(cluster, key, [("DEL", key), *fill(key, b"new")], times=100, on_unstable=unstable.append)
    assert unstable == [key]


def test_a_backup_with_such_a_hash_warns_and_is_marked(cluster, key, tmp_path, monkeypatch, capsys):
    for module in (replaced_keys, whole_keys):
        monkeypatch.setattr(module, "is_replaced", lambda before, after: True)
    assert main(["backup", str(tmp_path), "--seeds", cluster.seeds, "--timeout", "60"]) == 5
    assert key.decode() in capsys.readouterr().err
    folder = BackupFolder(tmp_path)
    assert folder.load(*folder.names()).may_lack_writes


def test_a_hash_that_the_scan_passes_between_its_delete_and_its_refill_is_saved(
    cluster, key, monkeypatch
):
    monkeypatch.setattr(replaced_keys, "_RECENT_S", 3_600)
    with cluster.client(timeout=60) as db:
        db.run_commands([("DEL", key)])
    assert backup(cluster, key, [("HSET", key, "f", "new")])[0] == [b"new"]
