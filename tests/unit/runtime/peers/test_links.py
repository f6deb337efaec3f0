"""Outgoing links: peer state changes, reconnection, and the choice of stream."""

from __future__ import annotations

import asyncio
from itertools import chain, repeat
from unittest.mock import AsyncMock, Mock

import pytest

from kvnode.core.messages.events import (
    PeerClock,
    PeerDown,
    PeerReplies,
    PeerResponsive,
    PeerRoundTrip,
    PeerSuspect,
    PeerUp,
    ReplicaReadReply,
    Status,
)
from kvnode.core.settings import Limits
from kvnode.core.versions.record import Encoded
from kvnode.runtime.peers import link, transport
from kvnode.runtime.peers.transport import Dialler
from kvnode.runtime.pump import now_us, wall_ms
from kvproto.transport.status import Code, StreamEnded
from tests.unit.runtime.builders import turns
from tests.unit.runtime.peers.builders import PEER_INCARNATION
from tests.unit.runtime.peers.link_rig import Rig, read, write


def reply(number: int, size: int = 0) -> ReplicaReadReply:
    return ReplicaReadReply(number, Status.DONE, Encoded(bytes(size)), False)


def ahead_ms(clock: PeerClock) -> int:
    return clock.wall_ms - wall_ms() + (now_us() - clock.at) // 1_000


async def test_a_peer_is_up_once_both_have_said_hello_and_its_clock_is_noted() -> None:
    async with Rig() as rig:
        assert await rig.events.next(PeerUp) == PeerUp(2)
        assert rig.peer.is_up
        assert rig.local.peers.newest("n2")[:2] == (1, PEER_INCARNATION)
        (clock, *_) = rig.events.of(PeerClock)
        assert clock.node == 2
        assert abs(ahead_ms(clock)) < 10_000


async def test_a_peer_that_starts_late_is_reached_soon() -> None:
    async with Rig(starts=False) as rig:
        await rig.other.server.start()
        assert await rig.events.next(PeerUp) == PeerUp(2)


async def test_requests_travel_and_answers_come_back() -> None:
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


async def test_large_requests_travel_on_the_bulk_stream_and_are_not_counted_on_the_other() -> None:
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


async def test_broken_stream_marks_the_peer_down_immediately_and_reconnects() -> None:
    async with Rig() as rig:
        await rig.up()
        rig.other.lose("Link")
        assert await rig.events.next(PeerDown) == PeerDown(2)
        assert await rig.events.next(PeerUp) == PeerUp(2)


async def test_a_lost_bulk_stream_takes_the_peer_down_too_since_what_was_on_it_is_unknown() -> None:
    async with Rig() as rig:
        await rig.up()
        rig.other.lose("Bulk")
        assert await rig.events.next(PeerDown) == PeerDown(2)
        assert await rig.events.next(PeerUp) == PeerUp(2)


async def test_unresponsive_peer_is_down_despite_an_open_stream_until_it_answers() -> None:
    async with Rig(heartbeat_ms=10, silence_ms=300, failover_ms=100) as rig:
        rig.other.answers_beats = False
        await rig.up()
        await rig.events.next(PeerDown)
        assert rig.peer.link.is_open
        rig.other.answers_beats = True
        await rig.events.next(PeerUp)
        assert rig.other.dialled.qsize() == 2


async def test_frames_that_answer_nothing_do_not_keep_a_peer_up() -> None:
    async with Rig(heartbeat_ms=10, silence_ms=50) as rig:
        rig.other.answers_beats = False
        await rig.up()
        while rig.peer.is_up:
            await rig.other.send("Link")
            await rig.other.heard.get()
        assert rig.events.of(PeerDown)


async def test_peer_with_unanswered_requests_is_suspect_until_it_answers() -> None:
    async with Rig(heartbeat_ms=20, silence_ms=5_000, failover_ms=50) as rig:
        await rig.up()
        rig.other.answers_beats = False
        rig.links.send(2, [read(1)])
        assert await rig.events.next(PeerSuspect) == PeerSuspect(2)
        rig.other.answers_beats = True
        await rig.other.send("Link", reply(1))
        assert await rig.events.next(PeerResponsive) == PeerResponsive(2)
        assert rig.events.of(PeerDown) == []


