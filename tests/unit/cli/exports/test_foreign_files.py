"""Importing files that other programs have written, by following the advice of each error."""

from __future__ import annotations

import itertools
import json

import pytest

from kvnode.cli.errors import UsageError
from kvnode.cli.exports import json_lines
from kvnode.cli.exports.options import Notes, Options
from kvnode.cli.exports.rows import BadLine, Row
from tests.unit.cli.exports.reading import advice, imported, read

UUID = "3b241101-e2bb-4255-8caf-4136c566a962"


@pytest.mark.parametrize("layout", ["{}\n", "[{}]"])
@pytest.mark.parametrize(
    ("given", "key"),
    [
        ({"$oid": "0123456789abcdef01234567"}, "0123456789abcdef01234567"),
        ({"$numberInt": "7"}, "7"),
        ({"$numberLong": "9007199254740993"}, "9007199254740993"),
        ({"$numberDecimal": "1.10"}, "1.10"),
        ({"$uuid": UUID}, UUID),
        ({"$binary": {"base64": "OyQRAeK7QlWMr0E2xWapYg==", "subType": "04"}}, UUID),
        ({"$binary": {"base64": "/wA=", "subType": "00"}}, "/wA="),
        ({"$date": "2031-01-01T00:00:00Z"}, "2031-01-01T00:00:00.000Z"),
        ({"$date": {"$numberLong": "1924992000000"}}, "2031-01-01T00:00:00.000Z"),
        ({"year": 2031, "city": "Oslo"}, '{"year":2031,"city":"Oslo"}'),
    ],
)
def test_a_mongodb_document_is_stored_under_its_id(given, key, layout):
    content = layout.format(json.dumps({"_id": given, "age": {"$numberInt": "20"}}))

    [(found, document)] = imported(content, advice(content)).items()

    assert (found, json.loads(document)["age"]) == (key, 20)


@pytest.mark.parametrize("at", ["2031-01-01T00:00:00Z", {"$numberLong": "1924992000000"}])
def test_a_mongodb_date_can_be_the_expiry(at):
    [row] = read(json.dumps({"_id": "a", "expires": {"$date": at}}), key="_id", use_expiry=True)

    assert row.expires_ms == 1_924_992_000_000


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("a,1\nb,2\n", {"a": "1", "b": "2"}),
        ("1,2\r\n1,2\r\n3,'4\r\n", {"1": "2", "3": "'4"}),
        ('sep=;\n\na;"x,\ny"\nb;\n', {"a": "x,\ny", "b": ""}),
        ("a\tx, y\nb\tz\n", {"a": "x, y", "b": "z"}),
        ("a,x,x\nb,y,\n", {"a": '{"1":"a","2":"x","3":"x"}', "b": '{"1":"b","2":"y","3":""}'}),
        ("a\nb\n", {"a": '{"1":"a"}', "b": '{"1":"b"}'}),
        ('{"a": "1", "b": "2"}', {"a": "1", "b": "2"}),
        ('{"key": 1.10,\n"b": null, "c": [{}]}', {"key": "1.10", "b": "null", "c": "[{}]"}),
        ('{"ada": {"key": 1}}\n{"bo": ""}\n', {"ada": '{"key":1}', "bo": ""}),
        ("key,value,key\na,b,c\n", {"c": "b"}),
        ("key,value,value\na,b,c\n", {"a": "c"}),
    ],
)
def test_following_the_advice_imports_every_row(content, expected):
    assert imported(content, advice(content)) == expected


def test_a_table_without_a_unique_column_is_imported_by_row_numbers():
    content = "30,64,1\n\n30,62,3\n"
    flags = advice(content, advice(content))

    assert imported(content, flags) == {
        "1": '{"1":"30","2":"64","3":"1","0":"1"}', "2": '{"1":"30","2":"62","3":"3","0":"2"}'
    }  # fmt: skip


@pytest.mark.parametrize("fields", ['"scores":[{"a":%d}]', '"key":"theme","value":%d'])
def test_documents_that_resemble_another_layout_are_imported_by_their_ids(fields):
    documents = {f"d{n}": f'{{"_id":"d{n}",{fields % n}}}' for n in range(2)}
    content = "\n".join(documents.values())

    assert imported(content, advice(content)) == documents
    with pytest.raises(BadLine):
        imported(content, "--pairs")


def test_the_separator_of_a_table_without_a_header_is_not_guessed():
    content, flags = "a\t1,5\nb\t2,5\n", "--no-header --key 1 --value 2"

    assert imported(content, f"{flags} {advice(content, flags)}") == {"a": "1,5", "b": "2,5"}


def test_columns_with_the_same_heading_are_all_stored():
    [value] = imported("id,name,name,name (1)\n1,a,b,c\n", "--key id").values()

    assert json.loads(value) == {"id": "1", "name (2)": "a", "name (3)": "b", "name (1)": "c"}


def test_a_key_column_that_occurs_twice_is_chosen_by_its_number():
    content = "id,id\n1,2\n"

    assert imported(content, advice(content, "--key id")) == {"2": '{"id (1)":"1","id (2)":"2"}'}


def test_an_expiry_column_that_occurs_twice_is_refused():
    with pytest.raises(BadLine, match="two columns"):
        imported("id,ttl,ttl\n1,2,3\n", "--key id --use-expiry")


@pytest.mark.parametrize(
    ("content", "flags"),
    [
        ("a,b\n", "--pairs"), ("{}", "--no-header"), ("{}", "--pairs --key a"),
        ("{}", "--header-line 1"), ('{"a": "1"}', "--key a --number a"),
        ('{"a": "1"}', "--key a --boolean a"), ("key,value\na,1\n", "--number value"),
        ("a,b\n", "--no-header --header-line 1"),
    ],
)  # fmt: skip
def test_an_option_that_does_not_fit_the_file_is_refused(content, flags):
    with pytest.raises(UsageError):
        imported(content, flags)


@pytest.mark.parametrize("content", ['{"a" 1}', '{"a": 1,}', '{"a": 1', '{"a":', "{1: 2}"])
def test_invalid_json_is_refused_as_pairs_too(content):
    with pytest.raises(BadLine, match="invalid JSON"):
        imported(content, "--pairs")


@pytest.mark.parametrize("size", range(1, 9))
def test_pairs_are_the_same_wherever_the_chunks_end(size):
    text = '{"a": 12345.678e+10, "b" : true,"c":-1}'
    chunks = [text[start : start + size] for start in range(0, len(text), size)]

    assert list(json_lines.read(chunks, Options(pairs=True), Notes())) == [
        Row(b"a", b"12345.678e+10"), Row(b"b", b"true"), Row(b"c", b"-1"),
    ]  # fmt: skip


def test_an_object_of_pairs_is_read_no_further_than_the_rows_that_were_taken():
    chunks = itertools.chain("{", itertools.repeat('"k": 1,', 1_000))

    list(itertools.islice(json_lines.read(chunks, Options(pairs=True), Notes()), 10))

    assert len(list(chunks)) > 970
