"""The anti-entropy exchange, in which two owners compare a partition and repair the differences.

An exchange is a generator that runs on the initiating node. It yields the step that it needs next
and receives the result. `ExchangeRunner` sends the messages, reads the store and repairs keys. The
steps are:

1. Fetch the peer's hash tree, first the groups and then the leaves of the groups that differ.
2. List the keys of the differing leaves on both nodes, page by page.
3. Pause once for every few hundred differing keys, and list them again.
4. Repair the keys that still differ in the same way.

The pause exists because a write in flight makes replicas differ for a moment. A key is repaired
only if neither fingerprint has changed after the pause. Otherwise it is checked a few more times. A
key that keeps changing, such as a busy lock, is then repaired too: it may never be seen equal, and
the exchange only has to give each node what the other had at the start.

An unproven node that lacks most of the peer's data, such as a new or wiped node, has whole records
streamed to it instead. Streaming does not complete the exchange; the next exchange compares the
result. It can therefore be interrupted at any point and resumes with the missing records.

After a complete exchange each node may adopt the node clock that the other had at the start. Every
key was equal on both nodes at some later instant, or was repaired. So every dot that one node had
seen is now either live on both or superseded on both.

A former owner takes part as a *guest*. It sends the current owner the records that the owner lacks,
receives nothing, and neither node adopts the other's clock.

Hash trees are needed in addition to node clocks, because clocks miss some differences: versions
that were superseded by timestamp on one owner only, and records that one owner reaped or lost.

Invariants:
- An equal partition costs one root hash.
- Each run of differing leaves costs O(tree depth) requests.
- An exchange that reports completion has found every key equal or has repaired it.

See Dynamo (SOSP 2007), section 4.7, and for node clocks DottedDB (SRDS 2017), section 4.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvnode.core.jobs.antientropy.range_cursor import Range, RangeCursor
from kvnode.core.keys import Partition, StorageKey, is_entry
from kvnode.core.replica.chunk_digests import collection_of, end_of
from kvnode.core.replica.chunk_digests import differing as differing_runs
from kvnode.core.replica.hash_trees import GROUP_LEAVES, LEAVES, HashTrees
from kvnode.core.ring.topology import Topology

PAGE = 128
"""Records in one page of a key listing. A page is read in one scan, including its values."""
_WIDE = 4
"""When differing keys are rechecked, one listing may hold this many pages of keys, to allow for
keys that were written since the first listing.
"""
_RECHECKS = 4
_SUSPECTS = 512
"""An anti-entropy comparison collects about this many differing keys, then pauses once and rechecks
all of them. With one pause for each differing key range, a node that had been down for long would
wait a second for every few keys.
"""


class SharedRanges(NamedTuple):
    """The keyspaces that two nodes both replicate in one partition, and can therefore compare.

    Keyspaces can have different replication factors (n), so two replicas of a partition need not
    store the same keyspaces.
    """

    partition: Partition
    least_n: int
    """Both nodes store every keyspace whose replication factor is at least this number."""
    may_take: bool
    """Whether this node may merge the peer's node clock (its summary of the writes it has seen).
    That requires the peer to replicate every keyspace that this node replicates in the partition.
    """
    may_give: bool
    """Whether the peer may merge this node's clock (its summary of the writes it has seen). That
    requires this node to replicate every keyspace that the peer replicates in the partition.
    """
    guest: int = 0
    """The number of the node that no longer owns the partition and only hands its records over, or
    0 if both nodes own the partition.
    """


def shared(topology: Topology, here: int, there: int, partition: Partition) -> SharedRanges | None:
    """Return the keyspaces that both nodes replicate in a partition, or None unless both nodes own
    the partition.
    """
    mine, theirs = position_of(topology, here, partition), position_of(topology, there, partition)
    if here == there or mine is None or theirs is None:
        return None
    ns = [keyspace.copies for keyspace in topology.keyspaces]
    return SharedRanges(
        partition,
        max(mine, theirs) + 1,
        may_take=not any(mine < n <= theirs for n in ns),
        may_give=not any(theirs < n <= mine for n in ns),
    )


def visited(topology: Topology, here: int, there: int, partition: Partition) -> SharedRanges | None:
    """Return the keyspaces of a partition that a former owner compares with a current owner.

    Returns None unless exactly one of the two nodes owns the partition.
    """
    mine, theirs = position_of(topology, here, partition), position_of(topology, there, partition)
    if (mine is None) is (theirs is None):
        return None
    place, guest = (theirs, here) if mine is None else (mine, there)
    assert place is not None
    return SharedRanges(partition, place + 1, may_take=False, may_give=False, guest=guest)


def position_of(topology: Topology, node: int, partition: Partition) -> int | None:
    """Return a node's lowest index in a partition's preference lists, or None if it is in none.

    The node replicates the keyspaces whose n is greater than that index.
    """
    transfer = topology.transfer(partition)
    rows = (topology.owner_numbers[partition], transfer.owners if transfer else ())
    return min((row.index(node) for row in rows if node in row), default=None)


class FetchHashes(NamedTuple):
    """A step that fetches part of the peer's Merkle tree and receives a list of hashes.

    If `groups` is empty, the step fetches the hash of each group of leaves. Otherwise it fetches
    the leaf hashes of those groups.
    """

    groups: tuple[int, ...]


class FetchKeys(NamedTuple):
    """A step that lists the keys of one range on both nodes. Its result is two KeyPages: this
    node's and the peer's.
    """

    start: bytes
    end: bytes | None
    limit: int


class FetchDigests(NamedTuple):
    """A step that fetches the peer's hash of each chunk of one collection's keys, as a KeyPage.

    Each node keeps these chunk digests in memory, so this step reads nothing from the local store.
    """

    collection: StorageKey


class KeyPage(NamedTuple):
    """One page of a node's keys, each with the fingerprint (hash) of its record."""

    hashes: Mapping[StorageKey, int]
    covered: bytes | None
    """The last key that was scanned, or None if the scan reached the end of the range."""


