"""Errors that say what to write instead of a habit from dict, redis-py or boto3.

Nothing here adds to the API: `hasattr` is false for the names in the table, and type checkers see
none of the special methods, so they still report each of these mistakes.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping
from dataclasses import is_dataclass
from functools import wraps
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, cast

from kvclient.errors import InvalidRequest
from kvproto.text.habits import looks_like_pattern

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])

_INSTEAD = {
    "setex psetex put_item put_object aput aset": "put(key, value, ttl=seconds)",
    "setnx add setdefault put_if_absent": (
        "put_if(key, value, absent=True), or get_or_set(key, compute)"
    ),
    "get_item get_object aget": "get(key)",
    "remove unlink delete_item delete_object adelete": "delete(key), which returns no value",
    "delete_prefix delete_pattern": "delete_many(db.keys(prefix=...))",
    "pop getdel": "get_latest(key), and then delete_if(key, version=...), which one caller wins",
    "transaction update_item getset cas compare_and_set": "modify(key, function)",
    "mget batch_get_item": "get_many(keys)",
    "mset set_many batch_writer batch_write_item": "put_many({key: value})",
    "pipeline": "put_many(items), get_many(keys) or run_commands(commands)",
    "exists has_key contains": "`key in db`, or with asyncio `await db.ttl(key) is not None`",
    "expire pexpire expireat persist": "touch(key, ttl=seconds), with math.inf for no expiry",
    "pttl": "ttl(key), which returns seconds",
    "incrby decrby increment": "incr(key, by) or decr(key, by)",
    "scan scan_iter values": "keys(prefix=...) or items(prefix=...)",
    "query find": "table(name, indexes=...).find(...), or items(prefix=...)",
    "page paginate get_paginator": "items().page(size, after=token), which works on every listing",
    "dbsize size": "count()",
    "clear flushdb flushall": "delete_many(keys), with keys() for all of them",
    "select": "keyspace(name)",
    "Table create_table create_index": "table(name, indexes=...), or keyspace(name)",
    "hset hget hgetall hdel hmget hmset hincrby": "hash(key), as in hash(key).put(field, value)",
    "sadd srem smembers sismember": "set(key), as in set(key).add(member)",
    "lpush rpush lpop rpop lrange llen": "list(key), as in list(key).append(value)",
    "zadd zrem zrange zscore zincrby": "sorted_set(key), as in sorted_set(key).put(member, score)",
    "execute_command": "run_commands([(name, *arguments)])",
    "aclose": "close()",
}
_OPTIONS = {
    "put": {
        "ex px expire expires": "ttl=, in seconds",
        "exat pxat": "ttl=kvclient.ExpiresAt(a datetime or milliseconds)",
        "keepttl": "keep_ttl=True",
        "nx absent": "put_if(key, value, absent=True)",
        "xx present": "put_if(key, value, present=True)",
        "version equals": "put_if() with that condition",
    },
    "keys": {"pattern match": "prefix=, which is literal and needs no *"},
    "page": {
        "cursor token next": "after=",
        "reverse start end": "that option in range() or find(), before page()",
    },
    "lock": {"blocking blocking_timeout": "wait=seconds, with 0 for a single attempt"},
    "acquire": {
        "blocking blocking_timeout timeout wait": (
            "lock(key, wait=seconds), with 0 for a single attempt, and catch LockTimeout"
        )
    },
}
"""For each method, the keyword arguments that it lacks, and what to use instead."""
_ARGUMENTS = {
    "put": "a key and a value: pass a TTL as ttl=seconds",
    "get_or_set": "a key and a function: pass a TTL as ttl=seconds",
    "delete": "one key: use delete_many(keys) for several",
    "update": "a key and a function: use put_many({key: value}) to store several values",
    "acquire": "no arguments: use lock(key, wait=0) for a single attempt, and catch LockTimeout",
}
"""For each method, the positional arguments that it takes, and what to use for others."""


def _look_up(table: Mapping[str, str], name: str) -> str:
    return next((advice for names, advice in table.items() if name in names.split()), "")


def refusal(message: str) -> Callable[..., NoReturn]:
    """Return a special method that raises TypeError."""

    def refuse(*_: object) -> NoReturn:
        raise TypeError(message)

    return refuse


def _checked(
    method: FunctionT, check: Callable[[tuple[object, ...], Mapping[str, object]], None]
) -> FunctionT:
    """Return a method that first shows `check` which of its arguments are named."""

    def _call(self: object, *unnamed: object, **named: object) -> object:
        check(unnamed, named)
        return method(self, *unnamed, **named)

    async def _await(self: object, *unnamed: object, **named: object) -> object:
        check(unnamed, named)
        return await method(self, *unnamed, **named)

    wrapper = _await if inspect.iscoroutinefunction(method) else _call
    return cast("FunctionT", wraps(method)(wrapper))


def refuse_lone_bound(method: FunctionT) -> FunctionT:
    """Let a collection's method refuse one unnamed bound, which a keyspace takes as a prefix."""

    def _check(bounds: tuple[object, ...], options: Mapping[str, object]) -> None:
        if len(bounds) == 1 and "end" not in options:
            raise TypeError(
                f"a single argument of a collection's {method.__name__}() must be named: pass "
                "prefix= for the keys that begin with it, or start= for all keys from there on"
            )

    return _checked(method, _check)


