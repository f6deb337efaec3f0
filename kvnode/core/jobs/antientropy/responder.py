"""Handles the anti-entropy requests of other nodes.

- RootsRequest and HashesRequest are answered immediately from the hash trees.
- KeysRequest scans the store and returns fingerprints, whole records or traces. A request for a
  collection's chunk digests is answered immediately.
- TakeOver merges the peer's node clock into this node's.

Invariants:
- The only state kept for a peer is its last comparison of each partition and a bounded number of
  scans.
- A node clock is sent only once it is durable here, because the peer acts on it.
- A peer's clock is adopted only after a comparison by this process, and only if no data was lost
  since then.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Set
from typing import NamedTuple, assert_never

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import Page
from kvnode.core.jobs.antientropy.closing import NO_REPORT, BallotCloser, PaxosReport
from kvnode.core.jobs.antientropy.exchange import PAGE, KeyPage, SharedRanges, shared, visited
from kvnode.core.jobs.antientropy.region_lag import RegionLag
from kvnode.core.jobs.antientropy.traces import TraceCopier
from kvnode.core.keys import Partition, StorageKey, is_storage_key
from kvnode.core.messages.background import (
    ExchangeRequest,
    HashesRequest,
    HashesResponse,
    KeysRequest,
    KeysResponse,
    PartitionRoot,
    RootComparison,
    RootResult,
    RootsRequest,
    RootsResponse,
    TakeOver,
    refuse,
)
from kvnode.core.messages.events import Instant, NodeNumber, Outbox
from kvnode.core.replica.hash_trees import (
    GROUP_LEAVES,
    GROUPS,
    LEAVES,
    HashTrees,
    fingerprint_of_any,
)
from kvnode.core.replica.node_clock import BadClockReport, ClockReport, NodeClock
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Topology
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import without_waiting
from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.record import Encoded

_SCANS_MAX = 64
_PAGE_MAX = 4 * PAGE


class Holdings(NamedTuple):
    """The local state that anti-entropy reads: the Merkle trees, the node clock (a summary of the
    writes that this node has seen), the catch-up state of each partition, the topology, and the
    Paxos state of conditional writes.
    """

    number: NodeNumber
    last_own: Callable[[Partition], Dot]
    """Returns the last dot (version id) that this node has issued in a partition since it
    started.
    """
    trees: HashTrees
    node_clock: NodeClock
    proofs: UnprovenPartitions
    topology: Callable[[], Topology]
    closer: BallotCloser
    round_trips_us: Mapping[NodeNumber, int]
    lag: RegionLag
    traces: TraceCopier
    unchecked: Container[Partition] = ()
    """The partitions that cannot be compared yet (kvnode.core.jobs.integrity.rollback)."""

    @classmethod
    def of(cls, replica: Replica) -> Holdings:
        """Collect the state that anti-entropy needs from this node's `Replica`."""
        state = (replica.trees, replica.node_clock, replica.proofs)
        closer = BallotCloser(
            replica.number, replica.marks, replica.node_clock, replica.proofs,
            topology=lambda: replica.topology, turn=lambda: replica.turn,
        )  # fmt: skip
        return cls(
            replica.number,
            replica.last_own,
            *state,
            lambda: replica.topology,
            closer,
            replica.round_trips_us,
            RegionLag(replica.number),
            TraceCopier(replica),
            replica.unchecked,
        )

    def shared(self, peer: NodeNumber, partition: int) -> SharedRanges | None:
        """Return the keyspaces of a partition that this node and a peer both own.

        Returns None if they share none or the partition cannot be compared now.
        """
        view = self.compared(peer, partition)
        return None if view is None or view.guest else view

    def compared(self, peer: NodeNumber, partition: int) -> SharedRanges | None:
        """Return the keyspaces of a partition that can be compared with a peer, or None if none
        can.

        One of the two nodes may be a former owner that is handing its records over.
        """
        topology = self.topology()
        if not (0 <= partition < topology.partitions and self.trees.is_known(Partition(partition))):
            return None
        if partition in self.unchecked:
            return None
        sides = (topology, self.number, peer, Partition(partition))
        return shared(*sides) or visited(*sides)

    def line(self, view: SharedRanges) -> PartitionRoot:
        """Return a partition's Merkle root hash and node clock digest, for comparison with a
        peer.
        """
        partition = view.partition
        return PartitionRoot(
            partition,
            self.trees.root(partition, view.least_n),
            0 if view.guest else self.node_clock.digest(partition),
            self.proofs.is_proven(partition),
            self.closer.report(view),
        )

    def take_over(self, view: SharedRanges, report: bytes) -> None:
        """After a complete exchange, merge the peer's node clock (the writes it has seen) into
        ours.

        Raises:
            BadClockReport: The encoded clock is malformed.
        """
        if view.may_take:
            own = self.last_own(view.partition)
            self.node_clock.raise_to(view.partition, ClockReport.decode(report), own=own)


