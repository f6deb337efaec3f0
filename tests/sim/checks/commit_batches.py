"""Checks that a replica stores the records of a transaction in one write batch.

- 14-commit-is-whole: if a replica's first record of a transaction comes directly from the commit,
  the same write batch has all the transaction's records that have the same replicas.

The checker recognizes these records by the transaction's *tag* in their keys or values, so it does
not rely on commit numbers. It accepts the parts that docs/internals/write-path.md lists: records
from hints, repairs and anti-entropy, repeated writes, and writes during a change of the topology.
A transaction may also store its buffer early if it is slow, if its latches lack a majority, or if
its node does not know that all members are upgraded.
The rule then holds for each of its commits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import StorageKey, called
from kvnode.core.messages.background import BackgroundResponses
from kvnode.core.messages.events import (
    ClientOps,
    ClientWrite,
    Event,
    NodeNumber,
    PeerReplies,
    PeerRequests,
    WriteKind,
)
from kvnode.core.writes.conditional import Conditional
from tests.sim.checks.story import Broken

if TYPE_CHECKING:
    from tests.sim.checks.typed_history import Command
    from tests.sim.world.cluster import Cluster

_TAG = re.compile(rb"<\w+>")


@dataclass(slots=True)
class _Commit:
    """The tagged records of one transaction."""

    command: Command
    epoch: int
    keys: set[StorageKey] = field(default_factory=set)
    holders: set[tuple[NodeNumber, frozenset[NodeNumber]]] = field(default_factory=set)
    """The nodes that have stored any of the records, each with that record's replicas."""
    batches: list[tuple[NodeNumber, set[StorageKey]]] = field(default_factory=list)
    """The direct writes that were a node's first, for records with the same replicas."""
    is_repeated: bool = False
    number: int = 0
    """The commit number of the latest write."""
    may_be_early: bool = False
    """Whether the transaction may have stored its buffer before its end."""


class CommitBatches:
    """Follows the records of tagged transactions from their node to the stores."""

    def __init__(self, cluster: Cluster) -> None:
        self.checked = 0
        """The number of write batches to which the rule has applied."""
        self._cluster = cluster
        self._by_tag: dict[bytes, _Commit] = {}
        self._by_key: dict[StorageKey, _Commit] = {}

    def follow(self, tag: str, command: Command) -> None:
        """Begin to follow the transaction whose EXEC is `command`."""
        self._by_tag[tag.encode()] = _Commit(command, self._epoch(command.node))

    def on_request(self, node: NodeNumber, write: ClientWrite) -> None:
        """Observe a write that a node's executor submits."""
        if not self._by_tag or type(write.operation) is Conditional:
            return
        found = _TAG.findall(write.key + write.operation.value)
        if (tag := next(filter(self._by_tag.__contains__, found), None)) is None:
            return
        commit = self._by_tag[tag]
        if write.key in self._by_key:
            self._by_key[write.key].is_repeated = True
        elif commit.command.node == node and commit.command.outcome is None:
            if commit.may_be_early and not (write.commit and write.commit == commit.number):
                commit = _Commit(commit.command, commit.epoch, may_be_early=True)
                self._by_tag[tag] = commit
            commit.number = write.commit
            commit.may_be_early |= self._may_store_early(commit.command)
            commit.keys.add(write.key)
            self._by_key[write.key] = commit
            self._check(commit)

    def may_be_partial(self, tag: str) -> bool:
        """Return whether a transaction may have stored only its first commands' writes."""
        return tag.encode() in self._by_tag and self._by_tag[tag.encode()].may_be_early

    def _may_store_early(self, command: Command) -> bool:
        cluster = self._cluster
        skew_ms = cluster.watch.ahead_ms + cluster.watch.lag_ms
        age_ms = (cluster.now_us - command.began_us) // 1_000 + 1 + skew_ms
        node = cluster.hosts[command.node].incarnation
        holds = node.latches.holds
        return age_ms > cluster.limits.max_skew_ms // 2 or any(x.lacks_majority for x in holds)

    def on_turn(self, node: NodeNumber, events: Sequence[Event], batch: WriteBatch) -> None:
        """Check the write batch that a node has made for some events."""
        if not self._by_key:
            return
        stored: dict[tuple[int, frozenset[NodeNumber]], set[StorageKey]] = {}
        for family, name, data in batch.changes:
            if family is Family.RECORDS and data and (key := StorageKey(name)) in self._by_key:
                stored.setdefault((id(self._by_key[key]), self._replicas(key)), set()).add(key)
        for (_, replicas), keys in stored.items():
            commit = self._by_key[min(keys)]
            is_first = (node, replicas) not in commit.holders
            commit.holders.add((node, replicas))
            is_stable = self._epoch(node) == commit.epoch == self._cluster.topology.epoch
            if is_first and is_stable and not commit.is_repeated and _are_direct(keys, events):
                self.checked += 1
                commit.batches.append((node, keys))
                self._check(commit)

    def _check(self, commit: _Commit) -> None:
        if commit.epoch != self._cluster.topology.epoch:
            return
        for node, stored in commit.batches:
            replicas = self._replicas(min(stored))
            if missing := [key for key in commit.keys - stored if self._replicas(key) == replicas]:
                has, lacks = ([called(key) for key in sorted(keys)] for keys in (stored, missing))
                text = f"node {node} has stored {has} without {lacks} for {commit.command}"
                raise Broken("14-commit-is-whole", f"seed {self._cluster.seed}: {text}")

    def _replicas(self, key: StorageKey) -> frozenset[NodeNumber]:
        return frozenset(self._cluster.owners(key))

    def _epoch(self, node: NodeNumber) -> int:
        """Return a node's epoch, or -1 if keys have several sets of replicas in it."""
        topology = self._cluster.hosts[node].incarnation.topology
        is_changing = topology.transfers or any(each.other for each in topology.keyspaces)
        return -1 if is_changing else topology.epoch


def _are_direct(keys: set[StorageKey], events: Iterable[Event]) -> bool:
    """Return whether only a commit's own messages can have brought these records."""
    direct: set[StorageKey] = set()
    for event in events:
        if type(event) is ClientOps:
            direct.update(each.key for each in event.puts)
        elif type(event) is PeerRequests:
            if any(each.key in keys and each.kind is not WriteKind.WRITE for each in event.writes):
                return False
            direct.update(each.key for each in (*event.writes, *event.forwards))
        elif type(event) is BackgroundResponses or (type(event) is PeerReplies and event.reads):
            return False
    return keys <= direct
