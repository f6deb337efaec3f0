"""Coordinates the pages of clients' scans.

A page is built from parts, each a key range within one partition. One replica returns a part's keys
in full, and r - 1 others either confirm them with a digest or return their own keys. A key on which
the replicas differ is read individually with a quorum read. The page continues with further parts
until it is full or its time is up. A typed key is listed only if it has a member
(kvnode.core.requests.scan.member_probes).

A replica that fails, is suspected or is still catching up is replaced by another. If a part cannot
get r responses, the page ends before that part and returns the keys found so far. The next page
then retries the part. A replica that is behind counts last
(kvnode.core.requests.scan.hinted_range).

Invariants:
- Each page is answered exactly once, before its deadline. It either advances the scan or fails.
- A page includes every write in its range that was acknowledged before the page was requested.
- While the node serves other clients, only one long scan works at a time, in short steps. One that
  waits for another region, a slow link or a latch does not hold up the others.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, compress, filterfalse
from operator import attrgetter, countOf
from typing import Any

from kvnode.core.base.pacing import page_rests_until
from kvnode.core.base.request_ids import CLIENT_SCAN_TAG
from kvnode.core.base.timer_wheel import earliest
from kvnode.core.constants import (
    OVERLOADED_RETRY_MS,
    PAGE_DIFFERENCES,
    PAGE_READS,
    PAGE_READS_SLOW,
    PAGE_SLOW_US,
    PAGES_MAX,
    PAGES_QUEUED_MAX,
    SLICE_BUSY,
    SLICE_KEYS,
    WEAK_WAIT_US,
)
from kvnode.core.keys import (
    CACHE_LOCK_AT,
    CACHE_LOCK_MARK,
    Partition,
    StorageKey,
    is_cache_lock,
    is_entry,
    partition_bounds,
)
from kvnode.core.messages.events import (
    ClientGet,
    ErrorCode,
    Failure,
    GetResult,
    Instant,
    NodeNumber,
    Outbox,
    Outcome,
    ReplyReport,
    Result,
    SessionId,
    Status,
)
from kvnode.core.messages.scans import (
    ClientList,
    ClientLists,
    ListedKey,
    ListResult,
    ScanDetail,
    SliceRequest,
    SliceResponse,
)
from kvnode.core.replica.lost_ranges import LOSS
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.latches.requester import Latches
from kvnode.core.requests.node_order import best_first
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.requests.quorum.internal_requests import INTERNAL
from kvnode.core.requests.quorum.refusals import CLOCK_IS_OFF
from kvnode.core.requests.scan.changing_keys import (
    changing_keys,
    latch_of,
    may_return,
    replaced_key_at_end,
)
from kvnode.core.requests.scan.latched_page import LatchedPage
from kvnode.core.requests.scan.latched_reads import LatchedReads, is_of_one_key, narrowed_to
from kvnode.core.requests.scan.member_probes import MemberProbes, probe_for
from kvnode.core.requests.scan.merging import (
    MergedSlice,
    count_agreed,
    merge,
    merge_records,
    needs_votes,
)
from kvnode.core.requests.scan.page import PagePart, ScanPage
from kvnode.core.requests.scan.slices import SliceReader
from kvnode.core.requests.scan.survey import Survey, worthwhile
from kvnode.core.ring.quorums import Quorum, Scope, are_met, read_quorums
from kvnode.core.ring.topology import Consistency
from kvnode.core.settings import Limits
from kvnode.core.versions.context import sign_context, sign_vector
from kvnode.core.versions.dvvset import NOTHING_SEEN
from kvnode.core.versions.record import DamagedRecord, decode, parse_single, vector_of
from kvproto.formats.reasons import Reason
from kvproto.formats.replica_answers import PENDING, UNREACHED

_PERMANENT_ERRORS = (ErrorCode.UNKNOWN_KEYSPACE,)
"""Errors that are reported even if the page has partial results, because the next page would only
fail in the same way.
"""
_ENDS_AT = attrgetter("ends_at")
_IS_LOST = attrgetter("is_lost")
_WEAK_UNTIL = attrgetter("weak_until")
_new = tuple.__new__  # A page's rows take 12 % less time than with their constructor.
_DROPPED = "the keyspace was dropped or flushed during the scan"
_LATE = "the deadline passed"
_BEHIND = "is receiving its hints"


def _meets_cache_locks(request: ClientList) -> bool:
    """Return whether a scan covers the entries of all collections in a keyspace."""
    return not (request.span.is_plain or request.span.end)


def _hide_cache_locks(request: ClientList, found: dict[StorageKey, Any]) -> None:
    """Remove the locks of `get_or_set` from what a scan of a whole keyspace has found."""
    if _meets_cache_locks(request):
        marked = [key for key in found if key[CACHE_LOCK_AT] == CACHE_LOCK_MARK]
        for key in filter(is_cache_lock, marked):
            del found[key]


class ScanCoordinator:
    """Builds the pages of clients' scans by querying r replicas of each partition and merging their
    responses.
    """

    __slots__ = (
        "_cluster_key", "_coordinator", "_is_busy", "_latched", "_now", "_out", "_pages",
        "_parts", "_probes", "_queued", "_reads", "_replica", "_slices",
        "_surveys", "_throttled_until", "_waiting", "_wall_ms",
    )  # fmt: skip

    def __init__(
        self,
        replica: Replica,
        coordinator: Coordinator,
        slices: SliceReader,
        latches: Latches,
        limits: Limits,
        *,
        cluster_key: bytes,
    ) -> None:
        self._probes = MemberProbes(coordinator.internal, limits, self._start_probe)
        self._slices = slices
        self._latched = LatchedReads(latches, coordinator.internal, self._start_latched)
        self._replica = replica
        self._coordinator = coordinator
        self._cluster_key = cluster_key
        self._pages: dict[ScanPage, None] = {}
        self._queued: dict[ScanPage, None] = {}
        """The pages that have not started, because `PAGES_MAX` others were in progress."""
        self._parts: dict[int, tuple[ScanPage, PagePart]] = {}
        """The per-partition parts of scan pages that are waiting for owners, by request id."""
        self._surveys: dict[int, ScanPage] = {}
        """The pages that have a survey, by its request id."""
        self._reads: dict[int, tuple[ScanPage, PagePart, StorageKey]] = {}
        """The keys for which a scan has a quorum read or a probe in flight, by the read's id."""
        self._waiting: deque[ScanPage] = deque()
        """The scan pages whose next step is delayed in favor of other clients' requests."""
        self._throttled_until = Instant(0)
        self._is_busy = False
        self._out = Outbox()
        self._now = Instant(0)
        self._wall_ms = 0

    def next_wake(self) -> Instant | None:
        """Return when `end` must be called next, or None if no page is in progress."""
        if self._queued and len(self._pages) < PAGES_MAX:
            return self._now
        polls_at = self._latched.next_wake(self._now)
        if not self._pages:
            return polls_at  # The usual case: no scan is in progress.
        # While one long scan is running a step, the waiting scans need no timer: they resume when
        # that step finishes.
        resume_at = self._throttled_until if self._waiting and not self._is_one_working() else None
        weak_until = min(filter(None, map(_WEAK_UNTIL, self._pages)), default=None)
        ends_at = min(map(_ENDS_AT, chain(self._pages, self._queued)))
        return earliest(polls_at, resume_at, weak_until, ends_at)

    # ---- events --------------------------------------------------------------------------

    def begin(self, out: Outbox, now: Instant, wall_ms: int, *, is_busy: bool) -> None:
        """Set the outbox and the time for the iteration of the node's loop that is starting."""
        self._out, self._now, self._wall_ms, self._is_busy = out, now, wall_ms, is_busy

    def on_lists(self, event: ClientLists) -> None:
        """Start or queue the pages that a client has requested."""
        for request in event.lists:
            if (refusal := self._refusal(request)) is not None:
                self._send(event.session, refusal)
            elif is_of_one_key(request):
                self._latched.add(request, self._now, partial(self._send, event.session))
            elif self._queued or len(self._pages) >= PAGES_MAX:
                self._queued[self._new_page(event.session, request)] = None
            else:
                self._start_for_client(event.session, request)

    def on_response(self, node: NodeNumber, response: SliceResponse) -> None:
        """Handle an owner's response with the keys of a scanned range."""
        if (page := self._surveys.get(response.id)) and page.survey:
            if not (response.is_behind or self._why_ignored(node, response, page.request)):
                page.survey.add(node, response.empty)
            return
        page, part = self._parts.get(response.id, (None, None))
        if page is None or part is None:
            return
        if part.hinted and node in part.hinted.awaited:
            part.hinted.add(node, response)
        elif not part.is_awaiting(node):
            return
        elif why := self._why_ignored(node, response, page.request):
            part.failed[node] = why
        elif response.is_behind and page.request.keyspace.sloppy and not part.hinted:
            part.failed[node] = _BEHIND
            wait_us = min(WEAK_WAIT_US, (page.request.deadline_us - self._now) // 2)
            page.weak_until = page.weak_until or Instant(self._now + wait_us)
        elif not part.accept(node, response):
            self._request_slice(page, part, node)
        self._advance_part(page, part)

    def on_peer_unavailable(self) -> None:
        """Ask other owners in place of those that are suspected or down."""
        for page, part in list(self._parts.values()):
            for node in part.requests:
                if part.is_awaiting(node) and not self._is_linked(node):
                    part.failed[node] = UNREACHED
            self._advance_part(page, part)

    def follow(self) -> None:
        """Restart the outstanding requests of all scans, because the topology has changed."""
        for page in list(self._pages):
            self._drop_parts(page)
            self._end_survey(page)
            self._start(page)

    def _start_queued(self) -> None:
        while self._queued and len(self._pages) < PAGES_MAX:
            page = next(iter(self._queued))
            del self._queued[page]
            # The wait must not use up the time that a page has for reading.
            self._start_for_client(page.session, page.request)

    def _start_for_client(self, session: int, request: ClientList) -> None:
        page = self._new_page(session, request)
        self._start_survey(page)
        self._start(page)

    def _new_page(self, session: int, request: ClientList) -> ScanPage:
        return ScanPage(session, request, self._now, self._round_trip_us(request))

    def _start(self, page: ScanPage) -> None:
        """Start or restart a page under the current topology."""
        self._pages[page] = None
        if self._replica.topology.stored(page.request.keyspace.stored) is None:
            page.failure = self._failed(page.request, ErrorCode.UNKNOWN_KEYSPACE, _DROPPED)
            self._answer(page)
        else:
            page.request = self._with_current_quorum(page.request)
            self._advance(page)

    def _start_survey(self, page: ScanPage) -> None:
        """Ask this region's nodes for their empty partitions, if the page may have many."""
        span, topology = page.request.span, self._replica.topology
        page.is_sparse = not span.end and self._slices.is_sparse(span)
        least = worthwhile(topology.partitions)
        if page.is_sparse and page.partitions_left(topology.partition_bits) >= least:
            page.survey = Survey(self._replica.request_ids.next(CLIENT_SCAN_TAG))
            self._surveys[page.survey.id] = page
            request = SliceRequest(
                page.survey.id, Partition(0), span, limit=0, max_bytes=0,
                with_records=False, is_only_replica=False, is_survey=True,
            )  # fmt: skip
            for node in filter(self._is_linked, (each.number for each in topology.members)):
                if not topology.is_remote(self._replica.number, node):
                    self._send_request(node, request)

    def _end_survey(self, page: ScanPage) -> None:
        if page.survey is not None:
            del self._surveys[page.survey.id]
            page.survey = None

    def _round_trip_us(self, request: ClientList) -> int:
        """Return the longest round trip to the other regions that a scan may wait for, or 0."""
        if not (known := self._replica.round_trips_us):
            return 0
        scope = request.scope or Scope("", Consistency.GLOBAL)
        nodes = read_quorums(self._replica.topology, 0, request.keyspace, scope)[0].nodes
        return max([known.get(node, 0) for node in nodes], default=0)

    def _with_current_quorum(self, request: ClientList) -> ClientList:
        """Return the request adjusted to its keyspace's current n and r."""
        before = request.keyspace
        now = self._replica.topology.stored(before.stored)
        if now is None or now is before:
            return request  # The usual case: the keyspace's settings have not changed.
        return request._replace(keyspace=now, r=now.r_for(request.r, before))

    def end(self, *, is_busy: bool) -> None:
        """Finish an iteration of the node's loop: time pages out, and resume waiting ones."""
        self._is_busy = is_busy
        for page in [page for page in (*self._pages, *self._queued) if page.ends_at <= self._now]:
            if not page.latched_reads:
                for part in page.parts:
                    part.end_before_undecided()
            if finished := page.finished_parts():
                self._take_step(page, finished)
            page.failure = self._failed(page.request, ErrorCode.TIMEOUT, _LATE)
            self._answer(page)
        for page in [*filter(_WEAK_UNTIL, self._pages)]:
            self._end_weak_wait_if_due(page)
        while self._waiting and not self._is_throttled(self._waiting[0]):
            self._advance(self._waiting.popleft())
        self._start_queued()
        self._latched.advance(self._now)

    # ---- steps of a page -----------------------------------------------------------------

    def _advance(self, page: ScanPage) -> None:
        if page.is_over(self._now):
            self._answer(page)
        elif self._is_throttled(page):
            self._waiting.append(page)
        elif self._is_busy and page.is_enough:
            # Return the page only now, after the throttling pause. Otherwise the client could avoid
            # the pause by requesting its next page from another node.
            self._answer(page)
        else:
            self._start_step(page)

    def _is_throttled(self, page: ScanPage) -> bool:
        if page.is_small or not self._is_busy:
            return False
        return self._now < self._throttled_until or self._is_one_working()

    def _is_one_working(self) -> bool:
        return any(
            page.parts
            and not (page.is_small or page.is_remote or page.slow_reads or page.latched_reads)
            for page in self._pages
        )

    def _start_step(self, page: ScanPage) -> None:
        topology, request = self._replica.topology, page.request
        page.step_began, page.weak_until, page.slow_reads = self._now, None, 0
        page.step_keys = SLICE_BUSY if self._is_busy else SLICE_KEYS
        scope = request.scope or Scope("", Consistency.GLOBAL, request.r)
        page.parts = [
            PagePart(partition, span, read_quorums(topology, partition, request.keyspace, scope))
            for partition, span in page.next_parts(topology.partition_bits)
        ]
        for part in page.parts:
            # The last part is always read, so that a turn never runs one step after another.
            is_last = part is page.parts[-1]
            if page.survey and not is_last and page.survey.is_empty(part.partition, part.quorums):
                part.rows = {}
                continue
            part.id = self._replica.request_ids.next(CLIENT_SCAN_TAG)
            self._parts[part.id] = (page, part)
        for part in page.parts:
            self._advance_part(page, part)

    def _advance_part(self, page: ScanPage, part: PagePart) -> None:
        """Merge the responses for one partition of a scan once r owners have responded.

        Until then, query more owners, or fail this part of the scan if r can no longer be reached.
        """
        if part.id not in self._parts:
            return
        if part.failed and self._needs_hints(part):
            self._request_hints(page, part)
        if part.hinted and part.counts_weak:
            part.hinted.awaited.clear()
            self._request_all(page, part)
        elif part.hinted:
            part.hinted.awaited = {*filter(self._coordinator.is_healthy, part.hinted.awaited)}
            if part.hinted.awaited:
                return
        if are_met(part.quorums, part.responses):
            if part.counts_weak or not (part.hinted and self._request_all(page, part)):
                self._merge(page, part)
        else:
            # The regions' quorums go first, because their responses also count in the overall one.
            for quorum in reversed(part.quorums):
                if not self._request_more(page, part, quorum):
                    part.failure = self._quorum_failure(page.request, part, quorum)
                    break
        if part.rows is not None or part.failure is not None:
            del self._parts[part.id]
            self._finish_step_if_done(page)

    def _finish_step_if_done(self, page: ScanPage) -> None:
        finished = page.finished_parts()
        if finished and (finished[-1] is page.parts[-1] or finished[-1].ends_early):
            self._take_step(page, finished)
            self._advance(page)

    def _take_step(self, page: ScanPage, finished: Sequence[PagePart]) -> None:
        """Add the finished parts to the page, and abandon the others."""
        self._drop_parts(page)
        page.take_step(finished, self._now)
        if self._is_busy and not page.is_small:
            self._throttled_until = page_rests_until(page.step_began, self._now)

    def _answer(self, page: ScanPage) -> None:
        self._drop_parts(page)
        self._end_survey(page)
        del (self._queued if page in self._queued else self._pages)[page]
        failure = page.failure
        if failure is not None and page.has_moved and failure.code not in _PERMANENT_ERRORS:
            failure = None  # Return the partial page. The next page retries the rest of the range.
        result = failure or page.result(is_throttled=self._is_busy)
        if page.request.keyspace.max_bytes and not isinstance(result, Failure):
            self._coordinator.usage.on_page(page.session, page.request, result)
        self._send(page.session, result)

    def _send(self, session: int, result: ListResult | Failure) -> None:
        if session == INTERNAL:
            self._coordinator.internal.results.append(result)
        else:
            self._out.pages.append((SessionId(session), result))

    def _drop_parts(self, page: ScanPage) -> None:
        for part in page.parts:
            self._parts.pop(part.id, None)
        page.parts = []
        if page in self._waiting:
            self._waiting.remove(page)

    # ---- querying the owners -------------------------------------------------------------

    def _request_more(self, page: ScanPage, part: PagePart, quorum: Quorum) -> bool:
        """Ask more owners until a quorum is likely to be met. Return False if it cannot be."""
        suspects, (owners, r) = self._coordinator.suspects, quorum
        responded = quorum.count(part.responses)
        waits = [node for node in part.requests if node in owners and part.is_awaiting(node)]
        if responded + len(waits) >= r and suspects.isdisjoint(waits):
            return True
        fresh = [node for node in filter(self._is_linked, owners) if node not in part.requests]
        if responded + len(waits) + len(fresh) < r:
            return False
        # Ask one replica of all first, so that the others need only send a digest. A small scan
        # asks r replicas at once, to save a round trip.
        wanted = r if part.responses or page.is_small else int(quorum is part.quorums[0])
        missing = wanted - responded - sum(node not in suspects for node in waits)
        topology, own = self._replica.topology, self._replica.number
        fresh = best_first(
            topology, fresh, suspects=suspects, differing=page.left_out[-1:], near=own,
            stragglers=self._coordinator.stragglers,
        )  # fmt: skip
        for node in fresh[: max(0, missing)]:
            self._request_slice(page, part, node)
        return True

    def _end_weak_wait_if_due(self, page: ScanPage) -> None:
        if page.weak_until is not None and page.weak_until <= self._now:
            page.weak_until = None
            for part in page.parts:
                part.counts_weak = True
                self._advance_part(page, part)

    def _needs_hints(self, part: PagePart) -> bool:
        """Return whether a part's quorums depend on replicas that are behind."""
        likely = [*part.responses, *(() if part.counts_weak else self._expected(part))]
        return _BEHIND in part.failed.values() and not are_met(part.quorums, likely)

    def _request_hints(self, page: ScanPage, part: PagePart) -> None:
        first = StorageKey(
            partition_bounds(part.partition, self._replica.topology.partition_bits)[0]
        )
        fallbacks = self._coordinator.fallbacks_of(first, part.owners, part.owners)
        del self._parts[part.id]
        part.restart_with_hints(self._replica.request_ids.next(CLIENT_SCAN_TAG), fallbacks)
        self._parts[part.id] = (page, part)
        request = SliceRequest(
            part.id, part.partition, part.span, limit=0, max_bytes=0,
            with_records=False, is_only_replica=False, relays_hints=True,
        )  # fmt: skip
        for node in fallbacks:
            self._send_request(node, request)

    def _request_all(self, page: ScanPage, part: PagePart) -> bool:
        """Ask the remaining healthy replicas, and return whether a response is outstanding."""
        for node in (expected := self._expected(part)):
            if node not in part.requests:
                self._request_slice(page, part, node)
        return bool(expected)

    def _expected(self, part: PagePart) -> list[NodeNumber]:
        """Return the healthy replicas that have neither responded nor failed."""
        healthy = filter(self._coordinator.is_healthy, part.owners)
        return [node for node in healthy if node not in part.responses and node not in part.failed]

    def _request_slice(self, page: ScanPage, part: PagePart, node: NodeNumber) -> None:
        unavailable = {*self._coordinator.suspects, *part.failed}
        self._send_request(node, page.request_for(part, node, unavailable=unavailable))

    def _send_request(self, node: NodeNumber, slice_request: SliceRequest) -> None:
        if node == self._replica.number:
            self._slices.on_request(node, slice_request, self._out)
        else:
            self._out.send(node, slice_request)

    def _is_linked(self, node: NodeNumber) -> bool:
        return node == self._replica.number or node in self._coordinator.reachable

    def _why_ignored(self, node: NodeNumber, response: SliceResponse, request: ClientList) -> str:
        """Return why a response does not count towards r, or "" if it counts."""
        if response.status is not Status.DONE:
            return response.status.name.lower()
        space = request.keyspace
        must_be_current = request.scope or (space.n > 1 and request.r + space.w > space.n)
        if node == self._replica.number and not self._coordinator.has_met and must_be_current:
            return "has not connected to another node yet"
        return ""

    # ---- merging the responses -----------------------------------------------------------

    def _merge(self, page: ScanPage, part: PagePart) -> None:
        request = page.request
        responses = list(part.responses.values())
        if not request.accepts_loss and any(map(_IS_LOST, responses)):
            code, reason = ErrorCode.CORRUPT_DATA, Reason.DATA_LOST
            part.failure = self._failed(request, code, LOSS, reason=reason)
            return
        if request.what is ScanDetail.RECORDS:
            self._merge_records(page, part, responses)
            return
        now_ms = 0 if request.lists_expired else self._wall_ms
        if request.what is ScanDetail.COUNT and not (_meets_cache_locks(request) or part.changing):
            counted = count_agreed(responses, now_ms=now_ms)
            if counted is not None:
                part.counted, part.place, part.rows = counted, responses[0].place, {}
                return
        merged = merge(responses, now_ms=now_ms, is_reverse=request.span.is_reverse)
        if (owner := self._owner_to_leave_out(page, part, merged)) is not None:
            page.left_out.append(owner)
            self._drop_parts(page)
            self._start_step(page)
            return
        part.place = merged.place
        every = merged.keys
        _hide_cache_locks(request, every)
        if request.what is ScanDetail.ITEMS:
            part.rows = self._items(request, every, responses)
        elif request.lists_candidates:
            part.rows = {key: ListedKey(key) for key in every}
        else:
            part.rows = {key: ListedKey(key) if agreed else None for key, agreed in every.items()}
        self._read_undecided(page, part)

    def _owner_to_leave_out(
        self, page: ScanPage, part: PagePart, merged: MergedSlice
    ) -> NodeNumber | None:
        """Return an owner that may have missed many writes, if another can take its place.

        Any r owners have all acknowledged writes, and those that agree need no read for each key.
        """
        request, first = page.request, next(iter(part.responses.values()))
        if request.span.watermark is None or part.hinted or not self._expected(part):
            return None
        if request.r + request.keyspace.w <= request.keyspace.n:
            return None
        if all(each.states == first.states for each in part.responses.values()):
            return None
        if countOf(merged.keys.values(), False) <= PAGE_DIFFERENCES:
            return None
        if not page.has_time_to_repeat_step(self._now):
            return None
        return next((node for node in part.responses if node not in page.left_out), None)

    def _merge_records(
        self, page: ScanPage, part: PagePart, responses: Sequence[SliceResponse]
    ) -> None:
        try:
            merged = merge_records(responses, is_reverse=page.request.span.is_reverse)
        except DamagedRecord as exc:
            confirming = [node for node in part.responses if part.requests[node].is_digest_only]
            if confirming:
                # Fetch the full records from the owners that sent only a digest: theirs may be
                # undamaged.
                for node in confirming:
                    del part.responses[node]
                    self._request_slice(page, part, node)
                return
            part.failure = self._failed(
                page.request, ErrorCode.CORRUPT_DATA, f"the scan found a damaged record: {exc}"
            )
            return
        part.place = merged.place
        _hide_cache_locks(page.request, merged.records)
        part.records, keyspace = merged.records, page.request.keyspace
        part.rows = {
            key: None if needs_votes(keyspace, key, data, self._wall_ms) else ListedKey(key, data)
            for key, data in merged.records.items()
        }
        self._read_undecided(page, part)

    def _items(
        self,
        request: ClientList,
        keys: Mapping[StorageKey, bool],
        responses: Sequence[SliceResponse],
    ) -> dict[StorageKey, ListedKey | None]:
        """Map each key on which the replicas agree to its value and metadata. Map every other key
        to None, because it needs a quorum read.
        """
        records: dict[StorageKey, bytes] = {}
        for response in responses:
            records.update(zip(response.keys, response.records, strict=False))
        rows: dict[StorageKey, ListedKey | None] = dict.fromkeys(keys)
        is_bare = request.is_bare
        for key in compress(keys, keys.values()):
            record = records.get(key, b"")
            if (found := parse_single(key, record)) is None or found.type_tag:
                rows[key] = self._decoded_item(key, record)
                continue
            context = b"" if is_bare else sign_vector(self._cluster_key, key, vector_of(record))
            item = key, found.value(), context, found.timestamp, found.expires_ms, 0, None
            rows[key] = _new(ListedKey, item)
        return rows

    def _decoded_item(self, key: StorageKey, record: bytes) -> ListedKey | None:
        """Return a key's scan result by fully decoding its record.

        This is the slow path for records that `parse_single` cannot handle, such as those whose
        causal context is not a plain version vector. Returns None if the record is missing or
        damaged, and so needs a quorum read.
        """
        with suppress(DamagedRecord):
            held = decode(key, record)
            (version,) = held.versions
            context = sign_context(self._cluster_key, key, held.context)
            return ListedKey(key, version.value, context, version.timestamp, version.expires_ms)
        return None

    # ---- keys that are read one by one ---------------------------------------------------

    def _read_undecided(self, page: ScanPage, part: PagePart) -> None:
        part.queue_reads()
        if part.records and (
            last := replaced_key_at_end(part, page.request.keyspace, self._wall_ms)
        ):
            self._read_again(page, part, [last], with_members=True)
        if part.changing:
            self._read_again(page, part, changing_keys(part, page.request.what))
        page.trim(part)
        if part.unread:
            self._start_reads()

    def _start_reads(self) -> None:
        for page in self._pages:
            for part in page.parts:
                while part.unread and self._may_read(page):
                    self._start_read(page, part, part.unread.popleft())

    def _may_read(self, page: ScanPage) -> bool:
        """Return whether a page may start another quorum read.

        Each page may have one, because the others' reads may be slow, or be probes that wait for
        this page.
        """
        most = PAGE_READS_SLOW if page.reads < page.reads_earned else PAGE_READS
        return not page.reads or len(self._reads) < most

    def _start_read(self, page: ScanPage, part: PagePart, key: StorageKey) -> None:
        read_id = self._coordinator.internal.expect(partial(self._on_read, self._now))
        self._reads[read_id] = (page, part, key)
        page.reads += 1
        request = page.request
        get = ClientGet(
            read_id,
            key,
            request.keyspace,
            request.r,
            Instant(request.deadline_us),
            NOTHING_SEEN,
            b"",
            explain=False,
            with_header=not is_entry(key),
            scope=request.scope,
            accepts_loss=request.accepts_loss,
        )
        self._coordinator.on_get(INTERNAL, get)

    def _on_read(self, began: Instant, result: Result) -> None:
        assert isinstance(result, GetResult | Failure)
        page, part, key = self._reads[result.id]
        # Only entries are ordered, so that a writer can stay ahead of a scan.
        if is_entry(key) and self._now - began >= PAGE_SLOW_US:
            page.slow_reads += 1
        probe = probe_for(key, result, page.request, self._wall_ms)
        if probe and page.awaits(part, key):
            self._probes.run(probe, page.request, partial(self._on_probed, result))
        else:
            self._take_read(result.id, result)

    def _start_probe(self, request: ClientList) -> None:
        self._start(self._new_page(INTERNAL, request))

    def _on_probed(self, read: GetResult | Failure, has_member: bool | Failure) -> None:
        if isinstance(has_member, Failure):
            self._take_read(read.id, has_member)
        else:
            self._take_read(read.id, read, is_empty=not has_member)

    def _take_read(
        self, read_id: int, result: GetResult | Failure, *, is_empty: bool = False
    ) -> None:
        page, part, key = self._reads.pop(read_id)
        page.reads -= 1
        if page.awaits(part, key):
            if isinstance(result, Failure):
                part.end_before(key, result._replace(id=page.request.id))
            else:
                found = result._replace(value=None) if is_empty else result
                part.take_read(key, found, page.request, self._wall_ms)
                # A command that replaces a key's members may have yet to write the new ones.
                if is_empty or may_return(part, key, result, self._wall_ms):
                    self._read_again(page, part, [key])
                if page.is_late(self._now) and not page.latched_reads:
                    part.end_before_unread()
            page.trim(part)
            self._finish_step_if_done(page)
        self._start_reads()

    # ---- keys that a command may be replacing --------------------------------------------

    def _read_again(
        self,
        page: ScanPage,
        part: PagePart,
        keys: Sequence[StorageKey],
        *,
        with_members: bool = False,
    ) -> None:
        """Read keys under their latches, if the scan may wait for those."""
        request, rows = page.request, part.rows
        if not (keys and request.awaits_commands):
            return
        assert rows is not None
        for key in keys:
            if latch_of(key) not in request.held_latches:
                then = partial(self._on_read_again, page, part, key, with_members=with_members)
                rows[key], read = None, narrowed_to(key, request, with_members=with_members)
                page.await_latch()
                self._latched.add(read, self._now, then, partial(page.can_use, part))
        part.rows = dict(sorted(rows.items()))

    def _on_read_again(
        self,
        page: ScanPage,
        part: PagePart,
        key: StorageKey,
        result: ListResult | Failure,
        *,
        with_members: bool,
    ) -> None:
        page.latched_reads -= 1
        if not page.awaits(part, key):
            return
        assert part.rows is not None
        if isinstance(result, Failure):
            part.end_before(key, result)
        elif with_members:
            part.replace_from(key, result)
        elif result.listed:
            part.rows[key] = result.listed[0]
        else:
            del part.rows[key]
        page.trim(part)
        self._finish_step_if_done(page)

    def _start_latched(self, request: ClientList) -> None:
        self._start(LatchedPage(INTERNAL, request, self._now))

    # ---- failures ------------------------------------------------------------------------

    def _refusal(self, request: ClientList) -> Failure | None:
        if len(self._queued) >= PAGES_QUEUED_MAX:
            text = f"node overloaded: {len(self._queued):,} scans are waiting"
            failure = self._failed(request, ErrorCode.OVERLOADED, text)
            return failure._replace(retry_after_ms=OVERLOADED_RETRY_MS)
        if self._coordinator.clock_is_off:
            return self._failed(
                request, ErrorCode.UNAVAILABLE, CLOCK_IS_OFF, reason=Reason.WRONG_CLOCK
            )
        return None

    def _quorum_failure(self, request: ClientList, part: PagePart, quorum: Quorum) -> Failure:
        reachable = list(filter(self._is_linked, part.owners))
        outcomes = dict.fromkeys(reachable, PENDING)
        outcomes |= dict.fromkeys(part.responses, "listed") | part.failed
        replies = [ReplyReport(each, outcomes.get(each, UNREACHED), 0) for each in part.owners]
        # The scan fails as soon as r is out of reach, so the remaining replicas may not be asked.
        reachable = [node for node in reachable if node in quorum.nodes]
        reason = Reason.OTHER
        if len(reachable) < quorum.needed:
            count, state, reason = len(reachable), "are reachable", Reason.TOO_FEW_REPLICAS
        else:
            count, state = sum(each not in part.failed for each in reachable), "can respond"
        text = f"read quorum not met: {count} of {quorum.needed} required replicas {state}"
        if (
            request.scope
            and len(names := {*map(self._replica.topology.region_of.get, quorum.nodes)}) == 1
        ):
            text += f" in region {names.pop()}"
            if reason is Reason.TOO_FEW_REPLICAS:
                reason = Reason.TOO_FEW_IN_REGION
        text = self._coordinator.naming_down(text, filterfalse(self._is_linked, part.owners))
        return self._failed(request, ErrorCode.UNAVAILABLE, text, replies, reason)

    def _failed(
        self,
        request: ClientList,
        code: ErrorCode,
        text: str,
        replies: Iterable[ReplyReport] = (),
        reason: Reason = Reason.OTHER,
    ) -> Failure:
        return Failure(request.id, code, Outcome.NONE, text, 0, tuple(replies), reason)
