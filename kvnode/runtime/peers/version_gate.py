"""Turns away peers that run a release older than `OLDEST_LEVEL`.

Of two nodes that cannot work together, the one that was started later exits, so that its operator
sees the reason. Each node's uptime is measured on its own clock.

Invariants:
- Nothing in the hello of such a peer takes effect.
- Neither node is stopped by one that was started after it.
- This node exits only just after its start. Later it refuses the peer and keeps serving.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.node import Node
from kvnode.core.ring.features import CURRENT_LEVEL, OLDEST_LEVEL, FeatureLevel
from kvnode.runtime.peers.incarnations import ClaimRefusal
from kvnode.runtime.settings.toml import ServeError
from kvproto import peer_pb2

_STARTING_MS = 10_000
"""For how long after its start this node exits if it finds an outdated member running."""


def is_supported(hello: peer_pb2.Hello) -> bool:
    """Return whether this node can work with the release of a hello's sender."""
    return hello.feature_level >= OLDEST_LEVEL


def level_of(hello: peer_pb2.Hello) -> FeatureLevel:
    """Return the feature level of a supported peer. A newer release counts as this one."""
    return FeatureLevel(min(hello.feature_level, CURRENT_LEVEL))


class VersionGate:
    """Refuses outdated peers, and decides which of the two nodes must exit.

    Args:
        node: The node's core.
        fail: Stops the node with an error.
        now_us: A monotonic clock.
    """

    def __init__(
        self, node: Node, *, fail: Callable[[BaseException], None], now_us: Callable[[], int]
    ) -> None:
        self._replica, self._fail, self._now_us = node.replica, fail, now_us
        self._started_us = now_us()

    def refuse(self, peer: str, hello: peer_pb2.Hello) -> ClaimRefusal:
        """Return the refusal of an outdated peer, and stop this node if it is the one to exit."""
        topology = self._replica.topology
        why = (
            f"{peer} runs a version of kvnode older than 0.9.0: upgrade {peer} to 0.9.0 first, or "
            "stop all nodes and start the new version on each"
        )
        own_ms = (self._now_us() - self._started_us) // 1_000
        is_later = 0 <= hello.wall_ms - hello.claimed_ms < own_ms and not hello.refused
        # A refusal has no times. It is all that a joining node receives from the members.
        is_earlier = topology.is_planned if hello.refused else not is_later
        if is_earlier and own_ms < _STARTING_MS and topology.member(peer) is not None:
            # The start number stays, because the peer may have recorded it.
            self._fail(ServeError(why))
        return ClaimRefusal(why, is_final=is_later)
