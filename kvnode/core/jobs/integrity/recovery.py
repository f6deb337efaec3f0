"""Decides when a locally damaged record can be recovered from the key's other owners.

The node requests the record from all other owners, and replaces its own with the merge of their
responses. The damaged record itself is never merged or sent anywhere.

The first attempt waits for all other owners. Later attempts also accept n - w + 1 owners that have
caught up (are proven), because together those hold every acknowledged write.

All other owners can respond without being that many, because some are unproven or have a damaged
copy too. Waiting would then never end: no comparison of the partition can complete while the record
is unreadable, so no owner could catch up. A later attempt therefore takes whatever the owners could
read, and deletes the record if they have none. The partition is then marked as unproven, because
the result may lack an acknowledged write. If no owner can read the key, the record stays damaged.

In a cluster that uses conditional writes, all other owners must always respond. The damaged record
may have been a proposal that this node has accepted, and that so far only its proposer holds.

A version that only this node held is lost. kvnode.core.jobs.integrity.damaged therefore first
discards the partition's node clock, which would claim that this node has seen the lost version.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import NodeNumber, Status
from kvnode.core.ring.quorums import Quorum, are_met
from kvnode.core.tasks.steps import Responses
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import DamagedRecord, decode

_USABLE = (Status.DONE, Status.UNPROVEN, Status.ABSTAINED)


class RecoveryRule(NamedTuple):
    """The nodes from which a key is recovered, and how many of them must respond."""

    others: tuple[NodeNumber, ...]
    """The key's owners, except for this node."""
    enough: int
    """How many caught-up (proven) owners must respond so that, together, they hold every
    acknowledged write: n - w + 1.
    """
    needs_all: bool = False
    """Whether every attempt must wait for all other owners."""
    regional: tuple[Quorum, ...] = ()
    """The proven owners that must respond for the writes that only one region acknowledged."""


class Recovered(NamedTuple):
    """The record that replaces a damaged one. An empty record means that the key is absent."""

    record: Record
    is_complete: bool
    """False if the record may lack an acknowledged write."""


def recovered(
    key: StorageKey, rule: RecoveryRule, replies: Responses, *, is_retry: bool
) -> Recovered | None:
    """Return the merge of the other owners' replies, or None if they do not suffice."""
    joined, statuses = EMPTY, {}
    for node, reply in replies.items():
        if reply.status in _USABLE:
            try:
                joined = sync(joined, decode(key, reply.record) if reply.record else EMPTY)
            except DamagedRecord:
                continue
            statuses[node] = reply.status
    readable = [node for node, status in statuses.items() if status is not Status.ABSTAINED]
    proven = [node for node, status in statuses.items() if status is Status.DONE]
    is_enough = len(proven) >= rule.enough and are_met(rule.regional, proven)
    if len(readable) < len(rule.others):
        is_complete = is_enough and is_retry and not rule.needs_all
    else:
        is_complete = is_enough or joined != EMPTY
    if is_complete or (is_retry and readable and _have_all_responded(rule, statuses)):
        return Recovered(joined, is_complete)
    return None


def _have_all_responded(rule: RecoveryRule, responders: Collection[NodeNumber]) -> bool:
    return len(responders) == len(rule.others)
