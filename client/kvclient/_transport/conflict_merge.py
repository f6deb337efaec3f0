"""Merges the conflict lists of several nodes into one list.

An unresolved ("open") conflict gets one entry per key, with the versions and votes from all nodes.
A resolved ("settled") conflict gets one entry per key, time and winner, with the losing versions.
Versions are identified by their unique id (dot), and a replica votes for a version by accepting it.

Each node marks the leading version according to the votes that it knows. If nodes mark different
versions, the combined votes decide, or the timestamps in a keyspace that does not count votes.

Invariants:
- The order of nodes and pages does not affect the result.
- A replica's vote counts for the newest version that it voted for.
- A losing version is listed once, with the earliest time at which it was logged. It is not listed
  as lost while another node still lists it as unresolved.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Sequence
from dataclasses import replace
from itertools import chain

from kvclient._transport.codec import newest_votes, sibling_of, votes_of
from kvclient.results import Conflict, Sibling
from kvproto import kv_pb2 as pb
from kvproto.formats.timestamps import are_votes_counted

_Name = tuple[str, bytes, bytes]
"""The keyspace, collection and key."""


def merged_conflicts(
    pages: Iterable[Sequence[pb.Conflict]], *, by_time: Container[str] = ()
) -> list[Conflict]:
    """Merge the nodes' conflict lists: unresolved conflicts sorted by key, then resolved ones by
    key and time. `by_time` names the keyspaces whose `resolve` is not "majority".
    """
    opened: dict[_Name, Conflict] = {}
    lost: dict[tuple[_Name, str], Conflict] = {}
    for conflict in map(conflict_of, chain.from_iterable(pages)):
        name = (conflict.keyspace, conflict.collection, conflict.key)
        if conflict.is_open:
            before = opened.get(name)
            opened[name] = conflict if before is None else _union(before, conflict)
            continue
        for one in conflict.siblings:
            alone = _with_siblings(conflict, (one,))
            known = lost.setdefault((name, one.dot), alone)
            if alone.settled_ms < known.settled_ms:
                lost[name, one.dot] = alone
    settled: dict[tuple[_Name, int, str], Conflict] = {}
    for (name, dot), alone in lost.items():
        holder = opened.get(name)
        if holder is None or all(one.dot != dot for one in holder.siblings):
            winner = "" if alone.winner is None else alone.winner.dot
            identity = (name, alone.settled_ms, winner)
            settled[identity] = _union(settled[identity], alone) if identity in settled else alone
    led = [_with_one_leader(opened[name], by_time=name[0] in by_time) for name in sorted(opened)]
    return led + [settled[identity] for identity in sorted(settled)]


def conflict_of(conflict: pb.Conflict) -> Conflict:
    """Convert a protobuf `Conflict` to the client's `Conflict`."""
    siblings = tuple(map(sibling_of, conflict.siblings))
    return Conflict(
        conflict.keyspace,
        conflict.key,
        siblings,
        votes_of(conflict.votes, siblings),
        conflict.settled_ms,
        conflict.rule,
        sibling_of(conflict.winner) if conflict.HasField("winner") else None,
        conflict.winner_held,
        conflict.collection,
    )


def message_of(conflict: Conflict, keyspace: str) -> pb.Conflict:
    """Convert a resolved conflict to the protobuf message that restores it into `keyspace`'s
    conflict log.
    """
    message = pb.Conflict(
        keyspace=keyspace,
        key=conflict.key,
        collection=conflict.collection,
        settled_ms=conflict.settled_ms,
        rule=conflict.rule,
        siblings=map(_sibling_message, conflict.siblings),
    )
    if conflict.winner is not None:
        message.winner.CopyFrom(_sibling_message(conflict.winner))
    return message


def _sibling_message(one: Sibling) -> pb.Sibling:
    actor, _, counter = one.dot.partition(":")
    return pb.Sibling(
        actor=int(actor, 16),
        counter=int(counter),
        timestamp=one.timestamp,
        value=one.value or b"",
        tombstone=one.is_tombstone,
        expires_ms=one.expires_ms,
    )


def _union(one: Conflict, other: Conflict) -> Conflict:
    siblings: dict[str, Sibling] = {}
    for sibling in (*one.siblings, *other.siblings):
        if sibling.dot not in siblings or sibling.has_won:
            siblings[sibling.dot] = sibling
    votes = (*one.votes.items(), *other.votes.items())
    known = one if one.has_value or not other.has_value else other
    return Conflict(
        one.keyspace,
        one.key,
        tuple(siblings[dot] for dot in sorted(siblings)),
        newest_votes((node, siblings[dot]) for node, dot in votes if dot in siblings),
        one.settled_ms,
        one.rule,
        known.winner,
        known.has_value,
        one.collection,
    )


def _with_one_leader(conflict: Conflict, *, by_time: bool) -> Conflict:
    leaders = [one for one in conflict.siblings if one.has_won]
    if len(leaders) < 2:
        return conflict
    newest = max(one.timestamp for one in conflict.siblings)
    counted = {
        one.dot: one.value
        for one in conflict.siblings
        if not by_time and are_votes_counted(one.timestamp, newest)
    }
    votes = Counter(counted[dot] for dot in conflict.votes.values() if dot in counted)
    winner = max(leaders, key=lambda one: (votes[one.value], one.timestamp, one.dot))
    return _with_siblings(
        conflict, tuple(replace(one, has_won=one is winner) for one in conflict.siblings)
    )


def _with_siblings(conflict: Conflict, siblings: tuple[Sibling, ...]) -> Conflict:
    return replace(conflict, siblings=siblings)
