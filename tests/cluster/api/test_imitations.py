"""Each handle against the built-in type that it imitates, and one client against the other."""

import asyncio
import inspect
import operator
import subprocess
import sys
from collections import deque
from operator import methodcaller as call
from pathlib import Path

import pytest

import kvclient
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


class Keyed:
    """What `dict.update` takes for a mapping, although it is none."""

    def keys(self):
        return ["k"]

    def __getitem__(self, _):
        return 4


def on(function, *arguments):
    return lambda each: function(each, *arguments)


MAPPING = [
    call("update", {}), call("update", {"figs": 2}), call("update", {"a": 6, "d": 7}),
    call("update", iter([])), call("update", [("d", 4)]), call("update", Keyed()),
    call("get", "z"), call("get", "z", 9), call("pop", "a"), call("pop", "z"),
    call("pop", "z", 9), call("setdefault", "a", 9), call("setdefault", "z", 9), call("clear"),
    call("copy"), on(operator.or_, {"a": 9}), lambda x: {"a": 9, "z": 0} | x,
    on(operator.ior, {"z": 0}), on(operator.delitem, "z"), on(operator.getitem, "z"),
    lambda x: x == {"a": 1, "b": 2}, lambda x: x != {}, lambda x: {*reversed(x)},
    lambda x: {**x}, lambda x: x.keys() & {"a"}, lambda x: ("a", 1) in x.items(),
    lambda x: sorted([x.popitem(), x.popitem()]), lambda x: [x.popitem() for _ in range(3)],
]  # fmt: skip
_ALGEBRA = "union", "intersection", "difference", "update", "intersection_update"
SET = [
    *(call(name, *more) for name in _ALGEBRA for more in ([], [["a", "z"]], [{"a"}, {"a", "y"}])),
    *(call(name, ["a", "z"]) for name in ("symmetric_difference", "symmetric_difference_update")),
    *(call(name, ["a", "b", "z"]) for name in ("issubset", "issuperset", "isdisjoint")),
    *(on(each, {"a", "z"}) for each in (operator.ixor, operator.iand, operator.isub, operator.ior)),
    call("difference_update", ["a"], ["b"]), call("remove", "z"), call("discard", "z"),
    call("copy"), lambda x: operator.ixor(x, x), lambda x: [x.pop() for _ in range(3)],
]  # fmt: skip
LIST = [
    call("index", "a", 1), call("index", "a", 0, 1), call("index", "b", -1), call("index", "z"),
    call("count", "a"), call("remove", "z"), call("extendleft", ["x", "y"]), call("copy"),
    call("pop", 0), call("clear"), lambda x: x.extend(x), on(operator.iadd, ["z"]),
    on(operator.getitem, 3), on(operator.setitem, -1, "z"), lambda x: [*reversed(x)],
    lambda x: x == deque("aba"), lambda x: x != deque("aba"), lambda x: deque("ab") == x,
]  # fmt: skip
KINDS = {
    "hash": ({"a": 1, "b": 2}, MAPPING, {"fromkeys"}),
    "sorted_set": ({"a": 1, "b": 2}, MAPPING, {"fromkeys"}),
    "set": ({"a", "b"}, SET, set()),
    "list": (deque("aba"), LIST, {"insert", "rotate", "reverse", "maxlen"}),
}
"""For each type: some contents, the calls, and the built-in methods that the handle lacks."""


@pytest.fixture
def db(trio):
    with kvclient.Client(trio.seeds, timeout=60) as client:
        yield client


def outcome(use, container):
    try:
        result = use(container)
    except (KeyError, IndexError, TypeError, ValueError) as error:
        result = type(error)
    return "itself" if result is container else result, container.copy()


def public(cls):
    return {name for name in dir(cls) if not name.startswith("_")}


@pytest.mark.parametrize("kind", long_except(KINDS, "hash", "set"))
def test_a_handle_does_what_its_built_in_type_does(db, kind):
    contents, uses, lacking = KINDS[kind]
    for number, use in enumerate(uses):
        handle = getattr(db.as_json(), kind)(f"{kind}:{number}")
        (handle.extend if kind == "list" else handle.update)(contents)
        (result, left), (expected, kept) = outcome(use, handle), outcome(use, contents.copy())
        is_count = expected is None and isinstance(result, int)  # A write says what it changed.
        assert (None if is_count else result, left) == (expected, kept), number
    assert public(type(contents)) - public(type(handle)) == lacking


