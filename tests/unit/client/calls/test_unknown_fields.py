"""An `update` by old code keeps the fields that newer code has stored."""

import json
from dataclasses import dataclass, replace
from typing import Generic, Literal, TypeVar

import pytest
from pydantic import BaseModel, Field, field_validator, model_validator
from typing_extensions import TypedDict

from kvclient._calls.models import model_format
from kvclient.errors import InvalidRequest

T = TypeVar("T")


@dataclass
class Line:
    item: str
    count: int = 1


@dataclass
class Note:
    text: str


TEA, FIGS = {"item": "tea", "count": 1, "price": 3}, {"item": "figs", "count": 1, "price": 5}
NONE = {"count": 0}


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
        (lambda old: [replace(x, count=0) for x in old[::-1]], [FIGS | NONE, TEA | NONE]),
        (lambda old: [*old, Line(old[0].item, 2)], [TEA, FIGS, {"item": "tea", "count": 2}]),
        (lambda old: [Line("milk"), *old], [{"item": "milk", "count": 1}, TEA, FIGS]),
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
    found = updated(Order, stored, lambda _: Order(Line=Line("tea"), name="new"))
    assert found == {"line": TEA, "name": "new", "gift": True}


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


@dataclass(frozen=True)
class Address:
    city: str


@dataclass(frozen=True)
class Owner:
    id: int | None
    name: str = "ada"
    home: Address = Address("Paris")


@dataclass
class Account:
    id: int
    owner: Owner


PARIS = {"city": "Paris"}
ADMIN = {"id": 1, "name": "ada", "home": PARIS | {"floor": 3}, "is_admin": True}


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda old: old, ADMIN),
        (lambda _: Owner(1), ADMIN),
        (lambda _: Owner(1, "eve"), ADMIN | {"name": "eve"}),
        (lambda _: Owner(2), {"id": 2, "name": "ada", "home": PARIS}),
        (lambda _: Owner(None), {"id": None, "name": "ada", "home": PARIS}),
        (lambda old: replace(old, name="eve"), ADMIN | {"name": "eve"}),
    ],
)
def test_unknown_fields_stay_only_on_an_object_that_is_the_same_equal_or_has_the_same_id(
    change, expected
):
    stored = {"id": 7, "owner": ADMIN, "plan": "gold"}
    found = updated(Account, stored, lambda old: Account(8, change(old.owner)))
    assert found == {"id": 8, "owner": expected, "plan": "gold"}
    assert updated(list[Owner], [ADMIN], lambda old: [change(old[0])]) == [expected]
    assert updated(dict[str, Owner], {"a": ADMIN}, lambda old: {"a": change(old["a"])}) == {
        "a": expected
    }


def test_an_id_that_is_missing_or_repeated_identifies_nothing():
    for ids in ([None], [1, 1]):
        stored = [ADMIN | {"id": each} for each in ids]
        with pytest.raises(InvalidRequest, match="is_admin"):
            updated(list[Owner], stored, lambda old: [Owner(old[0].id, "eve")])


def test_the_elements_of_a_set_keep_their_own_fields():
    stored = [{"city": f"city {number}", "floor": number} for number in range(20)]
    found = updated(frozenset[Address], stored, lambda old: old)
    assert sorted(found, key=lambda each: each["floor"]) == stored


HOME = {"city": "Paris", "floor": 3, "door_code": "secret"}
NAMELESS = {"id": None, "name": "ada", "home": HOME}


@pytest.mark.parametrize(
    ("model", "stored", "change"),
    [
        (Owner, NAMELESS, lambda old: replace(old, home=replace(old.home, city="Rome"))),
        (dict[str, Address], {"a": HOME}, lambda _: {"a": Address("Rome")}),
        (list[Address], [PARIS | {"city": "Oslo"}, HOME], lambda _: [Address("Rome")]),
        (frozenset[Address], [HOME], lambda _: frozenset([Address("Rome")])),
        (list[list[Address]], [[HOME]], lambda _: [[Address("Rome")]]),
        (list[Owner], [NAMELESS], lambda _: [Owner(None, "eve")]),
        (list[Owner], [NAMELESS | {"id": 1}] * 2, lambda _: [Owner(1, "eve")]),
    ],
)
def test_an_object_that_may_be_a_copy_or_a_replacement_is_refused(model, stored, change):
    with pytest.raises(InvalidRequest) as refused:
        updated(model, stored, change)
    assert all(name in str(refused.value) for name in ("Address", "floor", "door_code"))
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize(
    ("model", "stored", "change"),
    [
        (Owner, NAMELESS, lambda old: replace(old, name="eve")),
        (Owner, NAMELESS, lambda _: Owner(None)),
        (Owner, NAMELESS | {"home": PARIS, "age": 1}, lambda _: Owner(1, home=Address("Rome"))),
        (list[Line], [TEA, FIGS], renamed),
        (list[Address], [HOME], lambda _: []),
        (list[Address], [HOME], lambda old: [*old, Address("Rome")]),
        (list[Address | Note], [HOME], lambda _: [Note("x")]),
        (list[Owner], [ADMIN], lambda _: [Owner(2)]),
        (list[Owner], [NAMELESS], lambda old: [replace(old[0], name="eve")]),
        (dict[str, Owner], {"a": ADMIN}, lambda _: {"a": Owner(2)}),
        (dict[str, Address], {"a": HOME}, lambda old: {"a": Address("Rome"), "b": old["a"]}),
        (dict[str, Address], {"a": HOME, "b": {"city": "Rome"}}, lambda old: {"a": old["b"]}),
    ],
)
def test_a_change_succeeds_if_the_fields_stay_or_their_object_is_gone(model, stored, change):
    updated(model, stored, change)


