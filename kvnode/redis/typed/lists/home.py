"""One command's view of a list at its home: keeps the memory valid, and walks over the items.

A node that becomes a list's home raises the header's `created` by a few ticks, which changes
nothing for users. Every command reads the header, so a former home notices that its memory is out
of date, even if it never noticed that it had been replaced. Pushes share the key's latch, so the
former home's may still be in flight. The next command of another kind therefore counts again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

from kvnode.core.constants import PAGE_KEYS
from kvnode.core.jobs.summaries.summary import Question
from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import Steps, execute, sleep, wait
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state import list_entries
from kvnode.redis.state.key_queues import await_turn
from kvnode.redis.state.list_entries import FIRST, LAST, after, distance, offset_of
from kvnode.redis.state.list_memory import ListMemory, Watch
from kvnode.redis.state.session import Session
from kvnode.redis.typed.homes import StillCounting
from kvnode.redis.typed.keys import Member, Span, TypedKey
from kvnode.redis.typed.lists import lengths, passes
from kvnode.redis.typed.summaries import SCANNED_MEMBERS, Inquiry
from kvnode.redis.values.commits import COMMIT_WRITES_MAX
from kvnode.redis.values.headers import header_write, retire
from kvnode.redis.values.stored import generation_of
from kvnode.runtime.clients.requests import Request
from kvproto.formats.reasons import Reason
from kvproto.formats.timestamps import LOGICAL_BITS, ms_of_hlc
from kvproto.policy.command_retries import CALL_ID_BYTES

ITEMS_PER_COMMIT = COMMIT_WRITES_MAX - 1
"""The header is written with them."""
_MARK_TICKS = 64
_PASS_POLL_S = 0.1
_STRAYS = 32
"""So many items may have been requeued or stored late in front of a claim."""
_SLOW_PAGE_MS = 50
"""A short page that takes longer than this has probably stepped over many tombstones."""


class Route(NamedTuple):
    """The arguments of `HomeList.walk`, and the number of items that the walk must skip."""

    is_reverse: bool
    start: bytes
    skip: int


class HomeList:
    """A list, as one command sees it at the list's home. `open` must run before any other step.

    Args:
        session: The procedure's session.
        key: The list's key.
        memory: The home's memory of the list, or a borrowed copy.
        writes: As for `TypedKey`.
        is_push: Whether the command only adds items.
        needs_count: Whether it needs the list's exact length.
    """

    def __init__(
        self,
        session: Session,
        key: bytes,
        memory: ListMemory,
        *,
        writes: bool,
        is_push: bool = False,
        needs_count: bool = False,
    ) -> None:
        self.session, self.host, self.memory = session, session.host, memory
        self._new_key = partial(TypedKey, session, key, KeyType.LIST, writes=writes)
        self.key = self._new_key()
        self._keeps_its_time = bool(session.moment.at_ms) and not writes
        self._is_push, self._needs_count = is_push, needs_count
        self.may_restart = False
        """Whether a pop raises `claims.Overtaken` if it meets the changes of another home."""

    # ---- opening ---------------------------------------------------------------------------

    def open(self, reads: Sequence[Request] = (), *, is_probe: bool = False) -> Steps[list[Any]]:
        """Read the header, and wait for a pass if the memory does not fit it.

        The memory may still be uncounted afterwards, if that pass takes long.

        Args:
            reads: Requests to run together with the header's. Their results are returned.
            is_probe: Whether the caller only asks if the list has an item. It may then retire the
                header that it has read, so the header is left as it is.

        Raises:
            CommandError: The key has another type, or a read failed.
        """
        results = yield from self.key.open_with(reads)
        if self.memory.changes is not None:  # The command has borrowed the memory.
            needs_count = self._needs_count or self.key.watermark != self.memory.watermark
            self._check_watermark()
            while needs_count and not self.memory.is_counted:
                yield from passes.count(self.session, self.key.key, self.memory)
            return results
        if self.memory.loan is not None:  # Its borrower may have stored items, and died.
            self.memory.end_loan()
            self.memory.invalidate()
        if not self._is_outdated:
            yield from self._update_memory(is_probe)
        if self._is_outdated and self._keeps_its_time:
            yield from self.count_alone()
        elif self._is_outdated:  # The list has expired since the command began.
            self.key = self._new_key()
            self.key.now_ms = max(self.key.now_ms, self.memory.judged_ms)
            results = yield from self.key.open_with(reads)
            yield from self._update_memory(is_probe)
        return results

    def refresh(self) -> Steps[None]:
        """Read the header again if a long command's timestamp is getting too old for the store.

        Raises:
            CommandError: The key has another type, or a read failed.
        """
        if self.host.wall_ms() - ms_of_hlc(self.key.stamp) > self.host.limits.max_skew_ms // 2:
            self.key = self._new_key()
            yield from self.open()

    def reopen(self) -> Steps[None]:
        """Open the list again, because another home has changed it during this command.

        Raises:
            CommandError: The key has another type, or a read failed.
        """
        self.key = self._new_key()
        self._count_again()
        yield from self.open()

    def count_alone(self) -> Steps[None]:
        """Use a memory of this command's own, because the list's own does not fit it.

        Raises:
            CommandError: A read failed.
        """
        key = self.key
        self.memory = ListMemory(
            generation_of(self.session), key.watermark, key.now_ms, key.header.created
        )
        while not (yield from passes.count(self.session, key.key, self.memory)):
            pass

    @property
    def _is_outdated(self) -> bool:
        return self.key.watermark < self.memory.watermark

    def _update_memory(self, is_probe: bool) -> Steps[None]:
        key, memory = self.key, self.memory
        self._check_watermark()
        if key.header.created > memory.created:
            memory.may_lack_pushes |= self._is_push
            yield from self._take_over(is_probe)
        elif memory.is_takeover_unwritten and key.has_type and not is_probe:
            is_written = yield from self._write_takeover()
            if is_written:  # While writes fail, a pass for each command would be wasted.
                memory.may_lack_pushes |= self._is_push
                memory.invalidate()
        if memory.may_lack_pushes and not self._is_push:
            memory.may_lack_pushes = False
            self._count_again()
        if not memory.is_counted:
            yield from self._await_count()
        elif memory.passing is None and passes.is_pass_due(memory, key.now_ms):
            was_idle = key.now_ms - memory.passed_ms > 2 * passes.interval_ms(memory)
            should_wait = was_idle or memory.is_suspect
            passes.start_pass(self.session, key.key, memory)
            if should_wait:
                yield from self._await_short_pass()
        yield from self._await_measurement()

    def _count_again(self) -> None:
        """Have a pass come soon, because another home has changed the list."""
        memory, now_ms = self.memory, self.host.wall_ms()
        memory.is_suspect, memory.has_length = True, False
        if passes.is_recount_costly(memory, now_ms):
            overlap = 2 * self.host.limits.timeout_ms << LOGICAL_BITS
            memory.cover_since(max(1, min(memory.newest, now_ms << LOGICAL_BITS) - overlap))
        else:
            memory.recounted_ms = now_ms
            memory.invalidate()

    def after_change(self) -> None:
        """Have the list counted again if it has expired or was deleted during this command."""
        if self.key.watermark != self.memory.watermark:
            self.memory.invalidate()

    def require_counted(self) -> None:
        """Raise StillCounting unless the memory covers the whole list."""
        if not self.memory.is_counted:
            raise StillCounting

    def _check_watermark(self) -> None:
        memory, watermark, generation = self.memory, self.key.watermark, generation_of(self.session)
        if watermark == memory.watermark:
            memory.judged_ms = max(memory.judged_ms, self.key.now_ms)
        else:
            memory.judged_ms = self.key.now_ms
        if (generation, watermark) == (memory.generation, memory.watermark):
            return
        is_foreign = self.key.header.created > memory.created
        is_quiet = not (is_foreign or memory.in_flight or memory.passing)
        if generation != memory.generation:
            memory.invalidate()
            memory.clear()
            memory.created = memory.retired = 0  # A restore can bring back an older header.
        elif is_quiet and watermark > max(memory.watermark, memory.newest):
            memory.clear()  # A delete or an expiry has removed every item.
        else:
            memory.invalidate()
        memory.generation, memory.watermark = generation, watermark

    def _take_over(self, is_probe: bool) -> Steps[None]:
        """Count the list again, and make the previous home do so if it ever returns."""
        key, memory = self.key, self.memory
        if memory.is_counted or memory.is_covered:
            self._count_again()
        if not key.has_type:
            memory.created = key.header.created  # Another home would have to create the key.
        elif not is_probe:
            yield from self._write_takeover()

    def _write_takeover(self) -> Steps[bool]:
        """Raise the header's `created`, and return whether that was written."""
        key, memory = self.key, self.memory
        memory.created = key.header.created + self.host.random.randint(1, _MARK_TICKS)
        key.header = key.header._replace(created=memory.created)
        write = header_write(self.session, key.key, key.header)
        memory.is_takeover_unwritten = False
        try:
            yield from execute(write._replace(generation=memory.generation))
        except CommandError as error:
            memory.is_takeover_unwritten = True
            if error.reason is Reason.ATTEMPT_EXPIRED:
                raise
            return False
        return True

    def _await_count(self) -> Steps[None]:
        memory = self.memory
        ends_ms = self.host.wall_ms() + self.host.limits.timeout_ms // 2
        while not memory.is_counted:
            passes.start_pass(self.session, self.key.key, memory)
            is_long = self.host.wall_ms() - memory.pass_began_ms >= passes.SHORT_PASS_MS
            if is_long and memory.pass_pages > 1:
                return
            yield from self._await_pass()
            if memory.pass_error is not None and not memory.is_counted:
                if self._accepts_lost_items:
                    return
                if not self.session.terms.r:
                    raise memory.pass_error
                yield from self.count_alone()  # A pass needs the keyspace's r, unlike this read.
                return
            if self.host.wall_ms() >= ends_ms:
                return

    @property
    def _accepts_lost_items(self) -> bool:
        """Whether nobody can count the list, and the command is a push that may go on anyway."""
        error = self.memory.pass_error
        is_lost = error is not None and error.reason is Reason.DATA_LOST
        return is_lost and self.session.moment.accepts_loss

    def require_length(self) -> Steps[None]:
        """Make sure that the memory has the length, although it may not cover the whole list.

        Raises:
            StillCounting: Neither a pass nor the replicas' summaries have the length yet.
            CommandError: A read failed.
        """
        memory = self.memory
        if memory.has_length or self._accepts_lost_items:
            return
        yield from lengths.measure(self.key, memory)
        if memory.changes is not None:
            yield from self._count_borrowed()
        yield from self._await_measurement()
        if not memory.has_length:
            raise StillCounting

    def _count_borrowed(self) -> Steps[None]:
        """Find the length for a run, which cannot release its latches and try again."""
        ends_ms = self.host.wall_ms() + self.host.limits.timeout_ms // 2
        while not self.memory.has_length:
            if self.host.wall_ms() < ends_ms:
                yield from sleep(lengths.RETRY_MS / 1_000)
                yield from lengths.measure(self.key, self.memory)
            else:
                yield from passes.count(self.session, self.key.key, self.memory)

    def _await_measurement(self) -> Steps[None]:
        if self.memory.measuring is not None:
            yield from wait(_await_briefly(self.memory.measuring))

    def _await_short_pass(self) -> Steps[None]:
        """Wait briefly for a pass, and on a slow node for as long as it reads its first page."""
        memory = self.memory
        ends_ms = self.host.wall_ms() + self.host.limits.timeout_ms // 2
        yield from self._await_pass()
        while memory.passing and memory.pass_pages == 1 and self.host.wall_ms() < ends_ms:
            yield from self._await_pass()

    def _await_pass(self) -> Steps[None]:
        if self.memory.passing is not None:
            yield from wait(_await_briefly(self.memory.passing))

    # ---- reading ---------------------------------------------------------------------------

    @contextmanager
    def walk(self, is_reverse: bool, start: bytes = FIRST) -> Iterator[Walk]:
        """Return a walk over the items that the list has now, from its right end or `start`."""
        self.memory.cover_uncounted()
        with self.memory.watch() as watch:
            yield Walk(self, watch, is_reverse, start)

    def survey(self, is_right: bool) -> Steps[None]:
        """Find the claims at one end of a list that is still being counted.

        A pop must know the claims of its earlier attempts. Only a few stray items can lie before
        them, apart from those that were pushed at this end since.

        Raises:
            CommandError: A read failed.
        """
        memory, seen = self.memory, 0
        if memory.knows_claims(is_right):
            return
        since_ms = self.host.wall_ms() - self.host.limits.pop_in_doubt_ms
        with self.turn() as turn:
            yield from await_turn(turn)
            if memory.knows_claims(is_right):
                return
            invalidations = memory.invalidations
            with self.walk(is_right) as walk:
                while page := (yield from walk.next(seen + _STRAYS)):
                    seen, offset = seen + len(page), offset_of(page[-1].name)
                    is_newer = ms_of_hlc(offset if is_right else -offset) >= since_ms
                    if memory.is_counted or (seen >= _STRAYS and not is_newer):
                        break
            if invalidations == memory.invalidations:
                memory.surveyed.add(is_right)

    def route(self, index: int, left: int, right: int) -> Steps[Route]:
        """Return the shortest walk to some consecutive items.

        Args:
            index: That of the first item. A negative one counts from the right end.
            left: The number of items before them.
            right: The number of items behind them.
        """
        if min(left, right) >= SCANNED_MEMBERS:
            with self.memory.watch() as watch:
                answer = yield from Inquiry(self.key, Question(position=index)).ask()
            if answer is not None and answer.place is not None:
                # Items that the home has missed must not shift only the indexes in the middle.
                if abs(answer.total - self.memory.length) <= len(watch.changed):
                    return Route(False, answer.place, 0)
                self.memory.is_suspect = True
        return Route(right < left, FIRST, min(left, right))

    def turn(self) -> AbstractContextManager[asyncio.Event]:
        """Join the commands that choose items to remove, which do so one at a time."""
        return self.host.key_queues.join((self.session.keyspace, self.key.key, FIRST))

    def turn_within_call(self, command: bytes) -> AbstractContextManager[asyncio.Event]:
        """Join the commands that make or end the claims of one call, which do so one at a time.

        A retry would otherwise miss an item that an earlier attempt is just claiming or returning.
        """
        name = self.session.keyspace, self.key.key, command[:CALL_ID_BYTES]
        return self.host.key_queues.join(name)

    # ---- writing ---------------------------------------------------------------------------

    def next_name(self, is_right: bool) -> bytes:
        """Return a name that lies beyond one end of the list."""
        stamp = max(self.key.stamp, self.memory.newest + 1)
        return list_entries.position(stamp, is_right, self.host.random.randbytes(CALL_ID_BYTES))

    def create(self) -> Steps[None]:
        """Do as `TypedKey.create`, and keep the memory in step."""
        key, memory = self.key, self.memory
        if key.has_type and key.header.created <= memory.retired:
            key.header, key.has_type = key.header.retire(key.stamp, key.now_ms), False
        if not key.has_type and key.stamp <= memory.retired:
            key.stamp_after(memory.retired)
        if (key.may_miss_delete or not key.has_type) and key.header.created <= memory.created:
            memory.created = max(memory.created, key.stamp)
        yield from key.create()

    def after_removal(self) -> Steps[None]:
        """Remove the key's expiry if its last item is gone, as a new list must not inherit it."""
        key, memory = self.key, self.memory
        if self._is_outdated:
            return  # The list has expired. Removing its expiry would bring its items back.
        if key.has_type and key.header.expiry and memory.is_empty and not memory.in_flight:
            memory.retired = max(key.header.created, memory.created)
            header = key.header._replace(created=memory.retired)
            with suppress(CommandError):  # The next push removes the expiry then.
                yield from retire(self.session, key.key, header, key.now_ms)


