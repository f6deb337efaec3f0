"""Rows out of a cluster and back in, as a user types it."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from tests.support.nodes import Nodes

TABLE = "Customers;;\r\n\r\nKey;Value;Expires\r\nuser:1;Ada;\r\nuser:2;'007;2100-01-01T00:00Z\r\n"


def test_a_table_that_a_spreadsheet_saved_comes_in(trio: Nodes, tmp_path: Path) -> None:
    file = tmp_path / "customers.csv"
    file.write_bytes(TABLE.encode("utf-16"))

    status, told = trio.run("import", str(file))

    assert status == 0, told
    assert told.startswith("imported 2 keys in ")
    with trio.client() as client:
        assert client.get_many(["user:1", "user:2"]) == [b"Ada", b"007"]


def test_nothing_of_a_file_with_a_bad_line_comes_in(trio: Nodes, tmp_path: Path) -> None:
    file = tmp_path / "rows.jsonl"
    file.write_text('{"key": "good", "value": "1"}\n{"key": "bad", "value": 1}\n')

    status, told = trio.run("import", str(file))

    assert status == 1
    assert "line 2: value must be text in quotes, not 1" in told
    with trio.client() as client:
        assert client.get("good") is None


@pytest.mark.parametrize("name", ["rows.jsonl", "rows.csv"])
def test_what_was_exported_comes_in_as_it_was(trio: Nodes, tmp_path: Path, name: str) -> None:
    file = tmp_path / name
    with trio.client() as client:
        client.create_keyspace(name[5:])
        db = client.keyspace(name[5:])
        db.put_many({"text": "schön".encode(), "bytes": b"\xff\0", "007": b"=1+1", "empty": b""})
        db.put("brief", b"1", ttl=1_000)
        db.collection("room").put_many({"1": b"a", b"\xfe": b"b"})
        rows = sorted(db.rows())

        status, told = trio.run("export", "--keyspace", name[5:], "--out", str(file))
        assert status == 0, told
        assert "exported 7 keys" in told
        client.drop_keyspace(name[5:])
        client.create_keyspace(name[5:])
        began = time.monotonic()
        status, told = trio.run("import", "--keyspace", name[5:], str(file))
        took_ms = 1_000 * (time.monotonic() - began)
        assert status == 0, told

        again = sorted(db.rows())
        assert [row[:2] for row in again] == [row[:2] for row in rows]
        # Import turns an expiry time into a TTL, which shifts it by however long the write takes.
        expiries = [row.expires_ms for row in rows]
        assert [row.expires_ms for row in again] == pytest.approx(expiries, abs=took_ms)
        assert list(db.collection("room").items()) == [(b"1", b"a"), (b"\xfe", b"b")]


def test_files_come_back_as_they_were_loaded(trio: Nodes, tmp_path: Path) -> None:
    folder = tmp_path / "in"
    (folder / "sub").mkdir(parents=True)
    (folder / "large").write_bytes(os.urandom(1_200_000))
    (folder / "sub" / "small").write_bytes(b"1")

    for words in (("load", str(folder), "--prefix", "f/"), ("save", "f/", str(tmp_path / "out"))):
        status, told = trio.run(*words)
        assert status == 0, told

    assert (tmp_path / "out" / "large").read_bytes() == (folder / "large").read_bytes()
    assert (tmp_path / "out" / "sub" / "small").read_bytes() == b"1"
