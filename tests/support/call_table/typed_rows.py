"""The rows of the handles for hashes, sets, sorted sets, lists and HyperLogLogs."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from unittest.mock import ANY

from tests.support.call_table.rows import LONG_TTL_S, UNCHANGED, OneOf, Row, Subject

_ANY_COUNT = OneOf(0, 1, 2)
"""The result of removing two members. A retried removal cannot count them exactly."""


def _change_mapping(handle, _key, old, new) -> None:
    if gone := old.keys() - new.keys():
        handle.discard(*gone)
    if changed := {name: value for name, value in new.items() if old.get(name) != value}:
        handle.update(changed)


def _change_set(handle, _key, old, new) -> None:
    handle.difference_update(old - new)
    handle.update(new - old)


def _change_list(handle, _key, old, new) -> None:
    if old:
        handle.delete()
    handle.extend(new)


def _change_estimate(handle, _key, old, new) -> None:
    if new < old:
        handle.delete()
    handle.update(f"old {number}" for number in range(new))


def _subject(kind: str, read: Callable, change: Callable, empty: object) -> Subject:
    return Subject(
        open=lambda db, key: getattr(db.as_json(), kind)(key),
        read=lambda handle, _key: read(handle),
        change=change,
        empty=empty,
    )


HASH = _subject("hash", lambda handle: dict(iter(handle.items())), _change_mapping, {})
SORTED_SET = _subject("sorted_set", lambda handle: dict(handle.range()), _change_mapping, {})
SET = _subject("set", lambda handle: set(iter(handle)), _change_set, set())
LIST = _subject("list", lambda handle: handle.range(), _change_list, [])
_HYPERLOGLOG = _subject("hyperloglog", len, _change_estimate, 0)
_SET_SIZE = _subject(
    "set",
    len,
    lambda handle, _key, old, new: handle.update(f"{old}.{n}" for n in range(new - old)),
    0,
)


def _row(cls, subject, before, name, call, returns=None, after=UNCHANGED, *, undo=None, **more):
    """Return a row whose functions take only the handle."""
    return Row(
        f"{cls}.{name}",
        subject,
        before,
        lambda handle, _key: call(handle),
        returns,
        after,
        undo and (lambda handle, _key: undo(handle)),
        **more,
    )


def _with_expiry(subject: Subject) -> Subject:
    """Return a subject whose state also says whether the key expires."""

    def change(handle, key, old, new) -> None:
        if old[0] != new[0]:
            subject.change(handle, key, old[0], new[0])
        if old[1] != new[1]:
            handle.expire(LONG_TTL_S if new[1] else math.inf)

    def read(handle, key):
        return subject.read(handle, key), handle.ttl() not in (None, math.inf)

    return replace(subject, read=read, change=change, empty=(subject.empty, False))


def _container_rows(cls: str, subject: Subject, before) -> Iterator[Row]:
    """Yield the rows of the methods that all handles have."""
    row = partial(_row, cls, subject, before)
    yield row("exists", lambda x: x.exists(), True)
    yield row("ttl", lambda x: x.ttl(), math.inf)
    yield row("delete", lambda x: x.delete(), True, subject.empty)
    yield row("clear", lambda x: x.clear(), None, subject.empty)
    row = partial(_row, cls, _with_expiry(subject))
    lasting, expiring = (before, False), (before, True)
    yield row(lasting, "expire", lambda x: x.expire(LONG_TTL_S), True, expiring)
    yield row(expiring, "expire never", lambda x: x.expire(math.inf), True, lasting)


def _sized_rows(cls: str, subject: Subject, before, member) -> Iterator[Row]:
    """Yield the rows of the methods that all handles but the HyperLogLog have."""
    yield from _container_rows(cls, subject, before)
    row = partial(_row, cls, subject, before)
    yield row("length", lambda x: x.length(), len(before))
    yield row("__len__", len, len(before))
    yield row("__bool__", bool, True)
    yield row("contains", lambda x: x.contains(member), True)
    yield row("__contains__", lambda x: member in x, True)
    yield row("__iter__", lambda x: sorted(iter(x)), sorted(before))


def _mapping_rows(cls: str, subject: Subject, removal: bytes) -> Iterator[Row]:
    """Yield the rows that hashes and sorted sets have in common."""
    before = {"a": 1, "b": 2, "c": 3}
    without_a = {"b": 2, "c": 3}
    yield from _sized_rows(cls, subject, before, "a")
    row = partial(_row, cls, subject, before)
    yield row("get", lambda x: x.get("a"), 1)
    yield row("__getitem__", lambda x: x["a"], 1)
    yield row("__eq__", lambda x: x == before, True)
    yield row("copy", lambda x: x.copy(), before)
    yield row("__or__", lambda x: x | {"a": 9}, before | {"a": 9})
    yield row("__ror__", lambda x: {"a": 9} | x, before)
    yield row("__reversed__", lambda x: {*reversed(x)}, {*before})
    yield row("__ior__", lambda x: operator.ior(x, {"d": 4}), ANY, before | {"d": 4})
    yield row("keys", lambda x: sorted(iter(x.keys())), [*before])
    yield row("values", lambda x: sorted(iter(x.values())), [1, 2, 3])
    yield row("items", lambda x: dict(iter(x.items())), before)
    yield row("put", lambda x: x.put("d", 4), True, before | {"d": 4})
    yield row("__setitem__", lambda x: operator.setitem(x, "a", 9), None, before | {"a": 9})
    yield row("update", lambda x: x.update({"a": 9, "d": 4}), 1, before | {"a": 9, "d": 4})
    yield row("setdefault", lambda x: x.setdefault("d", 4), 4, before | {"d": 4})
    yield row(
        "setdefault present", lambda x: x.setdefault("a", 9), 1,
        undo=lambda x: x.discard("a"), final=without_a,
    )  # fmt: skip
    yield row("discard", lambda x: x.discard("a", "b"), _ANY_COUNT, {"c": 3})
    yield row("__delitem__", lambda x: operator.delitem(x, "a"), None, without_a)
    yield row("pop", lambda x: x.pop("a"), 1, without_a, request=removal)
    row = partial(_row, cls, subject, {"a": 1})
    yield row("popitem", lambda x: x.popitem(), ("a", 1), {}, request=removal)
    yield row("discard last", lambda x: x.discard("a"), OneOf(0, 1), {})
    yield row("incr", lambda x: x.incr("a", 5), 6, {"a": 6}, undo=lambda x: x.incr("a", -5))
    yield row("incr then put", lambda x: x.incr("a", 5), 6, {"a": 6})
    yield row("incr then discard", lambda x: x.incr("d", 5), 5, {"a": 1, "d": 5})
    yield row(
        "incr float", lambda x: x.incr("a", 0.5), 1.5, {"a": 1.5}, undo=lambda x: x.incr("a", -0.5)
    )


def _hash_rows() -> Iterator[Row]:
    yield from _mapping_rows("RemoteHash", HASH, b"HDEL")
    yield _row(
        "RemoteHash", HASH, {"a": 1}, "get_many", lambda x: x.get_many(["a", "z"]), [1, None]
    )


def _sorted_set_rows() -> Iterator[Row]:
    yield from _mapping_rows("RemoteSortedSet", SORTED_SET, b"ZREM")
    before = {"a": 1, "b": 2, "c": 3}
    row = partial(_row, "RemoteSortedSet", SORTED_SET, before)
    yield row("rank", lambda x: x.rank("b"), 1)
    yield row("range", lambda x: x.range(0, 2), [("a", 1), ("b", 2)])
    yield row("between", lambda x: [*x.between(2, 3)], [("b", 2), ("c", 3)])
    yield row("discard_between", lambda x: x.discard_between(1, 2), _ANY_COUNT, {"c": 3})
    yield row("keep_highest", lambda x: x.keep_highest("a", 9), True, before | {"a": 9})
    yield row("keep_lowest", lambda x: x.keep_lowest("c", 0), True, before | {"c": 0})
    yield row(
        "keep_highest unchanged", lambda x: x.keep_highest("c", 2), False,
        undo=lambda x: x.put("c", 0), final=before | {"c": 0},
    )  # fmt: skip
    row = partial(row, may_be_uncertain=True)
    yield row("pop_min", lambda x: x.pop_min(), ("a", 1), {"b": 2, "c": 3})
    yield row("pop_max", lambda x: x.pop_max(), ("c", 3), {"a": 1, "b": 2})


def _set_rows() -> Iterator[Row]:
    before, other = {"a", "b", "c"}, {"c", "d"}
    yield from _sized_rows("RemoteSet", SET, before, "a")
    row = partial(_row, "RemoteSet", SET, before)
    yield row("members", lambda x: set(x.members()), before)
    yield row("sample", lambda x: set(x.sample(5)), before)
    yield row("copy", lambda x: x.copy(), before)
    combined = ("union", "intersection", "difference", "symmetric_difference")
    for name in (*combined, "isdisjoint", "issubset", "issuperset"):
        method = operator.methodcaller(name, other)
        yield row(name, method, method(before))
    yield row(
        "intersection_update", lambda x: x.intersection_update(other), None, before & other,
        request=b"SREM",
    )  # fmt: skip
    yield row(
        "symmetric_difference_update", lambda x: x.symmetric_difference_update(other), None,
        before ^ other, request=b"SADD",
    )  # fmt: skip
    algebra = ("and", "or", "sub", "xor", "rand", "ror", "rsub", "rxor")
    for name in (*algebra, "eq", "ge", "gt", "le", "lt"):
        method = operator.methodcaller(f"__{name}__", other)
        yield row(f"__{name}__", method, method(before))
    yield row("add", lambda x: x.add("d"), True, before | other)
    yield row("update", lambda x: x.update(["d", "e"]), 2, before | {"d", "e"})
    yield row("discard", lambda x: x.discard("c"), True, before - other)
    yield row("remove", lambda x: x.remove("c"), True, before - other)
    yield row("difference_update", lambda x: x.difference_update(other), 1, before - other)
    for name, request in [("ior", b""), ("isub", b""), ("iand", b"SREM"), ("ixor", b"SADD")]:
        method = operator.methodcaller(f"__{name}__", other)
        yield row(f"__{name}__", method, ANY, method(set(before)), request=request)
    yield _row("RemoteSet", _SET_SIZE, 3, "pop", lambda x: x.pop(), ANY, 2, may_be_uncertain=True)


def _list_rows() -> Iterator[Row]:
    before = ["a", "b", "a", "c"]
    yield from _sized_rows("RemoteList", LIST, before, "a")
    row = partial(_row, "RemoteList", LIST, before)
    yield row("get", lambda x: x.get(1), "b")
    yield row("__getitem__", lambda x: x[-1], "c")
    yield row("range", lambda x: x.range(1, 3), ["b", "a"])
    yield row("__reversed__", lambda x: [*reversed(x)], before[::-1])
    yield row("copy", lambda x: [*x.copy()], before)
    yield row("__eq__", lambda x: x == before, True)
    yield row("index", lambda x: x.index("c"), 3)
    yield row("count", lambda x: x.count("a"), 2)

    def pop_twice(pop):
        return lambda x: [pop(x), pop(x)]

    right, left = operator.methodcaller("pop"), operator.methodcaller("popleft")
    put_back = {"undo": lambda x: x.appendleft("a")}
    yield row("popleft", left, "a", before[1:], **put_back)
    yield row("popleft waiting", lambda x: x.popleft(wait=20), "a", before[1:], **put_back)
    yield row("pop", right, "c", before[:-1], **put_back | {"undo": lambda x: x.append("c")})

    yield row("append", lambda x: x.append("d"), 5, [*before, "d"], undo=right)
    yield row("appendleft", lambda x: x.appendleft("d"), 5, ["d", *before], undo=left)
    longer = [*before, "d", "e"]
    yield row("extend", lambda x: x.extend(["d", "e"]), 6, longer, undo=pop_twice(right))
    yield row(
        "__iadd__", lambda x: operator.iadd(x, ["d", "e"]), ANY, longer, undo=pop_twice(right)
    )
    yield row(
        "extendleft", lambda x: x.extendleft(["d", "e"]), 6, ["e", "d", *before],
        undo=pop_twice(left),
    )  # fmt: skip
    row = partial(row, may_be_uncertain=True)
    yield row("remove", lambda x: x.remove("a"), True, before[1:], **put_back)
    yield row("trim", lambda x: x.trim(1), None, before[1:], **put_back)
    row = partial(row, undo=lambda x: x.put(0, "a"), undo_may_be_uncertain=True)
    yield row("put", lambda x: x.put(0, "z"), None, ["z", *before[1:]])
    yield row("__setitem__", lambda x: operator.setitem(x, 0, "z"), None, ["z", *before[1:]])

    pair = Subject(
        open=lambda db, key: (LIST.open(db, key), LIST.open(db, f"{key}done")),
        read=lambda lists, _key: [each.range() for each in lists],
        change=lambda lists, _key, _old, new: lists[0].extend(new[0]),
        empty=[[], []],
    )
    yield _row(
        "RemoteList", pair, [before, []], "move", lambda x: x[0].move(x[1].key), "a",
        [before[1:], ["a"]], undo=lambda x: x[1].move(x[0].key, put="left"),
        may_be_uncertain=True, undo_may_be_uncertain=True,
    )  # fmt: skip


def _hyperloglog_rows() -> Iterator[Row]:
    cls = "RemoteHyperLogLog"
    yield from _container_rows(cls, _HYPERLOGLOG, 2)
    row = partial(_row, cls, _HYPERLOGLOG, 2)
    yield row("count", lambda x: x.count(), 2)
    yield row("__len__", len, 2)
    yield row("add", lambda x: x.add("new"), True, 3)
    yield row("update", lambda x: x.update(["new", "newer"]), True, 4)

    def open_with_source(db, key):
        return db.hyperloglog(key), db.hyperloglog(f"{key}source")

    pair = Subject(
        open=open_with_source,
        read=lambda both, _key: [each.count() for each in both],
        change=lambda both, _key, _old, _new: both[1].update(["a", "b"]),
        empty=[0, 0],
    )
    yield _row(
        cls, pair, [0, 2], "merge", lambda x: x[0].merge(x[1].key), None, [2, 2],
        undo=lambda x: x[0].delete(),
    )  # fmt: skip


def _rows_with_ttl() -> Iterator[Row]:
    """Yield a row for each write that takes `ttl`. The opposite change removes the expiry."""

    def row(cls, subject, before, name, arguments, after, **more):
        call = operator.methodcaller(name, *arguments, ttl=LONG_TTL_S)
        return _row(
            cls, _with_expiry(subject), (before, False), f"{name} with a TTL", call, ANY,
            (after, True), undo=lambda x: x.expire(math.inf), final=(after, False), **more,
        )  # fmt: skip

    one, two = {"a": 1}, {"a": 1, "b": 2}
    for mapping in [("RemoteHash", HASH), ("RemoteSortedSet", SORTED_SET)]:
        for name in ("put", "setdefault", "incr"):
            yield row(*mapping, {}, name, ("a", 1), one)
        yield row(*mapping, one, "update", ({"b": 2},), two)
        yield row(*mapping, two, "discard", ("b",), one)
    scores = partial(row, "RemoteSortedSet", SORTED_SET)
    yield scores(one, "keep_highest", ("a", 5), {"a": 5})
    yield scores({}, "keep_lowest", ("a", 1), one)
    members = partial(row, "RemoteSet", SET)
    yield members(set(), "add", ("a",), {"a"})
    yield members({"a"}, "update", (["b"],), {"a", "b"})
    for name, argument in [("discard", "b"), ("remove", "b"), ("difference_update", ["b"])]:
        yield members({"a", "b"}, name, (argument,), {"a"})
    push = partial(row, "RemoteList", LIST)
    yield push([], "append", ("a",), ["a"])
    yield push(["a"], "appendleft", ("b",), ["b", "a"])
    yield push([], "extend", (["a"],), ["a"])
    yield push(["a"], "extendleft", (["b"],), ["b", "a"])


def _command_rows() -> Iterator[Row]:
    subject = Subject(
        open=lambda db, _key: db,
        read=lambda db, key: HASH.read(HASH.open(db, key), key),
        change=lambda db, key, old, new: HASH.change(HASH.open(db, key), key, old, new),
        empty={},
    )

    def row(case, commands, returns, after=UNCHANGED, **more):
        def call(db, key):
            return db.run_commands([(name, key, *rest) for name, *rest in commands])

        return Row(f"Client.run_commands {case}", subject, {"a": 1}, call, returns, after, **more)

    yield row("read", [("HGET", "a"), ("HLEN",)], [b"1", 1])
    yield row("write", [("HSET", "b", 2)], ANY, {"a": 1, "b": 2})
    yield row("pipeline", [("DEL",), ("HSET", "b", 2), ("HGET", "b")], [ANY, ANY, b"2"], {"b": 2})
    script = "return redis.call('HINCRBY', KEYS[1], 'a', 5)"
    yield Row(
        "Client.run_commands script", subject, {"a": 1},
        lambda db, key: db.run_commands([("EVAL", script, 1, key)]), [6], {"a": 6},
        may_be_uncertain=True,
    )  # fmt: skip


TYPED_ROWS = [
    *_hash_rows(),
    *_sorted_set_rows(),
    *_set_rows(),
    *_list_rows(),
    *_hyperloglog_rows(),
    *_rows_with_ttl(),
    *_command_rows(),
]
