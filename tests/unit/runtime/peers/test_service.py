"""What a node lets another say to it, over real streams: hellos, epochs, and who is who."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any

import grpc
import pytest

from kvnode.core.batch import WriteBatch
from kvnode.core.constants import INBOX_EVENTS_MAX
from kvnode.core.messages import (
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
from kvnode.runtime.peers.codec import Header, PeerCodec, new_frame
from kvnode.runtime.pump import now_us
from kvnode.runtime.topology_codec import digest_of_owners, encode_topology
from kvnode.storage.port import Position, StorageFull
from kvproto import peer_pb2
from tests.unit.core.builders import KEY, put, record, replica_write, topology, version
from tests.unit.runtime.builders import Site, Talk, run, turns, validator

OTHERS_LIFE = 22


def frame(epoch: int = 1, cluster: bytes = b"c" * 16) -> peer_pb2.PeerFrame:
    return new_frame(Header(cluster, epoch, 0))


def hello(
    node: str = "n2", life: int = OTHERS_LIFE, start: int = 1, epoch: int = 1, **said: Any
) -> Any:
    first = frame(epoch)
    said = {"votes": True, **said}
    first.hello.CopyFrom(peer_pb2.Hello(node=node, incarnation=life, start_number=start, **said))
    return first


def requests(*messages: PeerMessage, epoch: int = 1) -> bytes:
    return PeerCodec(validator(), now_us).encode(frame(epoch), messages)


def read(number: int, **changes: Any) -> ReplicaRead:
    deadline = Instant(now_us() + 5_000_000)
    return ReplicaRead(number, KEY, deadline, b"")._replace(**changes)


async def heard(talk: Talk) -> peer_pb2.PeerFrame:
    return peer_pb2.PeerFrame.FromString(await talk.hear())


async def linked(site: Site, kind: str = "Link", **changes: Any) -> Talk:
    """Open a stream and say hello on it."""
    before = site.peers._streams.get((2, kind))
    talk = site.open(f"Peer/{kind}")
    await talk.say(hello(**changes))
    answer = await heard(talk)
    assert not answer.hello.refused, answer.hello.reason
    while site.peers._streams.get((2, kind)) is before:
        await turns()
    return talk


async def asked(talk: Talk, *messages: PeerMessage, epoch: int = 1) -> peer_pb2.PeerFrame:
    await talk.say(requests(*messages, epoch=epoch))
    return await heard(talk)


def test_a_hello_is_answered_with_ones_own() -> None:
    async def test() -> None:
        async with Site() as site:
            talk = site.open("Peer/Link")
            await talk.say(hello())
            answer = await heard(talk)
            assert (answer.hello.node, answer.hello.start_number) == ("n1", 1)
            assert answer.hello.incarnation == site.identity.incarnation
            assert site.identity.known("n2") == (1, OTHERS_LIFE)

    run(test)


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
def test_who_does_not_belong_is_refused(first: bytes, code: grpc.StatusCode, text: str) -> None:
    async def test() -> None:
        async with Site() as site:
            talk = site.open("Peer/Link")
            await talk.say(first)
            ended = await talk.end()
            assert ended[0] is code
            assert text in ended[1]
            assert not site.pump.failed.done()

    run(test)


@pytest.mark.parametrize("first", [frame(), hello("n9")], ids=["nobody", "stranger"])
def test_who_is_no_member_is_refused(first: peer_pb2.PeerFrame) -> None:
    async def test() -> None:
        async with Site() as site:
            talk = site.open("Peer/Link")
            await talk.say(first)
            answer = await heard(talk)
            assert answer.hello.refused
            assert not answer.HasField("topology")
            told = f"{first.hello.node!r} is no member"
            assert await talk.end() == (grpc.StatusCode.PERMISSION_DENIED, told)

    run(test)


def test_a_new_node_that_is_no_member_is_told_who_they_are() -> None:
    """So it learns that its cluster lives, and without it."""

    async def test() -> None:
        async with Site() as site:
            talk = site.open("Peer/Link")
            await talk.say(hello("n9", epoch=0))
            assert (await heard(talk)).topology == encode_topology(site.identity.topology)

    run(test)


def test_a_node_without_a_topology_in_force_refuses_what_its_peers_ask() -> None:
    """It neither votes nor takes writes, and says of nothing that it is not there."""

    async def test() -> None:
        async with Site(replace(topology(), epoch=PLANNED_EPOCH)) as site:
            talk = await linked(site)
            write = replica_write(record(version("a1")), "a1")
            answer = await asked(talk, read(6), write, put(id=7))
            assert list(answer.read_replies.status) == [Status.REFUSED_EPOCH]
            assert list(answer.write_replies.status) == [Status.REFUSED_EPOCH]
            assert [each.message for each in answer.forward_failures] == ["this node is new"]
            assert site.engine.written == 2  # a start of this node, one of its peer

    run(test)


@pytest.mark.parametrize("said", ["start_number", "known_start", "claimed_ms"])
def test_a_hello_of_a_life_that_cannot_be_is_refused_and_the_node_lives(said: str) -> None:
    async def test() -> None:
        async with Site() as site:
            first = hello(known_incarnation=5)
            setattr(first.hello, said, (1 << 64) - 1)
            talk = site.open("Peer/Link")
            await talk.say(first)
            assert await talk.end() == (
                grpc.StatusCode.INVALID_ARGUMENT,
                "a hello of a life that cannot be",
            )
            assert not site.pump.failed.done()
            assert site.identity.known("n2") == (0, 0)

    run(test)


def test_a_peer_that_takes_other_nodes_for_owners_is_refused_and_may_come_again() -> None:
    async def test() -> None:
        async with Site() as site:
            talk = site.open("Peer/Link")
            await talk.say(hello(owners=5))
            answer = (await heard(talk)).hello
            assert (answer.refused, answer.final) == (True, False)
            assert "n1 and n2 disagree on who owns what" in answer.reason
            await linked(site, owners=digest_of_owners(site.identity.topology))

    run(test)


def test_a_node_of_an_old_version_is_out_for_good_once_the_cluster_was_changed() -> None:
    """It is told no topology: it would keep a part of it, and take that for the whole."""

    async def test() -> None:
        async with Site() as site:
            await linked(site, votes=False)
        async with Site(topology().with_members(topology().members)) as site:
            talk = site.open("Peer/Link")
            await talk.say(hello(votes=False))
            answer = await heard(talk)
            assert (answer.hello.refused, answer.hello.final) == (True, True)
            assert "n2 runs a version of kvnode that is too old for cluster" in answer.hello.reason
            assert not answer.HasField("topology")

    run(test)


def test_requests_are_answered_on_the_stream_that_they_came_on() -> None:
    async def test() -> None:
        async with Site() as site:
            talk = await linked(site)
            answer = await asked(talk, read(5), read(6))
            assert list(answer.read_replies.id) == [5, 6]
            assert answer.epoch == 1

    run(test)


def test_an_acknowledgement_waits_for_the_log() -> None:
    async def test() -> None:
        async with Site() as site:
            talk = await linked(site)
            write = replica_write(record(version("a1")), "a1", deadline_us=read(1).deadline_us)
            await talk.say(requests(write))
            answer = await asked(talk, read(9, key=b"\x00" * 8 + KEY[8:]))
            assert list(answer.read_replies.id) == [9]
            assert not answer.HasField("write_replies")
            site.sync()
            assert list((await heard(talk)).write_replies.id) == [write.id]

    run(test)


@pytest.mark.slow
def test_a_node_whose_store_takes_nothing_stops_reading_and_answers_all_once_it_does() -> None:
    async def test() -> None:
        async with Site() as site:
            is_full, take = True, site.engine.write

            def write(batch: WriteBatch) -> Position:
                if is_full:
                    raise StorageFull("no space")
                return take(batch)

            site.engine.write = write  # type: ignore[method-assign]
            talk = await linked(site)
            stored = replica_write(record(version("a1")), "a1", deadline_us=read(1).deadline_us)
            await talk.say(requests(stored))
            asked = range(1, 2 * INBOX_EVENTS_MAX)
            for number in asked:
                await talk.say(requests(read(number, key=b"\x00" * 8 + KEY[8:])))
            while len(site.pump._inbox) < INBOX_EVENTS_MAX:
                await turns()
            for _ in range(100):
                await turns()
            assert len(site.pump._inbox) <= INBOX_EVENTS_MAX + 1
            is_full = False
            found: list[int] = []
            while len(found) < len(asked):
                found += (await heard(talk)).read_replies.id
            assert found == [*asked]

    run(test)


def test_a_node_that_can_store_nothing_lets_no_peer_in_until_it_can() -> None:
    async def test() -> None:
        async with Site() as site:
            site.pump.is_blocked = True
            code, why = await site.open("Peer/Link").end()
            assert code is grpc.StatusCode.UNAVAILABLE
            assert why == "nothing can be stored at this node for now"
            site.pump.is_blocked = False
            await linked(site)

    run(test)


def test_a_peer_that_was_greeted_just_before_nothing_could_be_stored_is_not_let_in(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        async with Site() as site:
            greet = site.peers._greet

            async def greet_and_block(kind: str, stream: Any) -> Any:
                accepted = await greet(kind, stream)
                site.pump.is_blocked = True
                return accepted

            monkeypatch.setattr(site.peers, "_greet", greet_and_block)
            talk = site.open("Peer/Link")
            await talk.say(hello())
            await talk.hear()
            assert (await talk.end())[0] is grpc.StatusCode.UNAVAILABLE
            assert site.peers._streams == {}

    run(test)


def test_a_heartbeat_is_echoed_though_there_is_nothing_to_say() -> None:
    async def test() -> None:
        async with Site() as site:
            talk = await linked(site)
            for number in (7, 8):
                beat = frame()
                beat.heartbeat.wall_ms = 5
                beat.heartbeat.seq = number
                await talk.say(beat)
                answer = await heard(talk)
                assert (answer.heartbeat.reply, answer.heartbeat.echo) == (True, number)
                assert answer.heartbeat.wall_ms > 5
                assert not answer.heartbeat.draining

    run(test)


def test_a_stopping_node_tells_its_peers_at_once_and_echoes_nothing_for_it() -> None:
    async def test() -> None:
        async with Site() as site:
            talk = await linked(site)
            await linked(site, "Bulk")
            site.peers.drain()
            answer = await heard(talk)
            assert (answer.heartbeat.draining, answer.heartbeat.echo) == (True, 0)

    run(test)


def test_a_request_of_an_older_epoch_is_refused_with_the_topology_attached() -> None:
    async def test() -> None:
        newer = topology().with_members(topology().members)
        async with Site(newer) as site:
            talk = site.open("Peer/Link")
            await talk.say(hello())
            assert (await heard(talk)).topology == encode_topology(newer)
            write = replica_write(record(version("a1")), "a1")
            repair = write._replace(id=0, kind=WriteKind.REPAIR)
            answer = await asked(talk, write, repair, read(6), put(id=7))
            assert answer.topology == encode_topology(newer)
            assert list(answer.write_replies.id) == [write.id]
            assert list(answer.write_replies.status) == [Status.REFUSED_EPOCH]
            assert list(answer.read_replies.status) == [Status.REFUSED_EPOCH]
            (failure,) = answer.forward_failures
            assert failure.message == "epoch 1 is older than 2"
            assert site.engine.written == 2  # a start of this node, one of its peer
            accepted = site.peers._streams[(2, "Link")]
            assert accepted.in_flight.count == 0

    run(test)


def test_a_request_of_a_newer_epoch_brings_this_node_there_and_is_answered() -> None:
    async def test() -> None:
        newer = topology().with_members(topology().members)
        async with Site() as site:
            talk = await linked(site)
            ahead = frame(2)
            ahead.topology.CopyFrom(encode_topology(newer))
            await talk.say(ahead)
            answer = await asked(talk, read(6), epoch=2)
            assert list(answer.read_replies.id) == [6]
            assert site.identity.topology == newer

    run(test)


def test_a_second_life_of_a_living_node_is_refused_on_either_stream() -> None:
    async def test() -> None:
        async with Site(silence_ms=60_000) as site:
            await linked(site)
            await linked(site, "Bulk")
            for kind in ("Link", "Bulk"):
                talk = site.open(f"Peer/{kind}")
                await talk.say(hello(life=33, start=2))
                answer = await heard(talk)
                assert answer.hello.refused
                assert f"alive as incarnation {OTHERS_LIFE:016x}" in answer.hello.reason
                assert not answer.hello.final  # nobody answers at its address: it may be dying
                assert (await talk.end())[0] is grpc.StatusCode.ALREADY_EXISTS
            assert site.identity.known("n2") == (1, OTHERS_LIFE)

    run(test)


def test_a_silent_bulk_stream_does_not_let_a_copy_in() -> None:
    async def test() -> None:
        async with Site(silence_ms=50) as site:
            link, _ = await linked(site), await linked(site, "Bulk")
            site.peers._streams[(2, "Bulk")].received_us = Instant(0)
            site.peers._streams[(2, "Link")].received_us = Instant(now_us() + 10_000_000)
            talk = site.open("Peer/Bulk")
            await talk.say(hello(life=33, start=2))
            assert (await heard(talk)).hello.refused
            assert not link.call.done()

    run(test)


def test_a_new_life_follows_one_that_has_fallen_silent_and_ends_its_streams() -> None:
    async def test() -> None:
        async with Site() as site:
            old = [await linked(site), await linked(site, "Bulk")]
            for accepted in site.peers._streams.values():
                accepted.received_us = Instant(0)
            await linked(site, life=33, start=2)
            for talk in old:
                await talk.end()
            assert site.identity.known("n2") == (2, 33)
            assert [one.incarnation for one in site.peers._streams.values()] == [33]

    run(test)


def answering(site: Site, life: int) -> list[tuple[str, str]]:
    """Have this life answer wherever the site asks; return what it will have asked."""
    asked: list[tuple[str, str]] = []

    async def who_answers(address: str, node: NodeId) -> int:
        asked.append((address, node))
        return life

    site.peers._who_answers = who_answers
    return asked


HERE, THERE = "a" * 32 + " box:/n2", "b" * 32 + " box:/copy"


async def refused(site: Site, **claim: Any) -> peer_pb2.Hello:
    """Say hello on a stream of its own; return the refusal."""
    talk = site.open("Peer/Link")
    await talk.say(hello(**claim))
    answer = await heard(talk)
    assert answer.hello.refused
    assert (await talk.end())[0] is grpc.StatusCode.ALREADY_EXISTS
    return answer.hello


def test_a_second_life_is_refused_for_good_while_the_first_answers_at_its_address() -> None:
    async def test() -> None:
        async with Site() as site:
            await linked(site, place=HERE)
            asked = answering(site, OTHERS_LIFE)
            no = await refused(site, life=33, start=2, place=HERE)
            assert no.final
            assert f"alive as incarnation {OTHERS_LIFE:016x} at box:/n2" in no.reason
            member = site.identity.topology.member("n2")
            assert member is not None
            assert asked == [(member.address, "n2")]

    run(test)


def test_a_higher_start_from_elsewhere_is_a_copy_if_the_known_life_answers() -> None:
    """Also while that life happens not to be linked."""

    async def test() -> None:
        async with Site() as site:
            site.identity.on_hello(hello(place=HERE).hello)
            answering(site, OTHERS_LIFE)
            assert (await refused(site, life=33, start=2, place=THERE)).final
            assert (await refused(site, life=33, start=2, place=THERE, restored=True)).final
            assert site.identity.known("n2") == (1, OTHERS_LIFE)

    run(test)


@pytest.mark.parametrize("answers", [0, 33], ids=["nobody", "the claimant"])
def test_a_higher_start_from_elsewhere_is_a_move_if_the_known_life_is_gone(answers: int) -> None:
    async def test() -> None:
        async with Site() as site:
            site.identity.on_hello(hello(place=HERE).hello)
            answering(site, answers)
            await linked(site, life=33, start=2, place=THERE)
            assert site.identity.known_incarnation("n2").place == THERE

    run(test)


def test_a_life_that_answers_at_its_address_takes_the_place_of_a_copy_that_was_let_in() -> None:
    """The copy came while the node was down; the node was started more often than the copy since,
    and may be known already: its peers dial it, too."""

    async def test() -> None:
        async with Site(silence_ms=60_000) as site:
            copy = await linked(site, life=33, start=2, place=THERE)
            node: dict[str, Any] = {"life": 44, "start": 3, "place": HERE}
            site.identity.on_hello(hello(**node).hello)
            answering(site, 44)
            await linked(site, **node)
            await copy.end()
            assert (await refused(site, life=33, start=2, place=THERE)).final

    run(test)


def test_a_copy_of_a_life_that_is_down_just_now_is_refused_for_good() -> None:
    async def test() -> None:
        async with Site() as site:
            site.identity.on_hello(hello(start=2, place=HERE).hello)
            asked = answering(site, 0)
            no = await refused(site, life=33, start=2, place=THERE)
            assert no.final
            assert "held by a life at box:/n2 (start 2" in no.reason
            await linked(site, life=33, start=2, place=THERE, restored=True)
            assert site.identity.known("n2") == (3, 33)
            assert len(asked) == 2

    run(test)


def test_an_older_folder_in_its_own_place_is_let_in_and_told_what_is_known() -> None:
    async def test() -> None:
        async with Site() as site:
            site.identity.on_hello(hello(start=7, place=HERE).hello)
            talk = site.open("Peer/Link")
            await talk.say(hello(life=33, start=2, place=HERE))
            answer = (await heard(talk)).hello
            assert not answer.refused
            assert (answer.known_start, answer.known_incarnation) == (7, OTHERS_LIFE)

    run(test)


def test_the_same_life_may_dial_again_and_its_earlier_stream_ends() -> None:
    async def test() -> None:
        async with Site() as site:
            first = await linked(site)
            second = await linked(site)
            await first.end()
            assert list((await asked(second, read(6))).read_replies.id) == [6]

    run(test)


def test_who_claims_to_be_this_very_node_is_refused() -> None:
    async def test() -> None:
        async with Site() as site:
            talk = site.open("Peer/Link")
            await talk.say(hello("n1", life=33))
            answer = await heard(talk)
            assert answer.hello.reason == "n1 is this node, and it is alive"

    run(test)


def test_a_frame_that_makes_no_sense_ends_the_stream_and_not_the_node() -> None:
    async def test() -> None:
        async with Site() as site:
            talk = await linked(site)
            broken = frame()
            broken.reads.id.append(1)
            await talk.say(broken)
            assert (await talk.end())[0] is grpc.StatusCode.INVALID_ARGUMENT
            await linked(site)
            assert not site.pump.failed.done()

    run(test)


def test_a_bug_in_taking_a_frame_ends_the_node() -> None:
    async def test() -> None:
        async with Site() as site:
            talk = await linked(site)
            site.peers.codec.requests = None  # type: ignore[method-assign, assignment]
            await talk.say(requests(read(1)))
            with pytest.raises(TypeError):
                await site.pump.failed

    run(test)


def test_large_replies_travel_on_the_bulk_stream() -> None:
    async def test() -> None:
        async with Site(bulk_bytes=1_024) as site:
            link, bulk = await linked(site), await linked(site, "Bulk")
            large = ReplicaReadReply(5, Status.DONE, Encoded(bytes(2_000)), False)
            small = ReplicaWriteReply(6, Status.DONE, Encoded(b""))
            site.peers.reply(2, [large, small])
            assert list((await heard(bulk)).read_replies.id) == [5]
            assert list((await heard(link)).write_replies.id) == [6]

    run(test)


def test_without_a_bulk_stream_large_replies_travel_with_the_others() -> None:
    async def test() -> None:
        async with Site(bulk_bytes=1_024) as site:
            link = await linked(site)
            site.peers.reply(2, [ReplicaReadReply(5, Status.DONE, Encoded(bytes(2_000)), False)])
            assert list((await heard(link)).read_replies.id) == [5]

    run(test)


def test_a_large_answer_leaves_nothing_in_flight_on_the_small_stream() -> None:
    async def test() -> None:
        async with Site(bulk_bytes=1_024) as site:
            link, bulk = await linked(site), await linked(site, "Bulk")
            in_flight = site.peers._streams[(2, "Link")].in_flight
            in_flight.begin([read(5)], is_bulk=False)
            site.peers.reply(2, [ReplicaReadReply(5, Status.DONE, Encoded(bytes(2_000)), False)])
            await heard(bulk)
            assert in_flight.count == 0
            assert list((await asked(link, read(6))).read_replies.id) == [6]

    run(test)


@pytest.mark.parametrize("order", [("Link", "Bulk"), ("Bulk", "Link")], ids=" ".join)
def test_what_came_on_bulk_is_in_flight_until_answered_whichever_stream_was_there_first(
    order: tuple[str, str],
) -> None:
    async def test() -> None:
        async with Site() as site:
            talks = {kind: await linked(site, kind) for kind in order}
            in_flight = site.peers._streams[(2, "Bulk")].in_flight
            await talks["Bulk"].say(requests(read(5)))
            assert list((await heard(talks["Link"])).read_replies.id) == [5]
            assert in_flight.is_empty

    run(test)


def test_replies_to_who_has_no_stream_here_are_dropped() -> None:
    async def test() -> None:
        async with Site() as site:
            site.peers.reply(3, [ReplicaWriteReply(1, Status.DONE, Encoded(b""))])
            assert site.peers._streams == {}

    run(test)


def test_a_peer_that_does_not_read_its_replies_loses_its_stream() -> None:
    async def test() -> None:
        async with Site(outbox_bytes=1 << 20, bulk_bytes=16 << 20) as site:
            await linked(site)
            accepted = site.peers._streams[(2, "Link")]
            reply = ReplicaWriteReply(1, Status.DONE, Encoded(bytes(256 << 10)))
            while not accepted.outgoing.is_closed:
                site.peers.reply(2, [reply])
                await turns()
            other = await linked(site)
            assert list((await asked(other, read(6))).read_replies.id) == [6]

    run(test)


def test_a_record_that_finds_no_room_on_the_way_to_a_peer_is_refused_and_the_stream_lives() -> None:
    async def test() -> None:
        async with Site(outbox_bytes=1 << 20, bulk_bytes=16 << 20) as site:
            talk = await linked(site)
            record = Encoded(bytes(100 << 10))
            site.peers.reply(
                2, [ReplicaReadReply(each, Status.DONE, record, False) for each in range(1, 21)]
            )
            found: dict[int, int] = {}
            while len(found) < 20:
                replies = (await heard(talk)).read_replies
                found |= dict(zip(replies.id, replies.status, strict=True))
            assert [found[each] for each in range(1, 21)] == [
                *[Status.DONE] * 7,
                *[Status.REFUSED_LOAD] * 13,
            ]

    run(test)


def test_a_stopping_node_coordinates_no_forwarded_write_but_still_takes_copies() -> None:
    async def test() -> None:
        async with Site() as site:
            talk = await linked(site)
            site.peers.drain()
            assert (await heard(talk)).heartbeat.draining
            answer = await asked(talk, put(id=7), read(6))
            (failure,) = answer.forward_failures
            assert (failure.id, failure.message) == (7, "this node is stopping")
            if not answer.HasField("read_replies"):
                answer = await heard(talk)
            assert list(answer.read_replies.id) == [6]

    run(test)


def test_ending_all_streams_takes_nothing_more_from_them() -> None:
    async def test() -> None:
        async with Site() as site:
            talk = await linked(site)
            await asked(talk, read(5))  # a peer hears our hello before its stream is taken in
            before = site.pump.events
            site.peers.end_streams()
            with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                await talk.say(requests(read(6)))
            await talk.end()
            assert site.pump.events == before

    run(test)
