"""The views of `as_model` and `as_codec`, against fake nodes."""

import json
import math
import pickle
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field, SecretStr, computed_field

import kvclient
from kvclient import ConditionFailed, DecodeError, InvalidRequest
from tests.support.fakes.registers import Registers


@dataclass
class Line:
    item: str
    price: Decimal


@dataclass
class Order:
    id: UUID
    placed: datetime
    lines: list[Line]
    tags: set[str] = field(default_factory=set)
    weight: float | None = None


@dataclass
class GiftLine(Line):
    greeting: str


class Account(BaseModel, extra="forbid"):
    user_id: int = Field(alias="userId")
    token: SecretStr | None = None

    @computed_field
    def label(self) -> str:
        return f"user {self.user_id}"


@dataclass
class Price:
    cents: int

    def __post_init__(self):
        self.cents *= 100


class Upload(BaseModel):
    data: bytes = b""
    owner: str = Field("", exclude=True)
    details: dict[str, Any] = {}


class Image(BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
    data: bytes


WHEN = datetime(2024, 2, 29, 1, 2, 3, 4, tzinfo=UTC)
ORDER = Order(UUID(int=7), WHEN, [Line("thé", Decimal("0.10"))], {"a", "b"})


@pytest.mark.parametrize(
    ("model", "value"),
    [
        (Order, ORDER),
        (Account, Account(userId=7)),
        (list[Line], ORDER.lines),
        (Line | GiftLine, GiftLine("tea", Decimal(1), "hello")),
        (dict[int, Decimal], {2: Decimal("1E+30"), 1: Decimal("0.1000000000000000000001")}),
        (str, "**********"),
        (Image, Image(data=b"\x89PNG")),
        (Upload, Upload(data=b"text", details={"a": [1, None]})),
    ],
)
def test_a_value_comes_back_as_it_was_stored(db, model, value):
    db.as_model(model).put("k", value)
    found = db.as_model(model)["k"]
    assert (found, type(found)) == (value, type(value))


def test_a_model_is_stored_as_plain_json(db):
    db.as_model(Line)["k"] = ORDER.lines[0]
    assert db["k"] == '{"item":"thé","price":"0.10"}'.encode()


@pytest.mark.parametrize("stored", [b'{"userId": 7}', b'\xef\xbb\xbf{\r\n"user_id": 7}\r\n'])
def test_json_from_other_programs_is_read(db, stored):
    db["k"] = stored
    assert db.as_model(Account)["k"].user_id == 7


@pytest.mark.parametrize(
    ("model", "value", "error"),
    [
        (Line, {"item": "tea"}, TypeError),
        (Line, Line("tea", "cheap"), TypeError),
        (Line, GiftLine("tea", Decimal(1), "hello"), TypeError),
        (list[Line], [GiftLine("tea", Decimal(1), "hello")], TypeError),
        (Order, Order(UUID(int=7), WHEN, [], weight=math.inf), InvalidRequest),
        (Account, Account(userId=7, token="secret"), InvalidRequest),
    ],
)
def test_a_value_that_could_not_be_read_back_is_not_sent(db, cluster, model, value, error):
    with pytest.raises(error):
        db.as_model(model).put("k", value)
    assert not cluster.received


@pytest.mark.parametrize("model", [Registers, "Order", ORDER, make_dataclass("A", [("b", "B")])])
def test_only_a_type_that_can_be_converted_is_a_model(db, model):
    with pytest.raises(TypeError, match="as_model"):
        db.as_model(model)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (Price(1), "'cents'"),
        (Upload(owner="ada"), "'owner'"),
        (Upload(details={"at": WHEN}), r"'details\.at'.*datetime"),
        (Upload(details={"size": math.nan}), r"'details\.size'"),
        (Upload(data=b"\x89PNG"), "base64"),
    ],
)
def test_a_value_that_would_change_is_refused_with_the_cause(db, value, message):
    with pytest.raises(InvalidRequest, match=message):
        db.as_model(type(value)).put("k", value)
    assert "k" not in db


def test_a_time_in_the_hour_that_its_zone_repeats_is_stored(db):
    when = datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    db.as_model(datetime)["k"] = when
    assert db.as_model(datetime)["k"].timestamp() == when.timestamp()


def test_a_value_that_does_not_fit_names_the_key_and_the_field_but_not_the_value(db):
    db.as_model(Order)["order:7"] = ORDER
    db["order:7"] = db["order:7"].replace(b"0.10", b"private")
    with pytest.raises(DecodeError, match=r"'order:7'.*Order.*'lines\.0\.price'") as raised:
        db.as_model(Order).get("order:7")
    assert raised.value.key == b"order:7" and "private" not in str(raised.value)


def test_a_json_view_points_to_as_model(db):
    with pytest.raises(TypeError, match="as_model"):
        db.as_json().put("k", {"placed": WHEN})


@pytest.mark.parametrize("codec", [pickle, json])
def test_a_codec_converts_values_and_its_errors_name_the_key(db, codec):
    view = db.as_codec(codec.dumps, codec.loads)
    view["k"] = [1, "é"]
    assert codec.loads(db["k"]) == view["k"] == [1, "é"]
    db["k"] = b""
    with pytest.raises(DecodeError, match="'k'"):
        view.get("k")


@pytest.fixture
def nodes():
    return Registers()


@pytest.fixture
def keys(nodes):
    return kvclient.Keyspace(nodes, "default", None)


VIEWS = {
    "json": lambda keys: keys.as_json(),
    "model": lambda keys: keys.as_model(Line),
    "codec": lambda keys: keys.as_codec(json.dumps, json.loads),
}
IMPORTED = b'{ "price": 0.5,\n  "added": true, "item": "th\\u00e9" }'


@pytest.mark.parametrize("view", VIEWS)
def test_equals_accepts_the_value_just_read_in_any_encoding(keys, view):
    view = VIEWS[view](keys)
    version = keys.put_if("k", IMPORTED, absent=True)
    keys.put_if("other", IMPORTED, absent=True)
    value = view.get_latest("k").value
    assert view.put_if("k", value, equals=value) > version
    assert keys.get_latest("k").value != IMPORTED
    view.delete_if("other", equals=value)
    assert view.get_latest("other") is None


@pytest.mark.parametrize(("stored", "equals"), [(b"true", 1), (b'{ "a": 1}', {"a": 2}), (b"{", {})])
def test_equals_rejects_another_value(keys, stored, equals):
    version = keys.put_if("k", stored, absent=True)
    with pytest.raises(ConditionFailed) as failed:
        keys.as_json().put_if("k", "new", equals=equals)
    assert failed.value.version == keys.get_latest("k").version == version
