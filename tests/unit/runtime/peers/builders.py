"""Builds peer frames and node identities, and opens a peer's stream to a node."""

from __future__ import annotations

from typing import Any

from kvnode.core.messages.events import Instant, PeerMessage
from kvnode.core.ring.topology import Topology
from kvnode.runtime.peers.codec import PeerCodec, parse_frame
from kvnode.runtime.peers.handshakes import new_hello
from kvnode.runtime.peers.local_member import LocalMember
from kvproto import peer_pb2
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.headers import Header, new_frame
from tests.support.members import start_member
from tests.unit.core.builders import NOW, topology
from tests.unit.runtime.builders import Site, Talk, node, turns, validator

HEADER = Header(b"c" * 16, 3, 99)


def codec(now: Instant = NOW) -> PeerCodec:
    return PeerCodec(validator(now=now), lambda: now)


def sent(*messages: PeerMessage, now: Instant = NOW) -> peer_pb2.PeerFrame:
    return parse_frame(codec(now).encode(new_frame(HEADER), messages))


def start(
    engine: FaultyEngine, incarnation: int = 11, *, name: str = "n1", **how: Any
) -> LocalMember:
    """Start an incarnation of a node, n1 by default, on a store."""
    return start_member(node(number=int(name[1:])), engine, incarnation, **how)


def newer(epochs: int = 1) -> Topology:
    value = topology()
    for _ in range(epochs):
        value = value.with_members(value.members)
    return value


PEER_INCARNATION = 22


def frame(epoch: int = 1, cluster: bytes = b"c" * 16) -> peer_pb2.PeerFrame:
    return new_frame(Header(cluster, epoch, 0))


def hello(
    node: str = "n2",
    incarnation: int = PEER_INCARNATION,
    start: int = 1,
    epoch: int = 1,
    **reported: Any,
) -> Any:
    first = frame(epoch)
    reported = {"receiver": "n1", **reported}
    first.hello.CopyFrom(
        new_hello(node=node, incarnation=incarnation, start_number=start, **reported)
    )
    return first


async def next_response(talk: Talk) -> peer_pb2.PeerFrame:
    return peer_pb2.PeerFrame.FromString(await talk.receive())


async def linked(site: Site, kind: str = "Link", **changes: Any) -> Talk:
    """Open a stream and say hello on it."""
    before = site.peers._streams.get((2, kind))
    talk = site.open(f"Peer/{kind}")
    await talk.send(hello(**changes))
    answer = await next_response(talk)
    assert not answer.hello.refused, answer.hello.reason
    while site.peers._streams.get((2, kind)) is before:
        await turns()
    return talk
