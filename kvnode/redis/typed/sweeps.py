"""The cleanup of one typed key: removes the members that do not count, and corrects its header.

See docs/internals/data-types.md for the reason behind each rule. `sweep` and `check` take a latch
before they retire a key, and their caller releases it.

Invariants:
- A sweep's tombstones are stamped at the watermark, so a member that is added meanwhile survives.
- A header says that it is swept only after all replicas have shown no member under the watermark.
- Neither retiring nor restoring a key raises its watermark, or hides a later put.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages.scans import ListedKey
from kvnode.core.ring.topology import Consistency
from kvnode.core.typed_keys import KeyType, MemberKey, type_of_member
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.resolve import Confidence
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.put import Delete
from kvnode.redis.execution.latch_modes import modes_of_keys
from kvnode.redis.procedures.steps import REQUESTS_PER_STEP, Steps, execute, sleep, write_all
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.typed.zsets.repairs import IndexCheck, with_sweep_requested
from kvnode.redis.values.headers import (
    has_members,
    header_in,
    header_read,
    header_write,
    member_scan,
)
from kvnode.redis.values.latching import take_latches
from kvnode.runtime.clients.requests import ScanResult, Write

_NO_QUORUM = (Confidence.PROVISIONAL, Confidence.STAND_INS)


def sweep(session: Session, key: bytes, cutoff_ms: int) -> Steps[int]:
    """Take the next step in a key's cleanup, and return the number of members that it removed.

    Args:
        session: A session of the node itself.
        key: The key.
        cutoff_ms: The key's replicas together have every write up to this time.

    Raises:
        CommandError: A request failed. The sweep can be repeated.
    """
    header = yield from _read_header(session, key)
    if not header.created or (due := header.sweep_due()) is None or due > cutoff_ms:
        return 0
    watermark = header.watermark(cutoff_ms)
    if watermark > header.swept and (removed := (yield from _remove(session, key, watermark))):
        return removed  # The next sweep confirms that no replica has any of them left.
    swept = min(header.changed(cutoff_ms), timestamp(cutoff_ms))
    # An emptied key of any type may have replaced a sorted set whose index outlived its members.
    may_have_index = header.key_type == KeyType.SORTED_SET or header.retired
    is_index_clean = not may_have_index or (
        yield from IndexCheck(session, key, watermark, _replicas(session, key)).repair(cutoff_ms)
    )
    header = yield from _corrected(session, key, header, cutoff_ms)
    if not is_index_clean and header.type_at(cutoff_ms) is None:
        header = with_sweep_requested(session, header)  # The header must outlive the index.
    yield from execute(header_write(session, key, header._replace(cleared=watermark, swept=swept)))
    return 0


def check(session: Session, key: bytes, cutoff_ms: int) -> Steps[None]:
    """Retire a key that has no members, or restore the type of one that has some.

    A key that was created after the cutoff is not retired, as its first member may be in flight.
    A sorted set whose index differs from its members becomes due for a sweep.

    Raises:
        CommandError: A request failed.
    """
    header = yield from _read_header(session, key)
    if 0 < header.expiry <= session.host.wall_ms():
        return  # The sweep decides.
    if _has_no_sweep(header):
        yield from _remove(session, key, header.cleared)
    corrected = yield from _corrected(session, key, header, cutoff_ms)
    if corrected == header and header.type_at(cutoff_ms) is KeyType.SORTED_SET:
        index = IndexCheck(session, key, header.watermark(cutoff_ms), _replicas(session, key))
        if (yield from index.finds_fault()):
            corrected = with_sweep_requested(session, header)
    if corrected != header:
        yield from execute(header_write(session, key, corrected))


def _has_no_sweep(header: Header) -> bool:
    """Return whether only a plain put or delete hides the key's members, if it has any.

    Such a record is never swept, so the members would count again once it is purged.
    """
    return header.cleared > 0 and not header.created


def _replicas(session: Session, key: bytes) -> int:
    if not (replicas := session.host.node.topology.active_replicas(session.keyspace, key)):
        raise CommandError(f"keyspace {session.keyspace!r} does not exist")
    return replicas


def _read_header(session: Session, key: bytes) -> Steps[Header]:
    read = header_read(session, key)._replace(
        r=_replicas(session, key), consistency=Consistency.GLOBAL
    )
    result = yield from execute(read)
    if result.confidence in _NO_QUORUM:
        raise CommandError("not all replicas of the key have responded", "NOREPLICAS")
    return header_in(result)


def _remove(session: Session, key: bytes, watermark: int) -> Steps[int]:
    """Delete the members that any replica has at or under the watermark. Return their number."""
    host, removed = session.host, 0
    request = member_scan(session, key)._replace(
        r=_replicas(session, key),
        consistency=Consistency.GLOBAL,
        limit=REQUESTS_PER_STEP,
        is_bare=False,
    )
    while True:
        began_ms = host.wall_ms()
        page: ScanResult = yield from execute(request)
        dead = [
            pair for pair in zip(page.keys, page.rows, strict=True) if _is_dead(pair, watermark)
        ]
        yield from write_all([_tombstone(session, key, *pair, watermark) for pair in dead])
        removed += len(dead)
        if not page.cursor:
            return removed
        request = request._replace(cursor=page.cursor)
        yield from sleep(min(1.0, max(0, host.wall_ms() - began_ms) / 1_000))  # Clients get half.


def _is_dead(pair: tuple[bytes, ListedKey], watermark: int) -> bool:
    return pair[1].timestamp <= watermark


def _tombstone(session: Session, key: bytes, entry: bytes, row: ListedKey, stamp: int) -> Write:
    # The context covers a member whose timestamp equals the watermark.
    return Write(
        session.keyspace, MemberKey(entry), Delete(), key, context=row.context, timestamp=stamp
    )


def _corrected(session: Session, key: bytes, header: Header, cutoff_ms: int) -> Steps[Header]:
    """Return a header that has a type exactly if the key has members."""
    watermark, key_type = header.watermark(cutoff_ms), header.type_at(cutoff_ms)
    if key_type is not None:
        is_new = header.created >= timestamp(cutoff_ms)
        if is_new or (yield from has_members(session, key, key_type, watermark)):
            return header
    if (stray := (yield from _find_member(session, key, watermark))) is not None:
        # The lowest possible timestamp restores the type, so that any later put or delete wins.
        stamp = max(stray[1], header.least_stamp(cutoff_ms) + 1)
        return header._replace(cleared=watermark, created=stamp, key_type=int(stray[0]))
    if key_type is None:
        return header
    # No member may be added between this last look and the header's write.
    modes = modes_of_keys(session.keyspace, [key], is_read_only=True)
    yield from take_latches(session, {session.keyspace: modes}, compares=False)
    if (yield from has_members(session, key, key_type, watermark)):
        return header
    return header.retire(session.host.clock.tick(session.host.wall_ms()), cutoff_ms)


def _find_member(session: Session, key: bytes, watermark: int) -> Steps[tuple[KeyType, int] | None]:
    """Return the type and the timestamp of some member that counts on any replica."""
    request = member_scan(session, key, watermark=watermark)._replace(
        r=_replicas(session, key), consistency=Consistency.GLOBAL, limit=REQUESTS_PER_STEP
    )
    while True:
        page: ScanResult = yield from execute(request)
        if (found := _first_member(page.keys, page.rows, watermark)) or not page.cursor:
            return found
        request = request._replace(cursor=page.cursor)


def _first_member(
    entries: Sequence[bytes], rows: Sequence[ListedKey], watermark: int
) -> tuple[KeyType, int] | None:
    for entry, row in zip(entries, rows, strict=True):
        # An entry with another letter, such as one of an index, is no member.
        if row.timestamp > watermark and (key_type := type_of_member(entry)):
            return key_type, row.timestamp
    return None
