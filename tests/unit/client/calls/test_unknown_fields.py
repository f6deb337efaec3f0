"""An `update` by old code keeps the fields that newer code has stored."""

import json
from dataclasses import dataclass, replace

import pytest
from pydantic import BaseModel, Field, field_validator, model_validator

from kvclient._calls.models import model_format


@dataclass
class Line:
    item: str
    count: int = 1


@dataclass
class Note:
    text: str


TEA, FIGS = {"item": "tea", "count": 1, "price": 3}, {"item": "figs", "count": 1, "price": 5}


def updated(model, stored, change):
    return json.loads(model_format(model).encode_change("k", change)(json.dumps(stored).encode()))


def renamed(lines):
    lines[1].item = "dates"
    return lines[1:]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda old: old[::-1], [FIGS, TEA]),
        (lambda old: [replace(old[1])], [FIGS]),
        (lambda old: [replace(old[1], count=2)], [FIGS | {"count": 2}]),
        (lambda old: [Line("milk"), old[1]], [{"item": "milk", "count": 1}, FIGS]),
        (renamed, [FIGS | {"item": "dates"}]),
    ],
)
def test_unknown_fields_follow_their_element_of_a_list(change, expected):
    assert updated(list[Line], [TEA, FIGS], change) == expected


def test_an_entry_that_is_removed_or_changes_its_class_leaves_nothing_behind():
    stored = {"1": TEA, "2": FIGS, "3": TEA}
    found = updated(dict[int, Line | Note], stored, lambda old: {2: old[2], 3: Note("x")})
    assert found == {"2": FIGS, "3": {"text": "x"}}


def test_an_alias_or_a_migrated_field_does_not_undo_the_change():
    class Order(BaseModel):
        line: Line = Field(alias="Line")
        name: str

        @model_validator(mode="before")
        @classmethod
        def migrate(cls, given):
            return given | {"name": given["title"]} if "title" in given else given

    stored = {"Line": TEA, "title": "old", "gift": True}
    found = updated(Order, stored, lambda _: Order(Line=Line("tea", 2), name="new"))
    assert found == {"line": TEA | {"count": 2}, "name": "new", "gift": True}


def test_a_validator_that_sorts_a_list_does_not_mix_up_the_fields():
    class Order(BaseModel):
        lines: list[Line]
        _sort = field_validator("lines")(lambda lines: sorted(lines, key=repr))

    assert updated(Order, {"lines": [TEA, FIGS]}, lambda old: old) == {"lines": [FIGS, TEA]}


def test_a_merge_keeps_the_fields_of_all_siblings_and_prefers_the_chosen_one():
    siblings = [json.dumps(each).encode() for each in (TEA | {"gift": True}, FIGS)]
    merge = model_format(Line).encode_merge("k", lambda lines: lines[1])
    assert json.loads(merge(siblings)) == FIGS | {"gift": True}


def test_an_object_that_moves_takes_its_fields_along():
    stored = {"cart": [TEA], "saved": [FIGS]}
    found = updated(dict[str, list[Line]], stored, lambda old: {"saved": [*old["cart"]]})
    assert found == {"saved": [TEA]}
    assert updated(dict[str, Line], {"a": TEA, "b": FIGS}, lambda old: {"b": old["a"]}) == {
        "b": TEA
    }


def test_a_text_identifies_an_element_rather_than_a_number_before_it():
    @dataclass
    class Counted:
        count: int
        item: str

    found = updated(list[Counted], [TEA, FIGS], lambda _: [Counted(1, "milk"), Counted(2, "figs")])
    assert found == [{"count": 1, "item": "milk"}, FIGS | {"count": 2}]
