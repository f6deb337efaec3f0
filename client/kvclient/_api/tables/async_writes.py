"""Writes records: one as a `modify` with the indexer's steps around it, and many in batches.

A batch makes one attempt for all its records at once. Each record that meets a conflict or an
uncertain outcome then continues as a single write.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from kvclient._api.async_modification import AsyncModification, Found, Write
from kvclient._api.tables.async_indexer import AsyncIndexer
from kvclient._api.tables.async_store import checked, left_s
from kvclient._api.tables.attempts import Attempt
from kvclient._api.tables.entries import RecordState
from kvclient._base.ttl import TTL
from kvclient._calls import conditions, validation
from kvclient._calls.formats import BYTES, Format, T
from kvclient._calls.update_loop import DELETE
from kvclient._routing.conditional import ConditionalOperation
from kvclient.errors import ConditionFailed, KVError, Unavailable, Uncertain, unrepeatable
from kvproto.formats.conditional import Action
from kvproto.process.real_time import monotonic

BATCH_RECORDS = 256

Repair: TypeAlias = Callable[[bytes], bytes]
"""Returns the value that a build stores in place of a record."""


class Replacement(NamedTuple):
    """A write whose value does not depend on the old one. A `value` of None deletes the record."""

    record_id: bytes
    value: bytes | None
    ttl: TTL = None
    keep_ttl: bool = False


@dataclass(kw_only=True)
class AsyncRecordModification(AsyncModification[T]):
    """One write of a record."""

    indexer: AsyncIndexer
    record_id: bytes
    is_repair: bool = False
    """Whether the write repairs the record's entries, and must therefore rely on none of them."""
    state: RecordState = field(init=False)
    attempt: Attempt = field(init=False)
    has_committed: bool = False

    @classmethod
    def of(
        cls,
        indexer: AsyncIndexer,
        value_format: Format[T],
        record_id: bytes,
        change: Callable[[T | None], Any],
        *,
        ttl: TTL,
        keep_ttl: bool,
        always_writes: bool,
    ) -> AsyncRecordModification[T]:
        """Return a write that has not begun."""
        return cls(
            keys=indexer.store.db,
            key=indexer.store.layout.record(record_id),
            value_format=value_format,
            change=change,
            ttl=ttl,
            keep_ttl=keep_ttl,
            always_writes=always_writes,
            indexer=indexer,
            record_id=record_id,
        )

    async def _run(self, timeout: float | None) -> bytes | None:
        if self.pending is None:  # The table's first use is not counted towards the timeout.
            await self.indexer.catalog.declare_once(validation.timeout_seconds(timeout, 0) or None)
        until = None if timeout is None else monotonic() + validation.timeout_seconds(timeout, 0)
        stored = await super()._run(timeout)
        if stored is None and not self.has_committed:
            await _erase(self.indexer, [self.record_id], until)
        return stored

    async def write(self, timeout: float | None) -> None:
        """Do as `modify`, for a call that has no result."""
        try:
            await self.modify(timeout)
        except Uncertain as error:
            error.resolver = self.write
            raise

    async def write_if_present(self, timeout: float | None) -> bool:
        """Do as `modify`, for a call that returns whether it has found the record."""
        try:
            await self.modify(timeout)
        except Uncertain as error:
            error.resolver = self.write_if_present
            raise
        return self.state.value is not None

    async def _read(self, until: float) -> Found:
        return self._found(await self.indexer.store.read([self.record_id], until))

    async def _read_latest(self, until: float) -> Found:
        return self._found(await self.indexer.store.latest([self.record_id], until))

    def _found(self, results: Sequence[RecordState | KVError]) -> Found:
        state = checked(results[0])
        self.state = replace(state, entry_list=None) if self.is_repair else state
        return Found(state.value, state.version, state.is_confirmed)

    def _carried(self, failure: ConditionFailed) -> Found | None:
        return None  # A failure lacks the record's expiry and its entry list.

    async def _store(self, value: bytes | None, old: Found, until: float) -> ConditionFailed | int:
        validation.value_bytes(value or b"")
        self.attempt = attempt = Attempt(
            self.record_id, self.state, value, self.ttl, self.keep_ttl, self.is_repair
        )
        await self.indexer.stage([attempt], until)
        if attempt.error is not None:
            await self.indexer.cleanup.withdraw([attempt], until)
            checked(attempt.error)
        send = self.keys._write_conditionally  # noqa: SLF001 -- as put_if does
        write = partial(send, _operation(self.indexer, attempt), conditions.version_of)
        return await self._complete(value, write, until)

    async def _complete(
        self, value: bytes | None, write: Write, until: float
    ) -> ConditionFailed | int:
        indexer, attempt = self.indexer, self.attempt
        try:
            result = await super()._complete(value, write, until)
        except KVError as error:
            if error.outcome == "not applied":
                await indexer.cleanup.withdraw([attempt], until)
            raise
        if isinstance(result, ConditionFailed):
            await indexer.cleanup.withdraw([attempt], until)
            return result
        attempt.version, self.has_committed = result, True
        try:
            await indexer.confirm([attempt], until)
            checked(attempt.error)
            await indexer.cleanup.tidy([attempt], until)
        except KVError as error:
            state = (
                "deleted, but an index may show"
                if value is None
                else "written, but an index may lack"
            )
            text = f"the record was {state} it until resolve(): {error}"
            uncertain = unrepeatable(Uncertain(text, replies=error.replies))
            self.pending, uncertain.resolver = (value, _committed(result)), self.modify
            raise uncertain from error
        return result