class PeerClocks(NamedTuple):
    """A peer's encoded node clock (the writes it has seen) for one partition, and whether the peer
    had caught up on that partition (was proven).
    """

    report: bytes
    is_proven: bool
    paxos: PaxosReport = NO_REPORT
    """The peer's Paxos state at the same time."""
    lost: bytes = b""
    """The ranges that the peer could not vouch for at that time."""


class ExchangeStart(NamedTuple):
    """The state at the start of a partition's comparison, which is needed again at its end."""

    peer: NodeNumber
    view: SharedRanges
    report: bytes
    """This node's encoded node clock (its summary of the writes it has seen) when the comparison
    began.
    """
    unproven_generation: int
    peer_floors: PeerClocks
    """The node clock (summary of seen writes) that the peer reported for the partition."""
    drops: int = 0
    """How many times this node had discarded the partition's node clock (its summary of seen
    writes) when the comparison began. A later discard means that data was lost, which invalidates
    the comparison.
    """
    roots_id: int = 0
    """The id of the RootsRequest that started the comparison."""
    root: int = 0
    """If this node is a former owner of the partition, the Merkle root hash of all its records in
    the partition; otherwise 0.
    """
    since: int = 0
    """If a change of a keyspace's n, r or w or a promotion waits for this comparison, the result of
    `Comparisons.since` when the comparison began; otherwise 0.
    """
    may_copy: bool = False
    """Whether this node may ask the peer to stream whole records instead of repairing key by key.
    It does so only if it turns out to lack most of the peer's records.
    """
    epoch: int = 0
    """This node's topology epoch when the comparison began."""
    fence_generation: int = 0
    """The result of `Fences.generation` when the comparison began."""
    began_at: Instant = Instant(0)
    needs_traces: bool = False
    """Whether this node is catching up, and the peer has traces of purged records."""

    @property
    def is_awaited(self) -> bool:
        """Whether this comparison is urgent, because this node needs it to catch up on the
        partition or to fence it, or a change of a keyspace's n, r or w waits for it.
        """
        return bool(self.unproven_generation or self.fence_generation or self.since)


class _Comparison(NamedTuple):
    """The latest comparison of a partition that a peer has started with this node."""

    roots_id: int
    drops: int
    """How many times this node had discarded the partition's node clock by then."""
    paxos: PaxosReport
    began_at: Instant


OnPeerClock = Callable[[NodeNumber, SharedRanges, PeerClocks], None]


