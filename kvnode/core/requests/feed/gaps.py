"""Decides whether a cursor can still deliver every acknowledged write.

An acknowledged write is in the journals of w replicas. With w of 2 or more, a consumer can
therefore do without the unread entries of one member (a gap), but not of two. With several
regions, it can do without all but one member of a write's quorum. At the level `each`, that
includes the smaller quorums of the other levels, because a get at `each` sees those writes too.

The cursor of a `local` keyspace is bound to one region. The other regions' writes enter that
region's journals when they are replicated or repaired.

A cursor keeps its place in the journal of a member that has left, and reads on in a copy
(kvnode.core.requests.feed.copies). Such a journal is not lost. The cursor's format nevertheless
lists it among the gaps.

Invariant: a position skips entries only if its member becomes a gap, and stays one until the
consumer has read all other journals to their ends.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from kvnode.core.messages.events import NodeNumber
from kvnode.core.messages.journal import JournalResponse
from kvnode.core.requests.feed.cursor import Cursor, Gap, Place
from kvnode.core.ring.quorums import Scope, majority, read_quorums, write_quorums
from kvnode.core.ring.scopes import reads_within
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.ring.types import Consistency, RegionState

Responses = Mapping[NodeNumber, JournalResponse]

_CAUSES = {
    Gap.UNSTARTED: "did not respond when the cursor was created",
    Gap.TRIMMED: "has discarded unread changes (see the settings feed and feed_bytes)",
    Gap.LOST: "has lost its journal",
    Gap.DEPARTED: "was removed before its journal had been read, and no node has a copy",
}
_NO_COPY = "was removed, and no node that responds has a copy of its journal"


def new_cursor(topology: Topology, keyspace: Keyspace, responses: Responses, region: str) -> Cursor:
    """Return a cursor at the ends of the journals.

    A member that has not responded is a gap, unless it is new and has no partitions yet. The
    journal of such a member is read from its beginning, as if it had joined later.
    """
    places = {member: Place(each.journal_id, each.end) for member, each in responses.items()}
    missing = missing_members(topology, responses, region)
    for member in topology.members:
        if member.number in missing and not (member.votes or topology.partitions_of(member.number)):
            places[member.number] = Place(0, 0)
    return Cursor(
        keyspace.generation,
        keyspace.feed_since,
        epoch=topology.epoch,
        complete_epoch=topology.epoch,
        time_ms=max((each.expired_until for each in responses.values()), default=0),
        next_number=topology.next_number,
        places=places,
        gaps={member: Gap.UNSTARTED for member in missing if member not in places},
        region=region,
    )


def members_in(topology: Topology, region: str) -> list[NodeNumber]:
    """Return the members whose journals a cursor with this region reads."""
    return [member.number for member in topology.members if region in ("", member.region)]


def missing_members(topology: Topology, responses: Responses, region: str) -> list[NodeNumber]:
    """Return the members that have not responded."""
    return [member for member in members_in(topology, region) if member not in responses]


def stays_bound(cursor: Cursor, topology: Topology, keyspace: Keyspace) -> bool:
    """Return whether a cursor has a region, one of several, whose journals are still enough."""
    if not (cursor.region and topology.is_multi_region):
        return False
    # A region that leaves gives up its replicas before its members depart.
    regions = [topology.region_of[node] for node in topology.current_replicas(0, keyspace.n)]
    has_all = regions.count(cursor.region) == keyspace.n
    return has_all or reads_within(topology, keyspace, cursor.region)


def is_stranded(
    cursor: Cursor,
    topology: Topology,
    keyspace: Keyspace,
    region: str,
    healthy: Collection[NodeNumber],
) -> bool:
    """Return whether a cursor's region is lost, and its consumer's `region` has a feed of its own.

    The cursor has no positions in that region's journals. A region is lost if at most half of the
    partitions have a quorum in it, which is also when a client leaves it.
    """
    if cursor.region in ("", region) or cursor.epoch > topology.epoch:
        return False
    if not reads_within(topology, keyspace, region):
        return False
    scope, partitions = Scope(cursor.region), range(topology.partitions)
    quorums = (read_quorums(topology, each, keyspace, scope)[0] for each in partitions)
    return 2 * sum(each.count(healthy) >= each.needed for each in quorums) <= len(partitions)


def bound_to(cursor: Cursor, topology: Topology, region: str) -> Cursor:
    """Return a cursor that reads only this region's journals, or all journals for ""."""
    others = topology.region_of.keys() - members_in(topology, region)
    return cursor._replace(
        places={member: each for member, each in cursor.places.items() if member not in others},
        gaps={member: each for member, each in cursor.gaps.items() if member not in others},
        region=region,
    )


def with_members(cursor: Cursor, topology: Topology) -> Cursor:
    """Return a cursor after the joins and departures since its epoch."""
    places = {**dict.fromkeys(joined_since(cursor, topology), Place(0, 0)), **cursor.places}
    gaps, gone = dict(cursor.gaps), []
    for member in [each for each in places if topology.by_number(each) is None]:
        was_gap = gaps.get(member, Gap.DEPARTED) is not Gap.DEPARTED
        if has_read_to_departure(topology, member, places[member]):
            del places[member]
            if not was_gap:
                gaps.pop(member, None)
        elif was_gap or not may_have_copy(topology, member, places[member]):
            gone.append(member)
        else:
            gaps[member] = Gap.DEPARTED
    cursor = cursor._replace(
        epoch=topology.epoch, next_number=topology.next_number, places=places, gaps=gaps
    )
    return without_journals(cursor, gone) if gone else cursor