async def _erase(indexer: AsyncIndexer, ids: Sequence[bytes], until: float | None) -> None:
    """Complete the earlier deletes of absent records, or raise an error that allows a retry."""
    try:
        await indexer.cleanup.erase(ids, until)
    except KVError as error:
        if error.outcome == "not applied":
            raise
        text = f"the record is absent, but an index may still show it: {error}"
        raise Unavailable(text, replies=error.replies) from error


def _committed(version: int) -> Callable[[float], Awaitable[int]]:
    """Return the `resolve` of a write whose result is known."""

    async def resolve(_timeout: float) -> int:
        return version

    return resolve


def _operation(indexer: AsyncIndexer, attempt: Attempt) -> ConditionalOperation:
    """Build an attempt's write. It is exclusive, because its read has seen any plain write."""
    keyspace, key = indexer.store.db.name, indexer.store.layout.record(attempt.record_id)
    action, base = Action.DELETE if attempt.value is None else Action.PUT, attempt.old.version
    request = conditions.request_for(action, absent=not base, version=base or None, exclusive=True)
    if attempt.value is None:
        return ConditionalOperation(keyspace, key, request)
    ttl, keep_ttl = attempt.ttl, attempt.keep_ttl
    return conditions.put(keyspace, key, request, attempt.value, ttl, keep_ttl=keep_ttl)


def single_write(
    indexer: AsyncIndexer, write: Replacement, repair: Repair | None = None
) -> AsyncRecordModification[bytes]:
    """Return the write of one record. A repair starts from the record's latest value."""
    new = DELETE if write.value is None else write.value
    single = AsyncRecordModification.of(
        indexer,
        BYTES,
        write.record_id,
        lambda old: (old and repair(old)) if repair else new,
        ttl=write.ttl,
        keep_ttl=write.keep_ttl,
        always_writes=True,
    )
    single.is_repair = repair is not None
    return single


async def write_batch(
    indexer: AsyncIndexer, writes: Sequence[Replacement], until: float | None
) -> dict[bytes, KVError]:
    """Write records with distinct ids, and return the errors by id."""
    store, ids = indexer.store, [each.record_id for each in writes]
    try:
        await indexer.catalog.declare_once(left_s(until))
        # Only a linearizable read can show that there is nothing to delete.
        states = await (store.latest if writes[0].value is None else store.read)(ids, until)
    except KVError as error:
        return dict.fromkeys(ids, error)
    errors = {x: y for x, y in zip(ids, states, strict=True) if isinstance(y, KVError)}
    attempts = [
        Attempt(write.record_id, state, write.value, write.ttl, write.keep_ttl)
        for write, state in zip(writes, states, strict=True)
        if isinstance(state, RecordState) and (write.value is not None or state.version)
    ]
    absent = sorted({*ids} - errors.keys() - {each.record_id for each in attempts})
    try:
        await _erase(indexer, absent, until)
    except KVError as error:
        errors |= dict.fromkeys(absent, error)
    return errors | await attempt_batch(indexer, attempts, until)


async def attempt_batch(
    indexer: AsyncIndexer,
    attempts: Sequence[Attempt],
    until: float | None,
    repair: Repair | None = None,
) -> dict[bytes, KVError]:
    """Complete the writes that begin with these attempts, and return the errors by id."""
    try:
        await indexer.stage(attempts, until)
        operations = {each: _operation(indexer, each) for each in attempts if each.error is None}
        await indexer.store.run([*operations.values()], until)
    except KVError as error:  # The declarations could not be read, or the client has no connection.
        return {each.record_id: error for each in attempts}
    pending: dict[Attempt, Write | None] = {}
    for attempt, operation in operations.items():
        try:
            attempt.version = conditions.version_of(operation)
        except Uncertain:
            resume = indexer.store.db._resume  # noqa: SLF001 -- as put_if does
            pending[attempt] = partial(resume, operation, conditions.version_of)
        except ConditionFailed:
            pending[attempt] = None
        except KVError as error:
            attempt.error = error
    errors = {each.record_id: each.error for each in attempts if each.error is not None}
    lost = [each for each, write in pending.items() if write is None]
    refused = [x for x in attempts if x.error is not None and x.error.outcome == "not applied"]
    await indexer.cleanup.withdraw([*lost, *refused], until)
    committed = [each for each in attempts if each.version]
    unconfirmed = await _conclude(indexer, committed, until)
    pending |= {each: _committed(each.version) for each in unconfirmed}
    return errors | await _continue_singly(indexer, pending, until, repair)


async def _conclude(
    indexer: AsyncIndexer, committed: list[Attempt], until: float | None
) -> list[Attempt]:
    """Confirm and tidy committed attempts. Return those that must be continued singly."""
    try:
        await indexer.confirm(committed, until)
        await indexer.cleanup.tidy([each for each in committed if each.error is None], until)
    except KVError:
        return committed
    return [each for each in committed if each.error is not None]


async def _continue_singly(
    indexer: AsyncIndexer,
    pending: dict[Attempt, Write | None],
    until: float | None,
    repair: Repair | None,
) -> dict[bytes, KVError]:
    """Resolve or repeat writes one by one. They share one timeout, which each success renews."""
    errors: dict[bytes, KVError] = {}
    succeeded_at = monotonic()
    for attempt, write in pending.items():
        replacement = Replacement(attempt.record_id, attempt.value, attempt.ttl, attempt.keep_ttl)
        single = single_write(indexer, replacement, repair)
        single.attempt, single.pending = attempt, (attempt.value, write) if write else None
        timeout = left_s(until or succeeded_at + indexer.store.connection.timeout_s)
        try:
            await single.write(timeout)
        except KVError as error:
            errors[attempt.record_id] = error
        else:
            succeeded_at = monotonic()
    return errors