class StreamRecords(NamedTuple):
    """A step that fetches one batch of the peer's records in a key range and stores them locally.

    Its result is the last key of the batch, or None if no more records follow.
    """

    start: bytes
    end: bytes | None


class Pause(NamedTuple):
    """A step that waits briefly, so that writes in flight can reach both nodes before differing
    keys are compared again.
    """


class RepairKeys(NamedTuple):
    """A step that repairs these keys with the peer. Its result is the number of keys repaired."""

    keys: tuple[tuple[StorageKey, bool], ...]
    """Pairs of a key to repair and whether this node has a record for that key."""


Step = FetchHashes | FetchKeys | FetchDigests | StreamRecords | Pause | RepairKeys
Conversation = Generator[Step, Any, bool]


@dataclass(slots=True)
class ExchangeStats:
    """Counters for one anti-entropy comparison of a partition with a peer (an exchange)."""

    differing: int = 0
    """The number of keys that differed between the nodes, excluding writes in flight."""
    repaired: int = 0
    narrowed: int = 0
    """The number of large collections that were compared by chunk hashes instead of key by key."""
    copied: int = 0
    """The number of records that the peer streamed to this node."""
    has_copied_all: bool = False
    """Whether the peer has streamed all its records, so that streaming again would not help."""


def exchange(
    trees: HashTrees,
    view: SharedRanges,
    tally: ExchangeStats,
    *,
    rechecks: bool,
    is_unproven: bool = False,
    bridged: int = 0,
) -> Conversation:
    """Compare a partition with a peer and repair the keys that differ.

    Args:
        trees: This node's hash trees. They are read again after every response.
        view: The data that both nodes replicate.
        tally: Counters that the exchange updates.
        rechecks: Recheck a key after a pause before repairing it. This is unnecessary for an
            unproven node, whose missing keys are really lost, and for a former owner, which
            receives no writes. A topology change cannot wait for hot keys to stop changing either.
        is_unproven: This node is unproven (it may be missing acknowledged writes) and may lack most
            of the records.
        bridged: Differing leaves are listed together if at most this many equal ones separate them.

    Returns:
        Whether the exchange is complete: every key was equal at some instant, or was repaired.
    """
    is_complete = True
    spots: list[_Spot] = []
    is_empty = is_unproven and not trees.root(view.partition, view.least_n)
    everything = trees.leaf_bounds(view.partition, 0, LEAVES - 1)
    ranges = [everything] if is_empty else (yield from _ranges(trees, view, bridged))
    if is_empty or (is_unproven and ranges and (yield from _is_lacking(ranges))):
        yield from _copy(ranges)
        if tally.copied:
            tally.has_copied_all = True
            return False
    cursor = RangeCursor(ranges)
    streamed: StorageKey | None = None
    while cursor.next is not None:
        at, end = cursor.next
        ours, theirs = yield FetchKeys(at, end, PAGE)
        missing = _missing_collection(ours, theirs) if is_unproven else None
        if missing is not None and missing != streamed:
            # An earlier stream of records was interrupted inside this collection, so stream the
            # rest. The same page of keys is compared afterwards.
            streamed = missing
            yield from _copy([(at, _least(end, end_of(missing)))])
            continue
        differing, covered = _differences(ours, theirs)
        if view.guest:
            differing = {key: pair for key, pair in differing.items() if pair[0]}
        after = cursor.go_on(covered)
        if differing and rechecks:
            spots.append(_Spot(at, after, differing))
        elif differing:
            is_complete &= yield from _repair(differing, tally)
        if sum(len(spot.suspects) for spot in spots) >= _SUSPECTS:
            is_complete &= yield from _recheck(spots, tally)
            spots = []
        if collection := cursor.long_one():
            yield from _narrow(trees, cursor, collection, tally, rechecks=rechecks)
    if spots:
        is_complete &= yield from _recheck(spots, tally)
    return is_complete


