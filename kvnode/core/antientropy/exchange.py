"""An exchange: two owners compare one partition, and what differs is mended.

The conversation is a generator on the side that asks. It yields what it needs next and is sent the
answer; whoever drives it (kvnode.core.antientropy.schedule) carries the messages, reads the store
and mends:

    Hashes -> groups that differ -> Hashes -> leaves that differ -> Listing, page by page
           -> keys that differ -> one Pause for some hundreds of them
           -> Listing again, slice by slice -> keys that still differ alike -> Mend

Who is in doubt and lacks most of what the other holds, as a newcomer or after a wipe, has whole
records sent instead: Copy, slice by slice. That decides nothing, and completes nothing: the next
exchange compares. So it can be broken off anywhere, and goes on with what is missing then.

A write that is under way differs for a moment. So a key is mended only if neither side's
fingerprint has changed when it is looked at again after a pause; if one has, it is looked at once
more, a few times. A key that never stood still leaves the exchange incomplete: no harm, the next
one sees it.

Why a complete exchange lets both take over what the other had seen when it began: each key was, at
some instant after that, in one state at both, or was mended to be. So a dot that one had seen is
live at both, or gone from both.

A former owner is a *guest*: it compares what it still holds with an owner, which takes what it
lacks. Nothing comes back, and neither takes over what the other has seen.

What floors alone would not show, and trees do: versions superseded by their stamps at one owner
only, what was reaped or lost on one side, records that a rebuild found damaged.

Laws: a partition that does not differ costs one line; keys that differ cost O(depth) asks for each
run of leaves in which they are; nothing is mended that was merely under way; when it ends as
complete, every key was equal or mended.
Tests: tests/unit/core/antientropy/test_exchange.py, tests/property/test_exchange_laws.py.
Source: Dynamo (SOSP 2007), section 4.7; DottedDB (SRDS 2017), section 4, for the floors.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvnode.core.antientropy.range_cursor import Range, RangeCursor
from kvnode.core.keys import Partition, StorageKey, is_entry
from kvnode.core.replica.chunk_digests import differing as differing_runs
from kvnode.core.replica.chunk_digests import end_of, room_of
from kvnode.core.replica.hash_trees import GROUP_LEAVES, LEAVES, HashTrees
from kvnode.core.ring.topology import Topology

PAGE = 128
"""Records in one slice of a listing: a slice is read in one go, values and all."""
_WIDE = 4
"""A second look lists up to this many pages at once, for what came in between."""
_LOOKS = 4
_SUSPECTS = 512
"""About so many keys share one pause before they are looked at again. One pause for each run of
leaves would make a node that was away for long wait a second for every few keys."""


class SharedRanges(NamedTuple):
    """What two owners of a partition have in common."""

    partition: Partition
    least_n: int
    """Both own the records of keyspaces with this n or a greater one."""
    may_take: bool
    """The other's floors speak of all keyspaces that this node owns here."""
    may_give: bool
    """This node's floors speak of all keyspaces that the other owns here."""
    guest: int = 0
    """Which of the two owns it no more, and only gives what it has; 0: both are owners."""


def shared(topology: Topology, here: int, there: int, partition: Partition) -> SharedRanges | None:
    """Return what two nodes share of a partition; None if they do not both own it."""
    mine, theirs = _place(topology, here, partition), _place(topology, there, partition)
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
    """Return what a guest compares with an owner; None unless one is this, the other that."""
    mine, theirs = _place(topology, here, partition), _place(topology, there, partition)
    if (mine is None) is (theirs is None):
        return None
    place, guest = (theirs, here) if mine is None else (mine, there)
    assert place is not None
    return SharedRanges(partition, place + 1, may_take=False, may_give=False, guest=guest)


def _place(topology: Topology, node: int, partition: Partition) -> int | None:
    """Return the first place of a node in a partition's rows: it holds the keyspaces with a greater
    n. None: it has no part in it."""
    transfer = topology.transfer(partition)
    rows = (topology.owner_numbers[partition], transfer.row if transfer else ())
    return min((row.index(node) for row in rows if node in row), default=None)


class FetchHashes(NamedTuple):
    """Needs the other's groups (none named), or the leaves of these. Sent: a sequence of ints."""

    groups: tuple[int, ...]


class FetchKeys(NamedTuple):
    """Needs both sides' keys of a range. Sent: (ours, theirs), two Pages."""

    start: bytes
    end: bytes | None
    limit: int


class FetchDigests(NamedTuple):
    """Requests the peer's chunk digests of one collection. Receives them as a Page.

    Each side keeps its own digests in memory, so this step reads nothing from the local store.
    """

    collection: StorageKey


class KeyPage(NamedTuple):
    """A slice of one side's listing."""

    hashes: Mapping[StorageKey, int]
    covered: bytes | None
    """The last key that was looked at; None: all of the range was."""


