"""Decides when this node compares which partitions with which peers.

Every `exchange_interval_ms` the node runs a *sweep* with each reachable partner: it sends the
Merkle root hashes of their shared partitions, in batches. Each partition has one of three results:

- SAME: the comparison is complete.
- FLOORS: the records are equal, but the node clocks (summaries of the writes seen) differ. Each
  node merges the other's clock.
- DIFFER: an exchange is queued, which finds and repairs the differing keys.

Normally the owner with the lower node number initiates. A node that may be missing writes in a
partition (is unproven) initiates regardless of its number, as soon as a peer is reachable and at
short intervals. Its peers then start no exchange of that partition with it. A former owner also
initiates, for the data that it still holds, and so does a node that checks a gap in its clock.

Hinted handoff has priority: while the number of hints for a peer is falling, the regular sweep with
that peer is postponed.

Invariants:
- At most one batch of root hashes is outstanding for each peer.
- A node adopts only the node clock that its peer had before the comparison, and only if the
  comparison completed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass, field
from typing import assert_never

from kvnode.core.jobs.antientropy.closing import PaxosReport
from kvnode.core.jobs.antientropy.congestion import CongestionWindow
from kvnode.core.jobs.antientropy.exchange import ExchangeStats
from kvnode.core.jobs.antientropy.exchange_runner import ANSWER_US, ExchangeRunner
from kvnode.core.jobs.antientropy.former_replica import FormerReplica
from kvnode.core.jobs.antientropy.gaps import GapChecker
from kvnode.core.jobs.antientropy.key_repair import KeyRepairer
from kvnode.core.jobs.antientropy.progress import AntiEntropyProgress
from kvnode.core.jobs.antientropy.remote_runner import RemoteExchangeRunner
from kvnode.core.jobs.antientropy.responder import ExchangeStart, Holdings, OnPeerClock, PeerClocks
from kvnode.core.jobs.antientropy.streaming import Store, StreamReceiver, StreamSources
from kvnode.core.keys import Partition
from kvnode.core.messages.background import (
    PartitionRoot,
    RootComparison,
    RootResult,
    RootsRequest,
    RootsResponse,
    TakeOver,
)
from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.replica.lost_ranges import decode_report
from kvnode.core.replica.node_clock import BadClockReport
from kvnode.core.ring.partners import partners_of
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Ask, Sleep, Steps, Together

_BATCH = 32
"""The number of partitions whose tree roots one request compares."""
_RETRY_US = 1_000_000
"""Microseconds between comparisons with a peer while a partition is catching up (unproven)."""
_SOON_US = 100_000
"""After a peer has streamed or repaired a partition here, this node compares with all peers again
after this many microseconds.
"""
_SETTLE_US = 2_000_000
"""Microseconds to wait before comparing partitions with a peer that has come back up. Also the
interval between checks whether hints are still being delivered to a peer.
"""


@dataclass(slots=True)
class _Peer:
    """The state of the periodic comparison of all partitions (the sweep) with one reachable
    peer.
    """

    next_at: Instant
    """When the next round of comparisons starts. It covers either all partitions or only the urgent
    ones, such as those that are still catching up.
    """
    all_at: Instant
    left: deque[Partition] = field(default_factory=deque)
    """The partitions whose root hashes have yet to be sent to the peer in the current round."""
    lines: dict[Partition, ExchangeStart] = field(default_factory=dict)
    """The comparisons whose root hashes the outstanding request carries."""
    hints: int | None = None
    """The number of hints for this peer at the last check, or None before the first check."""
    is_unproven: bool = False
    """Whether the peer's latest response showed that it is catching up on some partition."""