def test_update_does_not_take_a_lone_option_for_a_field(db):
    cart = db.as_json().hash("options")
    with pytest.raises(TypeError, match="mapping"):
        cart.update(timeout=5)
    cart.update({"timeout": 5, "figs": 2}, ttl=600)
    assert (cart.copy(), cart.ttl() <= 601) == ({"timeout": 5, "figs": 2}, True)


def test_in_finds_a_key_of_any_type_and_other_calls_name_the_remedy(db):
    db.hash("typed")["a"] = b"1"
    assert "typed" in db and "typed" in db.as_json()
    with pytest.raises(kvclient.WrongType, match=r"db\.hash\(key\)"):
        db.get("typed")
    with pytest.raises(kvclient.WrongType, match="TYPE"):
        db.list("typed").append(b"a")
    del db.hash("typed")["a"]
    assert "typed" not in db


def test_the_async_client_takes_its_own_scans_and_handles_in_bulk_calls(trio):
    async def check():
        async with kvclient.AsyncClient(trio.seeds, timeout=60) as db:
            source, target = db.as_json().collection("source"), db.as_json().collection("target")
            await source.put_many({f"{number:04}": number for number in range(1_100)})
            assert len(await target.put_many(source.items())) == 1_100
            assert await target.get_many(source.keys()) == [*range(1_100)]
            await db.put_many({"tmp:a": b"1", "tmp:b": b"2"})
            assert await db.get_many(db.keys(prefix="tmp:")) in ([b"1", b"2"], [b"2", b"1"])
            await db.delete_many(db.keys(prefix="tmp:"))
            assert await db.count(prefix="tmp:") == 0
            await (first := db.hash("first")).update({"figs": b"2"})
            await (second := db.hash("second")).update(first)
            await (names := db.set("names")).update(second.keys())
            await (values := db.list("values")).extend(second.values())
            assert (await second.get_many(names), await values.range()) == ([b"2"], [b"2"])
            await second.clear()
            assert not await second.exists()

    asyncio.run(check())


def test_the_two_clients_have_the_same_methods_with_the_same_parameters():
    # These belong to Python's container protocols, which cannot be awaited.
    blocking_only = public(dict) - public(kvclient.AsyncRemoteHash) | {"copy"} | public(set)
    for name in (each for each in kvclient.__all__ if each.startswith("Async")):
        ours, theirs = getattr(kvclient, name), getattr(kvclient, name.removeprefix("Async"))
        assert public(theirs) - public(ours) <= (blocking_only if "Remote" in name else set()), name
        assert public(ours) - public(theirs) <= {"connect", "stored"}, name
        for method in public(ours) & public(theirs):
            if inspect.isfunction(function := getattr(ours, method)):
                found = [
                    inspect.signature(x).parameters for x in (function, getattr(theirs, method))
                ]
                assert [*found[0]] == [*found[1]], (name, method)


def test_a_type_checker_sees_results_and_missing_awaits(tmp_path):
    (tmp_path / "app.py").write_text("""
from typing import assert_type
import kvclient

async def run(db: kvclient.AsyncClient, blocking: kvclient.Client, error: kvclient.Uncertain):
    cart = db.as_text().hash("cart")
    assert_type(await cart.get("figs"), str | None)
    assert_type(await cart.pop("figs", 0), str | int)
    assert_type(await db.sorted_set("board").get("ada", 0.0), float)
    assert_type(blocking.hash("cart").get("figs"), bytes | None)
    await db.delete_many(db.keys())
    error.aresolve()  # type: ignore[unused-coroutine]
""")
    options = ("--allow-incomplete-defs", "--allow-untyped-defs", "--follow-imports=silent")
    command = (
        sys.executable,
        "-m",
        "mypy",
        *options,
        f"--cache-dir={tmp_path}",
        tmp_path / "app.py",
    )
    subprocess.run(command, cwd=Path(__file__).parents[3], check=True)
