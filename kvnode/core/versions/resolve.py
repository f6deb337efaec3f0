"""Chooses the sibling that a read returns: by default, the value that most replicas voted for.

Only concurrent versions reach this module, because causal order has already been applied. Versions
of a convergent type do not compete, but are merged (kvnode.core.versions.types). For other
versions, these rules apply in order (see docs/internals/read-path.md):

- Versions with equal bytes count as one value, and so do all tombstones and expired versions. If
  only one value remains, there is no conflict.
- Each replica has one vote, for the newest surviving version (by timestamp, then dot) that it
  accepted. The vote is ignored if that version is older than the newest version by more than any
  write can take, because the newer write was then meant to replace it.
- Votes for an eviction's tombstone are ignored if there is a newer version.
- The value with the most votes wins. A tie goes to the newest version that has a vote. Without any
  votes, the newest version wins.
- The result is provisional if the replicas that have not responded could cancel the winner's lead.
- If a delete or expiry wins, a live mergeable write is returned instead (`_surviving_update`).
  Otherwise scans would omit a key whose value a client has yet to merge.

Invariants:
- The result depends only on the versions, the votes, the number of responses and the time. It does
  not depend on the order of repairs.
- If two replicas each remove the losing siblings of the same record (`settle`), one replica's
  losers are a subset of the other's, so applying both removals keeps the winner.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from typing import NamedTuple, assert_never

from kvnode.core.keys import is_member
from kvnode.core.ring.topology import Keyspace, Resolve
from kvnode.core.versions.dvvset import Dot, Record, Version
from kvnode.core.versions.types.table import type_of
from kvproto.formats.mergeable import is_mergeable
from kvproto.formats.timestamps import are_votes_counted
from kvproto.policy.visible_siblings import SiblingFacts, visible_siblings

EVICTION_MARK = b"\0lru"
"""The start of the write id of an eviction's tombstone, which has the evicted value's timestamp."""
_ABSENCE = None
Value = bytes | None
"""The result of a read: bytes, or None for an absent key."""


class Confidence(IntEnum):
    """How a read's result was chosen. The numbers match kvnode.v1.Confidence."""

    AGREED = 0
    VOTED = 1
    PROVISIONAL = 2
    NEWEST = 3
    SIBLINGS = 4
    STAND_INS = 5


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of choosing among a key's siblings: the winner, and how it was chosen."""

    winner: Version | None
    """The newest version of the winning value, or None if the key has no versions."""
    confidence: Confidence
    rule: str
    """A one-line, human-readable explanation of why the winner was chosen."""


class SettlementDecision(NamedTuple):
    """The permanent resolution of a conflict: the winning version and the siblings to remove."""

    winner: Version
    losers: tuple[Dot, ...]
    """The sorted ids (dots) of the versions whose value differs from the winner's."""
    rule: str


def rule_for(keyspace: Keyspace, key: bytes) -> Resolve:
    """Return the rule that resolves a key's conflicts. The members of typed keys have their own."""
    return Resolve.NEWEST if is_member(key) else keyspace.resolve


def is_conflict(record: Record, now_ms: int) -> bool:
    """Return whether the record has more than one distinct value at time `now_ms`."""
    if len(record.versions) < 2 or type_of(record).is_convergent:
        return False
    return len({_value(version, now_ms) for version in record.versions}) > 1


def is_open(record: Record) -> bool:
    """Return whether a record belongs in the index of unresolved (open) conflicts.

    A record belongs there if its siblings differ in value now, or will differ once some expire.
    """
    if len(record.versions) < 2 or type_of(record).is_convergent:
        return False
    return len({None if v.is_tombstone else (v.value, v.expires_ms) for v in record.versions}) > 1


def awaits_merge(record: Record, now_ms: int) -> bool:
    """Return whether a client must merge the record's siblings, so that none may be removed.

    That is the case while a version of a mergeable write (kvproto.formats.mergeable) has not
    expired. The other siblings stay too, because the write may not have seen the value that it was
    to change.
    """
    return any(_facts_of(one, now_ms).awaits_merge for one in record.versions)


def _facts_of(version: Version, now_ms: int) -> SiblingFacts:
    is_kept = is_mergeable(version.write_id) and not 0 < version.expires_ms <= now_ms
    return SiblingFacts((version.timestamp, *version.dot), version.is_absence(now_ms), is_kept)


