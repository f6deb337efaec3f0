"""The steps that resolve one conflict permanently (settle it), on the key's first owner.

1. The node reads its own record, and compares it with those of the other owners. It stops if there
   is no conflict, a client is to merge the siblings, or an owner may be missing writes.
2. If the records differ, it sends all owners the merged record, including the votes, and stops. A
   later attempt settles the conflict.
3. Otherwise the owners copy the losing siblings to their conflict logs.
4. Once w owners have done so, all owners remove them.

Each owner acts only on the record that it reported itself. kvnode.core.jobs.conflicts.settler
explains when a conflict is settled.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.jobs.conflicts.pruning import digest
from kvnode.core.keys import StorageKey
from kvnode.core.messages.background import (
    Fence,
    LoggedResponse,
    LogLosers,
    Prune,
    PrunedResponse,
    StateRequest,
    StateResponse,
)
from kvnode.core.messages.events import Instant, NodeNumber, ReplicaWrite, WriteKind
from kvnode.core.ring.topology import Resolve
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.steps import Ask, Responses, Steps
from kvnode.core.versions.dvvset import EMPTY, Record, clashes
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import DamagedRecord, Encoded, decode, encode
from kvnode.core.versions.record_size import fits
from kvnode.core.versions.resolve import SettlementDecision, is_conflict, is_left_to_clients

_TIMEOUT_US = 10_000_000


def has_logged(response: object) -> bool:
    """Return whether a response confirms that its sender has logged the losing siblings."""
    return isinstance(response, LoggedResponse) and response.is_done


def _has_pruned(responses: Responses) -> bool:
    return any(isinstance(each, PrunedResponse) and each.is_done for each in responses.values())


def _has_refusal(responses: Responses) -> bool:
    return not all(isinstance(each, StateResponse) and each.is_known for each in responses.values())


class Settlement:
    """One attempt to settle a key's conflict."""

    __slots__ = ("_epoch", "_here", "_runner", "_states", "digest", "key", "owners", "record")

    def __init__(
        self,
        runner: Runner,
        key: StorageKey,
        owners: Sequence[NodeNumber],
        *,
        here: NodeNumber,
        epoch: int,
    ) -> None:
        self._runner, self._here, self._epoch = runner, here, epoch
        self.key, self.owners = key, owners
        self.record = self.digest = b""
        """This node's encoded record and its hash, once `compare` has read it."""
        self._states: dict[NodeNumber, StateResponse] = {}

    def compare(self, resolve: Resolve) -> Steps[bool]:
        """Return whether all owners hold the same conflict. Repair them if they differ."""
        if not (yield from self._collect([self._here])):
            return False
        self.record = self._states[self._here].record
        self.digest, held = digest(self.record), self._decoded(self.record)
        now_ms = self._runner.tick.wall_ms
        if (
            held is None
            or not is_conflict(held, now_ms)
            or is_left_to_clients(held, resolve, now_ms)
        ):
            return False
        others = [node for node in self.owners if node != self._here]
        if not (yield from self._collect(others)):
            return False
        if all(self._states[node].is_same for node in others):
            return True
        yield from self._repair()
        return False

    def prune(self, verdict: SettlementDecision, time_ms: int, w: int) -> Steps[bool]:
        """Have the losing siblings logged and then removed. Return whether an owner has done so."""
        if not (yield from self._log(verdict, time_ms, w)):
            return False
        prunes = {
            node: Prune(0, self.key, self._fence(node), verdict.losers) for node in self.owners
        }
        return _has_pruned((yield Ask(prunes, _TIMEOUT_US, _has_pruned)))

    def _log(self, verdict: SettlementDecision, time_ms: int, w: int) -> Steps[bool]:
        """Have the owners log the losing siblings, and return whether w of them have done so."""

        def is_enough(responses: Responses) -> bool:
            return sum(map(has_logged, responses.values())) >= w

        decision = verdict.winner.dot, verdict.losers, verdict.rule
        requests = {
            node: LogLosers(0, self.key, self._fence(node), time_ms, *decision)
            for node in self.owners
        }
        return is_enough((yield Ask(requests, _TIMEOUT_US, is_enough)))

    def _fence(self, node: NodeNumber) -> Fence:
        return Fence(self._epoch, self._states[node].actor, self.digest)

    def _collect(self, nodes: Sequence[NodeNumber]) -> Steps[bool]:
        """Request the records of some owners, and return whether all have reported theirs."""
        request = StateRequest(0, self.key, self._epoch, self.digest)
        responses = yield Ask(dict.fromkeys(nodes, request), _TIMEOUT_US, _has_refusal)
        self._states |= responses
        return len(responses) == len(nodes) and not _has_refusal(responses)

    def _repair(self) -> Steps[None]:
        """Merge all owners' records, and send the result to each owner that holds another.

        Anti-entropy is not enough here, because it does not repair differences in votes (the marks
        of which replicas accepted a version directly from the coordinator).
        """
        states = {node: self._states[node] for node in self.owners}
        held = {node: self.record if one.is_same else one.record for node, one in states.items()}
        joined = EMPTY
        for data in held.values():
            record = self._decoded(data)
            if record is None or clashes(joined, record):
                return
            joined = sync(joined, record)
        if not fits(joined):
            return
        encoded = encode(self.key, joined)
        stale = [node for node, data in held.items() if data != encoded]
        replies = yield Ask(dict.fromkeys(stale, self._repair_of(encoded)), _TIMEOUT_US)
        for reply in replies.values():
            if reply.record:  # The owner's record may supersede some local versions.
                self._runner.tick.out.send(self._here, self._repair_of(reply.record))

    def _repair_of(self, record: Encoded) -> ReplicaWrite:
        deadline = Instant(self._runner.tick.now + _TIMEOUT_US)
        return ReplicaWrite(0, self.key, record, deadline, WriteKind.REPAIR, 0)

    def _decoded(self, data: bytes) -> Record | None:
        if not data:
            return EMPTY
        try:
            return decode(self.key, data)
        except DamagedRecord:
            return None