class StreamRecords(NamedTuple):
    """Needs the records that the other holds in a range, stored here. Sent: the last key of the
    slice that was; None: no more are to be had."""

    start: bytes
    end: bytes | None


class Pause(NamedTuple):
    """Needs a while to pass. Sent: nothing."""


class RepairKeys(NamedTuple):
    """Needs these keys mended. Sent: how many were."""

    keys: tuple[tuple[StorageKey, bool], ...]
    """(key, whether this side holds it)."""


Step = FetchHashes | FetchKeys | FetchDigests | StreamRecords | Pause | RepairKeys
Conversation = Generator[Step, Any, bool]


@dataclass(slots=True)
class ExchangeStats:
    """How far an exchange has come."""

    differing: int = 0
    """Keys that were found to differ and were not merely under way."""
    mended: int = 0
    narrowed: int = 0
    """Large collections that were compared by their chunk digests."""
    copied: int = 0
    """Records that were sent whole."""
    has_copied_all: bool = False
    """They were all that the other had to send: what differs still, another copy would not mend."""


def exchange(
    trees: HashTrees,
    view: SharedRanges,
    tally: ExchangeStats,
    *,
    is_patient: bool,
    is_in_doubt: bool = False,
) -> Conversation:
    """Compare a partition and mend what differs.

    Args:
        trees: this side's; looked at whenever an answer comes.
        view: which records both sides own.
        tally: kept up to date.
        is_patient: look twice before mending. An unproven side need not: what it lacks is lost; nor
            a guest, which is written to no more; nor may a change wait until hot keys stand still.
        is_in_doubt: this side is unproven, and may lack most.

    Returns:
        Whether it is complete: every key was equal at some instant, or was mended.
    """
    is_complete = True
    spots: list[_Spot] = []
    is_empty = is_in_doubt and not trees.root(view.partition, view.least_n)
    everything = trees.leaf_bounds(view.partition, 0, LEAVES - 1)
    ranges = [everything] if is_empty else (yield from _ranges(trees, view))
    if is_empty or (is_in_doubt and ranges and (yield from _is_lacking(ranges))):
        yield from _copy(ranges)
        if tally.copied:
            tally.has_copied_all = True
            return False
    way = RangeCursor(ranges)
    streamed: StorageKey | None = None
    while way.next is not None:
        at, end = way.next
        ours, theirs = yield FetchKeys(at, end, PAGE)
        missing = _missing_collection(ours, theirs) if is_in_doubt else None
        if missing is not None and missing != streamed:
            # Streaming was interrupted inside this collection. The page is compared afterwards.
            streamed = missing
            yield from _copy([(at, _least(end, end_of(missing)))])
            continue
        differing, covered = _differences(ours, theirs)
        if view.guest:
            differing = {key: pair for key, pair in differing.items() if pair[0]}
        after = way.go_on(covered)
        if differing and is_patient:
            spots.append(_Spot(at, after, differing))
        elif differing:
            is_complete &= yield from _mend(differing, tally)
        if sum(len(spot.suspects) for spot in spots) >= _SUSPECTS:
            is_complete &= yield from _look_again(spots, tally)
            spots = []
        if room := way.long_one():
            yield from _narrow(trees, way, room, tally, is_patient=is_patient)
    if spots:
        is_complete &= yield from _look_again(spots, tally)
    return is_complete


def _narrow(
    trees: HashTrees, way: RangeCursor, room: StorageKey, tally: ExchangeStats, *, is_patient: bool
) -> Generator[Step, Any, None]:
    """Skip the chunks of a large collection whose digests are equal on both sides.

    The first request makes each side compute its digests in the background, and a patient exchange
    waits for that once. If they are still missing, the exchange lists some more pages and requests
    them again. It never leaves the collection to a later exchange: a node keeps the digests of only
    a few collections, so they could be evicted before every later exchange, too.
    """
    for may_wait in (is_patient, False):
        theirs: KeyPage = yield FetchDigests(room)
        ours = trees.sums.told(room)
        if theirs.covered or (theirs.covered is None and not theirs.hashes):
            way.keep_to(room, [(room, end_of(room))])  # a node of 0.1 has no digests
            return
        if ours is not None and theirs.covered is None:
            way.keep_to(room, differing_runs(ours, theirs.hashes, end_of(room)))
            tally.narrowed += 1
            return
        if not may_wait:
            return
        yield Pause()


def _copy(ranges: Sequence[Range]) -> Generator[Step, Any, None]:
    """Have all that the other holds in these ranges sent. A node of 0.1 sends nothing."""
    for start, end in ranges:
        at: bytes | None = start
        while at is not None:
            covered: bytes | None = yield StreamRecords(at, end)
            at = None if covered is None else covered + b"\x00"


