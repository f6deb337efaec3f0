"""Finds the part of a single command that a node's death can leave behind.

A node stores most commands in one commit, so they cannot tear. The functions here know the others,
and return the *first step* of each: a command that writes what the node stores first.

Invariant: the result depends on the command and on the stored data, but never on the time, because
every run of a test must have the same rounds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from itertools import accumulate, takewhile
from typing import Any, TypeAlias

from kvclient._calls.commands import Argument, request_of
from kvclient._calls.field_increments import FieldIncrement
from kvclient._calls.pipeline import Pipeline
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient.errors import KVError

COMMIT_RECORDS = 1_024
COMMIT_BYTES = 4 << 20
"""These two are the nodes' limits."""

Command: TypeAlias = list[bytes]
_Read: TypeAlias = Callable[..., Awaitable[Any]]

_OF_MEMBERS = {
    b"HSET": (2, 1), b"HMSET": (2, 1), b"HDEL": (1, 1), b"SADD": (1, 1), b"SREM": (1, 1),
    b"LPUSH": (1, 1), b"LPUSHX": (1, 1), b"RPUSH": (1, 1), b"RPUSHX": (1, 1),
    b"ZADD": (2, 3), b"ZREM": (1, 2),
}  # fmt: skip
"""The arguments of each member, and the most records that it changes."""
_OF_KEYS = {b"MSET": 2, b"DEL": 1, b"UNLINK": 1}
"""The arguments of each key."""
_RANGES = {
    b"ZREMRANGEBYSCORE": [b"BYSCORE"], b"ZREMRANGEBYLEX": [b"BYLEX"], b"ZREMRANGEBYRANK": [],
}  # fmt: skip
"""The options with which ZRANGE reads what each command removes."""

_ZADD_CONDITIONS = frozenset(b"NX XX GT LT INCR".split())
_REMOVALS = {b"HSETNX": b"HDEL", b"HINCRBYFLOAT": b"HDEL", b"ZINCRBY": b"ZREM", b"ZADD": b"ZREM"}
_ABSENT = b"\0each_fault"
"""Removing this member, which no key has, stores nothing visible but the request's TTL."""


async def first_step(
    pipeline: Pipeline, cluster: ClusterConnection, timeout_s: float
) -> Command | None:
    """Return the first step of a pipeline's only write, or None if that write cannot tear."""
    if len(pipeline.written_keys) != 1 or isinstance(pipeline, FieldIncrement):
        return None
    request = pipeline.request
    name, *words = request.commands[pipeline.is_read.index(False)].arguments
    if not words:
        return None
    name, (key, *rest) = name.upper(), words

    async def read(command: bytes, *arguments: Argument) -> Any:
        probe = request_of(request.keyspace, [(command, key, *arguments)])
        (reply,) = await Pipeline(probe, repeat_writes=False).run(cluster, timeout_s)
        return None if isinstance(reply, KVError) else reply  # The write reports such an error.

    if name in _OF_KEYS:
        return _of_keys(name, words, request.keyspace, cluster)
    options = [*takewhile(_is_zadd_option, rest)] if name == b"ZADD" else []
    is_conditional = not _ZADD_CONDITIONS.isdisjoint(map(bytes.upper, options))
    if name in _OF_MEMBERS and not (is_conditional and len(rest) == len(options) + 2):
        members = _first_commit(rest[len(options) :], *_OF_MEMBERS[name])
        return members and [name, key, *options, *members]
    if name in _REMOVALS:  # The header with the TTL is stored before a conditional write.
        return [_REMOVALS[name], key, _ABSENT] if request.ttl_ms or request.expires_ms else None
    return await _of_removal(name, key, rest, read)


def _is_zadd_option(word: bytes) -> bool:
    return word.upper() in _ZADD_CONDITIONS or word.upper() == b"CH"


def _first_commit(words: Command, width: int, records: int, headers: int = 1) -> Command | None:
    """Return the arguments of the members that fill a commit, or None if all of them fit."""
    sizes = accumulate(sum(map(len, words[at : at + width])) for at in range(0, len(words), width))
    fitting = max(1, sum(size <= COMMIT_BYTES for size in sizes))
    end = width * min(fitting, (COMMIT_RECORDS - headers) // records)
    return words[:end] if end < len(words) and not len(words) % width else None


def _of_keys(
    name: bytes, words: Command, keyspace: str, cluster: ClusterConnection
) -> Command | None:
    """Return the command for the keys that share the first one's commit and its replicas."""
    router, width = cluster.engine.router, _OF_KEYS[name]
    if len(words) <= width or len(words) % width:
        return None

    def replicas(key: bytes) -> set[str]:
        return {each.address for each in router.replicas(router.partition(keyspace, key), keyspace)}

    first, commit = replicas(words[0]), _first_commit(words, width, 1, headers=0) or words
    places = [at for at in range(0, len(commit), width) if replicas(commit[at]) == first]
    stored = [word for at in places for word in commit[at : at + width]]
    return [name, *stored] if len(stored) < len(words) else None


async def _of_removal(name: bytes, key: bytes, rest: Command, read: _Read) -> Command | None:
    """Return the first step of a command whose steps depend on how much it finds to remove."""
    if name in _RANGES and len(rest) == 2:
        found = await read(b"ZRANGE", *rest, *_RANGES[name])
        members = _first_commit(found or [], *_OF_MEMBERS[b"ZREM"])
        return members and [b"ZREM", key, *members]
    if name == b"LREM" and len(rest) == 2 and (count := _integer(rest[0])) is not None:
        most = min(abs(count) or COMMIT_RECORDS + 1, COMMIT_RECORDS + 1)
        if len(await read(b"LPOS", rest[1], b"COUNT", most) or ()) > COMMIT_RECORDS:
            return [name, key, b"%d" % (-COMMIT_RECORDS if count < 0 else COMMIT_RECORDS), rest[1]]
    if name == b"LTRIM" and len(rest) == 2:
        start, stop = map(_integer, rest)
        if start is not None and stop is not None:
            return _of_trim(key, await read(b"LLEN") or 0, start, stop)
    return None


def _of_trim(key: bytes, length: int, start: int, stop: int) -> Command | None:
    """Return the first step of LTRIM, which removes items from the left and then from the right."""
    kept = range(length)[start : stop + 1 or None]
    left, right = (kept.start, length - kept.stop) if kept else (length, 0)
    if left + right < COMMIT_RECORDS:
        return None
    from_left = min(left, COMMIT_RECORDS - 1)
    return [b"LTRIM", key, b"%d" % from_left, b"%d" % (from_left - COMMIT_RECORDS)]


def _integer(word: bytes) -> int | None:
    try:
        return int(word)
    except ValueError:
        return None  # The node refuses the command.
