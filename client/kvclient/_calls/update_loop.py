"""The steps of `update`, of a get that merges siblings, and of a put that keeps the TTL.

`update` reads the key, merges any siblings, calls `change` once, and writes the result with the
read's context. The write is marked as mergeable (kvproto.formats.mergeable), so the nodes keep it
as a sibling of concurrent writes until some client has merged it. The change is safe from then on.

A plain get returns only one sibling, so `update` then reads again, and merges and writes until the
key has a single value. It stops early if a request fails, or if another client has replaced its
write and has thereby taken over that work.

If so many clients write at once that the key has no room for another sibling, `update` pauses,
merges its value with the siblings itself, and writes that instead.

Invariants:

- A write replaces exactly the versions that were merged into it.
- Clients that merge the same values write the same bytes, which ends the loop.

The functions do no I/O. They yield operations for the connection to run.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias, TypeVar, cast

from kvclient._base.background import unless_coroutine
from kvclient._base.key_names import Name
from kvclient._base.randomness import RANDOM
from kvclient._base.ttl import TTL, ExpiresAt, Lifetime, exact_expiry
from kvclient._calls import conditions, large_values, responses, validation
from kvclient._calls.validation import Key, Value
from kvclient._routing import kinds
from kvclient._routing.operation import GET_EXPLAIN, PUT_EXPLICIT, Operation
from kvclient.errors import (
    CorruptData,
    DecodeError,
    InvalidRequest,
    MultipleValues,
    Overloaded,
    Timeout,
    Unavailable,
    Uncertain,
    unrepeatable,
)
from kvproto import kv_pb2 as pb
from kvproto.formats.expiry import requested_expiry, stored_expiry
from kvproto.formats.mergeable import is_mergeable
from kvproto.formats.reasons import Reason
from kvproto.policy.backoff import backoff
from kvproto.policy.visible_siblings import facts_of_message, visible_siblings


class DELETE:
    """The function of `modify` or `update` returns `kvclient.DELETE` itself to delete the key."""


Change: TypeAlias = Callable[[bytes | None], Value | type[DELETE] | None]
"""Maps the current value (None if absent) to the new value. `DELETE` deletes the key."""
Merge: TypeAlias = Callable[[Sequence[bytes]], Value]
"""Combines concurrent values, given newest first, into one."""
ResultT = TypeVar("ResultT")
Steps: TypeAlias = Generator[Operation, None, ResultT]
"""A generator of operations that returns a result. Each operation must finish before the next."""
MakeResolvable: TypeAlias = Callable[[Uncertain, Callable[[], Steps[Any]]], None]
"""Makes an error's `resolve` run the steps that complete its call."""

_NO_QUORUM = (Unavailable, Timeout, Overloaded, CorruptData)
"""The errors of a read after which a read of fewer replicas, or a write, may still succeed."""
_BACKOFF_TIMES = 20
_FULL = (
    "keep many items in a hash or a set, such as db.as_json().hash(key), which frees the space of "
    "removed ones; a value of kvclient.merges keeps every removal until its key is deleted"
)


def put_keeping_ttl(put: Operation) -> Steps[None]:
    """Yield a read of the key's expiry time, and then a `put` that keeps it.

    If the key is absent, `put` is left with the TTL that it has. Values stay in their stored form,
    so that the parts of a large value are not fetched only to be replaced.
    """
    read = Operation(
        put.keyspace, put.key, kinds.GET, consistency=put.consistency, flags=GET_EXPLAIN
    )
    yield read
    responses.require_answer(read)
    if read.value is not None:
        winner = next(one for one in read.detail.siblings if one.won)
        _keep_expiry(put, exact_expiry(stored_expiry(winner.expires_ms)))
    large_values.prepare(put)
    yield put


def _keep_expiry(put: Operation, found: ExpiresAt) -> None:
    """Have the coordinator read the expiry again when it stores a put, as a touch may change it.

    The expiry that the client has found applies if the coordinator cannot, or runs 0.9.0.
    """
    put.kind, put.ttl_ms = kinds.keeping_expiry(put.kind), found


def merged_value(read: Operation, merge: Merge) -> bytes | None:
    """Return the merge of the values that a finished get found, or None if the key is absent.

    `merge` is called only if the values differ. Deleted and expired siblings have no value.

    Raises:
        InvalidRequest: The siblings are too large to fit in one response.
        KVError: The get failed.
    """
    responses.require_answer(read)
    live = [value for value in _sibling_values(read) if value is not None]
    return _merged(merge, live) if len(live) > 1 else next(iter(live), None)