def former_members(cursor: Cursor, topology: Topology) -> list[NodeNumber]:
    """Return the members that have left, and whose journals a cursor has yet to read in copies."""
    return [member for member in cursor.places if topology.by_number(member) is None]


def without_journals(cursor: Cursor, members: Collection[NodeNumber]) -> Cursor:
    """Return a cursor that has given up the unread entries of these former members."""
    places = {member: each for member, each in cursor.places.items() if member not in members}
    gaps = {**cursor.gaps, **dict.fromkeys(members, Gap.DEPARTED)}
    return cursor._replace(places=places, gaps=gaps)


def may_have_copy(topology: Topology, member: NodeNumber, place: Place) -> bool:
    """Return whether a member has left in an orderly way, with the journal of this place."""
    return any(end[:2] == (member, place.journal_id) for end in topology.departed)


def joined_since(cursor: Cursor, topology: Topology) -> Iterable[NodeNumber]:
    """Return the members that have joined since a cursor's epoch, even if they have left again."""
    return range(cursor.next_number, topology.next_number)


def has_read_to_departure(topology: Topology, member: NodeNumber, place: Place) -> bool:
    """Return whether a place is at the end with which a member has left."""
    return any(
        (end.number, end.journal_id) == (member, place.journal_id)
        and end.position <= place.position
        for end in topology.departed
    )


def with_losses(cursor: Cursor, responses: Responses) -> Cursor:
    """Return a cursor with a gap, and a new place, for each member that cannot continue at its."""
    places, gaps = dict(cursor.places), dict(cursor.gaps)
    for member, response in responses.items():
        if (gap := gap_at(places.get(member), response)) is not None:
            position = response.end if gap is Gap.UNSTARTED else response.trimmed
            places[member], gaps[member] = Place(response.journal_id, position), gap
    return cursor._replace(places=places, gaps=gaps)


def gap_at(place: Place | None, response: JournalResponse) -> Gap | None:
    """Return why a journal does not continue at a place, or None if it does."""
    if place is None:
        return Gap.UNSTARTED
    if place.journal_id != response.journal_id or place.position > response.end:
        return Gap.LOST
    return Gap.TRIMMED if place.position < response.trimmed else None


def allowed_gaps(cursor: Cursor, topology: Topology, keyspace: Keyspace) -> int:
    """Return how many journals a consumer can do without. Earlier values of w are not known."""
    if keyspace.other is not None or keyspace.since > cursor.complete_epoch:
        return 0
    regions = [cursor.region] if cursor.region else {*topology.region_of.values()}
    w = min(write_quorums(topology, 0, keyspace, Scope(each))[0].needed for each in regions)
    if keyspace.consistency is Consistency.EACH:
        w = min(w, keyspace.w)
    return w - 1 if topology.is_multi_region else min(w - 1, 1)


def may_miss_writes(
    cursor: Cursor, topology: Topology, keyspace: Keyspace, missing: Collection[NodeNumber] = ()
) -> bool:
    """Return whether the gaps and the missing members may hold all entries of a write."""
    unread = {*_losses(cursor), *missing}
    if len(unread) > allowed_gaps(cursor, topology, keyspace):
        return True
    # A single lost journal must not end a cursor, even in a region with one replica.
    is_each = topology.is_multi_region and keyspace.consistency is Consistency.EACH
    return is_each and (bool(missing) or len(unread) > 1) and _has_local_quorum(topology, unread)


def _has_local_quorum(topology: Topology, members: Collection[NodeNumber]) -> bool:
    """Return whether these members are enough to acknowledge a `local` write in some region.

    A former member counts in every region, because its own is no longer known.
    """
    return any(
        sum(topology.region_of.get(member, name) == name for member in members) >= majority(size)
        for name, size, state in topology.regions
        if state is RegionState.JOINED
    )


def _losses(cursor: Cursor) -> dict[NodeNumber, Gap]:
    """Return the gaps other than the former members whose journals are still being read."""
    return {
        member: gap
        for member, gap in cursor.gaps.items()
        if gap is not Gap.DEPARTED or member not in cursor.places
    }


def may_close_gaps(missing: Collection[NodeNumber], *, is_at_end: bool) -> bool:
    """Return whether the other journals have supplied every write that the gaps held."""
    return is_at_end and not missing


def why_discontinued(cursor: Cursor, topology: Topology, keyspace: Keyspace) -> str:
    """Return why a cursor's feed no longer exists, or "" if it does."""
    if keyspace.generation != cursor.generation:
        return f"keyspace {keyspace.name} was {'flushed' if keyspace.flushed else 'dropped'}"
    if not keyspace.feed_s or keyspace.feed_since != cursor.feed_since:
        return f"the feed of keyspace {keyspace.name} was turned off"
    lacks_journals = cursor.region and {*topology.region_of.values()} != {cursor.region}
    if lacks_journals and not stays_bound(cursor, topology, keyspace):
        return f"keyspace {keyspace.name} is no longer local in region {cursor.region}"
    return ""


def describe(cursor: Cursor, topology: Topology, missing: Iterable[NodeNumber] = ()) -> str:
    """Name each gap and each missing member with its cause, for an error message."""
    causes = {member: _CAUSES[gap] for member, gap in _losses(cursor).items()}
    for member in missing:
        has_left = topology.by_number(member) is None
        causes[member] = _NO_COPY if has_left else "does not respond"
    names = {member.number: member.id for member in topology.members}
    return ", ".join(f"{names.get(n, f'member {n}')} {causes[n]}" for n in sorted(causes))
