"""An owner's side of resolving a conflict permanently (settling it).

On request, the owner reports its record, copies the losing siblings to its conflict log, and
removes (prunes) them from the record. kvnode.core.jobs.conflicts.settler describes the protocol and
why it is safe.

Invariants:
- Losing siblings are logged or pruned only if the record, including its votes, is the one that this
  process reported. This node must also have caught up on the partition (be proven), and the
  partition must have had the same owners since the requester's topology epoch.
- A response is sent only once the state that it describes is durable.
- No state is kept for the requester.
- Pruning leaves at least one version, and does not change the causal context.
- Siblings that clients merge are never pruned, even if the requester has older settings.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import assert_never

import mmh3

from kvnode.core.keys import StorageKey, keyspace_of, partition_of_key
from kvnode.core.messages.background import (
    Fence,
    LoggedResponse,
    LogLosers,
    Prune,
    PrunedResponse,
    StateRequest,
    StateResponse,
)
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.conflict_log import entry_of
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.ring.ownership_epochs import OwnershipEpochs
from kvnode.core.ring.topology import Resolve
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.versions.dvvset import Dot, Record, find
from kvnode.core.versions.record import decode
from kvnode.core.versions.resolve import awaits_merge, rule_for, settle

_SEED = 0x736C6F67  # The hash seed: "slog" in ASCII.


def digest(record: bytes) -> bytes:
    """Return the 16-byte hash of an encoded record, including its votes."""
    return mmh3.mmh3_x64_128_digest(record, _SEED)


class Pruner(Service):
    """Handles requests to report a conflicting record, log its losing siblings and remove them."""

    job = JobName.SETTLING
    serves = (StateRequest, LogLosers, Prune)

    def __init__(self, runner: Runner, replica: Replica, limits: Limits) -> None:
        super().__init__(runner)
        self._replica = replica
        self._limits = limits
        self._rows = OwnershipEpochs(replica.topology)

    def keys_for(self, request: StateRequest | LogLosers | Prune) -> Sequence[StorageKey]:
        """Return the key that the request is about."""
        return (request.key,)

    def on_request(self, sender: NodeNumber, request: StateRequest | LogLosers | Prune) -> None:
        """Handle a request to report a key's record, log its losing siblings, or remove them.

        The requester acts on the response, so the response is held until the reported state is
        durable.
        """
        wall_ms, out = self.tick.wall_ms, self.tick.out
        match request:
            case StateRequest():
                out.send(sender, self._state(request), durable=True)
            case LogLosers():
                out.send(
                    sender, LoggedResponse(request.id, self._log(request, wall_ms)), durable=True
                )
            case Prune():
                out.send(sender, PrunedResponse(request.id, self._prune(request)), durable=True)
            case _:
                assert_never(request)

    def _state(self, request: StateRequest) -> StateResponse:
        actor = self._replica.actor
        held = self._held(request.key, request.epoch)
        if held is None:
            return StateResponse(request.id, is_known=False, actor=actor, is_same=False, record=b"")
        is_same = request.digest == digest(held)
        record = b"" if is_same else held
        return StateResponse(request.id, is_known=True, actor=actor, is_same=is_same, record=record)

    def _log(self, request: LogLosers, wall_ms: int) -> bool:
        record = self._fenced(request.key, request.fence, request.losers)
        if (
            record is None
            or find(record, request.winner) is None
            or request.winner in request.losers
        ):
            return False
        if self._replica.refuses is not None or not self._is_plausible(request.time_ms, wall_ms):
            return False
        entries = [
            entry_of(
                record,
                request.key,
                time_ms=request.time_ms,
                winner=request.winner,
                loser=loser,
                rule=request.rule,
            )
            for loser in request.losers
        ]
        return self._replica.conflicts.add(self._replica.batch, entries)

    def _prune(self, request: Prune) -> bool:
        record = self._fenced(request.key, request.fence, request.losers)
        if record is None or len(request.losers) >= len(record.versions):
            return False
        self._replica.prune(request.key, request.losers)
        return True

    def _fenced(self, key: StorageKey, fence: Fence, losers: tuple[Dot, ...]) -> Record | None:
        """Return the record if it is unchanged since this node reported it (it matches `fence`) and
        contains all the losing siblings. Otherwise return None.
        """
        if fence.actor != self._replica.actor:
            return None
        held = self._held(key, fence.epoch)
        if not held or digest(held) != fence.digest:
            return None
        record = decode(key, held)
        are_removable = losers and self._removable(key, record).issuperset(losers)
        return record if are_removable and len({*losers}) == len(losers) else None

    def _removable(self, key: StorageKey, record: Record) -> set[Dot]:
        """Return the siblings that may lose, given this node's settings for the keyspace."""
        keyspace, now_ms = self._replica.topology.stored(keyspace_of(key)), self._replica.wall_ms
        if keyspace is None or awaits_merge(record, now_ms):
            return set()
        if rule_for(keyspace, key) is not Resolve.SIBLINGS:
            return {version.dot for version in record.versions}
        # The keyspace may have been switched to keeping siblings after the requester decided.
        verdict = settle(record, owners=(), now_ms=now_ms, resolve=Resolve.SIBLINGS)
        return set(verdict.losers if verdict else ())

    def _held(self, key: StorageKey, epoch: int) -> bytes | None:
        """Return a key's encoded record, or b"" if the key is absent.

        Returns None if this node must not take part in resolving the key's conflict now, for
        example because it is not an owner, has not caught up, or the partition is moving.
        """
        replica, topology = self._replica, self._replica.topology
        partition = partition_of_key(key, topology.partition_bits)
        keyspace = topology.stored(keyspace_of(key))
        if keyspace is None or keyspace.other is not None:
            return None
        if topology.transfer(partition) is not None:
            return None
        self._rows.follow(topology)
        if not self._rows.since(partition) <= epoch <= topology.epoch:
            return None  # The key's owners may have been different in the requester's epoch.
        is_owner = replica.number in topology.current_replicas(partition, keyspace.n)
        if not is_owner or not replica.proofs.is_proven(partition):
            return None
        try:
            return replica.held(key) or b""
        except UnreadableRecord:
            return None

    def _is_plausible(self, time_ms: int, wall_ms: int) -> bool:
        """Return whether a conflict log entry's time is close enough to this node's clock.

        An entry from the future would never be purged, and a very old one would be purged
        immediately.
        """
        oldest_ms = wall_ms - self._limits.conflict_log_ms // 2
        return oldest_ms <= time_ms <= wall_ms + self._limits.max_skew_ms
