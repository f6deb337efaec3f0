"""The client's rules for conditional operations: which attempt is the first, and which verdicts
are final.

A node records the outcome of an attempt in a receipt, from which it answers later attempts. There
are two exceptions, and in both the verdict describes only the attempt that got it: a first attempt
that fails leaves no receipt (UNRECORDED), and old receipts are dropped (FORGOTTEN).

Invariants:
- An attempt is marked as the first only if no earlier attempt under its write id can take effect.
- UNRECORDED is believed only if no other attempt under the write id can take effect.
- A put or delete gets a new write id only if no attempt under the old one can take effect.

See kvproto.formats.conditional and docs/internals/conditional-writes.md.
"""

from __future__ import annotations

from enum import Enum, auto

from kvclient._base.key_names import Name
from kvclient._routing.kinds import CONDITIONAL_READ, CONDITIONAL_WRITE
from kvclient._routing.operation import NodeConnection, Operation
from kvproto.formats.conditional import (
    Action,
    Condition,
    ConditionalRequest,
    ConditionalResult,
    Verdict,
    encode_request,
)
from kvproto.formats.reserved import LOCK_WRITE_MARK

FORGOTTEN = (
    "an earlier attempt of this write may have been applied, and the key no longer has a record of "
    "it; read the key with get_latest to find out"
)


class NextStep(Enum):
    """What the engine does after a node has returned a verdict."""

    FINISH = auto()
    """The verdict is the operation's result."""
    ASK_AGAIN = auto()
    """Another attempt may still succeed. Send one more, whose outcome the node will record."""
    START_OVER = auto()
    """Repeat the operation under a new write id, with a timestamp above the key's horizon."""
    GIVE_UP = auto()
    """The outcome is uncertain, and further attempts cannot reveal it."""


class ConditionalOperation(Operation):
    """A linearizable read or write of one key.

    Args:
        keyspace: The keyspace's name.
        key: The key, with its collection if it has one.
        request: What to do, and under which condition. The engine sets its `is_first`.
        expires_at_ms: An absolute expiry time, from which the engine computes the request's TTL; 0
            to leave the request's TTL as it is.
    """

    __slots__ = ("_doubtful", "expires_at_ms", "is_lock", "request", "result")

    def __init__(
        self, keyspace: str, key: Name, request: ConditionalRequest, *, expires_at_ms: int = 0
    ) -> None:
        kind = CONDITIONAL_READ if request.action is Action.READ else CONDITIONAL_WRITE
        request = request._replace(is_first=True)
        super().__init__(keyspace, key, kind, value=encode_request(request))
        self.request = request
        self.expires_at_ms = expires_at_ms
        self.is_lock = False
        """Whether the write id gets the mark that protects a lock from eviction."""
        self.result: ConditionalResult | None = None
        """The final result, if the operation finished without an error. It is never FORGOTTEN."""
        self._doubtful: tuple[NodeConnection, ...] = ()
        """The nodes that have reported an uncertain outcome."""

    @property
    def may_apply_twice(self) -> bool:
        """Whether this takes a sequence's next number, so that a repetition only leaves a gap."""
        return self.request.action is Action.ADD and self.request.condition is Condition.NONE

    def resumed(self) -> ConditionalOperation:
        """Return an operation that asks again for the outcome of this uncertain one."""
        again = ConditionalOperation(
            self.keyspace, self.key, self.request, expires_at_ms=self.expires_at_ms
        )
        again.write_id, again.timestamp = self.write_id, self.timestamp
        again.is_lock = self.is_lock
        again.tries, again.may_have_applied = 1, True
        return again

    def reset(self) -> None:
        """Return an operation that has been refused to its state before it was sent."""
        super().reset()
        self._doubtful = ()

    def set_ttl(self, wall_ms: int) -> None:
        """Convert an absolute expiry time to the TTL that the request carries."""
        if self.expires_at_ms:
            self._set_request(self.request._replace(ttl_ms=max(1, self.expires_at_ms - wall_ms)))

    def begin_attempt(self) -> None:
        """Encode the request for the next attempt, which `tries` does not count yet."""
        if self.is_lock:
            self.write_id = LOCK_WRITE_MARK + self.write_id[len(LOCK_WRITE_MARK) :]
        is_first = self.tries == 0
        if is_first != self.request.is_first:
            self._set_request(self.request._replace(is_first=is_first))

    def _set_request(self, request: ConditionalRequest) -> None:
        self.request, self.value = request, encode_request(request)

    def may_retry_at(self, connection: NodeConnection) -> bool:
        """Return whether to retry at a node that has just reported an uncertain outcome.

        Each node gets one such retry. It has probably lost the proposer, and now chooses another
        one, whereas any other node would first have to detect the same failure.
        """
        if connection in self._doubtful:
            return False
        self._doubtful = (*self._doubtful, connection)
        return True

    def next_step(self, verdict: Verdict) -> NextStep:
        """Return what follows from the verdict of one attempt."""
        if verdict in (Verdict.WON, Verdict.FAILED):
            return NextStep.FINISH
        is_only_attempt = self.tries == 1
        if verdict is Verdict.UNRECORDED:
            return NextStep.FINISH if is_only_attempt else NextStep.ASK_AGAIN
        may_repeat = is_only_attempt or self.may_apply_twice
        return NextStep.START_OVER if may_repeat else NextStep.GIVE_UP

    def start_over(self, write_id: bytes, timestamp: int) -> None:
        """Turn this into a new operation with the same request."""
        self.may_have_applied |= self.tries > 1
        self.write_id, self.timestamp, self.tries = write_id, timestamp, 0
