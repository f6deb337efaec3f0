"""Finds every expiry in the pages of the change feed, also that of a key which has a new state.

A change shows only a key's latest state. For an earlier expiry there are only the replicas' journal
entries, and a replica that has missed a write reports the expiry of a value which that write had
replaced in time. Such a write is on a quorum, so the stale replicas are too few to form one.

Invariants:
- An expiry is returned if a quorum read shows it, or if a quorum of replicas has reported it.
- An expiry that is still remembered is not returned again.
"""

from __future__ import annotations

from collections import OrderedDict

from kvnode.core.keys import StorageKey, keyspace_of, partition_of_key
from kvnode.core.messages.events import NodeNumber
from kvnode.core.messages.feed import ChangeKind, ChangesResult, ExpiryReport
from kvnode.core.requests.feed.key_reads import hash_of
from kvnode.core.requests.quorum.strict_read import strict_quorums
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.topology import Topology

REMEMBERED_EXPIRIES = 100_000
"""The most expiries that a tally remembers. A repeat of an older one is returned again."""


class ExpiryTally:
    """Counts the replicas' reports across the pages of calls with `reports_expiries`."""

    __slots__ = ("_reporters",)

    def __init__(self) -> None:
        self._reporters: OrderedDict[int, tuple[NodeNumber, ...] | None] = OrderedDict()
        """By the hash of key and time, the replicas that have reported, or None once returned."""

    def add(
        self, page: ChangesResult, topology: Topology, scope: Scope | None
    ) -> list[tuple[StorageKey, int]]:
        """Return the key and the time of each new expiry that a page confirms."""
        found = []
        for report in page.expiries:
            identity = _identity(report.key, report.expired_ms)
            if (reporters := self._reporters.get(identity, ())) is not None:
                reporters = tuple(dict.fromkeys((*reporters, report.member)))
                is_confirmed = is_quorum(reporters, report, topology, scope)
                self._remember(identity, None if is_confirmed else reporters)
                if is_confirmed:
                    found.append((report.key, report.expired_ms))
        for key, kind, state, _ in page.changes:
            identity = _identity(key, state.expires_ms)
            if kind is ChangeKind.EXPIRED and self._reporters.get(identity, ()) is not None:
                self._remember(identity, None)
                found.append((key, state.expires_ms))
        return found

    def _remember(self, identity: int, reporters: tuple[NodeNumber, ...] | None) -> None:
        self._reporters[identity] = reporters
        if len(self._reporters) > REMEMBERED_EXPIRIES:
            self._reporters.popitem(last=False)


def _identity(key: StorageKey, expired_ms: int) -> int:
    return hash_of(key + expired_ms.to_bytes(8))


def is_quorum(
    reporters: tuple[NodeNumber, ...], report: ExpiryReport, topology: Topology, scope: Scope | None
) -> bool:
    """Return whether one of these replicas would have every acknowledged write of a key."""
    if (keyspace := topology.stored(keyspace_of(report.key))) is None:
        return False
    partition = partition_of_key(report.key, topology.partition_bits)
    quorums = strict_quorums(topology, partition, keyspace, scope)
    # Every write needs the first list. A pending replica may never have had the value.
    first = [quorum for quorum in quorums if quorum.nodes == quorums[0].nodes]
    return all(quorum.count(reporters) >= quorum.needed for quorum in first)