def checked_change(call: str, old: object, new: ResultT) -> ResultT:
    """Return what the function of `modify` or `update` has made of `old`. None changes nothing.

    Raises:
        TypeError: The function returned a coroutine, or None for a value.
    """
    _refuse_coroutine(f"the function of {call}()", new)
    if new is None and old is not None:
        raise TypeError(
            f"the function of {call}() returned None: return the new value, even if it was "
            "changed in place, or kvclient.DELETE to delete the key"
        )
    return new


def checked_merge(merge: Callable[[Sequence[Any]], ResultT], values: Sequence[object]) -> ResultT:
    """Call `merge`. Raise TypeError if it returns a coroutine, or a None that it was not given."""
    has_null = any(value is None for value in values)
    merged = merge(values)
    _refuse_coroutine("merge", merged)
    if merged is None and not has_null:
        raise TypeError("merge returned None: return the value that combines its arguments")
    return merged


def _refuse_coroutine(function: str, result: object) -> None:
    advice = "pass a plain function, because only the modify() of an AsyncClient awaits a change"
    unless_coroutine(result, f"{function} returned a coroutine: {advice}")


def require_merge(merge: object) -> None:
    """Raise TypeError unless the `merge` of an update is a function."""
    if merge is None:
        raise TypeError(
            "update() is not atomic, so it needs merge= to combine concurrent changes: "
            "use modify(key, change) to change a value atomically"
        )
    validation.require_callable("merge", merge)


def require_merged(read: Operation) -> None:
    """Raise MultipleValues if a finished get found changes of `update` that nobody has merged."""
    if read.detail is not None and any(is_mergeable(one.write_id) for one in read.detail.siblings):
        live = tuple(value for value in _sibling_values(read) if value is not None)
        if len(live) > 1:
            raise MultipleValues(live, read.seen)


def is_crowded_out(write: Operation) -> bool:
    """Return whether a finished write was refused because its key has too many siblings."""
    return write.error is not None and write.error.reason is Reason.TOO_MANY_SIBLINGS


def backoff_s(elapsed_s: float, left_s: float) -> float:
    """Return a random pause after such a refusal, so that the refused clients do not all merge the
    same siblings. The more clients compete, the longer the attempt has taken.
    """
    return backoff(RANDOM.uniform, _BACKOFF_TIMES * elapsed_s, max(0, left_s) / 2)


def updated(
    keyspace: str,
    key: Key,
    change: Change,
    *,
    merge: Merge,
    r: int | None = None,
    ttl: TTL = None,
    keep_ttl: bool = False,
    consistency: str | None = None,
    collection: bytes = b"",
    make_resolvable: MakeResolvable = lambda *_: None,
) -> Steps[bytes | None]:
    """Yield the reads and writes of an update, and return the key's final value."""
    validation.require_callable("change", change)
    require_merge(merge)
    name = validation.full_name(key, collection=collection)
    is_read_optional = type(r) is int and r == 0
    quorum = 0 if is_read_optional else validation.quorum("r", r)
    level = validation.consistency_level(consistency, quorum or None)
    ttl_ms = validation.ttl_milliseconds(ttl)
    keep_ttl = conditions.flag("keep_ttl", keep_ttl) or ttl is None
    update = _Update(keyspace, name, merge, quorum, level, ttl_ms, keep_ttl, make_resolvable)
    return update.steps(change, is_read_optional=is_read_optional)


