"""The state machine of one call of the change feed.

A call runs in rounds. A round requests the members' journals, reads the keys, and advances the
cursor. During a snapshot, it then fills the page with keys from a scan. The first round that finds
changes ends the call. After an empty round the call is idle until a member wakes it, or its wait is
over.

Invariants:
- A call gets exactly one result, before its deadline.
- A call that cannot deliver every acknowledged write fails, or returns without `caught_up`.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple, assert_never

from kvnode.core.base.request_ids import CLIENT_SCAN_TAG
from kvnode.core.constants import PAGE_BYTES, PAGE_KEYS, PAGE_US
from kvnode.core.keys import StorageKey, head_of
from kvnode.core.messages.events import (
    ErrorCode,
    Failure,
    Instant,
    NodeNumber,
    Outbox,
    Outcome,
    Status,
)
from kvnode.core.messages.feed import ChangesRequest, ChangesResult, ExpiryReport, KeyChange
from kvnode.core.messages.journal import JournalFilter, JournalRequest, JournalResponse
from kvnode.core.messages.scans import ClientLists, ListResult
from kvnode.core.requests.feed import gaps
from kvnode.core.requests.feed.copies import CopySearch
from kvnode.core.requests.feed.cursor import Cursor, Place, encode_cursor
from kvnode.core.requests.feed.key_reads import KeyReads
from kvnode.core.requests.feed.local_requests import LocalRequests
from kvnode.core.requests.feed.page import JournalPage, expiry_time
from kvnode.core.requests.feed.snapshot import SnapshotPage, are_journals_due, scan_request
from kvnode.core.requests.key_ranges import keys_of
from kvnode.core.requests.quorum.internal_requests import INTERNAL
from kvnode.core.requests.quorum.refusals import CLOCK_IS_OFF
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.scopes import reads_within
from kvproto.formats.reasons import Reason
from kvproto.policy.stragglers import CONCLUSIVE

REFRESH_US = 2_000_000
"""The interval at which an idle call reads the journals without being woken. Its cursor then keeps
ahead of trimming, and reaches the end of a leaving member's journal.
"""
_POLL_US = 100_000
"""The same interval if a member has too many subscriptions to wake this call."""
_RESPONSE_US = 2_000_000
"""The longest wait for a member that is not suspected."""
_LATE_US = 50_000
"""A round's last journal is late if it arrives this long after `_LATE_FACTOR` times the time that
the others have taken.
"""
_LATE_FACTOR = 4
_BACKOFFS_US = (5_000, 20_000, 75_000)
"""The pauses after consecutive failed rounds. One more failure ends the call."""
_MARGIN_US = 100_000
"""A call is answered this long before its deadline, or a tenth of its time if that is less."""
_ENTRIES_MIN = 128
"""The fewest entries to request from a member, since many of them may be repeats."""


class Moment(NamedTuple):
    """The outbox and the time of the current turn."""

    out: Outbox
    now: Instant
    wall_ms: int
    """The wall-clock time, or 0 unless most members confirm it. A cursor keeps a wrong time."""


class CallPhase(Enum):
    """The event that a call is waiting for."""

    IDLE = auto()
    JOURNALS = auto()
    SCAN = auto()
    READS = auto()


class FeedCall:
    """One call in progress. Events only change its fields, and `step` acts on them."""

    _page: JournalPage | SnapshotPage
    _reads: KeyReads

    def __init__(
        self,
        request: ChangesRequest,
        cursor: Cursor | None,
        local: LocalRequests,
        now: Instant,
        schedule: Callable[[FeedCall], None],
    ) -> None:
        """Create a call. It passes itself to `schedule` when it needs a step before `due_at`."""
        self.request = request._replace(limit=min(request.limit, PAGE_KEYS))
        self.filter = JournalFilter(
            head_of(request.keyspace.stored, request.prefix), *request.shard
        )
        self.result: ChangesResult | Failure | None = None
        self.round_id = 0
        """The id of the latest requests for journals."""
        self._cursor, self._local, self._schedule = cursor, local, schedule
        self._in_snapshot = request.snapshot if cursor is None else bool(cursor.snapshot)
        self._ends_at = request.deadline_us - min(_MARGIN_US, (request.deadline_us - now) // 10)
        self._waits_until, self._works_until = now + request.wait_us, now + PAGE_US
        self._halfway_at = (now + self._ends_at) // 2
        self._phase, self._phase_ends_at = CallPhase.IDLE, int(now)
        self._topology = local.replica.topology
        """The topology with which the current round began."""
        self._scope: Scope | None = None
        self._region = ""
        """The only region whose journals the current round reads, or "" for all regions."""
        self._awaited: list[tuple[NodeNumber, int]] = []
        """The receiver and the `member` of each request for a journal that has no response yet."""
        self._requested_at = now
        self._last: tuple[NodeNumber, int] | None = None
        """The only member that the round still waits for, and the time at which it is late."""
        self._copies = CopySearch(None, self._topology, ())
        self._responses: dict[NodeNumber, JournalResponse] = {}
        self._scanned: ListResult | Failure | None = None
        self._changes: list[KeyChange] = []
        """The changes that `_cursor` has passed. Every page with that cursor must have them."""
        self._sizes: dict[StorageKey, int] = {}
        self._expiries: list[ExpiryReport] = []
        self._is_woken = self._is_caught_up = self._has_advanced = False
        self._failures: list[Failure] = []
        """The failures of the rounds since the last successful one."""

    @property
    def due_at(self) -> Instant:
        """When `step` must be called even if nothing happens."""
        return Instant(min(self._phase_ends_at, self._ends_at))

    def wake(self) -> None:
        """Have the journals read again, because they or the members have changed."""
        self._is_woken = True
        self._schedule(self)

    def abandon(self) -> None:
        """End the call at its next step."""
        self._ends_at = 0
        self._schedule(self)

    def on_response(self, member: NodeNumber, response: JournalResponse) -> None:
        """Record a member's response in the current round."""
        if self._phase is CallPhase.JOURNALS and (member, response.member) in self._awaited:
            self._awaited.remove((member, response.member))
            if response.member:
                self._copies.on_response(member, response)
            elif response.status is Status.DONE:
                self._responses[member] = response
            self._schedule(self)

    def step(self, at: Moment) -> None:
        """Continue as far as possible. `result` is set if the call has ended."""
        if self._end_if_discontinued():
            return
        if at.now >= self._ends_at:
            self._end_at_deadline(at)
            return
        is_due = at.now >= self._phase_ends_at
        match self._phase:
            case CallPhase.IDLE:
                if self._is_caught_up and at.now >= self._waits_until:
                    self._answer()
                elif is_due or (self._is_woken and not self._failures):
                    self._begin_round(at)
            case CallPhase.JOURNALS:
                if self._topology.epoch != self._local.replica.topology.epoch:
                    self._begin_round(at)
                else:
                    self._await_journals(at, is_due=is_due)
            case CallPhase.SCAN:
                self._take_scan(at)
            case CallPhase.READS:
                self._continue_reads(at)
            case _:
                assert_never(self._phase)

    # ---- finding the keys ----------------------------------------------------------------

    def _begin_round(self, at: Moment) -> None:
        topology = self._topology = self._local.replica.topology
        cursor, self._is_woken = self._cursor, False
        keyspace = topology.stored(self.request.keyspace.stored)
        if keyspace is None or (cursor is not None and cursor.epoch > topology.epoch):
            self._retry(self._unavailable("this node is still applying a change of topology"), at)
            return
        self.request = self.request._replace(keyspace=keyspace)
        region = cursor.region if cursor and cursor.region else self.request.region
        self._scope = Scope(region) if region and topology.is_multi_region else None
        is_bound = cursor is not None and gaps.stays_bound(cursor, topology, keyspace)
        self._region = region if is_bound or reads_within(topology, keyspace, region) else ""
        if self._local.coordinator.clock_is_off:
            self.result = failed(
                self.request, ErrorCode.UNAVAILABLE, CLOCK_IS_OFF, Reason.WRONG_CLOCK
            )
        else:
            self._cursor = cursor and gaps.bound_to(
                gaps.with_members(cursor, topology), topology, self._region
            )
            self._request_journals(at)

    def _request_journals(self, at: Moment) -> None:
        local, request = self._local, self.request
        members = gaps.members_in(self._topology, self._region)
        places = self._cursor.places if self._cursor else {}
        share = max(_ENTRIES_MIN, request.limit * request.keyspace.n // len(self._topology.members))
        will_wait = places and not self._in_snapshot and at.now < self._waits_until
        wake_ms = 2 * REFRESH_US // 1_000 if will_wait else 0
        self.round_id = local.replica.request_ids.next(CLIENT_SCAN_TAG)
        self._responses = {}
        self._awaited = []
        self._requested_at, self._last = at.now, None
        for member in filter(local.coordinator.is_healthy, members):
            self._awaited.append((member, 0))
            place, limit = places.get(member, Place(0, 0)), share if member in places else 0
            at.out.send(member, self._journal_request(place, limit)._replace(wake_ms=wake_ms))
        self._request_copies(share, at)
        # A round awaits no member if the cursor's whole region is unreachable.
        response_us = _RESPONSE_US if self._awaited else 0
        self._enter(CallPhase.JOURNALS, min(at.now + response_us, self._halfway(at)))

    def _journal_request(self, place: Place, limit: int) -> JournalRequest:
        keeps = self.request.reports_expiries
        return JournalRequest(self.round_id, self.filter, *place, limit, keeps_expiries=keeps)

    def _request_copies(self, limit: int, at: Moment) -> None:
        # A cursor does not know the region of a member that came and went since its last page.
        holders = gaps.members_in(self._topology, "")
        self._copies = CopySearch(self._cursor, self._topology, holders)
        for former, place in self._copies.places.items():
            request = self._journal_request(place, limit)._replace(member=former)
            for holder in filter(self._local.coordinator.is_healthy, holders):
                self._awaited.append((holder, former))
                at.out.send(holder, request)

    def _await_journals(self, at: Moment, *, is_due: bool) -> None:
        """Continue once enough journals have arrived, and count a late one against its member."""
        late = self._late()
        if len(late) == 1 and self._last is None:
            others_us = at.now - self._requested_at
            self._last = min(late), self._requested_at + _LATE_FACTOR * others_us + _LATE_US
        if late and not is_due and not self._can_spare(late):
            return
        if self._last is not None and at.now >= self._last[1]:
            self._local.coordinator.note_late(self._last[0], CONCLUSIVE / 2)
        self._on_journals(at)

    def _can_spare(self, late: set[NodeNumber]) -> bool:
        """Return whether the late members are stragglers, and the round misses no write without
        them. The cursor keeps its places in their journals, as for members that are down.

        A new cursor waits for every member, because it would otherwise begin with a gap.
        """
        if self._cursor is None or not late.issubset(self._local.coordinator.stragglers):
            return False
        cursor = gaps.with_losses(self._cursor, self._responses)
        missing = self._missing(cursor)
        return not gaps.may_miss_writes(cursor, self._topology, self.request.keyspace, missing)

    def _late(self) -> set[NodeNumber]:
        """Return the healthy members that have yet to respond."""
        return {node for node, _ in self._awaited if self._local.coordinator.is_healthy(node)}

    def _missing(self, cursor: Cursor) -> list[NodeNumber]:
        """Return the members, present or former, whose journals this round has not got."""
        formers = gaps.former_members(cursor, self._topology)
        missing = gaps.missing_members(self._topology, self._responses, self._region)
        return missing + [member for member in formers if member not in self._responses]

    def _on_journals(self, at: Moment) -> None:
        if self._cursor is None:
            self._create_cursor(at)
            return
        self._responses |= self._copies.found
        cursor = gaps.with_losses(self._copies.without_gone(self._cursor), self._responses)
        if gaps.may_miss_writes(cursor, self._topology, self.request.keyspace):
            self._expire(gaps.describe(cursor, self._topology))
            return
        cursor = cursor._replace(time_ms=expiry_time(cursor, self._responses, at.wall_ms))
        is_due = not self._in_snapshot or are_journals_due(
            self._responses, self.request.keyspace, cursor.time_ms
        )
        limit = self.request.limit if is_due else 0
        self._start_reads(JournalPage(cursor, self._responses, limit), at)

    def _create_cursor(self, at: Moment) -> None:
        """Note the journals' ends. A snapshot lists nothing before that."""
        keyspace = self.request.keyspace
        cursor = gaps.new_cursor(self._topology, keyspace, self._responses, self._region)
        if gaps.may_miss_writes(cursor, self._topology, keyspace) or not self._responses:
            self._retry(self._too_few_journals(cursor), at)
            return
        if self.request.snapshot:
            cursor = cursor._replace(snapshot=keys_of(keyspace).start)
        self.result = ChangesResult(
            self.request.id, (), encode_cursor(cursor), False, self._in_snapshot
        )

    def _start_scan(self, cursor: Cursor, at: Moment) -> None:
        rest = self.request._replace(limit=self.request.limit - len(self._changes))
        scan = scan_request(
            rest, cursor.snapshot, self._topology, self._scope,
            number=self._local.coordinator.internal.expect(self._on_scanned),
            deadline_us=self._halfway(at),
        )  # fmt: skip
        self._enter(CallPhase.SCAN, self._ends_at)
        self._local.start_scan(ClientLists(INTERNAL, (scan,)))

    def _on_scanned(self, result: ListResult | Failure) -> None:
        self._scanned = result
        self._schedule(self)

    def _take_scan(self, at: Moment) -> None:
        assert self._cursor is not None
        scanned, self._scanned = self._scanned, None
        if isinstance(scanned, Failure):
            self._retry(scanned, at)
        elif scanned is not None:
            bits = self._topology.partition_bits
            page = SnapshotPage(self._cursor, self.request, scanned, bits, self._sizes)
            self._start_reads(page, at)

    # ---- reading the keys ----------------------------------------------------------------

    def _start_reads(self, page: JournalPage | SnapshotPage, at: Moment) -> None:
        self._page = page
        self._reads = KeyReads(
            self._local, self.request.keyspace, page.cursor, page.sources, self._scope,
            on_batch=lambda: self._schedule(self),
        )  # fmt: skip
        self._enter(CallPhase.READS, self._ends_at)
        self._continue_reads(at)

    def _continue_reads(self, at: Moment) -> None:
        deadline = Instant(min(at.now + _RESPONSE_US, self._ends_at))
        if not self._reads.in_flight and not self._reads.start_batch(deadline):
            self._end_round(at)

    def _end_round(self, at: Moment) -> None:
        page, states = self._page, self._reads.states
        changes, cursor = page.finish(states)
        failure, is_caught_up = self._reads.failure, False
        self._changes += changes
        if isinstance(page, JournalPage):
            if self.request.reports_expiries:
                self._expiries += page.expiries(cursor)
            missing = self._missing(cursor)
            is_at_end = all(cursor.places[m].position >= r.end for m, r in self._responses.items())
            is_caught_up = is_at_end and not self._in_snapshot
            if is_caught_up and gaps.may_miss_writes(
                cursor, self._topology, self.request.keyspace, missing
            ):
                failure = self._too_few_journals(cursor)
            if gaps.may_close_gaps(missing, is_at_end=is_at_end):
                cursor = cursor._replace(gaps={}, complete_epoch=cursor.epoch)
        self._cursor, self._is_caught_up = cursor, is_caught_up and failure is None
        may_go_on = failure is None and at.now < self._ends_at
        if self._in_snapshot and isinstance(page, JournalPage) and may_go_on:
            self._sizes = {change.key: states[change.key].size for change in changes}
            self._continue_snapshot(cursor, at)
        elif self._changes or self._expiries:
            self._answer()
        elif failure is not None:
            self._retry(failure, at)
        elif not self._reads.in_flight:
            self._after_empty_round(at)

    def _continue_snapshot(self, cursor: Cursor, at: Moment) -> None:
        """Fill the rest of a page with scanned keys, once the journals have had their share."""
        is_behind = any(each.reached < each.end for each in self._responses.values())
        if len(self._changes) >= self.request.limit or sum(self._sizes.values()) >= PAGE_BYTES:
            self._answer()
        elif is_behind and not self._changes and at.now < min(self._works_until, self._halfway_at):
            self._begin_round(at)
        else:
            self._start_scan(cursor, at)

    def _after_empty_round(self, at: Moment) -> None:
        self._failures, self._has_advanced = [], True
        if not self._is_caught_up:
            if self._in_snapshot or at.now >= max(self._works_until, self._waits_until):
                self._answer()
            else:
                self._begin_round(at)
        elif at.now >= self._waits_until:
            self._answer()
        elif self._is_woken:
            self._begin_round(at)
        else:
            will_wake = all(each.will_wake for each in self._responses.values())
            interval = REFRESH_US if will_wake else _POLL_US
            # All idle calls use the same instants, so that their requests share frames.
            self._enter(CallPhase.IDLE, min((at.now // interval + 1) * interval, self._waits_until))

    def _enter(self, phase: CallPhase, ends_at: int) -> None:
        self._phase, self._phase_ends_at = phase, ends_at

    def _halfway(self, at: Moment) -> int:
        """Return the time by which the keys must be known, so that they can still be read."""
        return (at.now + self._ends_at + 1) // 2

    # ---- results -------------------------------------------------------------------------

    def _answer(self) -> None:
        assert self._cursor is not None
        cursor = encode_cursor(self._cursor)
        self.result = ChangesResult(
            self.request.id, tuple(self._changes), cursor, self._is_caught_up, self._in_snapshot,
            tuple(self._expiries),
        )  # fmt: skip

    def _retry(self, failure: Failure, at: Moment) -> None:
        if self._changes:
            self._answer()  # The next call meets the failure again.
            return
        failure = failure._replace(id=self.request.id)
        if len(self._failures) == len(_BACKOFFS_US):
            self._give_up(failure)
            return
        self._enter(CallPhase.IDLE, at.now + _BACKOFFS_US[len(self._failures)])
        self._failures.append(failure)

    def _end_at_deadline(self, at: Moment) -> None:
        if self._phase is CallPhase.READS:
            self._end_round(at)
        if self.result is not None:
            return
        if self._failures and not self._changes:
            self._give_up(self._failures[-1])
        elif self._has_advanced or self._changes:
            self._answer()
        else:
            self.result = failed(self.request, ErrorCode.TIMEOUT, "the deadline passed")

    def _give_up(self, failure: Failure) -> None:
        """Fail the call. A consumer that can only continue in its new region must start again."""
        request, cursor, local = self.request, self._cursor, self._local
        # A node that is behind may be the only one that does not reach the cursor's region.
        may_expire = request.is_region_named and not local.replica.is_behind
        healthy = {*filter(local.coordinator.is_healthy, gaps.members_in(self._topology, ""))}
        if (
            may_expire
            and cursor is not None
            and gaps.is_stranded(cursor, self._topology, request.keyspace, request.region, healthy)
        ):
            self._expire(f"its region {cursor.region} is unreachable from region {request.region}")
        else:
            self.result = failure

    def _end_if_discontinued(self) -> bool:
        """Fail the call if its feed does not exist, or no longer does. Return whether it failed."""
        topology, cursor = self._local.replica.topology, self._cursor
        name = self.request.keyspace.name
        keyspace = topology.keyspace(name)
        if cursor is not None:
            if cursor.epoch > topology.epoch:
                return False  # This node may not have learned of the feed yet.
            if keyspace is None:
                self._expire(f"keyspace {name} was dropped")
            elif why := gaps.why_discontinued(cursor, topology, keyspace):
                self._expire(why)
        elif keyspace is None:
            text = f"keyspace {name} was dropped"
            self.result = failed(self.request, ErrorCode.UNKNOWN_KEYSPACE, text)
        elif not keyspace.feed_s:
            command = f"kvnode keyspace alter {name} --feed SECONDS"
            text = f"keyspace {name} has no change feed: turn it on with `{command}`"
            self.result = failed(self.request, ErrorCode.INVALID_REQUEST, text)
        return self.result is not None

    def _expire(self, why: str) -> None:
        text = f"the cursor has expired: {why}; start again without a cursor, and take a snapshot"
        self.result = failed(self.request, ErrorCode.CURSOR_EXPIRED, text)

    def _too_few_journals(self, cursor: Cursor) -> Failure:
        missing = self._missing(cursor)
        # Shortly before the deadline, even healthy members have too little time to respond. They
        # are named only if the others do not explain the failure.
        late = self._late()
        down = [member for member in missing if member not in late]
        known = cursor._replace(gaps={}) if self._cursor is None else cursor
        if gaps.may_miss_writes(known, self._topology, self.request.keyspace, down):
            missing = down
        causes = gaps.describe(known, self._topology, missing)
        return self._unavailable(f"the feed cannot read enough journals: {causes}")

    def _unavailable(self, text: str) -> Failure:
        return failed(self.request, ErrorCode.UNAVAILABLE, text)


def failed(
    request: ChangesRequest, code: ErrorCode, text: str, reason: Reason = Reason.OTHER
) -> Failure:
    """Return the failure of a call."""
    return Failure(request.id, code, Outcome.NONE, text, 0, (), reason)
