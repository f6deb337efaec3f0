"""Frames between simulated nodes, as bytes, by the runtime's own codecs.

What it decides: nothing of its own. One of these serves one life: what leaves is encoded and what
comes is decoded as kvnode.runtime.peers.link and kvnode.runtime.peers.service do it.
Laws: nothing reaches a node but what its frames say. Its tests are tests/sim/test_world.py.
Left out: frames that wait for company (a turn's messages for one node are one frame, but for large
ones, which go alone on the bulk stream).
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.background_messages import ASKS, SETTLE_REQUESTS
from kvnode.core.messages import ClientPut, Instant, ReplicaRead, ReplicaWrite
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.settings import Limits
from kvnode.runtime.clients.validation import Validator
from kvnode.runtime.peers.codec import Header, PeerCodec
from kvnode.runtime.peers.identity import NodeIdentity
from kvproto import peer_pb2

REQUESTS = frozenset(
    (ReplicaWrite, ReplicaRead, ClientPut, Ballot, MemberStatus, *ASKS, *SETTLE_REQUESTS)
)
"""What goes on its sender's own stream; all else, on its receiver's."""


class Wire:
    """Encodes and decodes for one life of a node."""

    def __init__(
        self,
        identity: NodeIdentity,
        limits: Limits,
        *,
        cluster_key: bytes,
        now_us: Callable[[], Instant],
    ) -> None:
        validator = Validator(
            lambda: identity.topology, limits, cluster_key=cluster_key, now_us=now_us
        )
        self.codec = PeerCodec(validator, now_us)
        self._identity = identity

    def header(self) -> Header:
        """Return what a frame that leaves now says first."""
        return self._identity.header()

    def begin(self, *, with_topology: bool = False) -> peer_pb2.PeerFrame:
        """Return a frame with its head."""
        return self._identity.begin_frame(with_topology=with_topology)

    def hello(self, to: str, *, with_topology: bool) -> bytes:
        """Return the first frame of a stream."""
        frame = self.begin(with_topology=with_topology)
        frame.hello.CopyFrom(self._identity.hello(to))
        return frame.SerializeToString()
