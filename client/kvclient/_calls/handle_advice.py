"""Errors that say what to write instead of a habit from redis-py, for the handles of typed keys."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, ClassVar

from kvclient._base.advice import _look_up

_INSTEAD = {
    "hash": {
        "set hset mset hmset": "put(field, value), or update({field: value})",
        "hget mget hmget": "get(field), or get_many(fields)",
        "getall get_all hgetall": "items()",
        "remove hdel": "discard(*fields)",
        "incrby hincrby": "incr(field, by)",
    },
    "set": {
        "sadd": "add(member), or update(members)",
        "srem": "discard(member)",
        "smembers": "members()",
        "ismember sismember": "contains(member)",
    },
    "sorted set": {
        "add zadd set": "put(member, score), or update({member: score})",
        "score zscore": "get(member)",
        "remove zrem": "discard(*members)",
        "incrby zincrby": "incr(member, by)",
        "zrange revrange zrevrange": "range(start, stop), with reverse=True for the highest first",
        "range_by_score rangebyscore zrangebyscore": "between(low, high)",
        "popmin popmax zpopmin zpopmax": "pop_min() or pop_max()",
    },
    "list": {
        "push rpush lpush insert": "append(item) or appendleft(item), which add at the ends",
        "lpop blpop rpop brpop": "popleft() or pop(), with wait=seconds to wait for an item",
        "lrange": "range(start, stop), with the bounds of a slice",
        "ltrim": "trim(start, stop), with the bounds of a slice",
    },
}
_UPDATE_OPTIONS = {
    "mapping": "the first argument, as in update({name: value})",
    "ex px": "ttl=, in seconds",
    "exat pxat": "ttl=kvclient.ExpiresAt(a datetime or milliseconds)",
    "keepttl": "keep_ttl=True",
    "nx": "setdefault(name, value)",
    "gt lt": "keep_highest(member, score) or keep_lowest(member, score) of a sorted set",
    "xx ch": "run_commands() with the Redis command",
}


def wrong_update(keywords: Iterable[str]) -> TypeError:
    """Return the error for an `update` without a mapping, or with unknown keywords."""
    for name in keywords:
        if advice := _look_up(_UPDATE_OPTIONS, name):
            return TypeError(f"update() has no option {name!r}: use {advice}")
    return TypeError(
        "update() takes names only in a mapping, where none can be taken for an option: write "
        "update({name: value}), or update(row) instead of update(**row)"
    )


class HandleAdvice:
    """Explains the unknown methods of a handle."""

    _type_name: ClassVar[str] = ""

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> object:
            if advice := _look_up(_INSTEAD.get(self._type_name, {}), name):
                message = f"a {self._type_name} has no attribute {name!r}: use {advice}"
                raise AttributeError(message, name=None)
            return object.__getattribute__(self, name)
