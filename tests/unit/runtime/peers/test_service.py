"""The accepting side of peer links, over real streams: handshakes, epochs and identities."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any

import grpc
import pytest

from kvnode.core.base.batch import WriteBatch
from kvnode.core.base.codes import ErrorCode
from kvnode.core.constants import INBOX_EVENTS_MAX
from kvnode.core.messages.events import (
    Instant,
    PeerMessage,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.ring.topology import PLANNED_EPOCH, NodeId
from kvnode.core.versions.record import Encoded
from kvnode.runtime.peers.codec import PeerCodec
from kvnode.runtime.pump import now_us
from kvnode.runtime.topology_codec import digest_of_owners, encode_topology
from kvnode.storage.port import Position, StorageFull
from kvproto import peer_pb2
from tests.unit.core.builders import KEY, put, record, replica_write, topology, version
from tests.unit.runtime.builders import Site, Talk, turns, validator
from tests.unit.runtime.peers.builders import PEER_INCARNATION, frame, hello, linked, next_response


def requests(*messages: PeerMessage, epoch: int = 1) -> bytes:
    return PeerCodec(validator(), now_us).encode(frame(epoch), messages)


def read(number: int, **changes: Any) -> ReplicaRead:
    deadline = Instant(now_us() + 5_000_000)
    return ReplicaRead(number, KEY, deadline, b"")._replace(**changes)


async def asked(talk: Talk, *messages: PeerMessage, epoch: int = 1) -> peer_pb2.PeerFrame:
    await talk.send(requests(*messages, epoch=epoch))
    return await next_response(talk)


async def test_hello_is_answered_with_the_nodes_own_hello() -> None:
    async with Site() as site:
        talk = site.open("Peer/Link")
        await talk.send(hello())
        answer = await next_response(talk)
        assert (answer.hello.node, answer.hello.start_number) == ("n1", 1)
        assert answer.hello.incarnation == site.local.identity.incarnation
        assert site.local.peers.newest("n2")[:2] == (1, PEER_INCARNATION)


@pytest.mark.parametrize(
    ("first", "code", "text"),
    [
        (b"\xff\xff", grpc.StatusCode.INVALID_ARGUMENT, "not a peer frame"),
        (
            frame(cluster=b"x" * 16).SerializeToString(),
            grpc.StatusCode.PERMISSION_DENIED,
            "another cluster",
        ),
    ],
    ids=["garbage", "foreign"],
)
async def test_malformed_hello_or_foreign_cluster_is_rejected(
    first: bytes, code: grpc.StatusCode, text: str
) -> None:
    async with Site() as site:
        talk = site.open("Peer/Link")
        await talk.send(first)
        ended = await talk.end()
        assert ended[0] is code
        assert text in ended[1]
        assert not site.pump.failed.done()


@pytest.mark.parametrize("first", [hello(""), hello("n9")], ids=["nobody", "stranger"])
async def test_non_member_is_rejected(first: peer_pb2.PeerFrame) -> None:
    async with Site() as site:
        talk = site.open("Peer/Link")
        await talk.send(first)
        answer = await next_response(talk)
        assert answer.hello.refused
        assert not answer.HasField("topology")
        message = f"{first.hello.node!r} is not a member"
        assert await talk.end() == (grpc.StatusCode.PERMISSION_DENIED, message)


async def test_new_non_member_is_sent_the_topology() -> None:
    """This is how it learns that the cluster is running without it."""
    async with Site() as site:
        talk = site.open("Peer/Link")
        await talk.send(hello("n9", epoch=0))
        assert (await next_response(talk)).topology == encode_topology(site.local.topology)


async def test_node_without_a_topology_rejects_peer_requests() -> None:
    """It must not accept writes or answer that a key does not exist."""
    async with Site(replace(topology(), epoch=PLANNED_EPOCH)) as site:
        talk = await linked(site)
        write = replica_write(record(version("a1")), "a1")
        answer = await asked(talk, read(6), write, put(id=7))
        assert list(answer.read_replies.status) == [Status.REFUSED_EPOCH]
        assert list(answer.write_replies.status) == [Status.REFUSED_EPOCH]
        assert [each.message for each in answer.forward_failures] == [
            "this node has not joined the cluster yet"
        ]
        assert site.engine.written == 2  # only this node's start and its peer's


@pytest.mark.parametrize("reported", ["start_number", "known_start", "claimed_ms"])
async def test_hello_with_out_of_range_numbers_is_rejected_without_crashing(reported: str) -> None:
    async with Site() as site:
        first = hello(known_incarnation=5)
        setattr(first.hello, reported, (1 << 64) - 1)
        talk = site.open("Peer/Link")
        await talk.send(first)
        assert await talk.end() == (
            grpc.StatusCode.INVALID_ARGUMENT,
            "the restart counter or start time in the peer's handshake is out of range",
        )
        assert not site.pump.failed.done()
        assert site.local.peers.newest("n2")[:2] == (0, 0)


async def test_peer_that_disagrees_on_ownership_is_rejected_but_may_retry() -> None:
    async with Site() as site:
        talk = site.open("Peer/Link")
        await talk.send(hello(owners=5))
        answer = (await next_response(talk)).hello
        assert (answer.refused, answer.final) == (True, False)
        assert "n1 and n2 disagree on partition ownership" in answer.reason
        await linked(site, owners=digest_of_owners(site.local.topology))


async def test_requests_are_answered_on_the_stream_that_they_came_on() -> None:
    async with Site() as site:
        talk = await linked(site)
        answer = await asked(talk, read(5), read(6))
        assert list(answer.read_replies.id) == [5, 6]
        assert answer.epoch == 1


async def test_an_acknowledgement_waits_for_the_log() -> None:
    async with Site() as site:
        talk = await linked(site)
        write = replica_write(record(version("a1")), "a1", deadline_us=read(1).deadline_us)
        await talk.send(requests(write))
        answer = await asked(talk, read(9, key=b"\x00" * 8 + KEY[8:]))
        assert list(answer.read_replies.id) == [9]
        assert not answer.HasField("write_replies")
        site.sync()
        assert list((await next_response(talk)).write_replies.id) == [write.id]


@pytest.mark.slow
async def test_node_with_a_full_store_stops_reading_and_later_answers_every_request() -> None:
    async with Site() as site:
        is_full, take = True, site.engine.write

        def write(batch: WriteBatch) -> Position:
            if is_full:
                raise StorageFull("no space")
            return take(batch)

        site.engine.write = write  # type: ignore[method-assign]
        talk = await linked(site)
        stored = replica_write(record(version("a1")), "a1", deadline_us=read(1).deadline_us)
        await talk.send(requests(stored))
        asked = range(1, 2 * INBOX_EVENTS_MAX)
        for number in asked:
            await talk.send(requests(read(number, key=b"\x00" * 8 + KEY[8:])))
        while len(site.pump._inbox) < INBOX_EVENTS_MAX:
            await turns()
        for _ in range(100):
            await turns()
        assert len(site.pump._inbox) <= INBOX_EVENTS_MAX + 1
        is_full = False
        found: list[int] = []
        while len(found) < len(asked):
            found += (await next_response(talk)).read_replies.id
        assert found == [*asked]


async def test_blocked_node_rejects_peers_until_it_is_unblocked() -> None:
    async with Site() as site:
        site.pump.is_blocked = True
        code, why = await site.open("Peer/Link").end()
        assert code is grpc.StatusCode.UNAVAILABLE
        assert why == "this node cannot store writes at the moment"
        site.pump.is_blocked = False
        await linked(site)


async def test_peer_is_rejected_if_the_node_blocks_during_the_handshake(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Site() as site:
        greet = site.peer_service._greet

        async def greet_and_block(stream: Any) -> Any:
            accepted = await greet(stream)
            site.pump.is_blocked = True
            return accepted

        monkeypatch.setattr(site.peer_service, "_greet", greet_and_block)
        talk = site.open("Peer/Link")
        await talk.send(hello())
        await talk.receive()
        assert (await talk.end())[0] is grpc.StatusCode.UNAVAILABLE
        assert site.peers._streams == {}


async def test_heartbeat_is_echoed_on_an_idle_stream() -> None:
    async with Site() as site:
        talk = await linked(site)
        for number in (7, 8):
            beat = frame()
            beat.heartbeat.wall_ms = 5
            beat.heartbeat.seq = number
            await talk.send(beat)
            answer = await next_response(talk)
            assert (answer.heartbeat.reply, answer.heartbeat.echo) == (True, number)
            assert answer.heartbeat.wall_ms > 5
            assert not answer.heartbeat.draining


async def test_draining_node_notifies_its_peers_immediately() -> None:
    async with Site() as site:
        talk = await linked(site)
        await linked(site, "Bulk")
        site.peers.drain()
        answer = await next_response(talk)
        assert (answer.heartbeat.draining, answer.heartbeat.echo) == (True, 0)


async def test_a_request_of_an_older_epoch_is_refused_with_the_topology_attached() -> None:
    newer = topology().with_members(topology().members)
    async with Site(newer) as site:
        talk = site.open("Peer/Link")
        await talk.send(hello())
        assert (await next_response(talk)).topology == encode_topology(newer)
        write = replica_write(record(version("a1")), "a1")
        repair = write._replace(id=0, kind=WriteKind.REPAIR)
        answer = await asked(talk, write, repair, read(6), put(id=7))
        assert answer.topology == encode_topology(newer)
        assert list(answer.write_replies.id) == [write.id]
        assert list(answer.write_replies.status) == [Status.REFUSED_EPOCH]
        assert list(answer.read_replies.status) == [Status.REFUSED_EPOCH]
        (failure,) = answer.forward_failures
        assert failure.message == "the sender's topology is out of date: epoch 1 is older than 2"
        assert site.engine.written == 2  # only this node's start and its peer's
        accepted = site.peers._streams[(2, "Link")]
        assert accepted.in_flight.count == 0


async def test_newer_topology_from_a_peer_is_installed_and_its_requests_are_answered() -> None:
    newer = topology().with_members(topology().members)
    async with Site() as site:
        talk = await linked(site)
        ahead = frame(2)
        ahead.topology.CopyFrom(encode_topology(newer))
        await talk.send(ahead)
        answer = await asked(talk, read(6), epoch=2)
        assert list(answer.read_replies.id) == [6]
        assert site.local.topology == newer


async def test_second_incarnation_of_a_live_node_is_rejected_on_either_stream() -> None:
    async with Site(silence_ms=60_000) as site:
        await linked(site)
        await linked(site, "Bulk")
        for kind in ("Link", "Bulk"):
            talk = site.open(f"Peer/{kind}")
            await talk.send(hello(incarnation=33, start=2))
            answer = await next_response(talk)
            assert answer.hello.refused
            assert f"alive as incarnation {PEER_INCARNATION:016x}" in answer.hello.reason
            assert not answer.hello.final  # the probe got no answer, so the first may be dying
            assert (await talk.end())[0] is grpc.StatusCode.ALREADY_EXISTS
        assert site.local.peers.newest("n2")[:2] == (1, PEER_INCARNATION)


async def test_a_silent_bulk_stream_does_not_let_a_copy_in() -> None:
    async with Site(silence_ms=50) as site:
        link, _ = await linked(site), await linked(site, "Bulk")
        site.peers._streams[(2, "Bulk")].received_us = Instant(0)
        site.peers._streams[(2, "Link")].received_us = Instant(now_us() + 10_000_000)
        talk = site.open("Peer/Bulk")
        await talk.send(hello(incarnation=33, start=2))
        assert (await next_response(talk)).hello.refused
        assert not link.call.done()


async def test_new_incarnation_replaces_a_silent_one_and_ends_its_streams() -> None:
    async with Site() as site:
        old = [await linked(site), await linked(site, "Bulk")]
        for accepted in site.peers._streams.values():
            accepted.received_us = Instant(0)
        await linked(site, incarnation=33, start=2)
        for talk in old:
            await talk.end()
        assert site.local.peers.newest("n2")[:2] == (2, 33)
        assert [one.incarnation for one in site.peers._streams.values()] == [33]


def answering(site: Site, incarnation: int) -> list[tuple[str, str]]:
    """Make this incarnation answer every probe, and return the list that records the probes."""
    asked: list[tuple[str, str]] = []

    async def who_answers(address: str, node: NodeId, _cluster_id: bytes) -> int:
        asked.append((address, node))
        return incarnation

    site.peer_service._who_answers = who_answers
    return asked


HERE, THERE = "a" * 32 + " box:/n2", "b" * 32 + " box:/copy"


async def refused(site: Site, **claim: Any) -> peer_pb2.Hello:
    """Send a hello on a new stream, and return the rejection."""
    talk = site.open("Peer/Link")
    await talk.send(hello(**claim))
    answer = await next_response(talk)
    assert answer.hello.refused
    assert (await talk.end())[0] is grpc.StatusCode.ALREADY_EXISTS
    return answer.hello


async def test_second_incarnation_is_rejected_permanently_while_the_first_answers() -> None:
    async with Site() as site:
        await linked(site, place=HERE)
        asked = answering(site, PEER_INCARNATION)
        no = await refused(site, incarnation=33, start=2, place=HERE)
        assert no.final
        assert f"alive as incarnation {PEER_INCARNATION:016x} at box:/n2" in no.reason
        member = site.local.topology.member("n2")
        assert member is not None
        assert asked == [(member.address, "n2")]


async def test_higher_start_from_another_place_is_a_copy_if_the_known_incarnation_answers() -> None:
    """This holds even while the known incarnation has no open link."""
    async with Site() as site:
        site.local.handshaker.on_hello(hello(place=HERE).hello)
        answering(site, PEER_INCARNATION)
        assert (await refused(site, incarnation=33, start=2, place=THERE)).final
        assert (await refused(site, incarnation=33, start=2, place=THERE, restored=True)).final
        assert site.local.peers.newest("n2")[:2] == (1, PEER_INCARNATION)


async def test_higher_start_from_another_place_is_a_move_once_it_answers_at_the_address() -> None:
    async with Site() as site:
        site.local.handshaker.on_hello(hello(place=HERE).hello)
        answering(site, 0)
        assert not (await refused(site, incarnation=33, start=2, place=THERE)).final
        assert site.local.peers.newest("n2")[:2] == (1, PEER_INCARNATION)
        answering(site, 33)
        await linked(site, incarnation=33, start=2, place=THERE)
        assert site.local.peers.newest("n2").place == THERE


@pytest.mark.parametrize(
    "claim",
    [{"receiver": "n3", "place": HERE}, {"place": THERE}],
    ids=["for another node", "from a copy"],
)
async def test_misdirected_hello_changes_neither_the_store_nor_the_topology(claim) -> None:
    async with Site() as site:
        site.local.handshaker.on_hello(hello(place=HERE).hello)
        answering(site, 0)
        written = site.engine.written
        first = hello(incarnation=33, start=2, epoch=2, **{"known_incarnation": 5} | claim)
        first.topology.CopyFrom(encode_topology(replace(topology(), epoch=2)))
        talk = site.open("Peer/Link")
        await talk.send(first)
        answer = (await next_response(talk)).hello
        assert (answer.refused, answer.final) == (True, False)
        assert (site.engine.written, site.local.topology.epoch) == (written, 1)


async def test_incarnation_at_the_nodes_address_replaces_a_connected_copy() -> None:
    """The copy connected while the node was down. The node now has the higher start number, and may
    already be known through this node's outgoing link.
    """
    async with Site(silence_ms=60_000) as site:
        copy = await linked(site, incarnation=33, start=2, place=THERE)
        node: dict[str, Any] = {"incarnation": 44, "start": 3, "place": HERE}
        site.local.handshaker.on_hello(hello(**node).hello)
        answering(site, 44)
        await linked(site, **node)
        await copy.end()
        assert (await refused(site, incarnation=33, start=2, place=THERE)).final


async def test_copy_of_a_node_that_is_down_is_rejected_unless_restored() -> None:
    async with Site() as site:
        site.local.handshaker.on_hello(hello(start=2, place=HERE).hello)
        asked = answering(site, 33)
        no = await refused(site, incarnation=33, start=2, place=THERE)
        assert no.final
        assert "last ran at box:/n2 (restart counter 2" in no.reason
        await linked(site, incarnation=33, start=2, place=THERE, restored=True)
        assert site.local.peers.newest("n2")[:2] == (3, 33)
        assert len(asked) == 2


async def test_older_store_in_the_same_place_is_accepted_and_sent_the_known_incarnation() -> None:
    async with Site() as site:
        site.local.handshaker.on_hello(hello(start=7, place=HERE).hello)
        talk = site.open("Peer/Link")
        await talk.send(hello(incarnation=33, start=2, place=HERE))
        answer = (await next_response(talk)).hello
        assert not answer.refused
        assert (answer.known_start, answer.known_incarnation) == (7, PEER_INCARNATION)


async def test_reconnection_of_the_same_incarnation_ends_its_earlier_stream() -> None:
    async with Site() as site:
        first = await linked(site)
        second = await linked(site)
        await first.end()
        assert list((await asked(second, read(6))).read_replies.id) == [6]


async def test_peer_that_claims_this_nodes_id_is_rejected() -> None:
    async with Site() as site:
        talk = site.open("Peer/Link")
        await talk.send(hello("n1", incarnation=33))
        answer = await next_response(talk)
        assert answer.hello.reason == "n1 is this node's own id, and this node is running"


async def test_malformed_frame_ends_the_stream_but_not_the_node() -> None:
    async with Site() as site:
        talk = await linked(site)
        broken = frame()
        broken.reads.id.append(1)
        await talk.send(broken)
        assert (await talk.end())[0] is grpc.StatusCode.INVALID_ARGUMENT
        await linked(site)
        assert not site.pump.failed.done()


async def test_bug_in_frame_handling_stops_the_node() -> None:
    async with Site() as site:
        talk = await linked(site)
        site.peers.codec.requests = None  # type: ignore[method-assign, assignment]
        await talk.send(requests(read(1)))
        with pytest.raises(TypeError):
            await site.pump.failed


async def test_large_replies_travel_on_the_bulk_stream() -> None:
    async with Site(bulk_bytes=1_024) as site:
        link, bulk = await linked(site), await linked(site, "Bulk")
        large = ReplicaReadReply(5, Status.DONE, Encoded(bytes(2_000)), False)
        small = ReplicaWriteReply(6, Status.DONE, Encoded(b""))
        site.peers.reply(2, [large, small])
        assert list((await next_response(bulk)).read_replies.id) == [5]
        assert list((await next_response(link)).write_replies.id) == [6]


async def test_without_a_bulk_stream_large_replies_travel_with_the_others() -> None:
    async with Site(bulk_bytes=1_024) as site:
        link = await linked(site)
        site.peers.reply(2, [ReplicaReadReply(5, Status.DONE, Encoded(bytes(2_000)), False)])
        assert list((await next_response(link)).read_replies.id) == [5]


async def test_a_large_answer_leaves_nothing_in_flight_on_the_small_stream() -> None:
    async with Site(bulk_bytes=1_024) as site:
        link, bulk = await linked(site), await linked(site, "Bulk")
        in_flight = site.peers._streams[(2, "Link")].in_flight
        in_flight.begin([read(5)], is_bulk=False)
        site.peers.reply(2, [ReplicaReadReply(5, Status.DONE, Encoded(bytes(2_000)), False)])
        await next_response(bulk)
        assert in_flight.count == 0
        assert list((await asked(link, read(6))).read_replies.id) == [6]


@pytest.mark.parametrize("order", [("Link", "Bulk"), ("Bulk", "Link")], ids=" ".join)
async def test_both_streams_share_in_flight_requests_in_either_connection_order(
    order: tuple[str, str],
) -> None:
    async with Site() as site:
        talks = {kind: await linked(site, kind) for kind in order}
        in_flight = site.peers._streams[(2, "Bulk")].in_flight
        await talks["Bulk"].send(requests(read(5)))
        assert list((await next_response(talks["Link"])).read_replies.id) == [5]
        assert in_flight.is_empty


async def test_replies_to_a_peer_without_a_stream_are_dropped() -> None:
    async with Site() as site:
        site.peers.reply(3, [ReplicaWriteReply(1, Status.DONE, Encoded(b""))])
        assert site.peers._streams == {}


async def test_a_peer_that_does_not_read_its_replies_loses_its_stream() -> None:
    async with Site(outbox_bytes=1 << 20, bulk_bytes=16 << 20) as site:
        await linked(site)
        accepted = site.peers._streams[(2, "Link")]
        reply = ReplicaWriteReply(1, Status.DONE, Encoded(bytes(256 << 10)))
        while not accepted.outgoing.is_closed:
            site.peers.reply(2, [reply])
            await turns()
        other = await linked(site)
        assert list((await asked(other, read(6))).read_replies.id) == [6]


async def test_read_reply_that_does_not_fit_the_outbox_is_rejected_and_the_stream_stays() -> None:
    async with Site(outbox_bytes=1 << 20, bulk_bytes=16 << 20) as site:
        talk = await linked(site)
        record = Encoded(bytes(100 << 10))
        site.peers.reply(
            2, [ReplicaReadReply(each, Status.DONE, record, False) for each in range(1, 21)]
        )
        found: dict[int, int] = {}
        while len(found) < 20:
            replies = (await next_response(talk)).read_replies
            found |= dict(zip(replies.id, replies.status, strict=True))
        assert [found[each] for each in range(1, 21)] == [
            *[Status.DONE] * 7,
            *[Status.REFUSED_LOAD] * 13,
        ]


async def test_draining_node_rejects_forwarded_writes_but_serves_replica_requests() -> None:
    async with Site() as site:
        talk = await linked(site)
        site.peers.drain()
        assert (await next_response(talk)).heartbeat.draining
        answer = await asked(talk, put(id=7), read(6))
        (failure,) = answer.forward_failures
        assert (failure.id, failure.message) == (7, "this node is stopping")
        if not answer.HasField("read_replies"):
            answer = await next_response(talk)
        assert list(answer.read_replies.id) == [6]


@pytest.mark.parametrize(
    ("epoch", "code"), [(1, ErrorCode.UNKNOWN_KEYSPACE), (2, ErrorCode.UNAVAILABLE)]
)
async def test_a_forwarded_write_can_be_retried_if_its_keyspace_may_be_new(epoch, code):
    sent = peer_pb2.PeerFrame.FromString(requests(put(id=7), epoch=epoch))
    sent.forwards.keyspaces[:] = ["new"]
    async with Site() as site:
        talk = await linked(site)
        await talk.send(sent.SerializeToString())
        (failure,) = (await next_response(talk)).forward_failures
    assert (failure.id, failure.code) == (7, code)


async def test_no_frame_is_processed_after_end_streams() -> None:
    async with Site() as site:
        talk = await linked(site)
        await asked(talk, read(5))  # the hello is sent before the stream is registered
        before = site.pump.events + 1  # The loss of contact is an event itself.
        site.peers.end_streams()
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await talk.send(requests(read(6)))
        await talk.end()
        assert site.pump.events == before


async def test_frame_that_arrived_during_a_process_pause_is_dropped_with_its_stream() -> None:
    async with Site() as site:
        talk = await linked(site)
        accepted = site.peers._streams[2, "Link"]
        site.peers._check_pause = site.peers.end_streams
        await talk.send(requests(read(1)))
        await talk.end()
        assert accepted.in_flight.is_empty