class ExchangeResponder(Service):
    """Answers peers' anti-entropy requests for this node's Merkle hashes, keys and records."""

    job = JobName.ANTI_ENTROPY
    serves = (RootsRequest, HashesRequest, KeysRequest, TakeOver)
    needs_disk_space = False

    def __init__(
        self,
        runner: Runner,
        holdings: Holdings,
        *,
        on_peer_floors: OnPeerClock,
        keeps_for: Callable[[NodeNumber], bool],
        alarms: list[str],
    ) -> None:
        """Create the responder.

        Args:
            runner: Runs the tasks.
            holdings: The local state that is compared.
            on_peer_floors: Receives each node clock that a peer reports.
            keeps_for: Returns whether this node holds data, such as hints, that a node may lack.
            alarms: The list to which messages for the operator are added.
        """
        super().__init__(runner)
        self._holdings = holdings
        self._on_peer_clocks = on_peer_floors
        self._scans: TaskGroup[object] = self.new_group()
        self._compared: dict[tuple[NodeNumber, Partition], _Comparison] = {}
        self._keeps_for = keeps_for
        self.alarms = alarms

    @property
    def in_flight(self) -> int:
        """The number of peers' requests for keys or records that wait for their scan."""
        return len(self._scans)

    def on_topology(self, changed: Set[Partition]) -> None:
        """Invalidate the comparisons of partitions whose owners have changed."""
        for name in [name for name in self._compared if name[1] in changed]:
            del self._compared[name]

    def on_request(self, sender: NodeNumber, request: ExchangeRequest) -> None:
        """Answer a peer's request for root hashes, tree hashes or keys, or merge the node clock
        (summary of seen writes) that the peer sends after a complete comparison.
        """
        tick = self.tick
        match request:
            case RootsRequest():
                answers = tuple(self._compare(sender, request.id, line) for line in request.lines)
                epoch = self._holdings.topology().epoch
                response = RootsResponse(request.id, answers, not self._keeps_for(sender), epoch)
                tick.out.send(sender, response, durable=True)
            case HashesRequest():
                view = self._holdings.compared(sender, request.partition)
                hashes = HashesResponse(request.id, *self._hashes(view, request))
                tick.out.send(sender, hashes, durable=_is_visited(view))
            case KeysRequest():
                self._on_keys_request(sender, request)
            case TakeOver():
                # Merging the peer's node clock writes to disk. If the disk is full, skip the merge;
                # a later comparison repeats it.
                if tick.has_disk_space:
                    self._take_over(sender, request)
            case _:
                assert_never(request)

    def _send_keys(self, peer: NodeNumber, request: KeysRequest) -> None:
        """Scan the store, and send the peer the keys with their hashes or their records."""
        trees, out = self._holdings.trees, self.tick.out
        if (view := self._holdings.compared(peer, request.partition)) is None:
            self._refuse(peer, request, out)
            return
        if request.wants_traces:
            read = self._holdings.traces.read
            page = read(self.store, view.partition, request.start, _limit(request))
            out.send(peer, self._copies(request, view, page))
            return
        first, last = trees.leaf_bounds(view.partition, 0, LEAVES - 1)
        end = min(last, request.end) if last and request.end else request.end or last
        page = self.store.scan(Family.RECORDS, max(first, request.start), end, _limit(request))
        if request.wants_records:
            out.send(peer, self._copies(request, view, page), durable=True)
            return
        hashes, covered = page_of(page, trees, view)
        response = KeysResponse(
            request.id,
            is_known=True,
            keys=tuple(hashes),
            hashes=tuple(hashes.values()),
            is_last=covered is None,
            covered=covered or b"",
        )
        out.send(peer, response, durable=_is_visited(view))

    def _copies(self, request: KeysRequest, view: SharedRanges, page: Page) -> KeysResponse:
        """Build the response that streams a batch of records to the peer. The records are sent as
        stored, and the receiver verifies their checksums.
        """
        is_shown, (pairs, is_last) = self._holdings.trees.is_shown, page
        shown = [pair for pair in pairs if is_shown(StorageKey(pair[0]), view.least_n)]
        return KeysResponse(
            request.id,
            is_known=True,
            keys=tuple([StorageKey(key) for key, _ in shown]),
            hashes=(),
            is_last=is_last,
            covered=b"" if is_last else pairs[-1][0],
            records=tuple([Encoded(data) for _, data in shown]),
            is_busy=self.tick.is_busy,
        )

    def _compare(self, peer: NodeNumber, roots_id: int, line: PartitionRoot) -> RootResult:
        holdings, tick = self._holdings, self.tick
        view = holdings.compared(peer, line.partition)
        if view is None:
            return RootResult(line.partition, RootComparison.NOT_NOW, is_proven=False, report=b"")
        if view.guest:
            mine = holdings.line(view)
            verdict = RootComparison.SAME if mine.root == line.root else RootComparison.DIFFER
            return RootResult(view.partition, verdict, mine.is_proven, b"")
        if not line.is_proven and holdings.topology().transfer(view.partition) is None:
            # The peer may have been restored from a backup that has a lost write.
            holdings.node_clock.drop_bridges(view.partition)
        theirs, mine = PaxosReport.decode(line.paxos), holdings.line(view)
        # A node clock digest of 0 means that the peer only wants our node clock (our summary of
        # seen writes) and is not comparing records.
        if line.digest:
            drops = holdings.node_clock.drops_of(view.partition)
            self._compared[peer, view.partition] = _Comparison(roots_id, drops, theirs, tick.now)
            if mine.root == line.root:
                holdings.lag.on_complete(peer, view.partition, tick.now)
            if mine.root == line.root and tick.has_disk_space:
                holdings.closer.on_complete(peer, view, theirs)
        report = holdings.node_clock.report(view.partition)
        verdict = RootComparison.FLOORS if mine.root == line.root else RootComparison.DIFFER
        if mine.digest == line.digest:
            self._on_peer_clocks(peer, view, PeerClocks(report, line.is_proven, theirs))
            if mine.root == line.root:
                verdict, report = RootComparison.SAME, b""
        has_traces = self._has_traces_for(line)
        lost = holdings.proofs.lost.encoded(view.partition)
        return RootResult(
            view.partition, verdict, mine.is_proven, report, mine.paxos, has_traces, lost
        )

    def _has_traces_for(self, line: PartitionRoot) -> bool:
        """Return whether the requester may be catching up on a partition that has traces here."""
        topology = self._holdings.topology()
        is_moving = topology.altering or topology.transfer(line.partition) is not None
        if not line.digest or (line.is_proven and not is_moving):
            return False
        return bool(self._holdings.traces.read(self.store, line.partition, b"", 1).pairs)

    def _hashes(
        self, view: SharedRanges | None, request: HashesRequest
    ) -> tuple[bool, tuple[int, ...]]:
        trees = self._holdings.trees
        if (
            view is None
            or len(request.groups) > GROUPS
            or not all(0 <= g < GROUPS for g in request.groups)
        ):
            return False, ()
        if not request.groups:
            return True, tuple(trees.groups(view.partition, view.least_n))
        leaves = trees.leaves(view.partition, view.least_n, 0, LEAVES)
        found: list[int] = []
        for group in request.groups:
            found += leaves[group * GROUP_LEAVES : (group + 1) * GROUP_LEAVES]
        return True, tuple(found)

    def _on_keys_request(self, peer: NodeNumber, request: KeysRequest) -> None:
        view, out = self._holdings.compared(peer, request.partition), self.tick.out
        # A peer in another region runs four times as many exchanges at once.
        most = 4 * _SCANS_MAX if self._holdings.topology().is_multi_region else _SCANS_MAX
        if view is None or len(self._scans) >= most:
            self._refuse(peer, request, out)
            return
        if not request.limit and is_storage_key(request.start):
            out.send(peer, self._sums(request), durable=_is_visited(view))
            return
        self._scans.start(object(), without_waiting(self._send_keys, peer, request))

    def _sums(self, request: KeysRequest) -> KeysResponse:
        """Return the hash of each chunk of a collection's keys, with the first key of each
        chunk.
        """
        runs = self._holdings.trees.sums.digests(StorageKey(request.start))
        hashes = () if runs is None else (*runs.values(),)
        return KeysResponse(
            request.id, True, (*(runs or ()),), hashes, is_last=bool(hashes), covered=b""
        )

    def _refuse(self, peer: NodeNumber, request: KeysRequest, out: Outbox) -> None:
        response = refuse(request)
        assert response is not None
        out.send(peer, response)

    def _take_over(self, peer: NodeNumber, request: TakeOver) -> None:
        view = self._holdings.shared(peer, request.partition)
        if view is None:
            return
        # The message may have been delayed. Ignore it if this node has restarted or lost records
        # since the comparison, because the comparison then says nothing about the current data.
        began = self._compared.get((peer, view.partition))
        drops = self._holdings.node_clock.drops_of(view.partition)
        if began is None or (began.roots_id, began.drops) != (request.roots_id, drops):
            return
        try:
            self._holdings.take_over(view, request.report)
        except BadClockReport as exc:
            self.alarms.append(
                f"node {peer} sent an invalid node clock (its summary of the writes that it has) "
                f"during anti-entropy, which this node ignored: {exc}"
            )
            return
        self._holdings.closer.on_complete(peer, view, began.paxos)
        self._holdings.lag.on_complete(peer, view.partition, began.began_at)
        self._on_peer_clocks(peer, view, PeerClocks(request.report, request.is_proven, began.paxos))


def page_of(page: Page, trees: HashTrees, view: SharedRanges) -> KeyPage:
    """Return the keys and record hashes from a scan, for the keyspaces that both nodes
    replicate.
    """
    hashes = {}
    for name, data in page.pairs:
        key = StorageKey(name)
        if trees.is_shown(key, view.least_n):
            hashes[key] = fingerprint_of_any(key, data)
    return KeyPage(hashes, None if page.is_last else page.pairs[-1][0])


def _is_visited(view: SharedRanges | None) -> bool:
    """Return whether the requester is a former owner, which may delete its copy of the partition
    based on this node's response.
    """
    return view is not None and view.guest != 0


def _limit(request: KeysRequest) -> int:
    return max(1, min(request.limit, _PAGE_MAX))