def _narrow(
    trees: HashTrees,
    cursor: RangeCursor,
    collection: StorageKey,
    tally: ExchangeStats,
    *,
    rechecks: bool,
) -> Generator[Step, Any, None]:
    """Skip the chunks (key ranges) of a large collection whose digests are equal on both nodes.

    The first request makes each node compute its digests in the background. If `rechecks` is set,
    the exchange pauses once to wait for them. If the digests are still missing, the exchange lists
    some more pages and requests them again. It never leaves the collection to a later exchange: a
    node caches the digests of only a few collections, so they could be evicted before every later
    exchange, too.
    """
    for may_wait in (rechecks, False):
        theirs: KeyPage = yield FetchDigests(collection)
        ours = trees.sums.digests(collection)
        if ours is not None and theirs.covered is None:
            cursor.keep_to(collection, differing_runs(ours, theirs.hashes, end_of(collection)))
            tally.narrowed += 1
            return
        if not may_wait:
            return
        yield Pause()


def _copy(ranges: Sequence[Range]) -> Generator[Step, Any, None]:
    """Stream all of the peer's records in these ranges."""
    for start, end in ranges:
        at: bytes | None = start
        while at is not None:
            covered: bytes | None = yield StreamRecords(at, end)
            at = None if covered is None else covered + b"\x00"


def _is_lacking(ranges: Sequence[Range]) -> Generator[Step, Any, bool]:
    """Return whether this node lacks most of the peer's keys in the widest of these key ranges.

    Only the first page of keys is checked. That is a fair sample, because keys are ordered by their
    hash.
    """
    start, end = max(ranges, key=lambda each: _token(each[1]) - _token(each[0]))
    ours, theirs = yield FetchKeys(start, end, PAGE)
    listed = [key for key in theirs.hashes if ours.covered is None or key <= ours.covered]
    return 2 * sum(key not in ours.hashes for key in listed) > len(listed)


def _missing_collection(ours: KeyPage, theirs: KeyPage) -> StorageKey | None:
    """Return the collection that the peer's whole page of keys belongs to, if this node has none of
    those keys. Otherwise return None.

    `_is_lacking` cannot detect this case, because it samples only the start of a range. All entries
    of a collection share one Merkle leaf, so the range also contains the entries that have already
    arrived.
    """
    if theirs.covered is None or not theirs.hashes:
        return None
    last = theirs.covered
    if (ours.covered is not None and ours.covered < last) or any(k <= last for k in ours.hashes):
        return None
    first, final = min(theirs.hashes), max(theirs.hashes)
    return (
        collection_of(first)
        if is_entry(first) and collection_of(first) == collection_of(final)
        else None
    )


def _token(edge: bytes | None) -> int:
    return 1 << 64 if edge is None else int.from_bytes(edge[:8], "big")


