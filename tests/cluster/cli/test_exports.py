"""The export, import, load and save commands against a real cluster."""

from __future__ import annotations

import json
import math
import os
from pathlib import Path

import pytest

from tests.support.processes.nodes import Nodes, wait_for_topology
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


TABLE = "Customers;;\r\n\r\nKey;Value;Expires\r\nuser:1;Ada;\r\nuser:2;'007;2100-01-01T00:00Z\r\n"


def test_import_reads_a_csv_file_saved_by_a_spreadsheet(trio: Nodes, tmp_path: Path) -> None:
    file = tmp_path / "customers.csv"
    file.write_bytes(TABLE.encode("utf-16"))

    status, printed = trio.run("import", str(file), "--use-expiry")

    assert status == 0, printed
    assert "imported 2 keys in " in printed
    with trio.client() as client:
        assert client.get_many(["user:1", "user:2"]) == [b"Ada", b"007"]


def test_import_stores_nothing_from_a_file_with_a_bad_line(trio: Nodes, tmp_path: Path) -> None:
    file = tmp_path / "rows.jsonl"
    file.write_text('{"key": "good", "value": "1"}\n{"key": "bad", "value": null}\n')

    status, printed = trio.run("import", str(file))

    assert status == 1
    assert "line 2: it has no value" in printed
    with trio.client() as client:
        assert client.get("good") is None


@pytest.mark.parametrize(
    "name",
    long_except(["rows.json", "rows.jsonl", "rows.csv", "rows.tsv"], "rows.jsonl", "rows.csv"),
)
def test_export_then_import_reproduces_the_rows(trio: Nodes, tmp_path: Path, name: str) -> None:
    file = tmp_path / name
    with trio.client() as client:
        client.create_keyspace(name[5:], ttl=500)
        db = client.keyspace(name[5:])
        db.put_many({"text": "schön".encode(), "bytes": b"\xff\0", "007": b"=1+1", "empty": b""})
        db.put("brief", b"1", ttl=1_000)
        db.put("permanent", b"x;=1+1;", ttl=math.inf)
        db.collection("room").put("permanent", b"c", ttl=math.inf)
        db.collection("room").put_many({"1": b"a", b"\xfe": b"b"})
        rows, entries = sorted(db.rows()), list(db.collection("room").rows())

        status, printed = trio.run("export", "--keyspace", name[5:], "--out", str(file))
        assert status == 0, printed
        assert "exported 9 keys" in printed
        assert ("key\tvalue" in file.read_text("utf-8")) == name.endswith(".tsv")
        if name.endswith(".json"):
            assert len(json.loads(file.read_bytes())) == 9
        client.drop_keyspace(name[5:])
        client.create_keyspace(name[5:], ttl=500)
        wait_for_topology(client)
        status, printed = trio.run("import", "--keyspace", name[5:], str(file))
        assert status == 0, printed

        assert sorted(db.rows()) == rows
        assert list(db.collection("room").rows()) == entries


def test_an_ordinary_table_is_stored_by_its_key_column(trio, tmp_path):
    file = tmp_path / "airports.csv"
    file.write_bytes(b'iata,name,expires\r\nA,old,\r\nA,"two\r\nlines",4102444800\r\n')

    status, output = trio.run(
        "import", str(file), "--key", "iata", "--prefix", "air:", "--use-expiry", "--last-wins"
    )

    assert status == 0, output
    assert "1 row replaced an earlier row" in output
    with trio.client() as client:
        [row] = client.rows("air:")
    assert json.loads(row.value) == {"iata": "A", "name": "two\r\nlines", "expires": "4102444800"}
    assert (row.key, row.expires_ms) == (b"air:A", 4_102_444_800_000)


def test_large_values_keep_their_expiry_in_a_keyspace_with_a_default_ttl(trio, tmp_path):
    file, value = tmp_path / "large.csv", "x" * 600_000
    file.write_text(f"key,value,expires\na,{value},never\nb,{value},4102444800123\nc,{value},\n")
    with trio.client() as client:
        client.create_keyspace("large", ttl=500)
        wait_for_topology(client)

        status, output = trio.run("import", str(file), "--keyspace", "large", "--use-expiry")

        assert status == 0, output
        assert "default TTL of 500 s" in output
        db = client.keyspace("large")
        assert [row.expires_ms for row in sorted(db.rows())[:2]] == [0, 4_102_444_800_123]
        assert 0 < db.ttl("c") <= 500


def test_an_export_follows_a_link_keeps_the_mode_and_writes_into_a_pipe(trio, tmp_path):
    with trio.client() as client:
        client.put("unix:1", b"1")
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "link").symlink_to("secret")
    os.mkfifo(tmp_path / "pipe")

    with os.fdopen(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        for name in ("link", "pipe"):
            status, output = trio.run("export", "unix:", "--out", str(tmp_path / name))
            assert status == 0, output
        piped = reader.read()

    assert piped == (tmp_path / "secret").read_bytes() == b'{"key": "unix:1", "value": "1"}\n'
    assert (tmp_path / "secret").stat().st_mode & 0o777 == 0o600


def test_load_then_save_reproduces_the_files(trio: Nodes, tmp_path: Path) -> None:
    folder = tmp_path / "in"
    (folder / "sub").mkdir(parents=True)
    (folder / "large").write_bytes(os.urandom(1_200_000))
    (folder / "sub" / "small").write_bytes(b"1")

    for words in (("load", str(folder), "--prefix", "f/"), ("save", "f/", str(tmp_path / "out"))):
        status, printed = trio.run(*words)
        assert status == 0, printed

    assert (tmp_path / "out" / "large").read_bytes() == (folder / "large").read_bytes()
    assert (tmp_path / "out" / "sub" / "small").read_bytes() == b"1"


def test_save_says_that_it_skips_the_collections_with_its_prefix(trio, tmp_path):
    with trio.client() as client:
        client.put("photos/cover", b"1")
        client.collection("photos/summer").put("beach", b"2")

    status, printed = trio.run("save", "photos/", str(tmp_path))
    assert status == 0 and "photos/summer" in printed, printed
    assert [each.name for each in tmp_path.iterdir()] == ["cover"]

    status, printed = trio.run("save", "photos/c", str(tmp_path))
    assert status == 0 and "skipped" not in printed, printed


def test_export_names_the_collection_of_an_entry_that_it_cannot_write(trio):
    with trio.client() as client:
        client.create_keyspace("rooms", resolve="siblings")
        wait_for_topology(client)
        rooms = client.keyspace("rooms")
        rooms.collection("lobby").put("topic", b"agreed")
        for value in (b"a", b"b"):
            rooms.collection("kitchen").put("topic", value, context=b"")

    status, printed = trio.run("export", "--keyspace", "rooms")

    (failure,) = [line for line in printed.splitlines() if line.startswith("failed:")]
    assert status == 1 and "topic" in failure and "kitchen" in failure
    assert "agreed" in printed