async def test_draining_peer_is_suspect_before_it_is_down() -> None:
    async with Rig(heartbeat_ms=10) as rig:
        await rig.up()
        rig.other.is_draining = True
        await rig.events.next(PeerSuspect)
        assert rig.events.of(PeerDown) == []


async def test_peer_clock_is_reported_only_when_its_offset_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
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


async def test_link_to_an_unresponsive_peer_reconnects() -> None:
    async with Rig(heartbeat_ms=10, silence_ms=50) as rig:
        rig.other.answers_beats = False
        await rig.up()
        await rig.events.next(PeerDown)
        for _ in range(4):
            await rig.other.dialled.get()
        rig.other.answers_beats = True
        assert await rig.events.next(PeerUp) == PeerUp(2)


async def test_heartbeats_are_sent_on_a_busy_link() -> None:
    async with Rig(heartbeat_ms=20) as rig:
        await rig.up()
        beats: list[int] = []
        while len(beats) < 3:
            rig.links.send(2, [read(len(beats) + 1)])
            _, frame = await rig.other.heard.get()
            if frame.HasField("heartbeat") and frame.HasField("reads"):
                beats.append(frame.heartbeat.seq)
        assert beats == sorted({*beats})


async def test_peer_that_does_not_read_is_marked_down_and_reconnected() -> None:
    async with Rig(outbox_bytes=1 << 20, bulk_bytes=16 << 20) as rig:
        await rig.up()
        while rig.peer.is_up:  # n2 never gets a turn to read
            rig.links.send(2, [write(1, 512 << 10)])
        await rig.events.next(PeerDown)
        await rig.events.next(PeerUp)
        assert not rig.peer.link.outgoing.is_overfull


async def test_requests_use_the_outgoing_link_and_replies_the_peers_own_stream() -> None:
    async with Rig() as rig:
        await rig.up()
        rig.links.send(2, [reply(5), read(1), reply(6)])
        rig.links.send(2, [reply(7)])
        assert list((await rig.other.next_request())[1].reads.id) == [1]
        assert rig.replies == [reply(5), reply(6), reply(7)]


async def test_exception_while_polling_the_failure_detector_stops_the_node() -> None:
    async with Rig(starts=False) as rig:
        rig.links.detector.poll = Mock(side_effect=ZeroDivisionError)
        while not rig.events.failures:
            await turns()
        assert type(rig.events.failures.pop()) is ZeroDivisionError


async def test_requests_to_a_peer_that_is_not_linked_are_dropped() -> None:
    async with Rig(starts=False) as rig:
        rig.links.send(2, [read(1)])
        assert rig.peer.in_flight.count == 0
        await rig.other.server.start()
        await rig.up()
        rig.links.send(2, [read(2)])
        assert list((await rig.other.next_request())[1].reads.id) == [2]


