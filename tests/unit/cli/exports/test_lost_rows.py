"""A file whose import could lose rows is refused, and the error names the flags that resolve it."""

from __future__ import annotations

import io
import json
import math

import pytest

from kvnode.cli.exports.exporting import RowWriter
from kvnode.cli.exports.rows import BadLine, Row
from kvnode.cli.main import main
from kvnode.core.typed_keys import KeyType
from tests.unit.cli.exports.reading import advice, imported, read

PAST = "2020-01-01T00:00:00.000Z"


def export(rows, kind):
    file = io.BytesIO()
    sheet = RowWriter(file, kind, has_typed_keys=True)
    for row in rows:
        sheet.write(row)
    sheet.complete()
    sheet.end()
    return file.getvalue()


@pytest.mark.parametrize(
    ("content", "flags"),
    [
        ("id,v\na,1\nb,1\na,2\n", "--key id"),
        ("id,v\na,1\nb,1\na,2\n", "--key id --value v"),
        ("key,value\na,1\nb,1\na,2\n", ""),
        ("a,1\nb,1\na,2\n", "--no-header --key 1 --value 2"),
        ("id,v\n+7,1\n8,1\n7,2\n", "--key id --number id"),
        ('{"id": 7, "v": 1}{"id": 8, "v": 1}{"id": "7", "v": 2}', "--key id"),
        ('{"a": 1, "b": 1, "a": 2}', "--pairs"),
    ],
)
def test_a_key_with_two_values_needs_last_wins(content, flags):
    with pytest.raises(BadLine, match="--last-wins"):
        imported(content, flags)

    first, second = imported(content, f"{flags} --last-wins").values()
    assert "2" in first and "2" not in second


@pytest.mark.parametrize(
    "later",
    [Row(b"k", b"v", 5), Row(b"k", b"v", ttl_s=math.inf), Row(b"k", b"", key_type=KeyType.SET)],
)
def test_a_key_with_another_expiry_or_type_needs_last_wins(later):
    content = export([Row(b"k", b"v"), later], "jsonl")

    with pytest.raises(BadLine, match=r"line 2: .*--last-wins"):
        read(content)
    assert read(content, last_wins=True)[1] == later


def test_a_row_may_be_repeated_exactly():
    assert imported("id,v,w\na,1,x\na,1,y\n", "--key id --value v") == {"a": "1"}


@pytest.mark.parametrize("kind", ["jsonl", "json", "csv", "tsv"])
def test_an_export_needs_no_flag_and_comes_back_exactly(kind):
    rows = [
        Row(b"expired", b'{"_id": {"$oid": "ab"}, "n": {"$numberInt": "1"}}', 1_577_836_800_000),
        Row(b"k", b"1", 1), Row(b"k", b"2", 2**62, b"room"), Row(b"k", b"3", 0, b"hall", math.inf),
        *(Row(b"h", each, 5, key_type=KeyType.HASH, member=each) for each in (b"a", b"b")),
        *(Row(b"l", b"", key_type=KeyType.LIST, member=each) for each in (b"a", b"b", b"a")),
    ]  # fmt: skip

    assert read(export(rows, kind)) == rows


def test_a_table_that_was_exported_before_collections_existed_needs_no_flag():
    [row] = read(f"key,value,expires,key_base64,value_base64\na,b,'{PAST},,\n")

    assert row.expires_ms == 1_577_836_800_000


@pytest.mark.parametrize(
    ("content", "options"),
    [
        ("host,TTL\na,60\n", {"key": "host"}),
        (f"code,off,expires\na,5,{PAST}\n", {"key": "code", "value": "off"}),
        ('{"id": 1, "ttl": 60}', {"key": "id"}),
        ("key,value,ttl\na,b,60\n", {}),
        (f"key,value,expires\na,b,{PAST}\n", {}),
        ('{"key": "a", "value": "b", "ttl": "60"}', {}),
        ('{"key": "a", "value": "b", "expires": "2020-01-01T00:00:00Z"}', {}),
        (json.dumps({"key": "a", "value": "b", "expires": PAST, "owner": "ada"}), {}),
        (json.dumps({"key": "a", "value": 5, "expires": PAST}), {}),
    ],
)
def test_an_expiry_column_of_a_foreign_file_needs_a_flag(content, options):
    with pytest.raises(BadLine, match=r"--use-expiry.*--ignore-expiry$"):
        read(content, **options)

    [kept] = read(content, ignore_expiry=True, **options)
    [expiring] = read(content, use_expiry=True, **options)
    assert kept == expiring._replace(expires_ms=0, ttl_s=0) != expiring


