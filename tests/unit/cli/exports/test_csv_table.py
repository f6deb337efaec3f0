"""Writing and reading CSV, including files that spreadsheets or editors have saved again."""

from __future__ import annotations

import csv
import io
import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvnode.cli.exports.csv_table import Writer
from kvnode.cli.exports.rows import BadLine, Row
from tests.unit.cli.exports.reading import read, read_with_notes
from tests.unit.cli.exports.strategies import exports

SEVERAL = [
    Row(b"user:1", b"Ada, Countess of Lovelace"),
    Row(b"user:2", b'says "hi"\nand leaves'),
    Row(b"007", b"0042", 1_798_761_599_999),
    Row(b"=1+1", b""),
    Row(b"\xff", b"\x00\r\n"),
    Row("münze".encode(), "5 €".encode()),
    Row(b"cells", b"x" * 32_767),
    Row(b"blanks", b"trailing \nblank"),
]


def written(several: list[Row], separator: str = ",") -> str:
    file = io.StringIO(newline="")
    writer = Writer(file, separator)
    for row in several:
        writer.write(row)
    return file.getvalue()


def lines(text: str) -> list[str]:
    """Split text into lines, without the byte order mark and with normalised line ends."""
    return list(io.StringIO(text.removeprefix("\ufeff"), newline=None))


def saved_again(text: str, separator: str = ",", *, end: str = "\r\n", quoting: int = 0) -> str:
    """Return a table as another program saves it."""
    file = io.StringIO(newline="")
    table = csv.reader(lines(text))
    csv.writer(file, delimiter=separator, lineterminator=end, quoting=quoting).writerows(table)
    return file.getvalue()


@pytest.mark.slow
@given(exports(max_size=5), st.sampled_from(",\t"))
def test_rows_round_trip_through_csv(several: list[Row], separator: str) -> None:
    assert read(written(several, separator)) == several


@pytest.mark.parametrize("separator", [",", ";", "\t", "|"])
@pytest.mark.parametrize("end", ["\r\n", "\n", "\r"])
@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL, csv.QUOTE_NONNUMERIC])
def test_a_table_that_was_saved_again_is_the_same(separator: str, end: str, quoting: int) -> None:
    again = saved_again(written(SEVERAL), separator, end=end, quoting=quoting)

    assert read(again) == SEVERAL


@pytest.mark.parametrize(
    "above", ["sep=;\r\n", "Our customers\r\n\r\n", "Our customers;;;;;;\r\n", '"a ""title""";\r\n']
)
def test_a_title_and_empty_rows_and_columns_are_ignored(above: str) -> None:
    table = saved_again(written(SEVERAL[:2]), ";").replace("_base64\r", "_base64;;\r")

    assert read(f"{above}{table};;;;\r\n\r\n;;\r\n") == SEVERAL[:2]


def test_column_names_match_in_any_order_case_and_spacing() -> None:
    table = " Value Base64 ;KEY;value\r\n;a;b\r\nYg==;c\r\n"

    assert read(table) == [Row(b"a", b"b"), Row(b"c", b"b")]


@pytest.mark.parametrize(
    ("table", "why"),
    [
        ("a,b\nc,d\n", "line 1: there is no column 'key' (found: a and b)"),
        (
            "Prices, net\nid;eur\na;1,5\nb;2\n",
            "line 2: there is no column 'key' (found: id and eur)",
        ),
        ('""\n', "line 1: there is no column 'key' (found: none)"),
        ("\n" * 20 + "key,value\n", "line 1: the first 20 lines are blank"),
        ("key,value\na,b\nTotal: 1\n", "line 3: it has 1 cell, but the header has 2"),
        ("key|value\na|b\n(2 rows)\n", "line 3: it has 1 cell, but the header has 2"),
        (" key | value \n-----+-------\n a   | b\n", "line 1: the table is padded"),
        ("+-----+-------+\n| key | value |\n+-----+-------+\n", "line 2: the table is padded"),
        ("key  value\n---  -----\na    b\n", "line 1: the table is padded"),
        ('// rows\n[{"key": 1, "value": 2}]\n', "line 1: JSON begins on line 2"),
        ("key,value,key\na,b,c\n", "line 1: two columns are called 'key'"),
        ("key,value\na,b\n\na,b,c\n", "line 4: it has 3 cells, but the header has 2"),
        ("key,value,\na,b,c\n", "line 2: it has 3 cells, but the header has 2"),
        ('key,value\na,"b\nc"\nd,"e"f\n', "line 4: a quoted cell is malformed"),
        ('key,value\na,"b\nc\n', "line 2: a quoted cell is malformed"),
        ("key,value\na,b\ufffd\n", "line 2: value has a \ufffd where a character was lost"),
        (
            f"key,value\na,{'b' * 32_767}\n",
            "line 2: value has 32,767 characters, the limit of a spreadsheet cell",
        ),
    ],
)
def test_an_unreadable_table_is_refused_with_its_line_and_cause(table: str, why: str) -> None:
    with pytest.raises(BadLine) as refused:
        read(table)

    assert str(refused.value).startswith(why)