class Walk:
    """Reads the stretches of a list in order, and shortens those whose ends hold no item."""

    def __init__(self, home: HomeList, watch: Watch, is_reverse: bool, start: bytes) -> None:
        self._home, self._watch, self._is_reverse = home, watch, is_reverse
        self._place = LAST if is_reverse else start
        """The bound up to which the items have been returned."""
        self._span: Span | None = None
        self._cursor = b""

    def next(self, wanted: int) -> Steps[list[Member]]:
        """Return about `wanted` further items. It returns none only at the end of the list.

        Raises:
            CommandError: A read failed.
        """
        home, memory, limit = self._home, self._home.memory, max(1, min(wanted, PAGE_KEYS))
        while True:
            is_after_gap = not self._cursor
            if self._span is None or not self._cursor:
                if (stretch := memory.stretches.beyond(self._place, self._is_reverse)) is None:
                    return []
                self._span = Span(FIRST, *stretch, self._is_reverse)
                self._place = stretch[self._is_reverse]
            span, items, began_ms = self._span, list[Member](), home.host.wall_ms()
            while not items:
                members, self._cursor = yield from home.key.page(span, limit, self._cursor)
                items = passes.items_among(home.session, memory, members, self._watch)
                if items or not self._cursor:
                    break
                is_after_gap, limit = True, max(limit, min(4 * limit, passes.PAGE_ITEMS))
            if items:
                if is_after_gap:
                    self._cut_to(self._edges(items[0].name)[0])
                if home.host.wall_ms() - began_ms > _SLOW_PAGE_MS + len(items):
                    self._cut_widest_gap(items)
                self._place = self._edges(items[-1].name)[1]
            if not self._cursor:
                self._cut_to(span.start if self._is_reverse else span.end)
            if items:
                return items

    def cut_through(self, name: bytes) -> None:
        """Note that every item from the walk's beginning up to this one is being removed."""
        bounds = (name, LAST) if self._is_reverse else (FIRST, after(name))
        self._home.memory.cut(*bounds, self._watch)

    def forget(self, names: Sequence[bytes]) -> None:
        """Stop skipping items that the walk's own command has deleted, which bounds its memory."""
        for name in names:
            self._watch.changed.pop(name, None)

    def _edges(self, name: bytes) -> tuple[bytes, bytes]:
        """Return the bounds before and behind an item, in the direction of the walk."""
        return (after(name), name) if self._is_reverse else (name, after(name))

    def _cut_to(self, bound: bytes) -> None:
        self._home.memory.cut(min(self._place, bound), max(self._place, bound), self._watch)
        self._place = bound

    def _cut_widest_gap(self, items: list[Member]) -> None:
        if pairs := list(pairwise(sorted([each.name for each in items]))):
            left, right = max(pairs, key=lambda pair: distance(*pair))
            self._home.memory.cut(after(left), right, self._watch)


async def _await_briefly(event: asyncio.Event) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(event.wait(), _PASS_POLL_S)