def test_a_column_called_ttl_can_be_the_value():
    assert read("host,ttl\na,60\n", key="host", value="ttl") == [Row(b"a", b"60")]


@pytest.mark.parametrize(
    ("content", "flags"),
    [
        ("1,fig\n2,lime\n", "--key 1"),
        ("2,lime\n1,fig\n", "--key 1"),
        ("0,fig\n1,lime\n", "--key 0"),
        ("fig;2\nlime;1\n", "--key 2"),
        ("1,2\n3,4\n", "--key 1 --value 2"),
        ("1\n2\n", "--key 1"),
    ],
)
def test_a_row_with_the_number_of_a_column_is_not_taken_for_the_header(content, flags):
    assert advice(content, flags) == f"--no-header {flags}"
    assert len(imported(content, advice(content, flags))) == 2


@pytest.mark.parametrize(
    ("content", "flags"),
    [
        ("2023,2024\na,b\n", "--key 2023 --value 2024"),
        ("id,1,2\na,b,c\n", "--key id --value 1"),
        ("0,1\na,b\n", "--key 0 --value 1 --header-line 1"),
        ("x,y\n" * 30 + "key,value\na,b\n", "--header-line 31"),
        ("Source,Census,\n,,\nid,v,w\na,b,c\n", "--key id --value v"),
        ("Source,Census\nid,v,w\na,b,c\n", "--key id --value v"),
    ],
)
def test_a_header_with_numbers_or_below_a_title_is_importable(content, flags):
    assert imported(content, flags) == {"a": "b"}


@pytest.mark.parametrize("line", [1, 2, 9])
def test_a_header_line_without_the_columns_is_refused(line):
    with pytest.raises(BadLine, match=f"line {line}: "):
        read("title\n\nkey,value\na,b\n", header_line=line)


@pytest.mark.parametrize(
    ("content", "flags"),
    [
        ("a,1\nkey,value\nz,2\n", ""),
        ("a,1\n\nkey,value\nz,2\n", ""),
        ('a,"1\n1",\nid,v,w\nz,2,\n', "--key id"),
        ("a\nid\nz\n", "--key id"),
    ],
)
def test_a_row_above_the_header_is_not_taken_for_a_title(content, flags):
    assert list(imported(content, f"{flags} {advice(content, flags)}")) == ["z"]


@pytest.mark.parametrize(
    ("content", "flags", "keys"),
    [
        ("word\nfig\nword\n", "--key word", ["fig", "word"]),
        ("0,1\n0,1\n2,3\n", "--key 0 --header-line 1", ["0", "2"]),
        ("sep=on,1\nb,2\n", "--no-header --key 1", ["sep=on", "b"]),
    ],
)
def test_a_row_that_resembles_a_line_to_skip_is_imported(content, flags, keys):
    assert list(imported(content, flags)) == keys


@pytest.mark.parametrize(
    ("content", "key", "flag"),
    [
        ("id,v\na,1\na,2\n", "id", "--last-wins"),
        ("id,ttl\na,1\n", "id", "--ignore-expiry"),
        ("1,fig\n2,lime\n", "1", "--no-header"),
    ],
)
def test_a_file_is_refused_before_the_cluster_is_contacted(content, key, flag, tmp_path, capsys):
    (file := tmp_path / "rows.csv").write_text(content)

    assert main(["import", str(file), "--key", key, "--data", str(tmp_path / "none")]) == 1
    assert flag in capsys.readouterr().err