@pytest.mark.parametrize("end", ["\r\n", "\n", "\r"])
@pytest.mark.parametrize("inside", ["\r\n", "\n", "\r"])
def test_a_line_end_in_a_quoted_cell_is_kept(end, inside):
    assert read(f'key,value{end}a,"1{inside}2"{end}') == [Row(b"a", f"1{inside}2".encode())]


@pytest.mark.parametrize(
    ("table", "note"),
    [
        ('"id","name"\r\n"1","A b"\r\n\r\n\r\n', ""),
        ("sep=;\r\nid;name;;\r\n1;A b;;\r\n;;;\r\n", ""),
        ("id|name\n1|A b\n(1 row)\n", ""),
        ("id\tname\n1\tA b", ""),
        ("ID\n\nid,name\n1,A b\n", "the header is on line 3"),
        ('id, "name"\n1, "A b"\n', "spaces were removed"),
        ('id,name\n1,A b\n\ufeff"id",name\n', "repeat the header"),
    ],
)
def test_a_table_is_the_same_whichever_program_wrote_it(table, note):
    found, notes = read_with_notes(table, key="id")

    assert found == [Row(b"1", b'{"id":"1","name":"A b"}')]
    assert note in notes
    assert bool(notes) == bool(note)


@pytest.mark.parametrize(
    ("table", "value"),
    [
        ("id\n1\n", b'{"id":"1"}'),
        (",id\n0,1\n", b'{"column 1":"0","id":"1"}'),
        ('"two\nlines",id\n0,1\n', b'{"two\\nlines":"0","id":"1"}'),
        ("[a],id\n0,1\n", b'{"[a]":"0","id":"1"}'),
    ],
)
def test_unusual_headers_are_found(table, value):
    assert read(table, key="id") == [Row(b"1", value)]


def test_the_separator_and_the_absence_of_quoting_can_be_named():
    rows = read('key:value\na:"b" c\n', separator=":", no_quotes=True)

    assert rows == [Row(b"a", b'"b" c')]


@pytest.mark.parametrize(
    ("table", "note"),
    [
        ("key,value\na,'007\n", "apostrophe"),
        ("key\tvalue\na\t\\N\n", "backslash"),
        ("key,value,ttl\na,b\n", "shorter than the header"),
        ("key,value\nkey,value\n", "identical to the header"),
        ('key|value\n1|"foo\n2|bar\n3|baz"\n', "look like rows"),
        ("key,value,expires\na,1,0\n", "0 was read as an empty cell"),
        (written([Row(b"a", b"1\n2")]).replace("1\n2", "1\r\n2"), "carriage returns"),
    ],
)
def test_a_reading_that_may_surprise_is_noted(table, note):
    found, notes = read_with_notes(table, use_expiry=True)

    assert len(found) == 1
    assert note in notes


def test_an_unchanged_export_needs_no_note():
    assert read_with_notes(written(SEVERAL)) == (SEVERAL, "")


@pytest.mark.slow
@given(st.text('x1=+-@,;\t\n" ', min_size=1, max_size=6), st.sampled_from(",\t"))
@example("x;=1+1;", ",")
@example("x\t=1+1\t", ",")
@example("x\n=1+1", ",")
@example('x;"=1+1";', ",")
@example("x,=1+1,", "\t")
def test_no_cell_is_a_formula_wherever_a_spreadsheet_splits_the_file(text, own):
    row = Row(text.encode(), text.encode())
    table = written([row], own)

    assert read(table) == [row]
    for separator in ",;\t":
        for cells in csv.reader(lines(table), delimiter=separator):
            for cell in cells:
                is_number = re.match(r"-1+([,\t]|$)", cell)
                assert is_number or not cell.startswith(tuple("=+-@")), (separator, table)
