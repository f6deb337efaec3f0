"""A first guess on the handle of a typed key gives the right result, or raises."""

import asyncio
import math
import operator
from itertools import islice, product

import pytest

import kvclient
from kvclient.testing import Cluster

pytestmark = pytest.mark.slow

OPERATORS = [
    getattr(operator, name)
    for name in ["and_", "or_", "sub", "xor", "eq", "ne", "le", "lt", "ge", "gt"]
]
METHODS = [
    "union",
    "intersection",
    "difference",
    "symmetric_difference",
    "issubset",
    "issuperset",
    "isdisjoint",
]


@pytest.fixture(scope="module")
def kit():
    with Cluster(1, memory=True) as started:
        yield started


@pytest.fixture
def db(kit):
    with kit.client(timeout=30) as client:
        client.run_commands([("DEL", "h", "s", "t", "z", "l")])
        yield client


def test_a_stop_of_zero_or_crossed_scores_select_nothing(db):
    jobs, board, items = db.as_text().list("l"), db.sorted_set("z"), [*"abc"]
    jobs.extend(items)
    board.update({"a": 1, "b": 2})
    for start, reverse in product((0, 3, -1), (False, True)):
        assert jobs.range(start, 0) == board.range(start, 0, reverse=reverse) == []
        assert [*board.between(2, 1, reverse=reverse)] == []
    for start, stop in product((None, -1, 0, 1), repeat=2):
        assert jobs[start:stop] == items[start:stop]


def test_update_writes_names_that_are_also_options(db):
    row = dict.fromkeys(["ttl", "keep_ttl", "timeout", "mapping", "ex", "lt", "self"], 1)
    for handle in (db.as_json().hash("h"), db.as_json().sorted_set("z")):
        handle.update(row)
        assert (handle.copy(), handle.ttl()) == (row, math.inf)


@pytest.mark.long
@pytest.mark.parametrize(("own", "given"), [(str.encode, str), (str, str.encode)])
def test_set_operations_agree_with_in_for_str_and_bytes(db, own, given):
    view = db.as_text() if own is str else db
    members, scores, expected = view.set("s"), view.sorted_set("z"), {*map(own, "ab")}
    members.update(["a", "b"])
    scores.update({"a": 1, "b": 1})
    for names in ("", "a", "ab", "ax", "abx"):
        other, same = {*map(given, names)}, {*map(own, names)}
        for apply in OPERATORS:
            for handle in (members, scores.keys()):
                assert apply(handle, other) == apply(expected, same)
                assert apply(other, handle) == apply(same, expected)
            pairs = [dict.fromkeys(each, 1).items() for each in (other, expected, same)]
            assert apply(scores.items(), pairs[0]) == apply(*pairs[1:])
        for name in METHODS:
            assert getattr(members, name)([*other]) == getattr(expected, name)(same)
    assert members == {"a", b"a", "b"} and members != "ab" and members - {1, b"\xff"} == expected
    assert scores == {given("a"): 1, given("b"): 1}
    assert scores | {given("a"): 2} == {own("a"): 2, own("b"): 1}
    db.set("t").add("a")
    assert members - db.set("t") == members - db.as_text().set("t") == {own("b")}


def test_items_with_unhashable_values_can_be_compared(db):
    (fields := db.as_json().hash("h")).put("a", [1])
    assert fields.items() == {"a": [1]}.items()


def test_a_set_operation_refuses_a_key_in_place_of_members(db):
    for name in [*METHODS, "__sub__", "__and__", "intersection_update"]:
        with pytest.raises(TypeError):
            getattr(db.set("s"), name)("other:key")


def undecodable(db, view):
    """Fill a key of each type with bytes that are no text, and return what can be iterated."""
    db.hash("h").put(b"\xff", b"\xff")
    db.sorted_set("z").put(b"\xff", 1)
    db.set("s").add(b"\xff")
    db.list("l").append(b"\xff")
    mappings = view.hash("h"), view.sorted_set("z")
    views = [getattr(x, name)() for x in mappings for name in ("keys", "items", "values")]
    return [view.set("s"), view.list("l"), *mappings, *views]


def test_an_iterator_does_not_pretend_to_be_complete_after_an_error(db):
    view = db.as_text()
    for iterator in [*map(iter, undecodable(db, view)), reversed(view.list("l"))]:
        for error in (kvclient.DecodeError, TypeError):
            with pytest.raises(error):
                next(iterator)


def test_an_async_iterator_does_not_pretend_to_be_complete_after_an_error(kit, db):
    async def main():
        async with kit.async_client() as client:
            for iterator in map(aiter, undecodable(db, client.as_text())):
                for error in (kvclient.DecodeError, TypeError):
                    with pytest.raises(error):
                        await anext(iterator)

    asyncio.run(main())


def test_the_iterator_of_a_handle_can_be_read_in_chunks(db):
    for iterator in [*map(iter, undecodable(db, db)), reversed(db.list("l"))]:
        assert [len([*islice(iterator, 2)]) for _ in range(3)] == [1, 0, 0]


def test_no_handle_with_members_is_hashable_and_an_async_one_refuses_a_comparison(kit, db):
    async def main():
        async with kit.async_client() as client:
            for name, empty in {"list": [], "set": set(), "hash": {}, "sorted_set": {}}.items():
                for each in (db, client):
                    with pytest.raises(TypeError):
                        hash(getattr(each, name)("l"))
                with pytest.raises(TypeError):
                    operator.eq(getattr(client, name)("l"), empty)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("guess", "error", "named"),
    [
        (lambda db: db.list("l").popleft(timeout=3), IndexError, "wait="),
        (lambda db: db.sorted_set("z").pop_min(timeout=3), KeyError, "wait="),
        (lambda db: db.hash("h").hset, AttributeError, "put"),
        (lambda db: db.set("s").smembers, AttributeError, r"members\("),
        (lambda db: db.sorted_set("z").range_by_score, AttributeError, "between"),
        (lambda db: db.list("l").lpush, AttributeError, "appendleft"),
        (lambda db: db.hyperloglog("t").unknown, AttributeError, "unknown"),
        (lambda db: db.sorted_set("z").range(desc=True), TypeError, "reverse="),
        (lambda db: db.sorted_set("z")[0:2], TypeError, "range"),
        (lambda db: db.set("s").add("a", "b"), TypeError, "update"),
        (lambda db: db.list("l").pop(0), TypeError, "popleft"),
    ],
)
def test_a_wrong_guess_names_the_call_to_use(db, guess, error, named):
    with pytest.raises(error, match=named):
        guess(db)
