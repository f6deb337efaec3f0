"""Outgoing links: peer state changes, reconnection, and the choice of stream."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from kvnode.core.messages import (
    Event,
    Instant,
    PeerClock,
    PeerDown,
    PeerMessage,
    PeerReplies,
    PeerResponsive,
    PeerSuspect,
    PeerUp,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    Status,
    WriteKind,
)
from kvnode.core.ring.topology import Member, NodeId, Topology
from kvnode.core.settings import Limits
from kvnode.core.versions.record import Encoded
from kvnode.runtime.clock import LoopClock
from kvnode.runtime.grpc_wire import Stream, StreamMethod, handlers, server_options
from kvnode.runtime.peers import link, transport
from kvnode.runtime.peers.codec import PeerCodec, parse_frame
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.link import Peer
from kvnode.runtime.peers.links import Links
from kvnode.runtime.peers.transport import Dialler, StreamTransport
from kvnode.runtime.pump import now_us, wall_ms
from kvnode.runtime.tracing import Tracing
from kvproto import peer_pb2
from kvproto.status import Code, StreamEnded
from tests.support.headers import Header, new_frame
from tests.support.processes.nodes import free_base
from tests.unit.core.builders import KEY, topology
from tests.unit.runtime.builders import Driven, run, turns, validator

PEER_INCARNATION = 22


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
        self.hello = peer_pb2.Hello(
            node="n2", incarnation=PEER_INCARNATION, start_number=1, wall_ms=wall_ms(), votes=True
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


class Events:
    """A fake pump that records the submitted events."""

    def __init__(self) -> None:
        self.clock = LoopClock()
        self.failures: list[BaseException] = []
        self.fail = self.failures.append
        self.tracing = Tracing(lambda _: None)
        self.all: list[Event] = []
        self._news: asyncio.Queue[Event] = asyncio.Queue()

    def submit(self, event: Event) -> None:
        self.all.append(event)
        self._news.put_nowait(event)

    async def next(self, kind: type) -> Any:
        """Return the next event of a kind."""
        while True:
            event = await self._news.get()
            if isinstance(event, kind):
                return event

    def of(self, kind: type) -> list[Any]:
        return [event for event in self.all if isinstance(event, kind)]


class Rig:
    """n1's links to n2; `async with` ends them."""

    def __init__(self, *, starts: bool = True, **limits: Any) -> None:
        self.port = free_base(1)
        self.cluster = pair(self.port)
        self.starts = starts
        self.driven = Driven(self.cluster, **limits)
        self.limits = self.driven.node.limits
        self.events = Events()
        self.events.latches = self.driven.node.latches
        self.identity = NodeIdentity(self.driven.node, NodeId("n1"), self.driven.engine, 11)
        self.identity.start_incarnation()
        self.other = OtherNode(self.port, self.cluster)
        self.replies: list[PeerMessage] = []
        self.tasks = asyncio.TaskGroup()

    async def __aenter__(self) -> Rig:
        if self.starts:
            await self.other.server.start()
        await self.tasks.__aenter__()
        codec = PeerCodec(validator(self.cluster), now_us)
        self.links = Links(
            self.identity,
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


def reply(number: int, size: int = 0) -> ReplicaReadReply:
    return ReplicaReadReply(number, Status.DONE, Encoded(bytes(size)), False)


def ahead_ms(clock: PeerClock) -> int:
    return clock.wall_ms - wall_ms() + (now_us() - clock.at) // 1_000


def test_a_peer_is_up_once_both_have_said_hello_and_its_clock_is_noted() -> None:
    async def test() -> None:
        async with Rig() as rig:
            assert await rig.events.next(PeerUp) == PeerUp(2)
            assert rig.peer.is_up
            assert rig.identity.known("n2") == (1, PEER_INCARNATION)
            (clock, *_) = rig.events.of(PeerClock)
            assert clock.node == 2
            assert abs(ahead_ms(clock)) < 10_000

    run(test)


def test_a_peer_that_starts_late_is_reached_soon() -> None:
    async def test() -> None:
        async with Rig(starts=False) as rig:
            await rig.other.server.start()
            assert await rig.events.next(PeerUp) == PeerUp(2)

    run(test)


def test_requests_travel_and_answers_come_back() -> None:
    async def test() -> None:
        async with Rig() as rig:
            await rig.up()
            rig.links.send(2, [write(1), read(2)])
            kind, frame = await rig.other.next_request()
            assert (kind, list(frame.writes.id), list(frame.reads.id)) == ("Link", [1], [2])
            assert rig.peer.in_flight.count == 2
            await rig.other.send("Link", reply(2))
            answer = await rig.events.next(PeerReplies)
            assert (answer.sender, [one.id for one in answer.reads]) == (2, [2])
            assert rig.peer.in_flight.count == 1

    run(test)


def test_large_requests_travel_on_the_bulk_stream_and_are_not_counted_on_the_other() -> None:
    async def test() -> None:
        async with Rig(bulk_bytes=1_024) as rig:
            await rig.up()
            rig.links.send(2, [write(1, 2_000), write(2)])
            frames = dict([await rig.other.next_request(), await rig.other.next_request()])
            assert list(frames["Bulk"].writes.id) == [1]
            assert list(frames["Link"].writes.id) == [2]
            assert rig.peer.in_flight.count == 1
            await rig.other.send("Link", reply(1))
            await rig.events.next(PeerReplies)
            assert rig.peer.in_flight.count == 1
            await rig.other.send("Bulk", reply(2))
            await rig.events.next(PeerReplies)
            assert rig.peer.in_flight.count == 0

    run(test)


def test_broken_stream_marks_the_peer_down_immediately_and_reconnects() -> None:
    async def test() -> None:
        async with Rig() as rig:
            await rig.up()
            rig.other.lose("Link")
            assert await rig.events.next(PeerDown) == PeerDown(2)
            assert await rig.events.next(PeerUp) == PeerUp(2)

    run(test)


def test_a_lost_bulk_stream_takes_the_peer_down_too_since_what_was_on_it_is_unknown() -> None:
    async def test() -> None:
        async with Rig() as rig:
            await rig.up()
            rig.other.lose("Bulk")
            assert await rig.events.next(PeerDown) == PeerDown(2)
            assert await rig.events.next(PeerUp) == PeerUp(2)

    run(test)


def test_unresponsive_peer_is_down_despite_an_open_stream_until_it_answers() -> None:
    async def test() -> None:
        async with Rig(heartbeat_ms=10, silence_ms=300, failover_ms=100) as rig:
            rig.other.answers_beats = False
            await rig.up()
            await rig.events.next(PeerDown)
            assert rig.peer.link.is_open
            rig.other.answers_beats = True
            await rig.events.next(PeerUp)
            assert rig.other.dialled.qsize() == 2

    run(test)


def test_frames_that_answer_nothing_do_not_keep_a_peer_up() -> None:
    async def test() -> None:
        async with Rig(heartbeat_ms=10, silence_ms=50) as rig:
            rig.other.answers_beats = False
            await rig.up()
            while rig.peer.is_up:
                await rig.other.send("Link")
                await rig.other.heard.get()
            assert rig.events.of(PeerDown)

    run(test)


def test_peer_with_unanswered_requests_is_suspect_until_it_answers() -> None:
    async def test() -> None:
        async with Rig(heartbeat_ms=20, silence_ms=5_000, failover_ms=50) as rig:
            await rig.up()
            rig.other.answers_beats = False
            rig.links.send(2, [read(1)])
            assert await rig.events.next(PeerSuspect) == PeerSuspect(2)
            rig.other.answers_beats = True
            await rig.other.send("Link", reply(1))
            assert await rig.events.next(PeerResponsive) == PeerResponsive(2)
            assert rig.events.of(PeerDown) == []

    run(test)


def test_draining_peer_is_suspect_before_it_is_down() -> None:
    async def test() -> None:
        async with Rig(heartbeat_ms=10) as rig:
            await rig.up()
            rig.other.is_draining = True
            await rig.events.next(PeerSuspect)
            assert rig.events.of(PeerDown) == []

    run(test)


def test_peer_clock_is_reported_only_when_its_offset_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        async with Rig() as rig:
            await rig.up()
            now, shown_ms = now_us(), wall_ms()
            # Freeze this node's clock, because a delay on a busy machine would look like a change.
            monkeypatch.setattr(rig.events.clock, "now_us", lambda: now)
            rig.peer.clock.forget()
            reported = len(rig.events.of(PeerClock))
            for shows in (shown_ms, shown_ms + 70_000):
                for _ in range(10):
                    await rig.other.send_time(shows)
            await rig.other.send("Link", reply(1))
            await rig.events.next(PeerReplies)
            news = [PeerClock(2, shown_ms, now), PeerClock(2, shown_ms + 70_000, now)]
            assert rig.events.of(PeerClock)[reported:] == news

    run(test)


def test_link_to_an_unresponsive_peer_reconnects() -> None:
    async def test() -> None:
        async with Rig(heartbeat_ms=10, silence_ms=50) as rig:
            rig.other.answers_beats = False
            await rig.up()
            await rig.events.next(PeerDown)
            for _ in range(4):
                await rig.other.dialled.get()
            rig.other.answers_beats = True
            assert await rig.events.next(PeerUp) == PeerUp(2)

    run(test)


def test_heartbeats_are_sent_on_a_busy_link() -> None:
    async def test() -> None:
        async with Rig(heartbeat_ms=20) as rig:
            await rig.up()
            beats: list[int] = []
            while len(beats) < 3:
                rig.links.send(2, [read(len(beats) + 1)])
                _, frame = await rig.other.heard.get()
                if frame.HasField("heartbeat") and frame.HasField("reads"):
                    beats.append(frame.heartbeat.seq)
            assert beats == sorted({*beats})

    run(test)


def test_peer_that_does_not_read_is_marked_down_and_reconnected() -> None:
    async def test() -> None:
        async with Rig(outbox_bytes=1 << 20, bulk_bytes=16 << 20) as rig:
            await rig.up()
            while rig.peer.is_up:  # n2 never gets a turn to read
                rig.links.send(2, [write(1, 512 << 10)])
            await rig.events.next(PeerDown)
            await rig.events.next(PeerUp)
            assert not rig.peer.link.outgoing.is_overfull

    run(test)


def test_requests_use_the_outgoing_link_and_replies_the_peers_own_stream() -> None:
    async def test() -> None:
        async with Rig() as rig:
            await rig.up()
            rig.links.send(2, [reply(5), read(1), reply(6)])
            rig.links.send(2, [reply(7)])
            assert list((await rig.other.next_request())[1].reads.id) == [1]
            assert rig.replies == [reply(5), reply(6), reply(7)]

    run(test)


def test_exception_while_polling_the_failure_detector_stops_the_node() -> None:
    async def test() -> None:
        async with Rig(starts=False) as rig:
            rig.links.detector.poll = Mock(side_effect=ZeroDivisionError)
            while not rig.events.failures:
                await turns()
            assert type(rig.events.failures.pop()) is ZeroDivisionError

    run(test)


def test_requests_to_a_peer_that_is_not_linked_are_dropped() -> None:
    async def test() -> None:
        async with Rig(starts=False) as rig:
            rig.links.send(2, [read(1)])
            assert rig.peer.in_flight.count == 0
            await rig.other.server.start()
            await rig.up()
            rig.links.send(2, [read(2)])
            assert list((await rig.other.next_request())[1].reads.id) == [2]

    run(test)


def test_cancellation_at_the_moment_a_stream_breaks_stops_the_link(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    peer = Mock(limits=Limits(), redial_s=0, is_dropped=False)

    async def dial(*_: object, **__: object) -> Mock:
        peer.is_dropped = bool(peer.hello.called)  # a second time: let the test end
        read = AsyncMock(return_value=b"hello")
        return Mock(write=AsyncMock(), read=read, read_each=lambda _: asyncio.Future())

    async def ends() -> None:
        node = asyncio.create_task(Dialler(peer, link.Link(peer, link.BULK), None).run())

        async def breaks(*_: object) -> None:
            asyncio.get_running_loop().call_soon(node.cancel)
            raise StreamEnded(Code.UNAVAILABLE, "reset")

        monkeypatch.setattr(Dialler, "_write", breaks)
        await asyncio.wait((node,))
        assert node.cancelled()

    monkeypatch.setattr(transport, "dial", dial)
    monkeypatch.setattr(transport, "parse_hello", lambda _: Mock(epoch=0))
    asyncio.run(ends())
