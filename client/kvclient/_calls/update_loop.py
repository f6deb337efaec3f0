"""Read, change, put back, until nothing stands beside what was put.

    read --> one value, or several merged --change--> put --> read again
                                                       ^        |-- one value: done
                                                       '-merged-'-- several

Two who change a key at once both put; each then finds the other's value beside its own, and merges.
`change` is called once. Laws: what is put replaces all that was merged into it and nothing else;
two who merge the same values in the same way put the same bytes, and that ends it.
A write that keeps a key's TTL also reads first, and then writes with the expiry time that it read.
Tests: tests/unit/client/calls/test_update_loop.py, tests/cluster/test_updating.py.
Source: docs/client.md.
Left out: waiting, which differs between Client and AsyncClient.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import TypeAlias, TypeVar

from kvclient._base.ttl import TTL, ExpiresAt
from kvclient._calls import large_values, responses, validation
from kvclient._calls.validation import Key, Value
from kvclient._routing.operation import GET_EXPLAIN, Operation
from kvclient.errors import DecodeError, InvalidRequest, KVError, Uncertain
from kvproto.expiry import requested_expiry, stored_expiry

Change: TypeAlias = Callable[[bytes | None], Value | None]
"""From the value, None if absent, to the new one; None deletes it."""
Merge: TypeAlias = Callable[[Sequence[bytes]], Value]
"""From concurrent values, newest first, to the one that has what all of them had."""
ResultT = TypeVar("ResultT")
Steps: TypeAlias = Generator[Operation, None, ResultT]
"""Operations, each to be finished before the next is asked for; in the end the result."""


def put_keeping_ttl(put: Operation) -> Steps[None]:
    """Yield a read of the key's expiry time, and then `put` with that time.

    If the key is absent, `put` is left with the TTL that it has. Values stay in their stored form,
    so that the parts of a large value are not fetched only to be replaced.
    """
    read = Operation(put.keyspace, put.key, is_put=False, flags=GET_EXPLAIN)
    yield read
    responses.require_answer(read)
    if read.value is not None:
        winner = next(one for one in read.detail.siblings if one.won)
        put.ttl_ms = ExpiresAt(stored_expiry(winner.expires_ms))
    large_values.prepare(put)
    yield put


def updated(
    keyspace: str,
    key: Key,
    change: Change,
    *,
    merge: Merge,
    ttl: TTL = None,
    keep_ttl: bool = False,
    collection: bytes = b"",
) -> Steps[bytes | None]:
    """Yield what is to be done; return the value that stands alone in the end."""
    is_changed = False
    while True:
        # Only an explained read reports the expiry of a value that has no siblings.
        explain = keep_ttl and not is_changed
        asked = validation.get(keyspace, key, None, explain=explain, collection=collection)
        yield asked
        if asked.error is not None and is_changed:
            told = f"it is changed, but what stands beside it could not be read: {asked.error}"
            raise Uncertain(told, replies=asked.error.replies)
        responses.require_answer(asked)
        try:
            values, context = _standing(asked)
            if is_changed and len(values) < 2:
                return next(iter(values), None)
            live = [value for value in values if value is not None]
            value = _stored(merge(live)) if len(live) > 1 else next(iter(live), None)
        except (InvalidRequest, DecodeError) as error:
            if is_changed:
                raise _unmerged(error) from error
            raise
        if not is_changed:
            value = _stored(change(value))
        if value is None:
            written = validation.delete(keyspace, key, None, context=context, collection=collection)
        else:
            expiry = _latest_expiry(asked) if keep_ttl and live else ttl
            written = validation.put(
                keyspace, key, value, None, ttl=expiry, context=context, collection=collection
            )
        yield written
        if written.error is not None and is_changed:
            raise _unmerged(written.error)
        responses.require_answer(written)
        is_changed = True


def _unmerged(cause: KVError) -> Uncertain:
    text = f"the key is changed, but its siblings could not be merged: {cause}"
    return Uncertain(text, replies=cause.replies)


def _latest_expiry(read: Operation) -> ExpiresAt:
    """Return the latest expiry of the values that a read found, so that merging shortens none."""
    times = [one.expires_ms for one in read.detail.siblings if not one.tombstone]
    return ExpiresAt(stored_expiry(max(map(requested_expiry, times))))


def _stored(value: Value | None) -> bytes | None:
    return None if value is None else validation.value_bytes(value)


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
