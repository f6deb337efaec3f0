"""A node's outbound links, connected to a peer that the test controls."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any

import grpc

from kvnode.core.messages.events import (
    Instant,
    PeerMessage,
    PeerUp,
    ReplicaRead,
    ReplicaWrite,
    WriteKind,
)
from kvnode.core.ring.topology import Member, NodeId, Topology
from kvnode.core.settings import Limits
from kvnode.core.versions.record import Encoded
from kvnode.runtime.grpc_wire import Stream, StreamMethod, handlers, server_options
from kvnode.runtime.peers.codec import PeerCodec, parse_frame
from kvnode.runtime.peers.handshakes import new_hello
from kvnode.runtime.peers.link import Peer
from kvnode.runtime.peers.links import Links
from kvnode.runtime.peers.transport import StreamTransport
from kvnode.runtime.pump import now_us, wall_ms
from kvproto import peer_pb2
from kvproto.transport.status import Code, StreamEnded
from tests.support.core.topologies import born_in_regions
from tests.support.fakes.pump import FakePump
from tests.support.headers import Header, new_frame
from tests.support.members import start_member
from tests.support.processes.nodes import free_base
from tests.unit.core.builders import KEY, topology
from tests.unit.runtime.builders import Driven, turns, validator
from tests.unit.runtime.peers.builders import PEER_INCARNATION


def pair(port: int) -> Topology:
    """Return a cluster of n1 and n2, with n2 at a port."""
    members = [
        Member(id=NodeId("n1"), number=1, address="127.0.0.1:1"),
        Member(id=NodeId("n2"), number=2, address=f"127.0.0.1:{port}"),
    ]
    return topology(2).with_members(members)


class OtherNode:
    """A fake n2, which records the frames that it receives and replies as the test directs."""

    def __init__(self, port: int, cluster: Topology) -> None:
        self.header = Header(cluster.cluster_id, cluster.epoch, 0)
        self.hello = new_hello(
            node="n2", incarnation=PEER_INCARNATION, start_number=1, wall_ms=wall_ms()
        )
        self.heard: asyncio.Queue[tuple[str, peer_pb2.PeerFrame]] = asyncio.Queue()
        self.greeted: asyncio.Queue[peer_pb2.PeerFrame] = asyncio.Queue()
        self.streams: dict[str, Stream] = {}
        self._ends: dict[str, asyncio.Future[None]] = {}
        self._writing = asyncio.Lock()
        self.dialled: asyncio.Queue[str] = asyncio.Queue()
        self.answers_beats = True
        self.is_draining = False
        self.server = grpc.aio.server(options=server_options(Limits(client_streams=64)))
        methods = {"Link": self._serve("Link"), "Bulk": self._serve("Bulk")}
        self.server.add_generic_rpc_handlers((handlers("kvnode.v1.Peer", streams=methods),))
        self.server.add_insecure_port(f"127.0.0.1:{port}")

    async def write(self, kind: str, frame: bytes) -> None:
        async with self._writing:  # gRPC allows one write at a time
            await self.streams[kind].write(frame)

    async def send(self, kind: str, *messages: PeerMessage) -> None:
        codec = PeerCodec(validator(), now_us)
        await self.write(kind, codec.encode(new_frame(self.header), messages))

    async def send_time(self, shows_ms: int) -> None:
        """Send a heartbeat reply with this wall-clock time."""
        frame = new_frame(self.header)
        frame.heartbeat.reply, frame.heartbeat.wall_ms = True, shows_ms
        await self.write("Link", frame.SerializeToString())

    async def next_request(self) -> tuple[str, peer_pb2.PeerFrame]:
        """Return the next frame that is more than a heartbeat, and the kind of its stream."""
        while True:
            kind, frame = await self.heard.get()
            if not (frame.HasField("heartbeat") and frame.ByteSize() < 60):
                return kind, frame

    def lose(self, kind: str) -> None:
        """End a stream with an error, as a node does after a malformed frame."""
        self._ends[kind].set_result(None)

    async def greet(self, kind: str, stream: Stream) -> None:
        """Answer a hello with ours."""
        self.greeted.put_nowait(parse_frame(await stream.read() or b""))
        answer = new_frame(self.header)
        answer.hello.CopyFrom(self.hello)
        await self.write(kind, answer.SerializeToString())

    def _serve(self, kind: str) -> StreamMethod:
        async def method(stream: Stream) -> None:
            self.streams[kind] = stream  # before the hello, after which the test may use the stream
            self._ends[kind] = asyncio.get_running_loop().create_future()
            await self.greet(kind, stream)
            self.dialled.put_nowait(kind)
            hearing = asyncio.ensure_future(self._receive(kind, stream))
            await asyncio.wait([hearing, self._ends[kind]], return_when=asyncio.FIRST_COMPLETED)
            hearing.cancel()
            raise StreamEnded(Code.ABORTED, "broken")

        return method

    async def _receive(self, kind: str, stream: Stream) -> None:
        with suppress(StreamEnded):
            while (data := await stream.read()) is not None:
                await self._take(kind, parse_frame(data))

    async def _take(self, kind: str, frame: peer_pb2.PeerFrame) -> None:
        if frame.HasField("heartbeat") and self.answers_beats:
            answer = new_frame(self.header)
            answer.heartbeat.reply = True
            answer.heartbeat.echo = frame.heartbeat.seq
            answer.heartbeat.draining = self.is_draining
            await self.write(kind, answer.SerializeToString())
        self.heard.put_nowait((kind, frame))


class Rig:
    """n1's links to n2; `async with` ends them."""

    def __init__(self, *, starts: bool = True, is_remote: bool = False, **limits: Any) -> None:
        self.port = free_base(1)
        self.cluster = pair(self.port)
        if is_remote:
            regional = born_in_regions(eu=1, us=1)
            one, other = regional.members
            other = replace(other, address=f"127.0.0.1:{self.port}")
            self.cluster = replace(regional, members=(one, other))
        self.starts = starts
        self.driven = Driven(self.cluster, **limits)
        self.limits = self.driven.node.limits
        self.events = FakePump()
        self.events.latches = self.driven.node.latches
        self.local = start_member(
            self.driven.node,
            self.driven.engine,
            pump=self.driven.pump,
            on_topology=self._on_topology,
        )
        self.other = OtherNode(self.port, self.cluster)
        self.replies: list[PeerMessage] = []
        self.tasks = asyncio.TaskGroup()

    def _on_topology(self) -> None:
        self.links.follow(self.local.topology)

    async def __aenter__(self) -> Rig:
        if self.starts:
            await self.other.server.start()
        await self.tasks.__aenter__()
        codec = PeerCodec(validator(self.cluster), now_us)
        self.links = Links(
            self.local,
            codec,
            self.events,
            self.limits,
            transport=StreamTransport(self.tasks),
            reply=lambda _, replies: self.replies.extend(replies),
            overrides={},
        )
        self.links.follow(self.cluster)
        return self

    async def __aexit__(self, *error: Any) -> None:
        self.links.stop()
        await self.tasks.__aexit__(None, None, None)
        assert self.events.failures == []
        await self.other.server.stop(None)

    @property
    def peer(self) -> Peer:
        return self.links.peers[2]

    async def up(self) -> None:
        """Wait until both streams are open."""
        await self.events.next(PeerUp)
        while not (self.peer.link.is_open and self.peer.bulk.is_open):
            await turns()


def write(number: int, size: int = 10) -> ReplicaWrite:
    deadline = Instant(now_us() + 5_000_000)
    return ReplicaWrite(number, KEY, Encoded(bytes(size)), deadline, WriteKind.WRITE, 0)


def read(number: int) -> ReplicaRead:
    return ReplicaRead(number, KEY, Instant(now_us() + 5_000_000), b"")
