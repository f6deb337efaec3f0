"""The pass over a whole list, which counts its items and finds those that the home has missed.

Such items have come through hints, a restore or another home. Commands go on during a pass, unless
they need the length, and the memory is new or invalid.
"""

from __future__ import annotations

import asyncio
from itertools import groupby

from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import Steps, sleep, wait, without_use
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.list_entries import FIRST, LAST, after, claim_in, offset_of
from kvnode.redis.state.list_memory import ListMemory, Watch
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import Member, Span, TypedKey
from kvnode.redis.typed.lists.lengths import keep_summaries
from kvnode.redis.values.wholes import patiently
from kvproto.formats.timestamps import ms_of_hlc

PAGE_ITEMS = 128
"""The items in one page of a pass. The core does not throttle pages of up to this size."""
SHORT_PASS_MS = 250
"""A command holds its latch, so it waits at the home only for a pass that is younger than this."""
_INTERVAL_MIN_MS, _INTERVAL_MAX_MS = 1_000, 600_000
_REST_TIMES, _SUSPECT_REST_TIMES = 20, 4
"""The time between two passes, as a multiple of the time that the last one took."""
_PAGE_MS_MAX = 100
"""The most that one page adds to the time of a pass. A longer wait was for a stalled or overloaded
node, and must not make a short list count as large.
"""
_LOAN_WAIT_S = 1.0
_ALL = Span(FIRST)


def is_pass_due(memory: ListMemory, now_ms: int) -> bool:
    """Return whether a list whose memory is valid should get another pass."""
    rested_ms = abs(now_ms - memory.passed_ms)
    if memory.is_suspect and rested_ms >= _SUSPECT_REST_TIMES * memory.pass_took_ms:
        return True
    return rested_ms >= interval_ms(memory)


def interval_ms(memory: ListMemory) -> int:
    """Return the usual time between two passes over a list that is in use."""
    return min(max(_INTERVAL_MIN_MS, _REST_TIMES * memory.pass_took_ms), _INTERVAL_MAX_MS)


def is_recount_costly(memory: ListMemory, now_ms: int) -> bool:
    """Return whether starting over could keep a long list from ever having a length.

    That happens while two homes alternate on it.
    """
    if not memory.is_counted:
        return memory.passing is not None and now_ms - memory.pass_began_ms > _INTERVAL_MIN_MS
    due_ms = memory.recounted_ms + (1 + _SUSPECT_REST_TIMES) * memory.pass_took_ms
    return memory.pass_took_ms > _INTERVAL_MIN_MS and now_ms < due_ms


def start_pass(session: Session, key: bytes, memory: ListMemory) -> None:
    """Start a pass in the background, unless one is running."""
    if memory.passing is None:
        memory.passing, memory.pass_began_ms = asyncio.Event(), session.host.wall_ms()
        session.host.spawn(without_use(patiently(session.host, _run(session, key, memory.passing))))


def items_among(
    session: Session, memory: ListMemory, members: list[Member], watch: Watch
) -> list[Member]:
    """Return the items of a page that have not changed since its scan began. Note its claims."""
    items = []
    for member in members:
        if member.name in watch.changed:
            continue
        if (claim := claim_in(member.value)) is None:
            items.append(member)
        elif member.name not in memory.claims:
            due_ms = ms_of_hlc(member.timestamp) + session.host.limits.pop_in_doubt_ms
            memory.note_claim(member.name, claim.command, due_ms)
    return items


def _run(session: Session, key: bytes, ended: asyncio.Event) -> Steps[None]:
    host, began_ms = session.host, session.host.wall_ms()
    with host.lists.use(session.keyspace, key) as memory:
        memory.pass_error = None
        try:
            while not (yield from count(session, key, memory)):
                began_ms = host.wall_ms()
        except CommandError as error:
            memory.pass_error = error.with_traceback(None)
        finally:
            memory.passing, memory.passed_ms = None, host.wall_ms()
            took_ms = max(0, memory.passed_ms - began_ms)
            memory.pass_took_ms = min(took_ms, memory.pass_pages * _PAGE_MS_MAX)
            ended.set()
    if memory.is_counted and memory.pass_took_ms >= SHORT_PASS_MS:
        yield from keep_summaries(session, key, memory.watermark)


def count(session: Session, name: bytes, memory: ListMemory) -> Steps[bool]:
    """Make one pass. Return False if the memory was invalidated before it ended."""
    host, invalidations = session.host, memory.invalidations
    memory.is_suspect, memory.pass_pages = False, 1
    key = TypedKey(session, name, KeyType.LIST, writes=True)  # A push may be waiting for this.
    key.now_ms = memory.judged_ms
    with memory.watch() as watch:
        began_ms, run_start = host.wall_ms(), None
        page = yield from key.open_page(_ALL, PAGE_ITEMS)
        if invalidations == memory.invalidations and key.watermark != memory.watermark:
            memory.watermark = key.watermark
            memory.invalidate()  # The watch may have recorded items that no longer count.
        while invalidations == memory.invalidations:
            if memory.loan is not None:  # The page may have items that the home does not know yet.
                yield from wait(_await_return(memory.loan.ended))
                continue
            items = items_among(session, memory, page.members, watch)
            run_start = _cover(memory, items, run_start)
            if page.members or not page.cursor:
                _count_to(watch, page.members[-1].name if page.cursor else LAST, len(items))
            if not page.cursor:
                memory.length, memory.is_counted = max(0, watch.count), True
                memory.has_length = True
                return True
            if why := host.why_closed():
                raise CommandError(why, "TRYAGAIN")
            if memory.is_counted:
                yield from sleep(min(1.0, max(0, host.wall_ms() - began_ms) / 1_000))
            began_ms = host.wall_ms()
            memory.pass_pages += 1
            page = yield from key.page(_ALL, PAGE_ITEMS, page.cursor)
    return False


async def _await_return(ended: asyncio.Event) -> None:
    try:
        await asyncio.wait_for(ended.wait(), _LOAN_WAIT_S)
    except TimeoutError:
        raise CommandError("a script or a transaction is using the list", "TRYAGAIN") from None


def _cover(memory: ListMemory, items: list[Member], run_start: bytes | None) -> bytes | None:
    """Put items into stretches. Return the last name if the next page can continue its stretch."""
    if not items:
        return None
    stamps = [max(each.timestamp, abs(offset_of(each.name))) for each in items]
    memory.newest = max(memory.newest, *stamps)
    known = [(each.name, memory.stretches.around(each.name) is not None) for each in items]
    for is_known, group in groupby(known, key=lambda pair: pair[1]):
        names = [name for name, _ in group]
        if not is_known:
            memory.stretches.cover(run_start or names[0], after(names[-1]))
        run_start = None if is_known else names[-1]
    return run_start


def _count_to(watch: Watch, name: bytes, unchanged: int) -> None:
    passed = [each for each in watch.changed if each <= name]
    watch.count += unchanged + sum([watch.changed.pop(each) for each in passed])
    watch.counted_to = name
