"""An export of a typed key is correct although a client changes the key between two pages."""

import json

import pytest

from kvclient.testing import Cluster
from kvnode.cli.data import spool
from kvnode.cli.exports import exporting, typed_reads
from kvnode.cli.exports.rows import Missing, Row
from kvnode.cli.main import main
from kvnode.core.typed_keys import KeyType
from tests.support.scale import scaled
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

ITEMS = [b"%d" % number for number in range(300)]
FILLS = {
    KeyType.LIST: [("RPUSH", "k", *ITEMS)],
    KeyType.SET: [("SADD", "k", *ITEMS)],
    KeyType.SORTED_SET: [("ZADD", "k", *(word for item in ITEMS for word in (item, item)))],
    KeyType.HASH: [("HSET", "k", *(word for item in ITEMS for word in (item, item)))],
    KeyType.STREAM: [("XADD", "k", item + b"-1", item, item) for item in ITEMS[:30]],
}


@pytest.fixture(scope="module")
def cluster():
    with Cluster(scaled(1, soak=3), links=False) as running:
        yield running


@pytest.fixture(scope="module")
def db(cluster):
    with cluster.client(timeout=60) as client:
        yield client


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch):
    monkeypatch.setattr(typed_reads, "_PAGE_MEMBERS", 10)
    monkeypatch.setattr(typed_reads, "_LIST_PAGE_ITEMS", 100)
    monkeypatch.setattr(spool, "_MEMORY_BYTES", 1_000)


def export(db, key_type, change, *, after_pages):
    """Fill and export a key. The commands `change` follow each page with one of these numbers."""
    db.run_commands([("DEL", "k"), *FILLS[key_type]])

    class Disturbed:
        pages = 0
        _own_record = db._own_record

        def run_commands(self, commands, timeout):
            replies = db.run_commands(commands, timeout=timeout)
            if commands[-1][0].endswith(("RANGE", "SCAN")):
                self.pages += 1
                if self.pages in after_pages:
                    db.run_commands(change)
            return replies

    return list(typed_reads.member_rows(Disturbed(), iter([(b"k", key_type)]), 60))


@pytest.mark.parametrize("page", long_except([1, 2, 3], 1, 3))
@pytest.mark.parametrize(
    "change", [("LPOP", "k"), ("LPUSH", "k", "new"), ("LTRIM", "k", 250, -1), ("RPUSH", "k", "new")]
)
def test_no_item_of_a_list_is_skipped_or_repeated(db, change, page):
    rows = export(db, KeyType.LIST, [change], after_pages=[page])
    assert [row.member for row in rows] == list(db.list("k"))


def test_a_busy_queue_that_fits_into_one_page_is_exported(db, monkeypatch):
    monkeypatch.setattr(typed_reads, "_LIST_PAGE_ITEMS", len(ITEMS))
    rows = export(db, KeyType.LIST, [("LPOP", "k")], after_pages=range(100))
    assert [row.member for row in rows] == ITEMS[1:]


@pytest.mark.parametrize("key_type", long_except(FILLS, KeyType.HASH, KeyType.LIST))
def test_a_key_that_is_replaced_after_every_page_is_exported(db, key_type, monkeypatch):
    monkeypatch.setattr(typed_reads, "_PAGE_MEMBERS", 20 if key_type is KeyType.STREAM else 200)
    expected = export(db, key_type, [], after_pages=[])
    rows = export(db, key_type, [("DEL", "k"), *FILLS[key_type]], after_pages=range(100))
    assert sorted(rows) == sorted(expected) != []


def test_a_shifting_list_that_the_node_refuses_to_send_at_once_fails_without_rows(db, monkeypatch):
    monkeypatch.setitem(typed_reads._WHOLE_READS, KeyType.LIST, ("LRANGE", 0, "refused"))
    rows = export(db, KeyType.LIST, [("LPOP", "k")], after_pages=range(100))
    assert [(type(row), row.key) for row in rows] == [(Missing, b"k")]


@pytest.mark.parametrize("key_type", FILLS)
def test_a_deleted_key_has_no_rows(db, key_type):
    assert export(db, key_type, [("DEL", "k")], after_pages=[2]) == []


@pytest.mark.parametrize(
    ("command", "row"),
    [
        (("SET", "k", "", "PXAT", 4 * 10**12), Row(b"k", b"", 4 * 10**12)),
        (("ZADD", "k", 1, "m"), Row(b"k", b"1", key_type=KeyType.SORTED_SET, member=b"m")),
    ],
)
def test_a_key_that_changes_its_type_has_only_its_new_rows(db, command, row):
    assert export(db, KeyType.HASH, [("DEL", "k"), command], after_pages=[2]) == [row]


@pytest.mark.parametrize(
    "change",
    [
        [("DEL", "k"), ("HSET", "k", "0", "new", "99", "new")],
        [("HSET", "other", "0", "new", "99", "new"), ("RENAME", "other", "k")],
    ],
)
def test_a_replaced_hash_has_only_its_new_fields(db, change):
    rows = export(db, KeyType.HASH, change, after_pages=[3])
    assert {row.member: row.value for row in rows} == {b"0": b"new", b"99": b"new"}


VALUE, HASH = ("SET", "k", "v"), ("HSET", "k", "f", "v")


def export_with_types(cluster, db, monkeypatch, fills, *options):
    """Export a key that has been written by one command before, during and after the value scan."""
    before, during, after = ([("DEL", "k"), fill] for fill in fills)
    rows_of = exporting.rows_of

    def disturbed(*arguments):
        db.run_commands(during)
        yield from rows_of(*arguments)
        db.run_commands(after)

    db.run_commands(before)
    monkeypatch.setattr(exporting, "rows_of", disturbed)
    return main(["export", "k", "--seeds", cluster.seeds, "--timeout", "60", *options])


@pytest.mark.parametrize(
    "fills", [(VALUE, HASH, HASH), (VALUE, HASH, VALUE), (HASH, VALUE, HASH), (HASH, HASH, VALUE)]
)
def test_a_key_that_changes_its_type_is_exported_once(cluster, db, monkeypatch, capsys, fills):
    assert export_with_types(cluster, db, monkeypatch, fills) == 0
    rows = map(json.loads, capsys.readouterr().out.splitlines())
    assert [(row["key"], row["value"]) for row in rows] == [("k", "v")]


def test_a_table_reports_a_typed_key_for_which_it_has_no_columns(cluster, db, monkeypatch, capsys):
    assert export_with_types(cluster, db, monkeypatch, (VALUE, HASH, HASH), "--format", "csv") == 1
    assert "failed: k" in capsys.readouterr().err