def _is_lacking(ranges: Sequence[Range]) -> Generator[Step, Any, bool]:
    """Say whether most keys of the widest range are missing here. One page of it stands for all:
    keys are spread by their hash."""
    start, end = max(ranges, key=lambda each: _token(each[1]) - _token(each[0]))
    ours, theirs = yield FetchKeys(start, end, PAGE)
    listed = [key for key in theirs.hashes if ours.covered is None or key <= ours.covered]
    return 2 * sum(key not in ours.hashes for key in listed) > len(listed)


def _missing_collection(ours: KeyPage, theirs: KeyPage) -> StorageKey | None:
    """Return the collection that fills the peer's page, if this side has no key of that page.

    `_is_lacking` cannot find this case. It samples the start of a range, and all entries of a
    collection share one leaf, so the entries that have arrived are still part of that range.
    """
    if theirs.covered is None or not theirs.hashes:
        return None
    last = theirs.covered
    if (ours.covered is not None and ours.covered < last) or any(k <= last for k in ours.hashes):
        return None
    first, final = min(theirs.hashes), max(theirs.hashes)
    return room_of(first) if is_entry(first) and room_of(first) == room_of(final) else None


def _token(edge: bytes | None) -> int:
    return 1 << 64 if edge is None else int.from_bytes(edge[:8], "big")


def _ranges(trees: HashTrees, view: SharedRanges) -> Generator[Step, Any, list[Range]]:
    """Return the ranges of keys in which the two sides differ."""
    partition, least_n = view.partition, view.least_n
    theirs: Sequence[int] = yield FetchHashes(())
    ours = trees.groups(partition, least_n)
    groups = tuple(
        at for at, pair in enumerate(zip(ours, theirs, strict=True)) if pair[0] != pair[1]
    )
    if not groups:
        return []
    told: Sequence[int] = yield FetchHashes(groups)
    mine = trees.leaves(partition, least_n, 0, LEAVES)
    other = list(mine)
    for at, group in enumerate(groups):
        first = group * GROUP_LEAVES
        other[first : first + GROUP_LEAVES] = told[at * GROUP_LEAVES : (at + 1) * GROUP_LEAVES]
    return [trees.leaf_bounds(partition, *run) for run in runs_of(mine, other)]


def runs_of(mine: Sequence[int], other: Sequence[int]) -> list[tuple[int, int]]:
    """Return the runs (first, last) of leaves that differ; leaves that are empty on both sides do
    not part two runs, since listing them costs nothing."""
    runs: list[tuple[int, int]] = []
    is_open = False
    for at, (here, there) in enumerate(zip(mine, other, strict=True)):
        if here != there:
            runs.append((runs.pop()[0], at) if is_open else (at, at))
            is_open = True
        elif here:
            is_open = False
    return runs


_Differing = dict[StorageKey, tuple[int, int]]
"""key -> fingerprints (ours, theirs); 0: absent."""


class _Spot(NamedTuple):
    """A slice of keys of which some differed when it was listed."""

    start: bytes
    end: bytes | None
    suspects: _Differing


def _look_again(spots: Sequence[_Spot], tally: ExchangeStats) -> Generator[Step, Any, bool]:
    """Mend those suspects that differ as they did before. Returns whether all were settled."""
    is_mended = True
    for _ in range(_LOOKS):
        yield Pause()
        restless: list[_Spot] = []
        for spot in spots:
            now, covered = _differences(*(yield FetchKeys(spot.start, spot.end, _WIDE * PAGE)))
            steady = {key: pair for key, pair in spot.suspects.items() if now.get(key) == pair}
            if steady:
                is_mended &= yield from _mend(steady, tally)
            # Beyond what was listed nothing is known; equal by now is as good as equal before.
            left = {
                key: now.get(key, pair)
                for key, pair in spot.suspects.items()
                if key not in steady and (key in now or (covered is not None and key > covered))
            }
            if left:
                restless.append(spot._replace(suspects=left))
        if not restless:
            return is_mended
        spots = restless
    return False


def _mend(differing: _Differing, tally: ExchangeStats) -> Generator[Step, Any, bool]:
    tally.differing += len(differing)
    mended: int = yield RepairKeys(
        tuple((key, pair[0] != 0) for key, pair in sorted(differing.items()))
    )
    tally.mended += mended
    return mended == len(differing)


def _differences(ours: KeyPage, theirs: KeyPage) -> tuple[_Differing, bytes | None]:
    """Return the keys that differ, as far as both listings go, and how far that is."""
    covered = _least(ours.covered, theirs.covered)
    keys = [key for key in {**ours.hashes, **theirs.hashes} if covered is None or key <= covered]
    pairs = {key: (ours.hashes.get(key, 0), theirs.hashes.get(key, 0)) for key in keys}
    return {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}, covered


def _least(left: bytes | None, right: bytes | None) -> bytes | None:
    if left is None or right is None:
        return right if left is None else left
    return min(left, right)