def is_left_to_clients(record: Record, resolve: Resolve, now_ms: int) -> bool:
    """Return whether only a client may resolve the record's conflict, by merging its siblings.

    Even with `resolve = "siblings"`, there is nothing to merge once a plain delete, or a plain put
    that has expired, hides all values. Reads find the key absent, so no client would remove them.
    The record must have a conflict (`is_conflict`).
    """
    if resolve is not Resolve.SIBLINGS:
        return awaits_merge(record, now_ms)
    facts_of = partial(_facts_of, now_ms=now_ms)
    is_absent = _leader(record, now_ms).is_absence(now_ms)
    return len(visible_siblings(record.versions, facts_of, is_absent=is_absent)) > 1


def hidden_from_ms(record: Record, resolve: Resolve) -> int | None:
    """Return the time from which a plain delete or an expired plain put hides the record's values.

    The result is 0 if they are always hidden, and None if they never are. Only with
    `resolve = "siblings"` does it matter to a read whether a write was plain.
    """
    if resolve is not Resolve.SIBLINGS:
        return None
    for at_ms in sorted({0, *(one.expires_ms for one in record.versions)}):
        if is_conflict(record, at_ms) and not is_left_to_clients(record, resolve, at_ms):
            return at_ms
    return None


def decide(
    record: Record, *, owners: Sequence[int], unanswered: int, now_ms: int, resolve: Resolve
) -> Decision:
    """Choose the version that a read returns.

    Args:
        record: The merged records of the replicas that responded.
        owners: The node numbers of the key's n replicas.
        unanswered: How many replicas have not responded or do not count towards the quorum.
        now_ms: The cluster time at which expiry is evaluated.
        resolve: The keyspace's conflict resolution rule.
    """
    if not record.versions:
        return Decision(None, Confidence.AGREED, "no version is held")
    value_type = type_of(record)
    if not is_conflict(record, now_ms):
        newest = max(value_type.visible(record.versions, now_ms), key=_age)
        return Decision(newest, Confidence.AGREED, value_type.rule)
    decision = _choose(record, owners, unanswered, now_ms, resolve)
    assert decision.winner is not None
    if decision.winner.is_absence(now_ms) and (change := _surviving_update(record, now_ms)):
        rule = f"{decision.rule}; an update survives that delete or expiry"
        return Decision(change, decision.confidence, rule)
    return decision


def _choose(
    record: Record, owners: Sequence[int], unanswered: int, now_ms: int, resolve: Resolve
) -> Decision:
    match resolve:
        case Resolve.NEWEST:
            newest = max(record.versions, key=_age)
            return Decision(newest, Confidence.NEWEST, "concurrent versions: the newest by HLC")
        case Resolve.SIBLINGS if is_left_to_clients(record, resolve, now_ms):
            winner = _leader(record, now_ms)
            return Decision(winner, Confidence.SIBLINGS, "concurrent versions: left to the client")
        case Resolve.SIBLINGS:
            winner = _leader(record, now_ms)
            return Decision(winner, Confidence.NEWEST, "a newer delete or expiry hides all values")
        case Resolve.MAJORITY:
            return _majority(record, owners, unanswered, now_ms)
    assert_never(resolve)


def _surviving_update(record: Record, now_ms: int) -> Version | None:
    """Return the newest live value of a mergeable write, unless a newer ordinary write hides it.

    An ordinary write hides it if that write is a delete or has expired.
    """
    for version in sorted(record.versions, key=_age, reverse=True):
        is_absence, is_update = version.is_absence(now_ms), is_mergeable(version.write_id)
        if is_update and not is_absence:
            return version
        if is_absence and not is_update:
            break
    return None


def _leader(record: Record, now_ms: int) -> Version:
    """Return the sibling to report as the main value in a keyspace whose clients merge siblings.

    The result is the newest sibling, except that deletes with a client-supplied context are
    skipped, because the client merges those like any other sibling. A delete without a context is
    not skipped, because it was meant to replace every older version.
    """
    ranked = sorted(record.versions, key=_age, reverse=True)
    return next(one for one in ranked if not one.is_absence(now_ms) or not one.is_explicit)