def refuse_unnamed_pattern(method: FunctionT) -> FunctionT:
    """Let a scan refuse the `keys("user:*")` of redis-py. A named prefix is always literal."""

    def _check(unnamed: tuple[object, ...], _named: Mapping[str, object]) -> None:
        if unnamed and isinstance(text := unnamed[0], str) and looks_like_pattern(text):
            raise InvalidRequest(
                f"{text!r} looks like a pattern, but {method.__name__}() takes a literal prefix: "
                "pass prefix= with the text before the *, or with all of it if the * is a part of "
                "the keys"
            )

    return _checked(method, _check)


def explain_missing(name: str) -> Callable[[FunctionT], FunctionT]:
    """Let a method receive None if a required argument is missing, so that it can explain.

    It must be a keyword argument or the last positional one. Type checkers, help() and the manual
    still show it as required.
    """

    def decorate(function: FunctionT) -> FunctionT:
        found = vars(function)["__signature__"] = inspect.signature(function)
        if found.parameters[name].kind is inspect.Parameter.KEYWORD_ONLY:
            function.__kwdefaults__ = {**(function.__kwdefaults__ or {}), name: None}
        else:
            function.__defaults__ = (None,)
        return function

    return decorate


def hide_catch_alls(function: FunctionT) -> FunctionT:
    """Remove `*args` and `**kwargs` from the signature that help() and the manual show.

    A method has them only to explain a wrong call, and annotates them with `Never`. Unlike a
    wrapper, they add no function call to a correct call.
    """
    found = inspect.signature(function)
    kept = [x for x in found.parameters.values() if x.kind not in (x.VAR_POSITIONAL, x.VAR_KEYWORD)]
    vars(function)["__signature__"] = found.replace(parameters=kept)
    return function


def wrong_call(method: str, options: Iterable[str] = ()) -> TypeError:
    """Return the error for a call with unknown options, or else with wrong positional arguments."""
    name = next(iter(options), None)
    if name is None:
        return TypeError(f"{method}() takes {_ARGUMENTS[method]}")
    message = f"{method}() got an unexpected keyword argument {name!r}"
    advice = _look_up(_OPTIONS[method], name)
    return TypeError(f"{message}: use {advice}" if advice else message)


def wrong_value(value: object) -> TypeError:
    """Return the error for a value that is not bytes."""
    advice = ""
    if inspect.isawaitable(value):
        advice = ": `await` the call that returns it"
    elif isinstance(value, str):
        advice = ": use db.as_text() to store text, or pass value.encode()"
    elif isinstance(value, dict | list | tuple | int | float):
        advice = ": use db.as_json()"
    elif is_dataclass(value) or hasattr(value, "model_dump"):
        advice = f": use db.as_model({type(value).__name__})"
    return TypeError(f"value must be bytes, got {type(value).__name__}{advice}")


