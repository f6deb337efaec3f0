"""Writing and reading JSON Lines and other JSON layouts."""

from __future__ import annotations

import itertools
import json

import pytest
from hypothesis import given

from kvnode.cli.exports import json_lines
from kvnode.cli.exports.json_lines import encode_row
from kvnode.cli.exports.options import Notes, Options
from kvnode.cli.exports.rows import BadLine, Row
from tests.unit.cli.exports.reading import read
from tests.unit.cli.exports.strategies import exports


@pytest.mark.slow
@given(exports())
def test_rows_round_trip_through_json_lines(several: list[Row]) -> None:
    lines = [encode_row(row) for row in several]

    assert all(line.count("\n") == 1 for line in lines)
    assert read("".join(lines)) == several


def test_blank_lines_and_null_fields_are_ignored() -> None:
    lines = ["\n", '{"value": "v", "key": "k", "expires": null}\r\n', "  "]

    assert read("".join(lines)) == [Row(b"k", b"v")]


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ('{"key": "k", "value": "v"\n', "invalid JSON: Expecting ','"),
        ('{"a":' * 100_000, "nested too deeply"),
        ('["k", "v"]', "item 1 of the array: expected a JSON object"),
        ('[{"key": 1, "value": 1}, {"key": 2}]', "item 2 of the array: there is no column 'value'"),
        ('[{"key": 1, "value": 1}', "found the end of the file"),
        ('[{"key": 1, "value": 1},]', "expected a JSON object"),
        ('{"key": "k", "value": NaN}', "NaN is not valid JSON"),
        ('{"key": "k", "value": 1, "value": 2}', "'value' twice"),
        ('{"key": "k", "val": "5"}', "found: key and val"),
        ('{"count": 1, "rows": [{"key": 1}]}', "the rows are in 'rows'"),
    ],
    ids=lambda text: text[:40],
)
def test_invalid_json_is_refused_with_its_line_number(line: str, why: str) -> None:
    with pytest.raises(BadLine, match=f"line 2: .*{why}"):
        read("\n" + line)


OBJECTS = [{"id": 1, "tags": ["é😀", None, True], "at": {"x": -1.5e-9}}, {"id": 'b"]}'}]


@pytest.mark.parametrize("size", [1, 7, 1_000])
@pytest.mark.parametrize(
    "text",
    [
        json.dumps(OBJECTS),
        json.dumps(OBJECTS, indent=2, ensure_ascii=False),
        "\n".join(json.dumps(one, indent=2) for one in OBJECTS),
        "[]\n" + "\n\ufeff".join(json.dumps([one]) for one in OBJECTS),
    ],
    ids=["array", "indented array", "indented objects", "concatenated arrays"],
)
def test_every_layout_gives_the_same_rows_wherever_the_chunks_end(text, size):
    chunks = [text[start : start + size] for start in range(0, len(text), size)]

    assert list(json_lines.read(chunks, Options(key="id"), Notes())) == [
        Row(b"1", '{"id":1,"tags":["é😀",null,true],"at":{"x":-1.5e-09}}'.encode()),
        Row(b'b"]}', b'{"id":"b\\"]}"}'),
    ]


@pytest.mark.parametrize("value", ["1.10", "1e400", "9" * 5_000, "false", '{"a":[0.10,"1"]}', "[]"],
                         ids=lambda text: text[:20])  # fmt: skip
def test_a_value_that_is_not_a_string_is_stored_as_its_json(value):
    assert read(f'{{"key": 7, "value": {value}}}') == [Row(b"7", value.encode())]


def test_an_array_is_read_no_further_than_the_rows_that_were_taken():
    chunks = itertools.chain("[", itertools.repeat('{"key": "k", "value": 1},', 1_000))

    taken = list(itertools.islice(json_lines.read(chunks, Options(), Notes()), 10))

    assert len(taken) == 10
    assert len(list(chunks)) > 980


def test_a_syntax_error_is_located_without_reading_the_rest_of_the_file():
    good = ['{"key": "k", "value": 1},\n'] * 100
    chunks = iter(["[\n", *good, '{"key": "k",\n value: 1},\n', *good])

    with pytest.raises(BadLine, match="line 103: item 101 of the array: invalid JSON"):
        list(json_lines.read(chunks, Options(), Notes()))
    assert len(list(chunks)) > 90
