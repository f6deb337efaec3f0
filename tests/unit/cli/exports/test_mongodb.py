"""MongoDB's Extended JSON in stored rows and values."""

from __future__ import annotations

import json
import math
from datetime import UTC, datetime
from decimal import Decimal

import pydantic
import pytest

from tests.unit.cli.exports.reading import imported


@pytest.mark.parametrize(
    ("wrapped", "plain"),
    [
        ({"$oid": "0123456789abcdef01234567"}, '"0123456789abcdef01234567"'),
        ({"$numberLong": "9007199254740993"}, "9007199254740993"),
        ({"$numberDecimal": "1.10"}, "1.10"),
        ({"$numberDouble": "-1.0E+10"}, "-1.0E+10"),
        ({"$numberDouble": "NaN"}, '"NaN"'),
        ({"$numberDecimal": "1E+6000"}, '"1E+6000"'),
        ({"$numberInt": '1,"x":2'}, r'"1,\"x\":2"'),
        ({"$date": "2031-01-01T01:00:00.5+01:00"}, '"2031-01-01T00:00:00.500Z"'),
        ({"$date": {"$numberLong": "-1"}}, '"1969-12-31T23:59:59.999Z"'),
        ({"$date": {"$numberLong": "-62135596800000"}}, '"0001-01-01T00:00:00.000Z"'),
        ({"$date": {"$numberLong": "253402300800000"}}, "253402300800000"),
        ({"$ref": "users", "$id": {"$oid": "ab"}}, '{"$ref":"users","$id":"ab"}'),
        ({"$minKey": 1}, '{"$minKey":1}'),
    ],
)
def test_a_wrapper_is_removed_at_every_depth(wrapped, plain):
    value = {"top": wrapped, "list": [[wrapped], {"in": wrapped}]}
    expected = f'{{"top":{plain},"list":[[{plain}],{{"in":{plain}}}]}}'
    document = json.dumps({"_id": "a", "v": value})

    assert imported(document, "--key _id") == {"a": f'{{"_id":"a","v":{expected}}}'}
    assert imported(document, "--key _id --value v") == {"a": expected}
    assert imported(json.dumps({"a": value}), "--pairs") == {"a": expected}


def test_a_model_reads_a_canonical_document():
    class Reading(pydantic.BaseModel):
        at: datetime
        count: int
        price: Decimal
        samples: list[float]

    document = {
        "_id": {"$oid": "ab"},
        "at": {"$date": {"$numberLong": "-86400000"}},
        "count": {"$numberLong": "9007199254740993"},
        "price": {"$numberDecimal": "1.10"},
        "samples": [{"$numberDouble": each} for each in ("1.5", "Infinity", "-Infinity", "NaN")],
    }

    reading = Reading.model_validate_json(imported(json.dumps(document), "--key _id")["ab"])

    assert reading.at == datetime(1969, 12, 31, tzinfo=UTC)
    assert (reading.count, reading.price) == (9_007_199_254_740_993, Decimal("1.10"))
    assert reading.samples[:3] == [1.5, math.inf, -math.inf] and math.isnan(reading.samples[3])


def test_a_value_in_the_export_format_keeps_its_wrappers():
    assert imported('{"key": "k", "value": {"$numberInt": "1"}}') == {"k": '{"$numberInt":"1"}'}