def wrong_key(key: object) -> TypeError:
    """Return the error for a key that is neither str nor bytes."""
    advice = ""
    if inspect.isawaitable(key):
        advice = ": `await` the call that returns it"
    elif isinstance(key, Iterable) and not isinstance(key, Mapping | bytearray | memoryview):
        advice = ": for several keys, use get_many(keys) or delete_many(keys)"
    return TypeError(f"key must be str or bytes, got {type(key).__name__}{advice}")


class Advice:
    """Explains unknown methods and `len` on a keyspace, a collection or a view."""

    if not TYPE_CHECKING:
        __len__ = refusal("len() would scan all keys: use count() if you want that")

        def __bool__(self) -> bool:
            return True

        def __getattr__(self, name: str) -> object:
            if advice := _look_up(_INSTEAD, name):
                # Without a name, the traceback suggests no method that merely looks similar.
                message = f"{type(self).__name__!r} object has no attribute {name!r}: use {advice}"
                raise AttributeError(message, name=None)
            if not name.startswith("_") and hasattr(type(vars(self).get("raw")), name):
                message = f"a typed view has no attribute {name!r}: use view.raw.{name}"
                raise AttributeError(message, name=None)
            # Repeat the lookup, so that an AttributeError from within a property is not masked.
            return object.__getattribute__(self, name)


class ListingAdvice:
    """Refuses the operators whose result on a one-pass iterator would mislead."""

    if not TYPE_CHECKING:
        __bool__ = refusal(
            "a listing does not know whether it is empty: read its rows into a list, or use "
            "count(), or length() of a typed key"
        )
        __contains__ = refusal(
            "`in` would consume the listing: use `key in db`, `await db.ttl(key) is not None`, or "
            "contains(name) of a typed key"
        )


class QueryAdvice:
    """Refuses the operators that would have to run a table's query."""

    if not TYPE_CHECKING:
        __bool__ = __contains__ = refusal(
            "a query has not read its records yet: test the items of page(1), or loop over it"
        )


class LoopAdvice:
    """Empty sync counterpart of `AsyncLoopAdvice`."""


class AsyncLoopAdvice:
    """Explains a plain `for` over something that needs `async for`."""

    if not TYPE_CHECKING:
        __iter__ = refusal("the asyncio client needs `async for`, as in [x async for x in ...]")


class BlockAdvice:
    """Empty sync counterpart of `AsyncBlockAdvice`."""


class AsyncBlockAdvice:
    """Explains a plain `with` on something that needs `async with`."""

    if not TYPE_CHECKING:
        __enter__ = __exit__ = refusal("the asyncio client needs `async with`")


class AsyncAdvice(Advice, AsyncLoopAdvice):
    """Also explains the operators that the asyncio client lacks, because they cannot be awaited."""

    if not TYPE_CHECKING:
        __getitem__ = refusal("db[key] cannot be awaited: use `await db.get(key)`")
        __setitem__ = refusal("db[key] = value cannot be awaited: use `await db.put(key, value)`")
        __delitem__ = refusal("del db[key] cannot be awaited: use `await db.delete(key)`")
        __contains__ = refusal("`in` cannot be awaited: use `await db.ttl(key) is not None`")


class AsyncHandleAdvice(AsyncLoopAdvice):
    """Explains the operators that the asyncio client's handles of typed keys lack."""

    if not TYPE_CHECKING:
        __getitem__ = refusal("x[name] cannot be awaited: use `await x.get(name)`")
        __setitem__ = refusal("x[name] = value cannot be awaited: use `await x.put(name, value)`")
        __delitem__ = refusal("del x[name] cannot be awaited: use `await x.discard(name)`")
        __contains__ = refusal("`in` cannot be awaited: use `await x.contains(name)`")
        __len__ = refusal("len() cannot be awaited: use `await x.length()`")
        __bool__ = refusal("a truth test cannot be awaited: use `await x.exists()`")
