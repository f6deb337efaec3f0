"""A model says which type, which names and which default an indexed field has."""

from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import IntEnum
from typing import Annotated, Any, Literal
from uuid import UUID

import pydantic
import pytest

from kvclient._api.tables.definitions import Step
from kvclient._api.tables.model_hooks import own_field
from kvclient._api.tables.sort_keys import Kind


def model_field(model, path):
    return own_field(model, path).stored


class Level(IntEnum):
    LOW = 1


@dataclass
class Line:
    price: Decimal
    day: date | None = None


class Order(pydantic.BaseModel):
    name: Annotated[str, pydantic.AfterValidator(str.lower)] = pydantic.Field("x", alias="Name")
    at: pydantic.AwareDatetime
    tokens: frozenset[UUID] = pydantic.Field(default_factory=frozenset)
    tags: set[str] = {"b", "a", "c"}
    level: Level = Level.LOW
    state: Literal["new", "done"] | None = None
    mixed: int | str = 0
    lines: list[Line] = []
    extra: dict[str, Any] = {}
    parent: "Order | None" = None
    wait: timedelta = timedelta(0)
    ambiguous: datetime | int = 0
    hidden: str = pydantic.Field("", exclude=True)


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("name", Kind.TEXT),
        ("at", Kind.DATETIME),
        ("tokens", Kind.UUID),
        ("level", Kind.NUMBER),
        ("state", Kind.TEXT),
        ("mixed", Kind.JSON),
        ("lines.price", Kind.NUMBER),
        ("parent.parent.lines.day", Kind.DATE),
        ("extra.any.depth", Kind.JSON),
    ],
)
def test_a_field_has_the_kind_of_its_annotation(path, kind):
    field = model_field(Order, path)
    assert (field.path, field.kind) == (path, kind)


def test_aliases_and_defaults_are_the_same_in_every_process():
    steps = [model_field(Order, name).steps[0] for name in ("name", "tags", "level", "tokens")]
    assert steps == [
        Step(("Name", "name"), '"x"'),
        Step(("tags",), '["a", "b", "c"]'),
        Step(("level",), "1"),
        Step(("tokens",), "null"),
    ]


@pytest.mark.parametrize(
    "path", ["", "Name", "name.first", "lines", "extra", "wait", "ambiguous", "hidden"]
)
def test_a_field_that_is_not_stored_or_has_no_order_is_refused(path):
    with pytest.raises(TypeError):
        model_field(Order, path)
