"""Each documented feature of pydantic and dataclasses makes the round trip, or names its field."""

import dataclasses
import math
import re
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from functools import cached_property
from ipaddress import IPv4Network
from pathlib import Path
from typing import Annotated, Any, ClassVar, Generic, Literal, NamedTuple, TypeVar

import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, PrivateAttr, RootModel, create_model
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from kvclient import InvalidRequest
from kvclient._calls.models import model_format

T = TypeVar("T")
Color, Right = Enum("Color", "RED"), Flag("Right", "READ WRITE")


class Point(NamedTuple):
    x: int
    y: int


class Movie(TypedDict):
    year: int


class Cat(BaseModel, frozen=True):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Puppy(Dog):
    age: int = 0


class Box(BaseModel, Generic[T]):
    content: T


class Tree(BaseModel):
    children: list["Tree"] = []


class Tags(RootModel[list[str]]):
    def __iter__(self):
        return iter(self.root)


class Cached(BaseModel):
    side: int
    _token: object = PrivateAttr(default=None)

    @cached_property
    def area(self):
        return self.side**2


class Swapped(BaseModel):
    odd: int = Field(alias="even")
    even: int = Field(alias="odd")


class Packed(BaseModel):
    text: str

    @pydantic.model_serializer
    def pack(self):
        return self.text

    @pydantic.model_validator(mode="before")
    @classmethod
    def unpack(cls, given):
        return {"text": given} if isinstance(given, str) else given


@dataclass(frozen=True, slots=True, kw_only=True)
class Slotted:
    limit: ClassVar[int] = 3
    keys: int


@dataclass
class Derived:
    side: int
    odd: int = field(init=False)

    def __post_init__(self):
        self.odd = self.side**2


@dataclass
class Seeded:
    odd: InitVar[int]


@dataclass
class Pair(Generic[T]):
    first: T


@pydantic.dataclasses.dataclass
class Checked:
    size: int = Field(gt=0, alias="Size")


def having(kind, value, name="odd", /, **config):
    """Return an instance of a new model whose only field has this type."""
    model = create_model("Model", __config__=config, **{name: (kind, ...)})
    return model.model_validate({name: value}, by_name=True)


def changed(value, **fields):
    vars(value).update(fields)
    return value


RESTORED = {
    **{name: having(list[str], ["a"], name) for name in ("keys", "items", "values", "get", "root")},
    "alias": having(Annotated[int, Field(alias="x")], 1),
    "alias path": having(Annotated[int, Field(validation_alias=AliasPath("x", 0))], 1),
    "alias choices": having(Annotated[int, Field(validation_alias=AliasChoices("x", "y"))], 1),
    "alias generator": having(int, 1, "a_b", alias_generator=to_camel, serialize_by_alias=True),
    "deprecated": having(Annotated[int, Field(deprecated=True)], 1),
    "strict": having(tuple[date, Decimal], (date.min, Decimal(1)), strict=True),
    "times": having(tuple[time, timedelta, datetime], (time(1), timedelta(-1), datetime.now(UTC))),
    "numbers": having(tuple[int, complex, Fraction], (10**40, 1j, Fraction(1, 3))),
    "enums": having(tuple[Color, Right], (Color.RED, Right.READ | Right.WRITE)),
    "enum values": having(Color, Color.RED, use_enum_values=True),
    "containers": having(
        tuple[deque[int], frozenset[Cat], OrderedDict[int, int], Counter[str], Sequence[int]],
        ([1], [Cat()], {1: 2}, {"a": 1}, [1]),
    ),
    "defaultdict": having(defaultdict[str, list[int]], {"a": [1]}),
    "typed tuples and dicts": having(tuple[Point, Movie], ((1, 2), {"year": 1})),
    "texts": having(
        tuple[Path, IPv4Network, re.Pattern, pydantic.HttpUrl],
        ("a", "10.0.0.0/8", "a+", "http://example.com"),
    ),
    "json": having(pydantic.Json[list[int]], "[1]"),
    "base64": having(pydantic.Base64Bytes, b"/w=="),
    "import": having(pydantic.ImportString, "math.cos"),
    "tagged union": having(Annotated[Cat | Dog, Field(discriminator="kind")], Dog()),
    "extra": create_model("Open", __config__={"extra": "allow"})(keys=[1]),
    "generic": Box[int](content=1),
    "generic without its parameter": having(Box[int], Box(content=1)),
    "generic with a parameter": having(Box, Box[int](content=1)),
    "generic dataclass": having(Pair[date], Pair(date.min)),
    "recursive": Tree(children=[Tree()]),
    "root with __iter__": Tags(["abc"]),
    "cached property": changed(Cached(side=2), area=4),
    "model serializer": Packed(text="a"),
    "slots": Slotted(keys=1),
    "init=False": Derived(2),
    "pydantic dataclass": Checked(Size=1),
}
REFUSED = {
    "output alias": having(
        Annotated[int, Field(serialization_alias="x")], 1, serialize_by_alias=True
    ),
    "infinity as text": having(float, math.inf, ser_json_inf_nan="strings"),
    "swapped aliases": Swapped(odd=1, even=2),
    "enum keys": having(dict[Color, int], {Color.RED: 1}),
    "nan": having(float, math.nan),
    "infinity": having(list[float], [math.inf]),
    "binary": having(bytes, b"\xff"),
    "surrogate": changed(having(str, ""), odd="\ud800"),
    "function": having(Callable, len),
    "class": having(type[int], int),
    "arbitrary type": having(range, range(3), arbitrary_types_allowed=True),
    "object in Any": having(Any, object()),
    "int keys in Any": having(dict, {1: 2}),
    "tuple keys": having(dict[tuple[int, int], int], {(1, 2): 3}),
    "subclass": having(pydantic.SerializeAsAny[Dog], Puppy()),
    "ambiguous union": having(str | date, date.min),
    "regex flags": having(re.Pattern, re.compile("a", re.IGNORECASE)),
    "unvalidated": changed(having(int, 1), odd="one"),
    "changed init=False": changed(Derived(2), odd=5),
    "InitVar": Seeded(1),
    "unsupported type": dataclasses.make_dataclass("Ranged", [("odd", range)])(range(3)),
}


@pytest.mark.parametrize("value", RESTORED.values(), ids=RESTORED)
def test_a_model_makes_the_round_trip_through_a_put_and_an_update(value):
    form = model_format(type(value))
    stored = form.encode(value)
    assert form.decode("k", stored) == value
    assert form.encode_change("k", lambda old: old)(stored) == stored


@pytest.mark.parametrize("value", REFUSED.values(), ids=REFUSED)
def test_the_error_names_the_field_that_would_change(value):
    with pytest.raises((TypeError, InvalidRequest), match="field 'odd"):
        model_format(type(value)).encode(value)


def test_the_error_has_the_path_of_a_nested_field():
    boxes = [Box[float](content=math.nan if at == 617 else at) for at in range(1_000)]
    with pytest.raises(InvalidRequest, match=r"field '617\.content'"):
        model_format(list[Box[float]]).encode(boxes)


def test_an_update_does_not_exhaust_an_iterator():
    form = model_format(Box[Iterable[int]])
    assert form.encode_change("k", lambda old: old)(b'{"content":[1]}') == b'{"content":[1]}'
