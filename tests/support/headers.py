"""Builds the timestamps and peer frame headers that tests pass to nodes and clients."""

from __future__ import annotations

from typing import NamedTuple

from kvnode.runtime.peers.codec import FORMAT
from kvproto import peer_pb2
from kvproto.formats.timestamps import LOGICAL_BITS


def hlc_of_ms(ms: int) -> int:
    """Return the lowest timestamp in a millisecond of Unix time."""
    return ms << LOGICAL_BITS


class Header(NamedTuple):
    """The sender's cluster id, topology epoch and hybrid clock, which every frame carries."""

    cluster: bytes
    epoch: int
    hlc: int


def new_frame(header: Header) -> peer_pb2.PeerFrame:
    """Return an empty frame with this header."""
    return peer_pb2.PeerFrame(format=FORMAT, **header._asdict())
