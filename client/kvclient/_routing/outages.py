"""Decides when a read stops waiting for a quorum that the nodes report as unreachable.

A long timeout lets a read outlast a slow cluster, but is wasted on a network partition. Scan pages,
gets and Redis commands therefore share one rule, which `Bounds.outage_ms` turns on.

Invariants:
- Only a node's own report that too few replicas are reachable ends a read early.
- A read ends early only after it has tried every node, since another may reach a quorum.
"""

from __future__ import annotations

from kvclient.bounds import Bounds
from kvclient.errors import Unavailable
from kvproto.formats.reasons import Reason

_TOO_FEW = (Reason.TOO_FEW_REPLICAS, Reason.TOO_FEW_IN_REGION)


class QuorumLost(Unavailable):
    """A read has ended before its timeout, because its quorum stayed unreachable."""


def is_lasting(reason: Reason, waited_s: float, bounds: Bounds) -> bool:
    """Return whether a read that every node has failed should end, given the latest reason."""
    return 0 < bounds.outage_ms <= 1_000 * waited_s and reason in _TOO_FEW