class ExchangeSchedule(Service):
    """Schedules and starts this node's anti-entropy comparisons with its peers."""

    job = JobName.ANTI_ENTROPY

    def __init__(
        self,
        runner: Runner,
        holdings: Holdings,
        limits: Limits,
        *,
        on_peer_floors: OnPeerClock,
        changed_after: Callable[[int], Set[Partition]],
        hints_for: Callable[[NodeNumber], int],
        has_hints: Callable[[], bool],
        store: Store,
        give_up: Callable[[Partition], None],
    ) -> None:
        """Create the schedule, with its exchange runner and key repairer.

        Args:
            runner: Runs the tasks.
            holdings: The local state that is compared.
            limits: The node's settings.
            on_peer_floors: Receives each node clock that a peer reports.
            changed_after: Returns the partitions whose owners have changed after an epoch.
            hints_for: Returns the number of hints that this node holds for a peer.
            has_hints: Returns whether this node holds hints for any other.
            store: Stores a streamed record.
            give_up: Drops all local data of a partition that has been handed over.
        """
        super().__init__(runner)
        self._holdings = holdings
        self._limits = limits
        self._on_peer_clocks = on_peer_floors
        self._changed_after = changed_after
        self._hints_for = hints_for
        self._peers: dict[NodeNumber, _Peer] = {}
        self._partners = partners_of(holdings.topology(), holdings.number)
        self._sources = StreamSources()
        self._sweeps: TaskGroup[NodeNumber] = self.new_group()
        self.progress = AntiEntropyProgress()
        self.former = FormerReplica(holdings, give_up)
        self._gaps = GapChecker(
            holdings, self.new_group(),
            now=lambda: self.now, holds_unread=lambda: has_hints() or self.former.holds_unread,
        )  # fmt: skip
        self.copies = StreamReceiver(limits.transfer_bytes_per_s, store)
        self.repairer = KeyRepairer(
            runner, holdings.number, window=limits.exchange_window, per_s=limits.exchange_keys_per_s
        )
        self.exchanges = ExchangeRunner(
            runner, holdings, self.repairer, limits,
            copies=self.copies, on_end=self._on_end, is_yielding=self._is_yielding,
        )  # fmt: skip
        wide = limits.between_regions()
        remote_repairer = KeyRepairer(
            runner, holdings.number, window=wide.exchange_window, per_s=wide.exchange_keys_per_s,
            congestion=CongestionWindow(wide, holdings.round_trips_us),
        )  # fmt: skip
        self._remote = RemoteExchangeRunner(
            self.exchanges, runner, holdings, remote_repairer, wide,
            copies=self.copies, on_end=self._on_end, is_yielding=self._is_yielding,
        )  # fmt: skip
        self._runners = (self.exchanges, self._remote)

    @property
    def exchanges_in_flight(self) -> int:
        """The number of exchanges that are running, paused or queued, with peers in any region."""
        return sum(runner.in_flight for runner in self._runners)

    @property
    def fetched_keys(self) -> int:
        """The number of records that this node's key repairs have fetched from its peers."""
        return sum(each.repairer.fetched for each in self._runners)

    @property
    def repairs_in_flight(self) -> int:
        """The number of keys that are being repaired or are queued, with peers in any region."""
        return sum(each.repairer.in_flight for each in self._runners)

    # ---- events --------------------------------------------------------------------------

    def on_up(self, peer: NodeNumber) -> None:
        """Schedule a comparison of all partitions with a peer that has become reachable.

        The peer may have restarted, so earlier exchanges with it are aborted.
        """
        self.on_down(peer)
        at = Instant(self.now + (_SETTLE_US if self._holdings.proofs.is_whole else 0))
        self._peers[peer] = _Peer(at, at)
        self._sweeps.start(peer, self._sweep(peer, self._peers[peer]))

    def on_down(self, peer: NodeNumber) -> None:
        """Abort all comparisons with a peer that has gone down."""
        self._peers.pop(peer, None)
        self._holdings.proofs.lost.on_down(peer)
        self._gaps.abandon()
        self._sweeps.cancel(lambda number: number == peer)
        for runner in self._runners:
            runner.abort(lambda name: name[0] == peer)

    def on_topology(self, changed: Set[Partition]) -> None:
        """Invalidate the comparisons of partitions whose owners have changed.

        Partitions that this node has just acquired are compared immediately.
        """
        self._partners = partners_of(self._holdings.topology(), self._holdings.number)
        self.stop(changed)
        self._gaps.abandon()
        self._sources.forget(changed)
        self.progress.forget(changed)
        self.former.search(self.now)
        for number, peer in self._peers.items():
            peer.lines = {at: begun for at, begun in peer.lines.items() if at not in changed}
            if self._in_a_hurry(number):
                self._hurry(number, self.now)

    def kick(self, now: Instant) -> None:
        """Start a sweep (a comparison of the shared partitions) with every peer immediately."""
        for number, peer in self._peers.items():
            peer.all_at, peer.hints = min(peer.all_at, now), 0
            self._hurry(number, now)

    def _hurry(self, number: NodeNumber, at: int) -> None:
        """Have the next round with a peer begin no later than an instant."""
        if at < (peer := self._peers[number]).next_at:
            peer.next_at = Instant(at)
            self._sweeps.wake(number)

    def stop(self, partitions: Set[Partition]) -> None:
        """Abort the comparisons of these partitions. The next round of anti-entropy restarts
        them.
        """
        for peer in self._peers.values():
            peer.left = deque(each for each in peer.left if each not in partitions)
        for runner in self._runners:
            runner.abort(lambda name: name[1] in partitions)

    def run(self) -> Steps[None]:
        """Run the exchanges that the sweeps queue. Each reachable peer has a sweep of its own."""
        yield Together([runner.run() for runner in self._runners])

    def _is_yielding(self) -> bool:
        """Return whether to throttle, because this node or a peer that streams records to it serves
        clients.
        """
        return (self.tick.is_busy or self.now < self.copies.yields_until) and not self._is_needed()

    def _is_needed(self) -> bool:
        """Return whether reads may be failing for want of this node, because it has lost data and
        another member is down or is catching up too. Recovery then matters more than latency.
        """
        return self._holdings.proofs.is_missed and (
            len(self._peers) < len(self._holdings.topology().members) - 1
            or any(peer.is_unproven for peer in self._peers.values())
        )

    def _is_remote(self, peer: NodeNumber) -> bool:
        return self._holdings.topology().is_remote(self._holdings.number, peer)

    def _runner_for(self, peer: NodeNumber) -> ExchangeRunner:
        return self._remote if self._is_remote(peer) else self.exchanges

    # ---- comparing root hashes with peers (sweeps) ---------------------------------------

    def _sweep(self, number: NodeNumber, peer: _Peer) -> Steps[None]:
        """Compare root hashes with a peer, round after round, until the peer goes down."""
        while True:
            yield Sleep(peer.next_at)
            if self.now >= peer.next_at:  # `_hurry` also ends the sleep for a later instant.
                self._begin_sweep(number, peer)
            while roots := self._next_roots(number, peer):
                responses = yield Ask({number: RootsRequest(0, roots)}, ANSWER_US, durable=True)
                if isinstance(response := responses.get(number), RootsResponse):
                    self._on_roots(peer, response)

    def _begin_sweep(self, number: NodeNumber, peer: _Peer) -> None:
        """Select the partitions to compare with a peer in the next round, and schedule the round
        after it.
        """
        proofs = self._holdings.proofs
        self.former.search_if_due(self.now)
        self._gaps.start_if_due(len(self._peers))
        if number not in self._partners and not self.former.wanted(number):
            # There is nothing to compare. All such peers share one wake-up.
            interval_us = 1_000 * self._limits.exchange_interval_ms
            peer.next_at = peer.all_at = Instant(self.now + interval_us - self.now % interval_us)
            return
        is_for_all = self.now >= peer.all_at
        if is_for_all and self._gets_hints(number, peer):
            peer.all_at, is_for_all = Instant(self.now + _SETTLE_US), False
        elif is_for_all:
            peer.all_at = Instant(self.now + 1_000 * self._limits.exchange_interval_ms)
            peer.hints = None
        initiates = is_for_all and self._holdings.number < number
        lost = proofs.lost.reports if is_for_all else ()  # The peer may have accepted a loss.
        wanted = dict.fromkeys((*self._wanting(), *self._gaps.wanted(number), *lost))
        peer.left.extend(proofs.owned() if initiates else wanted)
        if initiates and self._is_remote(number):
            # The nodes of a region begin at different partitions. Otherwise they would all send
            # the same missed writes across the link at the same time.
            regions, own = self._holdings.topology().region_of, self._holdings.number
            neighbours = [node for node, region in regions.items() if region == regions[own]]
            peer.left.rotate(len(peer.left) * neighbours.index(own) // len(neighbours))
        peer.left.extend(self.former.wanted(number))
        soon = Instant(self.now + _RETRY_US) if self._in_a_hurry(number) else peer.all_at
        peer.next_at = min(peer.all_at, soon)

    def _in_a_hurry(self, number: NodeNumber) -> bool:
        """Return whether any partition needs an urgent comparison with this peer."""
        return bool((number in self._partners and self._wanting()) or self.former.wanted(number))

    def _wanting(self) -> Iterable[Partition]:
        """Return the partitions that this node compares urgently and on its own initiative.

        These are the partitions that may be missing writes (unproven) or are not fenced. Unless
        transfers are paused, they also include those that must be compared before a keyspace's new
        n, r or w takes effect. The partitions in which this node is promoted are always included.
        """
        holdings = self._holdings
        comparisons = holdings.proofs.comparisons
        more = () if comparisons.is_paused else comparisons.left
        return dict.fromkeys((*holdings.proofs.unproven, *holdings.proofs.fences.wanted, *more))

    def _gets_hints(self, number: NodeNumber, peer: _Peer) -> bool:
        """Return whether hints are being delivered to a peer: some exist, and their number is
        falling.
        """
        before, peer.hints = peer.hints, self._hints_for(number)
        return peer.hints > 0 and (before is None or peer.hints < before)

    def _next_roots(self, number: NodeNumber, peer: _Peer) -> tuple[PartitionRoot, ...]:
        """Begin the comparisons of the next batch of partitions, and return their root hashes."""
        holdings = self._holdings
        lines: list[PartitionRoot] = []
        peer.lines = {}
        while peer.left and len(lines) < _BATCH:
            partition = peer.left.popleft()
            if self._is_in_flight(number, partition):
                # Skip a partition that is already being compared. That is common on a new replica
                # that is still receiving its data.
                continue
            view = holdings.compared(number, partition)
            if view is None or view.guest == number:
                continue
            report = holdings.node_clock.report(partition)
            unproven_generation = holdings.proofs.unproven_generation(partition)
            nothing = PeerClocks(b"", is_proven=False)
            drops = holdings.node_clock.drops_of(partition)
            root = self.former.root(partition) if view.guest else 0
            since = holdings.proofs.comparisons.since(partition)
            begun = ExchangeStart(
                number, view, report, unproven_generation, nothing, drops, root=root, since=since,
                epoch=holdings.topology().epoch, began_at=self.now,
                fence_generation=holdings.proofs.fences.generation(partition),
            )  # fmt: skip
            peer.lines[partition] = begun
            lines.append(holdings.line(view))
        return tuple(lines)

    def _on_roots(self, peer: _Peer, response: RootsResponse) -> None:
        lines, peer.lines = peer.lines, {}
        if response.epoch > self._holdings.topology().epoch:
            # The peer has a newer topology, perhaps with another replication factor, so ignore its
            # results. This node will receive that topology next.
            return
        # If the peer has an older topology, ignore the partitions whose owners have changed since.
        # The two nodes may disagree about which keyspaces they share there, so equal hashes would
        # prove nothing.
        void = self._changed_after(response.epoch) if response.epoch else ()
        compared = (each for each in response.answers if each.verdict is not RootComparison.NOT_NOW)
        peer.is_unproven = not all(each.is_proven for each in compared)
        for answer in response.answers:
            begun = lines.pop(answer.partition, None)
            if begun is not None and answer.partition not in void:
                self._on_answer(begun._replace(roots_id=response.id), answer)

    def _on_answer(self, begun: ExchangeStart, answer: RootResult) -> None:
        report = begun.report if answer.verdict is RootComparison.SAME else answer.report
        clocks = PeerClocks(report, answer.is_proven, PaxosReport.decode(answer.paxos), answer.lost)
        has_all = answer.is_proven and not answer.lost
        self._holdings.proofs.lost.on_report(answer.partition, begun.peer, has_all=has_all)
        needs_traces = answer.has_traces and bool(begun.unproven_generation or begun.since)
        begun = begun._replace(peer_floors=clocks, needs_traces=needs_traces)
        match answer.verdict:
            case RootComparison.SAME | RootComparison.FLOORS if needs_traces:
                self._exchange(begun)
            case RootComparison.SAME | RootComparison.FLOORS:
                if self.exchanges.is_valid(begun):
                    self._complete(begun, were_equal=True)
            case RootComparison.DIFFER if begun.view.guest:
                # Hand records over only to an owner that has caught up (is proven). Until then, the
                # owner cannot know which of this former owner's versions are already superseded.
                if answer.is_proven:
                    self._runner_for(begun.peer).add(begun)
            case RootComparison.DIFFER:
                # Pass on the peer's node clock (its summary of seen writes) now, for purging
                # tombstones. The clock is valid whether or not the exchange completes.
                self._on_peer_clocks(begun.peer, begun.view, begun.peer_floors)
                # If only the peer is still catching up (unproven), leave the exchange to the peer,
                # which can then request a stream of whole records.
                is_left_to_it = not answer.is_proven and not begun.unproven_generation
                if is_left_to_it or self._has_to_wait(begun.peer, answer.partition):
                    return
                self._exchange(begun)
            case RootComparison.NOT_NOW:
                self.progress.on_refused(begun.peer, answer.partition)
            case _:
                assert_never(answer.verdict)

    def _exchange(self, begun: ExchangeStart) -> None:
        partition = begun.view.partition
        is_new = self._holdings.proofs.may_lack_most(partition)
        may_copy = is_new and self._sources.may_copy(partition, begun.peer)
        self.progress.on_begin(begun.peer, partition)
        self._runner_for(begun.peer).add(begun._replace(may_copy=may_copy))

    def _is_in_flight(self, peer: NodeNumber, partition: Partition) -> bool:
        """Return whether an exchange of this partition with the peer is in progress or queued.

        A partition that is mostly missing is exchanged with one owner at a time, so that its
        records are streamed only once.
        """
        others = self._peers if self._holdings.proofs.may_lack_most(partition) else (peer,)
        return any(
            each.is_in_flight(other, partition) for other in others for each in self._runners
        )

    def _has_to_wait(self, peer: NodeNumber, partition: Partition) -> bool:
        """Return whether an exchange with this peer must be postponed.

        It is postponed while another exchange of the partition is in progress, or while this node
        waits to stream first from the owner that it replaces.
        """
        first = self._predecessor(partition)
        is_second = first != peer and first in self._peers
        return self._is_in_flight(peer, partition) or (
            is_second and self._sources.waits(partition, self.now)
        )

    def _predecessor(self, partition: Partition) -> NodeNumber:
        return self._holdings.topology().predecessor(partition, self._holdings.number)

    def _on_end(self, begun: ExchangeStart, tally: ExchangeStats, is_complete: bool) -> None:
        partition = begun.view.partition
        self.progress.on_end(begun.peer, partition, tally, is_complete=is_complete)
        self._sources.on_end(partition, begun.peer, has_copied_all=tally.has_copied_all)
        if begun.peer == self._predecessor(partition):
            self._sources.on_tried(partition)
        if is_complete:
            self._complete(begun, were_equal=False)
        if tally.copied or (begun.unproven_generation and is_complete):
            for number in self._peers:
                self._hurry(number, self.now + _SOON_US)

    def _complete(self, begun: ExchangeStart, *, were_equal: bool) -> None:
        """Finish a comparison after which the records are equal. Each node then merges the other's
        node clock (its summary of the writes it has seen) and Paxos state.

        `were_equal` means that the root hashes were equal at once, which the peer has seen too.
        """
        holdings, view, theirs = self._holdings, begun.view, begun.peer_floors
        if view.guest:
            if theirs.is_proven:
                self.former.on_complete(view.partition, begun.peer, begun.root)
            return
        # The peer needs to learn of the completion to close ballots, and to measure its lag.
        is_awaited = theirs.paxos.epoch or self._is_remote(begun.peer)
        if begun.report != theirs.report or (is_awaited and not were_equal):
            try:
                holdings.take_over(view, theirs.report)
            except BadClockReport:
                self.progress.on_refused(begun.peer, view.partition)
                return
            is_proven = holdings.proofs.is_proven(view.partition)
            over = TakeOver(begun.roots_id, view.partition, begun.report, is_proven)
            self.tick.out.send(begun.peer, over, durable=True)
        self._on_peer_clocks(begun.peer, view, theirs)
        self.progress.on_complete(begun.peer, view.partition, begun.began_at, self.now)
        holdings.lag.on_complete(begun.peer, view.partition, begun.began_at)
        self._count_towards_proofs(begun)
        self._gaps.on_complete(begun)
        holdings.closer.on_complete(begun.peer, view, theirs.paxos)

    def _count_towards_proofs(self, begun: ExchangeStart) -> None:
        """Count a complete comparison towards everything for which this node must catch up."""
        proofs, partition, theirs = self._holdings.proofs, begun.view.partition, begun.peer_floors
        # A peer in an earlier epoch could still accept the ballots that the fence must exclude.
        if theirs.paxos.epoch >= begun.epoch:
            proofs.fences.on_complete(
                partition,
                begun.peer,
                generation=begun.fence_generation,
                is_peer_fenced=theirs.paxos.is_fit,
            )
        has_all = theirs.paxos.is_fit if theirs.paxos.epoch else theirs.is_proven
        proofs.comparisons.on_complete(
            partition, begun.peer, since=begun.since, is_peer_proven=has_all
        )
        proofs.lost.on_compared(
            partition, begun.peer, decode_report(theirs.lost), is_peer_proven=theirs.is_proven
        )
        if proofs.on_complete(
            partition,
            begun.peer,
            unproven_generation=begun.unproven_generation,
            is_peer_proven=theirs.is_proven,
        ):
            self.tick.out.proven += (partition,)
