"""The columns that --number, --boolean, --time and --optional name."""

from __future__ import annotations

import json
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.cli.exports import cell_types
from kvnode.cli.exports.rows import BadLine
from tests.unit.cli.exports.reading import imported


def stored(cell, flag, separator=","):
    table = f'id{separator}n\na{separator}"{cell}"\n'
    return imported(table, f"--key id --value n {flag} n")["a"]


def test_the_named_columns_of_a_row_are_typed_and_their_empty_cells_are_null():
    table = "id,Votes,price,open,zip\n+1,10,1.10,t,007\n2,, ,,\n"

    assert imported(table, "--key id --number id --number votes --number price --boolean open") == {
        "1": '{"id":1,"Votes":10,"price":1.10,"open":true,"zip":"007"}',
        "2": '{"id":2,"Votes":null,"price":null,"open":null,"zip":""}',
    }


@pytest.mark.parametrize(
    ("cell", "time"),
    [
        ("2020-01-02 10:00:00+00", "2020-01-02T10:00:00+00:00"), ("2020-01-02", "2020-01-02"),
        ("2020-01-02 10:00:00.5 UTC", "2020-01-02T10:00:00.500000+00:00"),
        ("1890-01-02 10:00:00+00:53:28", "1890-01-02T09:06:32+00:00"),
        ("2020-01-02 10:00", "2020-01-02T10:00:00"), ("", "null"),
    ],
)  # fmt: skip
def test_a_time_is_stored_as_models_read_it(cell, time):
    assert stored(cell, "--time") == time


@pytest.mark.parametrize("cell", ["01/02/2020", "20200102", "1577959200", "0000-00-00", "infinity"])
def test_a_cell_that_is_no_certain_time_is_refused(cell):
    with pytest.raises(BadLine):
        stored(cell, "--time")


def test_an_optional_column_leaves_its_empty_cells_out():
    flags = "--key id --number n --optional n --optional mail"
    assert imported("id,n,mail,name\na,, ,\nb,0,m,\n", flags) == {
        "a": '{"id":"a","name":""}',
        "b": '{"id":"b","n":0,"mail":"m","name":""}',
    }


def test_a_table_without_a_header_names_its_columns_by_number():
    assert imported("a,5\n", "--no-header --key 1 --number 2") == {"a": '{"1":"a","2":5}'}


@pytest.mark.parametrize(
    ("cell", "number"),
    [
        ("+5", "5"), (".5", "0.5"), ("-.50", "-0.50"), ("5.", "5"), (" 7\xa0", "7"), ("0", "0"),
        ("1e3", "1e3"), ("1.5E-07", "1.5E-07"), ("1.234", "1.234"), ("9" * 30, "9" * 30),
        ("", "null"),
    ],
)  # fmt: skip
def test_a_number_keeps_its_exact_value(cell, number):
    assert stored(cell, "--number") == number


@pytest.mark.parametrize(
    "cell",
    ["007", "1,5", "1,234", "1.234,5", "1 234", "1_000", "NaN", "inf", "NULL", r"\N", "5%", "$5",
     "(5)", "0x1F", "-", ".", "e3", "1e999", "\u0665"],
)  # fmt: skip
def test_an_unclear_number_is_refused_with_its_line_and_column(cell):
    with pytest.raises(BadLine, match="line 2: in column 'n'"):
        stored(cell, "--number")


def test_a_period_that_may_separate_thousands_is_refused_in_a_table_with_semicolons():
    assert stored("1.25", "--number", ";") == "1.25"
    with pytest.raises(BadLine, match="line 2: in column 'n'"):
        stored("-1.250", "--number", ";")


@given(st.text("+-.019eE", max_size=6))
def test_every_accepted_number_is_json_with_the_same_value(text):
    try:
        number = cell_types.number(text)
    except ValueError:
        return
    assert json.loads(number, parse_float=Decimal) == Decimal(text)


def test_booleans_are_read_as_spreadsheets_and_databases_write_them():
    assert {stored(cell, "--boolean") for cell in ("TRUE", "true", "t", "1", " Yes")} == {"true"}
    assert {stored(cell, "--boolean") for cell in ("False", "f", "0", "no", "N")} == {"false"}
    with pytest.raises(BadLine, match="line 2: in column 'n'"):
        stored("2", "--boolean")


@pytest.mark.parametrize(
    "flags", ["--number nope", "--boolean nope", "--number n --boolean N", "--value m --number n"]
)
def test_a_type_that_cannot_apply_is_refused_at_the_header(flags):
    with pytest.raises(BadLine, match="line 1: "):
        imported("id,n,m\na,1,1\n", f"--key id {flags}")
