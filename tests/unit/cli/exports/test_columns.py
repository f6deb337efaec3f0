"""How the columns of a record become a key, a value and an expiry."""

from __future__ import annotations

import json
import math
from datetime import UTC
from zoneinfo import ZoneInfo

import pytest

from kvnode.cli.exports.rows import BadLine, Row, fields_of
from tests.unit.cli.exports.reading import read, read_with_notes

AIRPORTS = 'iata,name,city\n007,"Field, North",Åre\nXYZ,\'90s Strip,\n'
END_OF_2030_MS = 1_924_992_000_000


def row_of(fields, line, **options):
    [row] = read("\n" * (line - 1) + json.dumps(fields), use_expiry=True, **options)
    return row


def always(_: str) -> bool:
    return True


def test_text_is_exported_as_text_and_binary_data_in_a_base64_field() -> None:
    row = Row("schlüssel".encode(), b"\xff\x00", 1_798_761_599_500)

    fields = fields_of(row, always)

    assert fields == {
        "key": "schlüssel",
        "value_base64": "/wA=",
        "expires": "2026-12-31T23:59:59.500Z",
    }
    assert row_of(fields, 1) == row


@pytest.mark.parametrize("expires_ms", [0, 1, 1_798_761_599_999, 253_402_300_800_000, 2**63])
def test_an_expiry_round_trips_to_the_millisecond(expires_ms: int) -> None:
    row = Row(b"k", b"v", expires_ms)

    assert row_of(fields_of(row, always), 1) == row


def test_an_expiry_may_name_any_zone() -> None:
    fields = {"key": "k", "value": "", "expires": "1970-01-01T01:00:00.001+01:00"}

    assert row_of(fields, 1) == Row(b"k", b"", 1)


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"value": "v"}, r"no column 'key' \(found: value\)"),
        ({"key": ["k"], "value": "v"}, "must be a string or a number"),
        ({"key": "", "value": "v"}, "it has no key"),
        ({"key": "k", "value": None}, "it has no value"),
        ({"key": "k" * 4097, "value": "v"}, "4,096"),
        ({"key": "k", "value": "v", "value_base64": "dg=="}, "both value and value_base64"),
        ({"key": "k", "value_base64": "v"}, "value_base64 is not base64"),
        ({"key": "k", "value_base64": "ä"}, "value_base64 is not base64"),
        ({"key": "k", "value": "\ud800"}, "unpaired surrogate"),
        ({"key": "k", "value": "v", "expires": "31.12.2026"}, "'31.12.2026' must look like"),
        ({"key": "k", "value": "v", "expires": "2026-12-31T23:59:59"}, "--time-zone"),
        ({"key": "k", "value": "v", "expires": 3600}, "name the column ttl"),
        ({"key": "k", "value": "v", "expires": "1.92499E+12"}, "must look like"),
        ({"key": "k", "value": "v", "expires": 2**64}, "too large"),
        ({"key": "k", "value": "v", "ttl": 0}, "must be seconds"),
        ({"key": "k", "value": "v", "ttl": "3.600"}, "ambiguous: write 3600 or 3.6000"),
        ({"key": "k", "value": "v", "ttl": "1h"}, "must be seconds"),
        ({"key": "k", "value": "v", "ttl": 5, "expires": "never"}, "both expires and ttl"),
    ],
)
def test_an_invalid_row_is_reported_with_its_line_number(fields: dict[str, str], why: str) -> None:
    with pytest.raises(BadLine, match=why) as refused:
        row_of(fields, 1_234)

    assert str(refused.value).startswith("line 1,234: ")


def test_a_table_is_stored_as_one_json_object_per_row():
    assert read(AIRPORTS, key="IATA", prefix=b"air:") == [
        Row(b"air:007", '{"iata":"007","name":"Field, North","city":"Åre"}'.encode()),
        Row(b"air:XYZ", b"""{"iata":"XYZ","name":"'90s Strip","city":""}"""),
    ]


