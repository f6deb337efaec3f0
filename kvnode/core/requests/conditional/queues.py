"""The conditional operations that wait at a proposer, queued by key, with their ids and timers.

Invariants:
- A key with waiting operations has exactly one round. That round is either in `ready`, or in
  `rounds` with a timer.
- Every operation gets exactly one result, at its deadline at the latest.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

from kvnode.core.base.timer_wheel import TimerWheel, at_common_instant
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.events import (
    ErrorCode,
    Failure,
    Instant,
    NodeNumber,
    Outbox,
    PutResult,
    Result,
)
from kvnode.core.requests.conditional.failures import failure_of, timeout_reason
from kvnode.core.requests.conditional.round import Call, Phase, Round
from kvnode.core.ring.topology import Topology
from kvnode.core.versions.paxos_note import NO_BALLOT

Obstacle = tuple[ErrorCode, str]


class Environment(Protocol):
    """The coordinator's state that the proposer shares (kvnode.core.requests.quorum.operations)."""

    out: Outbox
    now: Instant
    wall_ms: int

    def take_id(self) -> int:
        """Return a new request id."""

    def answer(self, origin: int, result: Result) -> None:
        """Send a result to a client, or to the node that forwarded its operation."""

    def nearest(self, owners: Sequence[NodeNumber]) -> list[NodeNumber]:
        """Return the reachable replicas: this node, healthy nodes, and then suspected ones."""

    def is_healthy(self, node: NodeNumber) -> bool:
        """Return whether a node is this one, or is reachable and not suspected."""

    def naming_down(self, message: str, nodes: Iterable[NodeNumber]) -> str:
        """Append the names of the nodes that are down to an error message."""


class KeyQueues:
    """Holds the waiting operations of every key, and answers them."""

    __slots__ = ("_env", "_keys", "_wheel", "ready", "rounds", "waiting")

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._keys: dict[StorageKey, Round] = {}
        self._wheel = TimerWheel()
        self.rounds: dict[int, Round] = {}
        """The rounds by the id of their current phase."""
        self.ready: list[Round] = []
        """The rounds to start at the end of this turn."""
        self.waiting = 0
        """The number of operations that have no result yet."""

    def add(self, call: Call, partition: Partition) -> None:
        """Queue an operation. If its key has no round yet, one becomes ready."""
        key, deadline_us = call.write.key, call.write.deadline_us
        if (round_ := self._keys.get(key)) is None:
            round_ = self._keys[key] = Round(key, partition)
            self.ready.append(round_)
        elif round_.id and deadline_us < round_.due_at:
            self._wheel.add(deadline_us, round_.id)
        round_.calls.append(call)
        self.waiting += 1

    def key_awaiting(self, reply_id: int, phase: Phase) -> StorageKey | None:
        """Return the key whose record is needed to handle a reply in this phase, if any.

        The last reply to ACCEPT needs the record only to start the key's next round.
        """
        round_ = self.rounds.get(reply_id)
        if round_ is None or (phase is Phase.ACCEPT and len(round_.calls) == round_.size):
            return None
        return round_.key

    def origins_of(self, round_id: int) -> list[tuple[int, int]]:
        """Return the origin and the id of each operation that a round decides, for tracing."""
        round_ = self.rounds.get(round_id)
        calls = round_.calls[: round_.size] if round_ else ()
        return [(call.origin, call.write.id) for call in calls]

    # ---- phases and timers ---------------------------------------------------------------

    def enter(self, round_: Round, phase: Phase, duration_us: int) -> None:
        """Begin a phase under a new id, so that replies to earlier phases are ignored."""
        self.rounds.pop(round_.id, None)
        round_.id, round_.phase = self._env.take_id(), phase
        round_.due_at = Instant(self._env.now + duration_us)
        round_.pending, round_.granted, round_.closed, round_.regional = {}, {}, NO_BALLOT, ()
        if phase is not Phase.WAITING:
            round_.refused = {}
        self.rounds[round_.id] = round_
        self.set_timer(round_)

    def set_timer(self, round_: Round) -> None:
        """Wake a round when its phase ends or the first of its operations times out."""
        deadlines = [call.write.deadline_us for call in round_.calls if not call.is_answered]
        at = min([round_.due_at, *deadlines])
        self._wheel.add(at_common_instant(at, now=self._env.now), round_.id)

    def next_wake(self) -> Instant | None:
        """Return when the next timer is due."""
        return self._wheel.next_due(self.rounds)

    def take_due(self) -> list[int]:
        """Return the ids of the phases whose timers are due. Some of them may have ended."""
        return self._wheel.take_due(self._env.now)

    def start_soon(self, round_: Round) -> None:
        """Abandon a round's current phase, and make the round ready to start again."""
        self.rounds.pop(round_.id, None)
        round_.id, round_.phase = 0, Phase.WAITING
        self.ready.append(round_)

    def close(self, round_: Round) -> None:
        """Forget a key whose operations have all been answered or released."""
        self.rounds.pop(round_.id, None)
        del self._keys[round_.key]

    # ---- results -------------------------------------------------------------------------

    def answer(self, call: Call, result: PutResult | Failure) -> None:
        """Send an operation's result, unless it has already timed out."""
        if not call.is_answered:
            self.release(call)
            self._env.answer(call.origin, result)

    def release(self, call: Call) -> None:
        """Stop being responsible for an operation's result."""
        call.is_answered = True
        self.waiting -= 1

    def expire(self, round_: Round, topology: Topology) -> None:
        """Fail the operations of a key whose deadlines have passed."""
        for call in round_.calls:
            if self._env.now >= call.write.deadline_us and not call.is_answered:
                why = timeout_reason(round_, topology)
                self.answer(call, failure_of(call, ErrorCode.UNAVAILABLE, why))

    def give_up(self, round_: Round, why: Obstacle) -> None:
        """Fail all operations of a key."""
        for call in round_.calls:
            self.answer(call, failure_of(call, *why))
        self.close(round_)
