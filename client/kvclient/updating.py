"""Read, change, put back, until nothing stands beside what was put.

    read --> one value, or several merged --change--> put --> read again
                                                       ^        |-- one value: done
                                                       '-merged-'-- several

Two who change a key at once both put; each then finds the other's value beside its own, and merges.
`change` is called once. Laws: what is put replaces all that was merged into it and nothing else;
two who merge the same values in the same way put the same bytes, and that ends it.
Tests: tests/unit/client/test_updating.py, tests/cluster/test_updating.py.
Source: docs/client.md.
Left out: waiting, which differs between Client and AsyncClient.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import TypeAlias

from kvclient import answers, request
from kvclient.errors import InvalidRequest, Uncertain
from kvclient.lifetime import TTL
from kvclient.operation import Operation
from kvclient.request import Key, Value

Change: TypeAlias = Callable[[bytes | None], Value | None]
"""From the value, None if absent, to the new one; None deletes it."""
Merge: TypeAlias = Callable[[Sequence[bytes]], Value]
"""From concurrent values, newest first, to the one that has what all of them had."""
Steps: TypeAlias = Generator[Operation, None, bytes | None]
"""Operations, each to be finished before the next is asked for; in the end the value."""


def updated(
    keyspace: str,
    key: Key,
    change: Change,
    *,
    merge: Merge,
    ttl: TTL = None,
    collection: bytes = b"",
) -> Steps:
    """Yield what is to be done; return the value that stands alone in the end."""
    is_changed = False
    while True:
        asked = request.get(keyspace, key, None, collection=collection)
        yield asked
        if asked.error is not None and is_changed:
            told = f"it is changed, but what stands beside it could not be read: {asked.error}"
            raise Uncertain(told, replies=asked.error.replies)
        answers.require_answer(asked)
        values, context = _standing(asked)
        if is_changed and len(values) < 2:
            return next(iter(values), None)
        live = [value for value in values if value is not None]
        value = _stored(merge(live)) if len(live) > 1 else next(iter(live), None)
        if not is_changed:
            value = _stored(change(value))
        if value is None:
            written = request.delete(keyspace, key, None, context=context, collection=collection)
        else:
            written = request.put(
                keyspace, key, value, None, ttl=ttl, context=context, collection=collection
            )
        yield written
        if written.error is not None and is_changed:
            text = f"the key is changed, but its siblings could not be merged: {written.error}"
            raise Uncertain(text, replies=written.error.replies)
        answers.require_answer(written)
        is_changed = True


def _stored(value: Value | None) -> bytes | None:
    return None if value is None else request.value_bytes(value)


def _standing(asked: Operation) -> tuple[list[bytes | None], bytes]:
    """Return what nothing has superseded, each value once, newest first, None for a deletion; and
    the context that covers it.

    Raises: InvalidRequest, if that is too large to be told.
    """
    siblings = () if asked.detail is None else asked.detail.siblings
    if len(siblings) < 2:
        return [asked.value], asked.shown
    if any(one.left_out for one in siblings):
        text = f"{len(siblings)} concurrent values are together too large to be merged"
        raise InvalidRequest(f"{text}: read one, and put it with its record's context")
    newest = sorted(siblings, key=lambda one: (one.timestamp, one.actor, one.counter), reverse=True)
    return list(dict.fromkeys(None if one.tombstone else one.value for one in newest)), asked.seen
