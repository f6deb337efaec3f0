"""Encodes the frames between simulated nodes with the runtime's own codecs.

Each incarnation has one `Wire`, whose codec its links share. Nodes learn about each other only from
these frames.

Frame coalescing is not simulated: a turn's messages for one node form one frame, except that large
messages go separately on the bulk stream.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.messages.events import Instant
from kvnode.core.settings import Limits
from kvnode.runtime.clients.validation import Validator
from kvnode.runtime.peers.codec import PeerCodec
from kvnode.runtime.peers.local_member import LocalMember
from kvproto import peer_pb2
from tests.support.headers import Header


class Wire:
    """Encodes and decodes frames for one incarnation of a node."""

    def __init__(
        self,
        local: LocalMember,
        limits: Limits,
        *,
        cluster_key: bytes,
        now_us: Callable[[], Instant],
    ) -> None:
        validator = Validator(
            lambda: local.topology, limits, cluster_key=cluster_key, now_us=now_us
        )
        self.codec = PeerCodec(validator, now_us)
        self._local = local

    def header(self) -> Header:
        """Return the header of a frame sent now."""
        frame = self.begin()
        return Header(frame.cluster, frame.epoch, frame.hlc)

    def begin(self, *, with_topology: bool = False) -> peer_pb2.PeerFrame:
        """Return a new frame with its header filled in."""
        return self._local.headers.begin_frame(with_topology=with_topology)
