"""Finds the node that responds late far more often than the others, so that requests can avoid it.

A node that is starved of CPU, loses packets or is catching up still responds, so no failure
detector suspects it. Hedged requests hide a few late responses, but not a third of all. Clients and
coordinators therefore keep a score of each node's late responses, and try a straggler last.

Invariants:
- Only a node whose score is several times the others' is avoided, and at most a third of all nodes.
  A cluster that is slow everywhere therefore keeps using every node.
- A node that is still late when it is tried again is avoided for longer.

See the outlier detection of Envoy, and Dean and Barroso, "The Tail at Scale" (CACM 2013).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable
from dataclasses import dataclass
from statistics import median_high
from typing import Generic, TypeVar

NodeT = TypeVar("NodeT", bound=Hashable)

CONCLUSIVE = 3.0
"""The least score of a straggler. It is also the weight of evidence that needs no repetition."""
_TIMES_OTHERS = 4.0
_HALF_LIFE_S = 5.0
_AVOID_FIRST_S, _AVOID_MOST_S = 2.0, 32.0
_GROWTH = 4.0
"""Every trial of a straggler delays a few requests, so the trials must soon become rare."""


@dataclass(slots=True)
class _Record:
    score: float = 0.0
    scored_at: float = -math.inf
    avoided_s: float = 0.0
    """For how long the node was last avoided."""
    returned_at: float = -math.inf

    def score_at(self, now: float) -> float:
        return self.score * math.exp2((self.scored_at - now) / _HALF_LIFE_S)


class Stragglers(Generic[NodeT]):
    """The late responses of the nodes that one client or coordinator uses. Times are in seconds."""

    __slots__ = ("_records", "avoided")

    def __init__(self) -> None:
        self._records: dict[NodeT, _Record] = {}
        self.avoided: dict[NodeT, float] = {}
        """The nodes to try last, each with the time at which `expire` admits it again."""

    def on_late(
        self, node: NodeT, nodes: Collection[NodeT], now: float, weight: float = 1.0
    ) -> None:
        """Count a late or useless response from `node`, which is one of the comparable `nodes`."""
        if node in self.avoided:
            return
        record = self._records.setdefault(node, _Record())
        record.score, record.scored_at = record.score_at(now) + weight, now
        if record.score < CONCLUSIVE:
            return
        others = [self._score(each, now) for each in nodes if each != node]
        if not others or record.score < CONCLUSIVE + _TIMES_OTHERS * median_high(others):
            return
        if len(self.avoided) >= max(1, len(nodes) // 3):
            mildest = min(self.avoided, key=lambda each: self._score(each, now))
            if record.score <= _TIMES_OTHERS * self._score(mildest, now):
                return
            self.forget(mildest)  # It was probably late only through waiting for this node.
        is_relapse = now - record.returned_at < _HALF_LIFE_S
        longer_s = min(_GROWTH * record.avoided_s, _AVOID_MOST_S)
        record.avoided_s = longer_s if is_relapse else _AVOID_FIRST_S
        self.avoided[node] = now + record.avoided_s

    def expire(self, now: float) -> None:
        """Admit the nodes whose time is over.

        Their next late response is conclusive, unless the others are late too. The other nodes lose
        their scores, because they may have been late only through waiting for a straggler.
        """
        for node in [node for node, until in self.avoided.items() if until <= now]:
            self._records = {each: self._records[each] for each in self.avoided}
            record = self._records[node]
            record.score = CONCLUSIVE
            record.scored_at = record.returned_at = self.avoided.pop(node)

    def forget(self, node: NodeT) -> None:
        """Forget a node that has gone down or has left."""
        self._records.pop(node, None)
        self.avoided.pop(node, None)

    def _score(self, node: NodeT, now: float) -> float:
        record = self._records.get(node)
        return 0.0 if record is None else record.score_at(now)
