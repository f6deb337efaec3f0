"""Stores items under the names that a caller has chosen. Every item enters a list this way.

All attempts of a push or a move write the same names with the same timestamp. A late attempt
therefore loses against the claim or the tombstone of whichever command has taken the item. An item
gets a new timestamp only if it has no record, and the old one would leave it hidden or stay ahead
of the clocks.

Invariants:
- An item that has been removed is not stored again, for as long as its tombstone lasts.
- The home's memory covers every item that an attempt has stored or found, wherever it lies.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, auto

from kvnode.core.base.moment import PRESENT, Moment
from kvnode.core.messages.events import GetResult
from kvnode.redis.procedures.steps import Steps, write_all
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.redis.state import list_entries
from kvnode.redis.state.session import Session
from kvnode.redis.typed.blocking import announce
from kvnode.redis.typed.homes import home_procedure
from kvnode.redis.typed.keys import TypedKey
from kvnode.redis.typed.lists.home import ITEMS_PER_COMMIT, HomeList
from kvnode.redis.values.buffer import in_one_commit, keep_order
from kvproto.formats.timestamps import ms_of_hlc

_ADMITTED = Moment(0, is_admitted=True)
"""Lets an item return to a full keyspace, because it only takes the space of its claim."""


class Origin(Enum):
    """Where the items of `store` come from."""

    PUSH = auto()
    """They are pushed or moved to an end."""
    INSERT = auto()
    REQUEUE = auto()
    """The item returns from a claim. Every delete or expiry since its push removes it."""


def store(
    home: HomeList, first: bytes, stamp: int, items: Sequence[bytes], origin: Origin = Origin.PUSH
) -> Steps[int]:
    """Store the items of a first attempt in a list that is open. Return the length up to the last.

    Raises:
        CommandError: A write failed.
    """
    return _store_all(home, first, stamp, items, origin, None)


def store_again(
    home: HomeList, first: bytes, stamp: int, items: Sequence[bytes], origin: Origin = Origin.PUSH
) -> Steps[int]:
    """Open a list, and do as `store` for items that another attempt may have stored, or still may.

    Raises:
        CommandError: The key has another type, or a request failed.
    """
    names = list_entries.names_from(first, min(len(items), ITEMS_PER_COMMIT))
    with home.memory.watch() as watch:
        found = yield from home.open(home.key.reads(names))
        return (yield from _store_all(home, first, stamp, items, origin, found, watch.changed))


@home_procedure(repeatable=True)
def list_put(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Do as `store_again`. The arguments are the first name, the timestamp and the items."""
    first, stamp, *items = arguments
    with session.host.lists.use(session.keyspace, key) as memory:
        home = HomeList(session, key, memory, writes=True, is_push=True)
        return (yield from store_again(home, first, int(stamp), items))


def may_keep_stamp(key: TypedKey, stamp: int) -> bool:
    """Return whether a new item with this timestamp counts until a later delete or expiry.

    The cleanup job can raise the watermark over an old timestamp, although nobody deletes the key.
    """
    is_recent = ms_of_hlc(stamp) >= key.now_ms - 2 * key.session.host.limits.max_skew_ms
    return is_recent and key.watermark < stamp <= key.stamp


def _store_all(
    home: HomeList, first: bytes, stamp: int, items: Sequence[bytes], origin: Origin,
    found: Sequence[GetResult] | None, changed: Mapping[bytes, bool] = {},
) -> Steps[int]:  # fmt: skip
    """Store the items in as few commits as they fit into.

    For a repeat, `found` has the records of the first commit's names, and `changed` the names that
    other commands have added or removed at this home since the repeat began.
    """
    names = list_entries.names_from(first, len(items))
    with home.memory.pushing(first, len(items), home.key.watermark) as push:
        for start in range(0, len(items), ITEMS_PER_COMMIT):
            part = slice(start, start + ITEMS_PER_COMMIT)
            values = dict(zip(names[part], map(list_entries.stored, items[part]), strict=True))
            try:
                if start:
                    yield from home.refresh()
                    found = found and (yield from home.key.run(home.key.reads(names[part])))
                records = {x: y for x, y in zip(values, found or (), strict=False) if y.timestamp}
                known = [name for name in values if name in records or name in changed]
                push.length -= len(known)
                stamp = yield from _store_some(home, stamp, values, records, known, origin)
            except CommandError as error:
                if not start:
                    raise
                text = f"only the first {start:,} items are confirmed: {error}"
                raise CommandError(text, "UNCERTAIN") from None
            push.uncounted -= len(values)
        return max(push.length, len(items))


def _store_some(
    home: HomeList, stamp: int, values: dict[bytes, bytes], records: Mapping[bytes, GetResult],
    known: Sequence[bytes], origin: Origin,
) -> Steps[int]:  # fmt: skip
    """Store one commit's items, and return the timestamp for those of the next.

    Only a pass can find out whether the `known` names are counted.
    """
    key, memory, session = home.key, home.memory, home.session
    if origin is Origin.REQUEUE:
        if stamp <= key.watermark:
            return stamp
    elif not may_keep_stamp(key, stamp):
        stamp = key.stamp
    # An item that is still there is written again, because only one replica may have it.
    values = {
        name: value
        for name, value in values.items()
        if name not in records
        or (records[name].value == value and records[name].timestamp > key.watermark)
    }
    if not values:
        return stamp
    new = values.keys() - known

    def write() -> Steps[None]:
        nonlocal stamp
        opened = key.stamp
        yield from home.create()
        if key.stamp > opened and origin is not Origin.REQUEUE:
            stamp = key.stamp  # A late renewal has moved the command behind the old expiry.
        moment = _ADMITTED if origin is Origin.REQUEUE else PRESENT
        writes = [
            key.writing(name, value, records[name].timestamp if name in records else stamp)
            for name, value in values.items()
        ]
        # The watermark has just been checked, so an old timestamp need not be refused as late.
        yield from write_all([each._replace(began_ms=key.now_ms, moment=moment) for each in writes])

    keep_order(session, key.key)
    for name in new:
        memory.begin_add(name)
    is_stored = False
    try:
        yield from in_one_commit(session, write())
        is_stored = True
    finally:
        memory.newest = max(memory.newest, stamp, abs(list_entries.offset_of(next(iter(values)))))
        for name in values:
            if is_stored and name in new:
                memory.end_as_item(name, is_pushed=origin is Origin.PUSH)
            elif name in new or name not in memory.in_flight:
                memory.end_as_unknown(name)
    home.after_change()
    announce(session, key.key)
    return stamp