def _ranges(
    trees: HashTrees, view: SharedRanges, bridged: int
) -> Generator[Step, Any, list[Range]]:
    """Return the key ranges whose hashes differ between the two nodes."""
    partition, least_n = view.partition, view.least_n
    theirs: Sequence[int] = yield FetchHashes(())
    ours = trees.groups(partition, least_n)
    groups = tuple(
        at for at, pair in enumerate(zip(ours, theirs, strict=True)) if pair[0] != pair[1]
    )
    if not groups:
        return []
    received: Sequence[int] = yield FetchHashes(groups)
    mine = trees.leaves(partition, least_n, 0, LEAVES)
    other = list(mine)
    for at, group in enumerate(groups):
        first = group * GROUP_LEAVES
        other[first : first + GROUP_LEAVES] = received[at * GROUP_LEAVES : (at + 1) * GROUP_LEAVES]
    return [trees.leaf_bounds(partition, *run) for run in runs_of(mine, other, bridged)]


def runs_of(mine: Sequence[int], other: Sequence[int], bridged: int = 0) -> list[tuple[int, int]]:
    """Return the first and last index of each sequence of adjacent Merkle leaves that differ.

    A leaf that is empty on both nodes does not end a sequence, because an empty leaf adds no keys
    to the listing. Nor do up to `bridged` other equal leaves.
    """
    runs: list[tuple[int, int]] = []
    equal = 0
    for at, (here, there) in enumerate(zip(mine, other, strict=True)):
        if here != there:
            runs.append((runs.pop()[0], at) if runs and equal <= bridged else (at, at))
            equal = 0
        elif here:
            equal += 1
    return runs


_Differing = dict[StorageKey, tuple[int, int]]
"""Maps each differing key to its record's hash on this node and on the peer; 0 means absent."""


class _Spot(NamedTuple):
    """A key range in which the two nodes' records differed, with the keys to recheck after a
    pause.
    """

    start: bytes
    end: bytes | None
    suspects: _Differing


def _recheck(spots: Sequence[_Spot], tally: ExchangeStats) -> Generator[Step, Any, bool]:
    """Pause, list the differing keys again, and repair those whose hashes have not changed.

    Keys that are still changing after several pauses are repaired as they are. Returns whether
    every key was equal on both nodes or has been repaired.
    """
    is_repaired = True
    for _ in range(_RECHECKS):
        yield Pause()
        restless: list[_Spot] = []
        for spot in spots:
            now, covered = _differences(*(yield FetchKeys(spot.start, spot.end, _WIDE * PAGE)))
            steady = {key: pair for key, pair in spot.suspects.items() if now.get(key) == pair}
            if steady:
                is_repaired &= yield from _repair(steady, tally)
            # A key that is now equal on both nodes needs no repair. A key beyond the end of the
            # listed page has not been rechecked, so it stays in the list.
            left = {
                key: now.get(key, pair)
                for key, pair in spot.suspects.items()
                if key not in steady and (key in now or (covered is not None and key > covered))
            }
            if left:
                restless.append(spot._replace(suspects=left))
        if not restless:
            return is_repaired
        spots = restless
    for spot in spots:
        is_repaired &= yield from _repair(spot.suspects, tally)
    return is_repaired


def _repair(differing: _Differing, tally: ExchangeStats) -> Generator[Step, Any, bool]:
    tally.differing += len(differing)
    repaired: int = yield RepairKeys(
        tuple((key, pair[0] != 0) for key, pair in sorted(differing.items()))
    )
    tally.repaired += repaired
    return repaired == len(differing)


def _differences(ours: KeyPage, theirs: KeyPage) -> tuple[_Differing, bytes | None]:
    """Compare two pages of keys, up to the end of the page that ends first.

    Returns the differing keys, and the last key compared (None if both pages reach the end of the
    range).
    """
    covered = _least(ours.covered, theirs.covered)
    keys = [key for key in {**ours.hashes, **theirs.hashes} if covered is None or key <= covered]
    pairs = {key: (ours.hashes.get(key, 0), theirs.hashes.get(key, 0)) for key in keys}
    return {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}, covered


def _least(left: bytes | None, right: bytes | None) -> bytes | None:
    if left is None or right is None:
        return right if left is None else left
    return min(left, right)