def test_one_column_of_a_table_is_stored_as_it_is():
    rows = read(AIRPORTS, key="iata", value="name")

    assert rows == [Row(b"007", b"Field, North"), Row(b"XYZ", b"'90s Strip")]


@pytest.mark.parametrize("content", [AIRPORTS, '[{"iata": 1, "name": 2, "city": 3}]'])
@pytest.mark.parametrize(
    ("options", "absent"),
    [({}, "key"), ({"key": "code"}, "code"), ({"key": "iata", "value": "town"}, "town")],
)
def test_a_missing_column_is_named_with_those_that_were_found(content, options, absent):
    with pytest.raises(BadLine, match=rf"no column '{absent}' \(found: iata, name and city\)"):
        read(content, **options)


def test_extra_columns_are_left_out_with_a_note():
    rows, notes = read_with_notes("id,key,value,expiry\n1,a,b,5\n")

    assert rows == [Row(b"a", b"b")]
    assert "not imported: id and expiry" in notes


def test_the_prefix_goes_before_the_collection_of_a_row_that_has_one():
    rows = read("key,value,collection\na,1,room\n", prefix=b"p:")

    assert rows == [Row(b"a", b"1", collection=b"p:room")]


def test_collection_is_an_ordinary_column_in_an_ordinary_table():
    assert read("id,collection\n1,Art\n", key="id") == [Row(b"1", b'{"id":"1","collection":"Art"}')]


@pytest.mark.parametrize(
    "expires",
    [1_924_992_000, "1924992000.000", END_OF_2030_MS, "2031-01-01 00:00:00+00",
     "2031-01-01 05:30:00+05:30", "2031-01-01 00:00:00 UTC"],
)  # fmt: skip
def test_an_expiry_is_read_as_programs_write_it(expires):
    assert row_of({"key": "k", "value": "", "expires": expires}, 1).expires_ms == END_OF_2030_MS


@pytest.mark.parametrize(
    ("expires", "note"), [(1_924_992_000, "Unix seconds"), (END_OF_2030_MS * 1000, "year 9999")]
)
def test_a_unit_that_may_surprise_is_noted(expires, note):
    assert note in read_with_notes(f"key,value,expires\na,b,{expires}\n", use_expiry=True)[1]


@pytest.mark.parametrize(
    "expires", ["1970-01-01T00:00:00.000Z", "1969-12-31T19:00-05:00", "1970-01-01", "0001-01-01"]
)
def test_a_time_that_programs_write_for_no_expiry_does_not_drop_its_row(expires):
    with pytest.raises(BadLine, match="never"):
        row_of({"key": "k", "value": "", "expires": expires}, 1, time_zone=UTC)


def test_a_time_without_a_zone_is_in_the_named_zone():
    fields = {"key": "k", "value": "", "expires": "2031-01-01 00:00:00"}
    assert row_of(fields, 1, time_zone=UTC).expires_ms == END_OF_2030_MS
    paris = ZoneInfo("Europe/Paris")
    assert row_of(fields, 1, time_zone=paris).expires_ms == END_OF_2030_MS - 3_600_000


@pytest.mark.parametrize("local", ["2030-10-27 02:30", "2030-03-31 02:30"])
def test_a_time_in_a_clock_change_is_the_later_one(local):
    fields = {"key": "k", "value": "", "expires": local}
    later = row_of(fields | {"expires": f"{local}+01:00"}, 1)
    assert row_of(fields, 1, time_zone=ZoneInfo("Europe/Paris")) == later


def test_a_ttl_column_holds_seconds_or_never():
    rows = read("key,value,TTL\na,,6.0E+01\nb,,0.5\nc,,\nd,,never\ne,,-1\n", use_expiry=True)

    assert [row.ttl_s for row in rows] == [60, 0.5, 0, math.inf, math.inf]
    assert row_of({"key": "k", "value": "", "ttl": 1.234}, 1).ttl_s == 1.234


def test_never_survives_a_round_trip():
    row = Row(b"k", b"v", ttl_s=math.inf)

    assert row_of(fields_of(row, always), 1) == row
