"""The read-modify-write loop behind `update`, and the read before a put that keeps the TTL.

`update` reads the key, merges any siblings, calls `change` once, and writes the result with the
read's context. It then reads again, and merges and writes until the key has a single value. Two
clients that update a key concurrently both write, and each then finds the other's value as a
sibling.

Invariants:

- A write replaces exactly the versions that were merged into it.
- Clients that merge the same values write the same bytes, which ends the loop.

The functions do no I/O. They yield operations for the connection to run.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import TypeAlias, TypeVar

from kvclient._base.ttl import TTL, ExpiresAt
from kvclient._calls import large_values, responses, validation
from kvclient._calls.validation import Key, Value
from kvclient._routing.kinds import GET
from kvclient._routing.operation import GET_EXPLAIN, Operation
from kvclient.errors import DecodeError, InvalidRequest, KVError, Uncertain
from kvproto.expiry import requested_expiry, stored_expiry

Change: TypeAlias = Callable[[bytes | None], Value | None]
"""Maps the current value (None if absent) to the new value (None to delete the key)."""
Merge: TypeAlias = Callable[[Sequence[bytes]], Value]
"""Combines concurrent values, given newest first, into one."""
ResultT = TypeVar("ResultT")
Steps: TypeAlias = Generator[Operation, None, ResultT]
"""A generator of operations that returns a result. Each operation must finish before the next."""


def put_keeping_ttl(put: Operation) -> Steps[None]:
    """Yield a read of the key's expiry time, and then `put` with that time.

    If the key is absent, `put` is left with the TTL that it has. Values stay in their stored form,
    so that the parts of a large value are not fetched only to be replaced.
    """
    read = Operation(put.keyspace, put.key, GET, consistency=put.consistency, flags=GET_EXPLAIN)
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
    """Yield the reads and writes of an update, and return the key's final value."""
    is_changed = False
    while True:
        # Use `explain`, because a normal read does not report the expiry of a value without
        # siblings.
        explain = keep_ttl and not is_changed
        read = validation.get(keyspace, key, None, explain=explain, collection=collection)
        yield read
        if read.error is not None and is_changed:
            text = (
                "the update was written, but the follow-up read that checks for concurrent "
                f"values (siblings) failed: {read.error}"
            )
            raise Uncertain(text, replies=read.error.replies)
        responses.require_answer(read)
        try:
            values, context = _sibling_values(read)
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
            expiry = _latest_expiry(read) if keep_ttl and live else ttl
            written = validation.put(
                keyspace, key, value, None, ttl=expiry, context=context, collection=collection
            )
        yield written
        if written.error is not None and is_changed:
            raise _unmerged(written.error)
        responses.require_answer(written)
        is_changed = True


def _unmerged(cause: KVError) -> Uncertain:
    text = (
        "the update was written, but could not be merged with the key's concurrent values "
        f"(siblings): {cause}"
    )
    return Uncertain(text, replies=cause.replies)


def _latest_expiry(read: Operation) -> ExpiresAt:
    """Return the latest expiry time among the siblings that a read found, so that the merged value
    expires no earlier than any of them.
    """
    times = [one.expires_ms for one in read.detail.siblings if not one.tombstone]
    return ExpiresAt(stored_expiry(max(map(requested_expiry, times))))


def _stored(value: Value | None) -> bytes | None:
    return None if value is None else validation.value_bytes(value)


def _sibling_values(read: Operation) -> tuple[list[bytes | None], bytes]:
    """Return the distinct sibling values, newest first, and the context that covers them.

    A tombstone is returned as None.

    Raises:
        InvalidRequest: The siblings are too large to fit in one response.
    """
    siblings = () if read.detail is None else read.detail.siblings
    if len(siblings) < 2:
        return [read.value], read.shown
    if any(one.left_out for one in siblings):
        text = f"{len(siblings)} concurrent values are together too large to be merged"
        raise InvalidRequest(
            f"{text}: call get_record(), then put one value with that record's context to replace "
            "them all"
        )
    newest = sorted(siblings, key=lambda one: (one.timestamp, one.actor, one.counter), reverse=True)
    return list(dict.fromkeys(None if one.tombstone else one.value for one in newest)), read.seen