@dataclass(frozen=True, slots=True)
class _Update:
    """The validated arguments of one update."""

    keyspace: str
    key: Name
    merge: Merge
    quorum: int
    level: str
    ttl_ms: Lifetime
    keep_ttl: bool
    make_resolvable: MakeResolvable

    def steps(self, change: Change, *, is_read_optional: bool) -> Steps[bytes | None]:
        read = self._read(kinds.OPTIONAL_GET if is_read_optional else kinds.GET, self.quorum)
        yield read
        if is_read_optional and isinstance(read.error, _NO_QUORUM):
            return (yield from self._change_without_quorum(change))
        old = merged_value(read, self.merge)
        if (new := checked_change("update", old, change(old))) is None:
            return None
        value = _stored(new)
        value, write = yield from self._store(value, self._write(value, read), read)
        return (yield from self._merge_concurrent(value, write))

    def _resume(
        self, value: bytes | None, write: Operation, read: Operation
    ) -> Steps[bytes | None]:
        """Continue an update whose write was uncertain."""
        value, write = yield from self._store(value, write.resumed(), read)
        return (yield from self._merge_concurrent(value, write))

    def _change_without_quorum(self, change: Change) -> Steps[bytes | None]:
        """Change whatever one node has of the key, or an absent value if no node responds."""
        read = self._read(kinds.SESSIONLESS_GET, 1)
        yield read
        old = None if read.error else merged_value(read, self.merge)
        new = checked_change("update", old, change(old))
        if new is None or new is DELETE:
            responses.require_answer(read)  # Only a read can show that no value remains.
        if new is None:
            return None
        value = _stored(new)
        value, _ = yield from self._store(value, self._write(value, read), read)
        return value

    def _store(
        self, value: bytes | None, write: Operation, read: Operation
    ) -> Steps[tuple[bytes | None, Operation]]:
        """Write the changed value. Return the value and the write that were acknowledged."""
        reported = write
        yield write
        while value is not None and is_crowded_out(write):
            read = self._read(read.kind, read.quorum)
            yield read
            if read.error is not None:
                reported = reported if isinstance(reported.error, Uncertain) else read
                break
            live = [each for each in (value, *_sibling_values(read)) if each is not None]
            value = _merged(self.merge, [*dict.fromkeys(live)])
            write = self._write(value, read)
            yield write
            if write.error is None or not isinstance(reported.error, Uncertain):
                reported = write
        try:
            responses.require_answer(reported)
        except Uncertain as error:
            remaining = partial(self._resume, value, reported, read)
            self.make_resolvable(unrepeatable(error), remaining)
            raise
        return value, reported

    def _merge_concurrent(self, value: bytes | None, write: Operation) -> Steps[bytes | None]:
        """Merge the siblings of an acknowledged write, and return the key's last known value."""
        while write.error is None:
            # A write follows only if this read finds siblings, and those come with their expiries.
            read = self._read(kinds.OPTIONAL_GET, self.quorum, needs_expiry=False)
            yield read
            if read.error is not None:
                break
            try:
                value = merged_value(read, self.merge)
            except (TypeError, InvalidRequest, DecodeError) as error:
                text = (
                    "the update was written, but could not be merged with the key's concurrent "
                    f"values (siblings): {error}"
                )
                raise Uncertain(text, replies=getattr(error, "replies", ())) from error
            if len(_sibling_values(read)) < 2 or not _has_sibling(read, write.write_id):
                break
            write = self._write(value, read)
            yield write
        return value

    def _read(self, kind: kinds.Kind, quorum: int, *, needs_expiry: bool = True) -> Operation:
        # Only an explained read reports the expiry of a value without siblings.
        flags = GET_EXPLAIN if self.keep_ttl and needs_expiry else 0
        return Operation(
            self.keyspace, self.key, kind, quorum=quorum, consistency=self.level, flags=flags
        )

    def _write(self, value: bytes | None, read: Operation) -> Operation:
        """Return a write that replaces all the versions that `read` found, or none if it failed."""
        kind = kinds.MERGEABLE_DELETE if value is None else kinds.MERGEABLE_PUT
        write = Operation(self.keyspace, self.key, kind, value=value, flags=PUT_EXPLICIT)
        write.consistency, write.context = self.level, b"" if read.error else read.seen
        if value is not None:
            write.ttl_ms = self.ttl_ms
            if self.keep_ttl and not read.error and (found := _latest_expiry(read)) is not None:
                _keep_expiry(write, found)
        return write


def _latest_expiry(read: Operation) -> ExpiresAt | None:
    """Return the latest expiry time among the values that an explained read found, so that the
    merged value expires no earlier than any of them. Return None if the key is absent.
    """
    times = [requested_expiry(one.expires_ms) for one in _siblings(read) if not one.tombstone]
    return exact_expiry(stored_expiry(max(times))) if times else None


def _merged(merge: Merge, values: list[bytes]) -> bytes:
    return _value_bytes(checked_merge(merge, values))


def _stored(value: Value | type[DELETE]) -> bytes | None:
    return None if value is DELETE else _value_bytes(cast("Value", value))


def _value_bytes(value: Value) -> bytes:
    try:
        return validation.value_bytes(value)
    except InvalidRequest as error:
        raise InvalidRequest(f"{error}: {_FULL}") from None


def _has_sibling(read: Operation, write_id: bytes) -> bool:
    return any(one.write_id == write_id for one in read.detail.siblings)


def _siblings(read: Operation) -> list[pb.Sibling]:
    """Return the siblings that a merge must include, newest first."""
    found = () if read.detail is None else read.detail.siblings
    return visible_siblings(found, facts_of_message, is_absent=read.value is None)


def _sibling_values(read: Operation) -> list[bytes | None]:
    """Return the distinct sibling values, newest first. A tombstone is returned as None.

    Raises:
        InvalidRequest: The siblings are too large to fit in one response.
    """
    siblings = _siblings(read)
    if len(siblings) < 2:
        return [read.value]
    if any(one.left_out for one in siblings):
        text = f"{len(siblings)} concurrent values are together too large to be merged"
        raise InvalidRequest(
            f"{text}: call get_record(), then put one value with that record's context to replace "
            "them all"
        )
    return list(dict.fromkeys(None if one.tombstone else one.value for one in siblings))