def test_cancellation_at_the_moment_a_stream_breaks_stops_the_link(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    peer = Mock(limits=Limits(), local=Mock(installer=Mock(is_outside=False)), is_dropped=False)
    peer.addresses = lambda: ["n2:7001"]

    async def dial(*_: object, **__: object) -> Mock:
        peer.is_dropped = bool(peer.hello.called)  # a second time: let the test end
        read = AsyncMock(return_value=b"hello")
        return Mock(write=AsyncMock(), read=read, read_each=lambda _: asyncio.Future())

    async def ends() -> None:
        node = asyncio.create_task(
            Dialler(peer, link.Link(peer, link.BULK), None, (), asyncio.Semaphore()).run()
        )

        async def breaks(*_: object) -> None:
            asyncio.get_running_loop().call_soon(node.cancel)
            raise StreamEnded(Code.UNAVAILABLE, "reset")

        monkeypatch.setattr(Dialler, "_write", breaks)
        await asyncio.wait((node,))
        assert node.cancelled()

    monkeypatch.setattr(transport, "dial", dial)
    monkeypatch.setattr(transport, "parse_hello", lambda _: Mock(epoch=0))
    asyncio.run(ends())


async def test_a_link_to_another_region_is_measured_and_sends_small_frames() -> None:
    async with Rig(is_remote=True) as rig:
        await rig.up()
        assert (await rig.events.next(PeerRoundTrip)).microseconds > 0
        rig.links.send(2, [write(number, 60_000) for number in range(1, 9)])
        received = 0
        while received < 8 * 60_000:
            size = (await rig.other.next_request())[1].ByteSize()
            assert size < 5 * 60_000
            received += size
        assert rig.peer.codec.sent_bytes["us"] >= received


@pytest.mark.slow
async def test_a_call_to_another_region_counts_as_a_request_and_ends_when_its_peer_is_down():
    async with Rig(is_remote=True, remote_silence_ms=60_000) as rig:
        await rig.up()
        rig.other.answers_beats, responses = False, []
        rig.peer.calls.call(b"request", 600, responses.append)
        await rig.events.next(PeerSuspect)
        assert responses == []
        rig.links.report([(PeerDown(2), "silent")])
        assert responses == [b""]


@pytest.mark.slow
async def test_an_optional_call_makes_a_frozen_peer_a_suspect_and_then_ends():
    async with Rig(silence_ms=60_000) as rig:
        await rig.up()
        rig.other.answers_beats, optional, required = False, [], []
        rig.peer.calls.call(b"required", 600, required.append)
        rig.peer.calls.call(b"optional", 600, optional.append, is_optional=True)
        await rig.events.next(PeerSuspect)
        assert (optional, required) == ([b""], [])


async def test_interleaved_commits_each_travel_in_one_frame_on_one_stream() -> None:
    async with Rig(bulk_bytes=1_024, frame_operations=1) as rig:
        await rig.up()
        large = [write(1)._replace(commit=7), write(3, 2_000)._replace(commit=7)]
        small = [write(2)._replace(commit=8), write(5)._replace(commit=8)]
        rig.links.send(2, [large[0], small[0], large[1], write(4), small[1]])
        frames = [await rig.other.next_request() for _ in range(3)]
        assert sorted((kind, list(frame.writes.id)) for kind, frame in frames) == [
            ("Bulk", [1, 3]), ("Link", [2, 5]), ("Link", [4]),
        ]  # fmt: skip


async def with_requests_in_flight(rig: Rig, count: int) -> None:
    """Wait until the link has written a frame, and leave some requests unanswered."""
    await rig.up()
    rig.links.send(2, [write(0)])
    await rig.other.next_request()
    rig.peer.in_flight.begin(map(write, range(10, 10 + count)), is_bulk=False)


@pytest.mark.parametrize("in_flight", [0, 50])
async def test_send_now_writes_its_frame_within_the_call(in_flight) -> None:
    async with Rig() as rig:
        await with_requests_in_flight(rig, in_flight)
        assert rig.links.send_now(2, [write(1)], now_us() + 60_000_000)
        assert rig.peer.link.outgoing.is_idle
        assert list((await rig.other.next_request())[1].writes.id) == [1]


async def test_send_now_drops_late_requests_and_keeps_the_link() -> None:
    async with Rig() as rig:
        await rig.up()
        assert not rig.links.send_now(2, [write(1)], now_us())
        assert rig.links.send_now(2, [write(2)], 0)
        assert list((await rig.other.next_request())[1].writes.id) == [2]


@pytest.mark.parametrize("in_flight", [0, 50])
async def test_send_now_drops_a_frame_that_a_pause_has_made_late(in_flight, monkeypatch) -> None:
    async with Rig() as rig:
        await with_requests_in_flight(rig, in_flight)
        by_us = now_us()
        with monkeypatch.context() as patch:
            times = chain([by_us - 1], repeat(by_us))
            patch.setattr(rig.peer.pump.clock, "now_us", lambda: next(times))
            assert not rig.links.send_now(2, [write(1)], by_us)
        assert await rig.events.next(PeerDown) == PeerDown(2)
        assert await rig.events.next(PeerUp) == PeerUp(2)
        rig.links.send(2, [write(2)])
        assert list((await rig.other.next_request())[1].writes.id) == [2]
