"""Serves a Restore call for missing keys: reads each key, and writes it if it is absent.

kvnode.core.writes.missing explains why a concurrent write wins. All requests run with the caller's
rights. A key is never taken for absent on the word of fallback nodes.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from kvnode.core.constants import FRAME_OPERATIONS_MAX, PAGE_KEYS
from kvnode.core.messages.events import ErrorCode, Failure, GetResult, Outcome
from kvnode.core.messages.scans import ScanDetail
from kvnode.core.ring.quorums import complete_r
from kvnode.core.ring.rights import Role
from kvnode.core.ring.scopes import reads_see_all_writes
from kvnode.core.ring.topology import Consistency
from kvnode.core.typed_keys import (
    MEMBER_MARK,
    SCORE_BOUNDS,
    KeyType,
    MemberKey,
    type_in,
    type_of_member,
)
from kvnode.core.versions.resolve import Confidence
from kvnode.core.versions.saved import SavedContents, SavedVersion
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.header import Header, cleared_by
from kvnode.core.versions.types.sketch import SKETCH, SketchState, registers_in
from kvnode.core.writes import missing
from kvnode.core.writes.join import Join
from kvnode.core.writes.operation import Operation
from kvnode.core.writes.put import Delete, Put
from kvnode.runtime.clients.requests import Read, Request, Response, ScanRequest, Write
from kvnode.runtime.clients.restores import contents_of
from kvnode.runtime.clients.rights.permits import require
from kvnode.runtime.clients.validation import InvalidOperation, Validator
from kvnode.runtime.clock import wall_ms
from kvproto import kv_pb2
from kvproto.formats.expiry import requested_expiry
from kvproto.formats.fills import fill_id
from kvproto.formats.parts import is_part_key
from kvproto.formats.reasons import Reason
from kvproto.formats.timestamps import ms_of_hlc

_AT_ONCE = 32
"""The number of keys that are read together. Each may have a value of the maximum size."""
_ATTEMPTS = 3
"""A refused write is decided again, because it may have met only the work of the cleanup job."""


class _Record(NamedTuple):
    """A record of the backup. The key of a member is a `MemberKey`."""

    collection: bytes
    key: bytes
    saved: SavedContents


class MissingKeys:
    """Runs one call. Its methods raise InvalidOperation if the call is invalid."""

    def __init__(
        self,
        request: kv_pb2.RestoreRequest,
        validator: Validator,
        execute: Callable[[Sequence[Request]], Awaitable[list[Response]]],
        *,
        max_skew_ms: int,
    ) -> None:
        topology, keyspace = validator.topology, validator.keyspace(request.keyspace)
        require(Role.READ, keyspace.name)
        if not request.missing.dry_run:
            require(Role.WRITE, keyspace.name)
        if request.entries or len(request.missing.entries) > FRAME_OPERATIONS_MAX:
            raise InvalidOperation(
                f"a request for missing keys must have at most {FRAME_OPERATIONS_MAX:,} entries, "
                "all of them in `missing`"
            )
        self._request, self._options = request, request.missing
        self._execute, self._max_skew_ms = execute, max_skew_ms
        self._quorum: dict[str, Any] = {"is_use": False, "accepts_loss": True}
        if not topology.is_multi_region:
            self._quorum["r"] = complete_r(topology, keyspace)
        elif not reads_see_all_writes(topology, keyspace):
            self._quorum["consistency"] = Consistency.EACH

    async def restore(self) -> list[bool] | Failure:
        """Return for each entry whether it was restored, or would be if this is a dry run."""
        records = [*map(_record_of, self._options.entries)]
        results: list[bool] = []
        try:
            for start in range(0, len(records), _AT_ONCE):
                results += await self._restore(records[start : start + _AT_ONCE], _ATTEMPTS)
        except InvalidOperation as exc:  # Earlier entries may have been written.
            return Failure(1, exc.code, Outcome.UNCERTAIN, str(exc), 0, ())
        return results

    async def _restore(self, records: list[_Record], attempts: int) -> list[bool]:
        plans = await self._plan(records)
        results = [bool(plan) for plan in plans]
        if self._options.dry_run:
            return results
        owners = [at for at, plan in enumerate(plans) for _ in plan]
        responses = await self._execute([write for plan in plans for write in plan])
        refused = []
        for at, response in zip(owners, responses, strict=True):
            if isinstance(response, Failure):
                if response.reason is not Reason.FILL_INVALIDATED:
                    raise InvalidOperation(response.message, response.code)
                refused.append(at)
        if refused and attempts == 1:
            raise InvalidOperation("an absent key keeps changing", ErrorCode.UNAVAILABLE)
        if refused:
            again = await self._restore([records[at] for at in refused], attempts - 1)
            for at, result in zip(refused, again, strict=True):
                results[at] = result
        return results

    async def _plan(self, records: list[_Record]) -> list[list[Write]]:
        """Return the writes that each record needs."""
        typed = [*{each.collection: None for each in records if type(each.key) is MemberKey}]
        found = await self._read_all(
            [self._read(each.key, each.collection, len(each.saved.versions)) for each in records]
            + [self._read(key) for key in typed]
        )
        headers = dict(zip(typed, map(_header_in, found[len(records) :]), strict=True))
        plans = []
        for record, result in zip(records, found, strict=False):
            if type(record.key) is MemberKey:
                plans.append(await self._member(record, result, headers[record.collection]))
            elif record.saved.header is not None:
                plans.append(await self._typed_key(record, record.saved.header, result))
            else:
                plans.append(await self._value(record, result))
        return plans

    async def _is_missing(self, record: _Record, found: GetResult) -> bool:
        header = _header_in(found)
        # Only the cleanup job deletes the parts of a large value.
        if missing.is_written_since(header, self._options.since_ms) and not is_part_key(record.key):
            return False
        if record.collection or (key_type := type_in(found.value)) is None:
            return found.value is None
        prefix, watermark = MemberKey(MEMBER_MARK + key_type.letter), header.watermark(wall_ms())
        scan = ScanRequest(
            self._request.keyspace, ScanDetail.ITEMS, record.key, prefix, limit=1, **self._quorum
        )
        while True:
            (page,) = await self._read_all([scan])
            if any(row.timestamp > watermark for row in page.rows):
                return False
            if not page.cursor:
                return True
            scan = scan._replace(cursor=page.cursor, limit=PAGE_KEYS)

    async def _value(self, record: _Record, found: GetResult) -> list[Write]:
        now_ms, versions = wall_ms(), record.saved.versions
        live = [each for each in versions if each.is_live(now_ms)]
        above = _header_in(found).least_stamp(now_ms)
        stamp = missing.backdated(above, now_ms, self._max_skew_ms)
        is_missing = await self._is_missing(record, found)
        if len(versions) == 1:
            return [self._fill(record, each, found, stamp) for each in live if is_missing]
        present = [each.write_id for each in found.detail.siblings] if found.detail else []
        writes = []
        for rank, version in enumerate(live):
            name = missing.sibling_id(
                self._options.backup, version.write_id, self._options.since_ms
            )
            if is_missing or missing.lacks_sibling(present, name):
                context = _context_in(found) if is_missing else b""
                write = self._write(record, _put(version))
                writes.append(
                    write._replace(context=context, write_id=name, timestamp=stamp + rank)
                )
        return writes

    async def _typed_key(self, record: _Record, saved: Header, found: GetResult) -> list[Write]:
        header, now_ms, writes = _header_in(found), wall_ms(), []
        is_open = missing.is_open(header, now_ms) and header.key_type == saved.key_type
        if self._options.completes:
            if not is_open:
                return []
            header = missing.completed(header)
            if header.key_type == KeyType.SORTED_SET:
                # Bounds from the removal of the members would hide them from ranges.
                bounds = _Record(record.key, MemberKey(MEMBER_MARK + SCORE_BOUNDS), record.saved)
                writes.append(self._write(bounds, Delete()))
        elif not is_open:
            if saved.type_at(now_ms) is None or not await self._is_missing(record, found):
                return []
            header = missing.opened(header, saved, now_ms, self._max_skew_ms)
        return [*writes, self._write(record, Join.of(COUNTER, CounterState(header=header)))]

    async def _member(self, record: _Record, found: GetResult, header: Header) -> list[Write]:
        now_ms = wall_ms()
        live = [each for each in record.saved.versions if each.is_live(now_ms)]
        key_type = type_of_member(record.key) or KeyType.SORTED_SET  # The index has no type.
        if not (live and key_type == header.key_type):
            return []
        watermark = header.watermark(now_ms)
        if not missing.is_open(header, now_ms):
            # A key that has other members only gets back those that disk damage has destroyed.
            is_current = header.type_at(now_ms) and live[-1].timestamp > watermark
            is_bounds = record.key == MEMBER_MARK + SCORE_BOUNDS
            if is_bounds or not is_current or found.timestamp or not await self._is_lost(record):
                return []
        above = max(header.retired, found.timestamp)
        stamp = max(above + 1, missing.backdated(0, now_ms, self._max_skew_ms))
        if key_type is KeyType.HYPERLOGLOG:
            sketch = SketchState(watermark, {stamp: registers_in(live[-1].value)})
            return [self._write(record, Join.of(SKETCH, sketch))]
        is_present = found.value is not None and found.timestamp > watermark
        if is_present or ms_of_hlc(found.timestamp) > self._options.since_ms:
            return []
        # The tombstones of a concurrent sweep are stamped at the watermark.
        return [self._fill(record, live[-1], found, stamp, floor=watermark)]

    async def _is_lost(self, record: _Record) -> bool:
        read = self._read(record.key, record.collection)._replace(accepts_loss=False)
        (result,) = await self._execute([read])
        if isinstance(result, Failure) and result.code != ErrorCode.CORRUPT_DATA:
            raise InvalidOperation(result.message, result.code)
        return isinstance(result, Failure)

    def _fill(
        self, record: _Record, version: SavedVersion, found: GetResult, stamp: int, floor: int = 0
    ) -> Write:
        floor = max(floor, found.timestamp, min(version.timestamp, stamp - 1))
        return self._write(record, _put(version))._replace(
            context=_context_in(found), write_id=fill_id(floor, os.urandom), timestamp=stamp
        )

    def _write(self, record: _Record, operation: Operation) -> Write:
        request = self._request
        return Write(
            request.keyspace, record.key, operation, record.collection,
            generation=request.generation, began_ms=wall_ms(), region=request.region,
        )  # fmt: skip

    def _read(self, key: bytes, collection: bytes = b"", siblings: int = 1) -> Read:
        return Read(
            self._request.keyspace, key, collection,
            explain=siblings > 1, with_header=not collection, **self._quorum,
        )  # fmt: skip

    async def _read_all(self, requests: Sequence[Request]) -> list[Any]:
        results = await self._execute(requests)
        for result in results:
            if isinstance(result, Failure):
                raise InvalidOperation(result.message, result.code)
            if isinstance(result, GetResult) and result.confidence == Confidence.STAND_INS:
                text = "too few replicas have responded to show whether a key is missing"
                raise InvalidOperation(text, ErrorCode.UNAVAILABLE)
        return results


def _record_of(entry: kv_pb2.ListEntry) -> _Record:
    is_member = bool(entry.collection) and entry.key.startswith(MEMBER_MARK)
    key = MemberKey(entry.key) if is_member else entry.key
    return _Record(entry.collection, key, contents_of(entry, is_member=is_member))


def _put(version: SavedVersion) -> Put:
    return Put(version.value, requested_expiry(version.expires_ms), is_explicit=True)


def _header_in(found: GetResult) -> Header:
    header = found.detail.header if found.detail else None
    return header or Header(cleared_by(found.timestamp))


def _context_in(found: GetResult) -> bytes:
    return (found.detail.merged if found.detail else b"") or found.context