def test_a_merge_may_choose_a_sibling_but_not_drop_the_fields_of_a_possible_copy():
    siblings = [json.dumps({"a": each}).encode() for each in (HOME, {"city": "Rome"})]
    merge = model_format(dict[str, Address]).encode_merge
    assert json.loads(merge("k", lambda values: values[1])(siblings)) == {"a": {"city": "Rome"}}
    with pytest.raises(InvalidRequest, match="floor"):
        merge("k", lambda _: {"a": Address("Oslo")})(siblings)


@dataclass(frozen=True)
class Place:
    street: str
    city: str
    kind: Literal["home", "work"] = "home"


class PlaceModel(BaseModel):
    street: str
    city: str
    kind: Literal["home", "work"] = "home"


class PlaceDict(TypedDict):
    street: str
    city: str
    kind: str


@dataclass(frozen=True)
class Parcel(Generic[T]):
    to: T


PLACE = {"street": "Rue Haute", "city": "Paris", "kind": "home", "floor": 3}
COPIES = [
    (Place, lambda old: replace(old, city="Rome")),
    (PlaceModel, lambda old: old.model_copy(update={"city": "Rome"})),
    pytest.param(PlaceModel, lambda x: x.model_copy(update={"city": "Rome"}, deep=True), id="deep"),
    (PlaceDict, lambda old: old | {"city": "Rome"}),
]


@pytest.mark.parametrize(("model", "copied"), COPIES)
def test_a_changed_copy_keeps_the_fields_of_its_source(model, copied):
    moved = PLACE | {"city": "Rome"}
    assert updated(Parcel[model], {"to": PLACE}, lambda old: replace(old, to=copied(old.to))) == {
        "to": moved
    }
    stored = {"old": [PLACE | {"floor": 1}, PLACE], "new": []}
    assert updated(dict[str, list[model]], stored, lambda x: {"new": [copied(x["old"][1])]}) == {
        "new": [moved]
    }


@pytest.mark.parametrize("model", [Place, PlaceModel])
def test_an_object_that_merely_has_some_equal_values_inherits_nothing(model):
    other = model_format(model).decode("other", b'{"street":"Rue Basse","city":"Paris"}')
    for new in (other, model(street="Rue Basse", city="Paris")):
        with pytest.raises(InvalidRequest, match="floor"):
            updated(Parcel[model], {"to": PLACE}, lambda _, new=new: Parcel(new))


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda old: [replace(old[0], city=x) for x in ("Rome", "Oslo")], id="split"),
        pytest.param(lambda old: [Place(old[0].street, old[1].city, "work")], id="joined"),
    ],
)
def test_copies_that_do_not_pair_with_their_sources_are_refused(change):
    with pytest.raises(InvalidRequest, match="floor"):
        updated(list[Place], [PLACE, PLACE | {"floor": 1}], change)


def test_a_copy_with_another_id_is_refused():
    with pytest.raises(InvalidRequest, match="is_admin"):
        updated(list[Owner], [ADMIN], lambda old: [replace(old[0], id=2)])


def test_an_object_can_be_replaced_after_it_has_been_removed():
    model = Parcel[Place | None]
    emptied = updated(model, {"to": PLACE, "weight": 2}, lambda _: Parcel(None))
    assert updated(model, emptied, lambda _: Parcel(Place("Via Alta", "Rome"))) == {
        "to": {"street": "Via Alta", "city": "Rome", "kind": "home"},
        "weight": 2,
    }
