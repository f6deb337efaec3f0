"""Repairs single keys by merging their records between this node and a peer.

The repair reads the local record, or the peer's if there is no local one, and sends it to the other
node. The receiver merges the record with its own, and returns the result if that differs from the
record it received. This continues until both nodes hold the same record, or for a few turns if
writes keep changing it. Each node then has everything that the other had when the repair began. A
record without versions is repaired too, because its causal context lists the ids (dots) of
superseded versions.

A repair only merges, so it is safe to repeat, reorder or abort at any point. At most `window` keys
are repaired at once, and at most `per_s` repairs start each second.
"""

from __future__ import annotations

from typing import Any

from kvnode.core.base.pacing import RateLimit
from kvnode.core.jobs.antientropy.congestion import CongestionWindow
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import (
    Instant,
    NodeNumber,
    ReplicaRead,
    ReplicaWrite,
    Status,
    WriteKind,
)
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.steps import NEVER, Ask, Sleep, Steps
from kvnode.core.tasks.window import Window

_TURNS_MAX = 6
"""The maximum number of times that one key's record is sent back and forth and merged. Two nodes
agree after three merges, unless writes keep arriving.
"""
_TIMEOUT_US = 5_000_000
"""How long all the requests of one key's repair may take together."""


class KeyRepairer:
    """Runs this node's key repairs within a concurrency limit and a rate limit."""

    __slots__ = ("_congestion", "_here", "_per_s", "_rate", "_runner", "fetched", "window")

    def __init__(
        self,
        runner: Runner,
        here: NodeNumber,
        *,
        window: int,
        per_s: int,
        congestion: CongestionWindow | None = None,
    ) -> None:
        """Repair at most `window` keys at a time, and start at most `per_s` repairs a second.

        `congestion` narrows the window further, to what the link can carry.
        """
        self._runner, self._here, self._congestion = runner, here, congestion
        self.window = Window(lambda: congestion.size(runner.tick.now) if congestion else window)
        self._per_s, self._rate = per_s, RateLimit(1e6 * window / per_s)
        self.fetched = 0
        """The number of records that peers have sent for this node to merge."""

    @property
    def in_flight(self) -> int:
        """The number of keys that are being repaired or are queued."""
        return self.window.admitted + self.window.waiting

    def repair(
        self,
        key: StorageKey,
        peer: NodeNumber,
        *,
        is_held: bool,
        is_one_way: bool = False,
        start_by: Instant = NEVER,
    ) -> Steps[bool]:
        """Repair a key with a peer, and return whether each node has merged the other's record.

        Args:
            key: The key to repair.
            peer: The other node.
            is_held: Whether this node has a record for the key.
            is_one_way: Send the local record, but do not merge the peer's.
            start_by: The repair fails if the window has not admitted it before this instant.
        """
        merges = self._merge(key, peer, is_held=is_held, turns=1 if is_one_way else _TURNS_MAX)
        return self.window.run(self._within_limits(peer, merges, start_by))

    def _within_limits(self, peer: NodeNumber, merges: Steps[bool], start_by: int) -> Steps[bool]:
        runner = self._runner
        if runner.tick.now >= start_by:
            return False
        if (at := self._rate.reserve(runner.tick.now, 1, self._per_s)) > runner.tick.now:
            yield Sleep(at)
        began = runner.tick.now
        is_repaired = yield from merges
        if self._congestion:
            self._congestion.on_end(peer, runner.tick.now - began, runner.tick.now)
        return is_repaired

    def _merge(
        self, key: StorageKey, peer: NodeNumber, *, is_held: bool, turns: int
    ) -> Steps[bool]:
        source, target = (self._here, peer) if is_held else (peer, self._here)
        gives_up_at = self._deadline()
        reply = yield from self._ask(source, ReplicaRead(0, key, gives_up_at, b""), gives_up_at)
        if reply is None or reply.status not in (Status.DONE, Status.UNPROVEN):
            return False
        if not reply.record:
            # The record has disappeared since it was listed. If this node purged it as a tombstone,
            # the peer's record has not been merged here, so the repair must fail. After a success
            # this node would adopt the peer's node clock, and then treat the peer's versions as
            # already seen and superseded.
            return not is_held
        for _ in range(turns):
            self.fetched += target == self._here
            if self._congestion:
                self._congestion.on_record(len(reply.record))
            write = ReplicaWrite(0, key, reply.record, self._deadline(), WriteKind.REPAIR, 0)
            reply = yield from self._ask(target, write, gives_up_at)
            if reply is None or reply.status is not Status.DONE:
                return False
            if not reply.record:
                break
            source, target = target, source
        return True

    def _ask(self, node: NodeNumber, request: ReplicaRead | ReplicaWrite, until: int) -> Steps[Any]:
        """Return a node's reply, or None if it does not arrive before an instant."""
        if (left_us := until - self._runner.tick.now) <= 0:
            return None
        return (yield Ask({node: request}, left_us)).get(node)

    def _deadline(self) -> Instant:
        return Instant(self._runner.tick.now + _TIMEOUT_US)
