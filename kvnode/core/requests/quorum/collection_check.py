"""Refuses a delete that names a collection instead of a key.

A key and a collection of the same name are unrelated, so such a delete would succeed and remove
nothing. The entries are stored right after the key, on the same replicas. The coordinator therefore
rules the mistake out in its own store. It asks other replicas only if it has no such key, and has
records of the collection or may have missed them.

Invariant: a delete is refused as a mistake only if a quorum has no such key, and has an entry.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import ScanFunction
from kvnode.core.constants import SLICE_STEP
from kvnode.core.keys import StorageKey, decode_key, members_of
from kvnode.core.messages.events import ClientGet, ClientWrite, ErrorCode, Failure, Instant
from kvnode.core.messages.scans import ClientList, ClientLists, KeyRange, ListResult, ScanDetail
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.requests.key_ranges import behind_all, entries_of
from kvnode.core.requests.quorum.internal_requests import INTERNAL
from kvnode.core.requests.quorum.operations import Operations
from kvnode.core.requests.quorum.read import Then
from kvnode.core.requests.quorum.refusals import refused
from kvnode.core.versions.dvvset import NOTHING_SEEN, Record, find_write
from kvnode.core.versions.types.table import is_absence
from kvnode.core.writes.put import Delete
from kvproto.formats.reasons import Reason

_IS_COLLECTION = (
    "there is no such key, but a collection of that name, which was not deleted: delete its "
    "entries with collection(name).clear()"
)
_UNKNOWN = "too few replicas have responded to show whether the name is that of a collection"
_TIME_SHARE = 4
"""The check gets one part in this many of the delete's time."""


class Scans(NamedTuple):
    """The two ways in which a node reads a range."""

    local: ScanFunction
    start_quorum: Callable[[ClientLists], None]


class _Check(NamedTuple):
    origin: int
    write: ClientWrite
    read: ClientGet
    has_records: bool
    """Whether this node has records of the collection, which may all be deleted or expired."""


class CollectionCheck:
    """Holds a suspicious delete back, and then refuses it or passes it to `start`."""

    __slots__ = ("_ops", "_read", "_replica", "_scans", "_start")

    def __init__(
        self,
        ops: Operations,
        replica: Replica,
        scans: Scans,
        *,
        read: Callable[[ClientGet, Then], None],
        start: Callable[[int, Sequence[ClientWrite]], None],
    ) -> None:
        self._ops, self._replica, self._scans = ops, replica, scans
        self._read, self._start = read, start

    def holds_back(self, origin: int, write: ClientWrite, *, is_connected: bool) -> bool:
        """Return whether a delete must wait for other replicas, and ask them if so.

        `is_connected` says whether all the key's replicas are reachable.
        """
        replica, now = self._replica, self._ops.now
        try:
            if self._has_key(write, replica.peek(write.key)):
                return False
        except UnreadableRecord:
            return False
        has_records = self._has_records(write.key)
        may_lack_records = replica.is_behind or replica.may_lack_writes(write.key)
        if not (has_records or (may_lack_records and is_connected)):
            return False
        deadline = Instant(now + (write.deadline_us - now) // _TIME_SHARE)
        read = ClientGet(
            0, write.key, write.keyspace, write.keyspace.r, deadline, NOTHING_SEEN, b"", False,
            scope=write.scope and write.scope._replace(needed=0),
        )  # fmt: skip
        self._read(read, partial(self._on_read, _Check(origin, write, read, has_records)))
        return True

    def _has_key(self, write: ClientWrite, record: Record) -> bool:
        """Return whether the key exists, or an earlier attempt of this delete has removed it."""
        is_retry = find_write(record, write.write_id) is not None
        return is_retry or not is_absence(record, self._ops.wall_ms)

    def _has_records(self, key: StorageKey) -> bool:
        end, (members, after_members) = behind_all(key), members_of(key)
        found = self._scans.local(Family.RECORDS, key + b"\x00", end, 1)
        if found and members <= found[0][0] < after_members:
            found = self._scans.local(Family.RECORDS, after_members, end, 1)
        return bool(found)

    def _on_read(self, check: _Check, record: Record | None, _is_complete: bool) -> None:
        write = check.write
        if record is None:
            self._give_up(check)
        elif self._has_key(write, record):
            self._allow(check)
        else:
            self._scan(check, entries_of(write.keyspace, decode_key(write.key).partition_part))

    def _scan(self, check: _Check, span: KeyRange) -> None:
        number, read = self._ops.internal.expect(partial(self._on_page, check, span)), check.read
        scan = ClientList(
            number, read.keyspace, span, ScanDetail.KEYS, read.r, SLICE_STEP, read.deadline_us,
            scope=read.scope, is_use=False,
        )  # fmt: skip
        self._scans.start_quorum(ClientLists(INTERNAL, (scan,)))

    def _on_page(self, check: _Check, span: KeyRange, page: ListResult | Failure) -> None:
        if isinstance(page, Failure):
            self._give_up(check)
        elif page.listed:
            self._refuse(check, ErrorCode.INVALID_REQUEST, _IS_COLLECTION, Reason.IS_COLLECTION)
        elif page.place:
            self._scan(check, span.after(page.place))
        else:
            self._allow(check)

    def _give_up(self, check: _Check) -> None:
        if check.has_records:
            self._refuse(check, ErrorCode.UNAVAILABLE, _UNKNOWN, Reason.OTHER)
        else:
            self._allow(check)

    def _allow(self, check: _Check) -> None:
        self._start(check.origin, (check.write._replace(operation=Delete()),))

    def _refuse(self, check: _Check, code: ErrorCode, text: str, reason: Reason) -> None:
        self._ops.answer(check.origin, refused(check.write, code, text, reason=reason))
