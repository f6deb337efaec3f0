"""Sort keys order as their values do, and their stored format never changes."""

import math
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from itertools import pairwise
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import TypeAdapter
from pydantic_core import to_json

from kvclient._api.tables.definitions import Field, Step, document_of
from kvclient._api.tables.sort_keys import END, NO_VALUE, Kind, escaped, parsed, sort_key, unescaped

ZONES = st.integers(-1_439, 1_439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
VALUES = {
    "text": (Kind.TEXT, st.text("\0\1a\xff\uffff😀", max_size=3)),
    "exact numbers": (Kind.NUMBER, st.integers() | st.decimals(-20, 20, places=2)),
    "decimals": (Kind.NUMBER, st.decimals(allow_nan=False)),
    "floats": (Kind.NUMBER, st.floats(allow_nan=False)),
    "booleans": (Kind.BOOLEAN, st.booleans()),
    "naive datetimes": (Kind.DATETIME, st.datetimes()),
    "aware datetimes": (Kind.DATETIME, st.datetimes(timezones=ZONES)),
    "dates": (Kind.DATE, st.dates()),
    "times": (Kind.TIME, st.times()),
    "UUIDs": (Kind.UUID, st.uuids()),
}


@pytest.mark.parametrize("name", VALUES)
@given(data=st.data())
def test_keys_compare_as_their_values_do_and_are_the_same_after_json(name, data):
    kind, values = VALUES[name]
    ordered = sorted(data.draw(st.lists(values, min_size=2, max_size=6)))
    keys = [sort_key(kind, each) for each in ordered]
    for at, (low, high) in enumerate(pairwise(keys)):
        if ordered[at] == ordered[at + 1]:
            assert low == high
        else:
            assert NO_VALUE < low + END + b"\xff" < high  # An id follows each key.
    assert not any(END in key or key.endswith(b"\0") for key in keys)
    field, document = Field((Step(("v",)),), kind), document_of(to_json({"v": ordered}))
    assert field.keys(document, checks_types=True) == sorted({*keys})


@pytest.mark.parametrize(
    ("kind", "value", "stored"),
    [
        (Kind.TEXT, "é\0", b"s\xc3\xa9\0\1"),
        (Kind.BOOLEAN, True, b"b1"),
        (Kind.NUMBER, -math.inf, b"n0"),
        (Kind.NUMBER, -12.5, b"n149998874~"),
        (Kind.NUMBER, -0.0, b"n2"),
        (Kind.NUMBER, Decimal("0.0100"), b"n3499981"),
        (Kind.NUMBER, 1200, b"n35000312"),
        (Kind.JSON, 1200.0, b"n35000312"),
        (Kind.NUMBER, math.inf, b"n4"),
        (Kind.DATETIME, datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC), b"t1000000000001000000"),
        (Kind.DATE, date(987, 6, 5), b"d0987-06-05"),
        (Kind.TIME, time(0, 0, 2), b"t1000000000002000000"),
        (Kind.UUID, UUID(int=255), b"u" + b"0" * 30 + b"ff"),
    ],
)
def test_the_stored_format_is_fixed(kind, value, stored):
    assert sort_key(kind, value) == stored


@pytest.mark.parametrize(
    ("kind", "value", "error"),
    [
        (Kind.NUMBER, True, TypeError),
        (Kind.NUMBER, "1", TypeError),
        (Kind.DATE, datetime(2030, 1, 1, tzinfo=UTC), TypeError),
        (Kind.JSON, UUID(int=0), TypeError),
        (Kind.NUMBER, math.nan, ValueError),
        (Kind.NUMBER, Decimal("1e50000"), ValueError),
    ],
)
def test_a_value_without_a_place_in_the_order_is_refused(kind, value, error):
    with pytest.raises(error):
        sort_key(kind, value)


@pytest.mark.parametrize(
    ("annotation", "kind", "stored"),
    [
        (int, Kind.NUMBER, "7"),
        (bool, Kind.BOOLEAN, "Yes"),
        (datetime, Kind.DATETIME, 1_900_000_000),
        (datetime, Kind.DATETIME, 1_900_000_000_123),
        (datetime, Kind.DATETIME, "2030-01-01 12:00:00.123456789z"),
        (date, Kind.DATE, "2030-01-01T00:00:00"),
        (UUID, Kind.UUID, "F" * 32),
    ],
)
def test_other_forms_of_a_value_are_read_as_pydantic_reads_them(annotation, kind, stored):
    assert parsed(kind, stored) == TypeAdapter(annotation).validate_json(to_json(stored))


@given(st.lists(st.sampled_from(b"\0\1a")).map(bytes))
def test_escaping_can_be_reversed(text):
    assert unescaped(escaped(text)) == text