def settle(
    record: Record, *, owners: Sequence[int], now_ms: int, resolve: Resolve
) -> SettlementDecision | None:
    """Decide which losing siblings to remove, given that all replicas hold this same record.

    Versions expire, and two replicas may decide at different times, so each replica could remove a
    version that the other keeps. Losers are therefore returned only if a decision at any later time
    would remove a subset of the same losers. Otherwise the result is None, as it is for siblings
    that clients merge.

    Args:
        record: The record that every replica holds, including its votes.
        owners: The node numbers of the key's n replicas.
        now_ms: The cluster time.
        resolve: The keyspace's conflict resolution rule.
    """
    if not is_conflict(record, now_ms) or is_left_to_clients(record, resolve, now_ms):
        return None
    decision, losers = _decide_losers(record, owners, now_ms, resolve)
    if not losers or decision.winner is None:
        return None
    cut = frozenset(losers)
    for later_ms in sorted({one.expires_ms for one in record.versions if one.expires_ms > now_ms}):
        still = frozenset(_decide_losers(record, owners, later_ms, resolve)[1])
        if not still <= cut:
            return None
        cut = still
    return SettlementDecision(decision.winner, losers, decision.rule)


def _decide_losers(
    record: Record, owners: Sequence[int], now_ms: int, resolve: Resolve
) -> tuple[Decision, tuple[Dot, ...]]:
    decision = decide(record, owners=owners, unanswered=0, now_ms=now_ms, resolve=resolve)
    return decision, losers_to(decision.winner, record, now_ms)


def losers_to(winner: Version | None, record: Record, now_ms: int) -> tuple[Dot, ...]:
    """Return the ids (dots) of the record's versions whose value differs from the winner's."""
    if winner is None or type_of(record).is_convergent:
        return ()
    value = _value(winner, now_ms)
    return tuple(one.dot for one in record.versions if _value(one, now_ms) != value)


def counted_votes(record: Record) -> dict[int, Dot]:
    """Map each replica that voted to the id (dot) of the newest surviving version that it voted
    for.

    The votes of former replicas still count, so that rebalancing cannot change the result.
    """
    age = {version.dot: _age(version) for version in record.versions}
    counted: dict[int, Dot] = {}
    for owner, dot in record.votes:
        if owner not in counted or age[dot] > age[counted[owner]]:
            counted[owner] = dot
    return counted


def _majority(record: Record, owners: Sequence[int], unanswered: int, now_ms: int) -> Decision:
    newest = max(one.timestamp for one in record.versions)
    versions = {
        one.dot: one
        for one in record.versions
        if one.timestamp == newest
        or (are_votes_counted(one.timestamp, newest) and not _is_eviction(one))
    }
    tally: dict[Value, list[Version]] = {}
    for dot in filter(versions.__contains__, counted_votes(record).values()):
        tally.setdefault(_value(versions[dot], now_ms), []).append(versions[dot])
    ranking = sorted(tally.values(), key=lambda votes: (len(votes), max(map(_age, votes))))
    if not ranking:
        winner, lead, rule = max(record.versions, key=_age), 0, "no votes: the newest by HLC"
    else:
        rival = len(ranking[-2]) if len(ranking) > 1 else 0
        lead = len(ranking[-1]) - rival
        winner = _newest_of_value(record, ranking[-1][0], now_ms)
        rule = _describe(len(ranking[-1]), rival)
    if unanswered and lead <= unanswered:
        rule += f"; provisional: {unanswered} of {len(owners)} replicas did not respond"
        return Decision(winner, Confidence.PROVISIONAL, rule)
    return Decision(winner, Confidence.VOTED, rule)


def _is_eviction(version: Version) -> bool:
    return version.is_tombstone and version.write_id.startswith(EVICTION_MARK)


def _describe(votes: int, rival: int) -> str:
    if votes == rival:
        return f"a tie of {votes} to {rival} votes: the newest version with a vote"
    return f"most votes: {votes} to {rival}"


def _newest_of_value(record: Record, like: Version, now_ms: int) -> Version:
    value = _value(like, now_ms)
    return max((v for v in record.versions if _value(v, now_ms) == value), key=_age)


def _value(version: Version, now_ms: int) -> Value:
    return _ABSENCE if version.is_absence(now_ms) else version.value


def _age(version: Version) -> tuple[int, Dot]:
    return version.timestamp, version.dot
