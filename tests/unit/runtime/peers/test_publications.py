"""Published messages on peer links: batches, confirmations and lost streams."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from kvnode.core.messages.events import PeerDown
from kvnode.runtime.peers.codec import BadFrame
from kvnode.runtime.peers.publications import BATCH_BYTES, Publication, decode_publications
from kvproto import peer_pb2
from tests.support.headers import new_frame
from tests.unit.runtime.builders import Site
from tests.unit.runtime.peers.builders import frame, linked, next_response
from tests.unit.runtime.peers.link_rig import Rig, write

PATIENT = {"silence_ms": 60_000}


def publication(number: int, size: int = 1) -> Publication:
    return Publication("default", b"%d" % number, bytes(size), is_sharded=bool(number % 2))


async def next_batch(rig: Rig) -> list[Publication]:
    kind, sent = await rig.other.heard.get()
    while not sent.publications:
        kind, sent = await rig.other.heard.get()
    assert kind == "Bulk"
    return decode_publications(sent)


async def test_next_batch_waits_for_the_confirmation_and_replication_does_not():
    async with Rig(**PATIENT) as rig:
        await rig.up()
        (queue,) = rig.links.publication_queues()
        published = [publication(number, BATCH_BYTES // 2) for number in range(3)]
        assert all(map(queue.offer, published))
        assert await next_batch(rig) == published[:2]
        rig.links.send(2, [write(1, size=100_000)])
        kind, sent = await rig.other.next_request()
        assert (kind, sent.writes.id, len(sent.publications)) == ("Bulk", [1], 0)
        confirmation = new_frame(rig.other.header)
        confirmation.publications_delivered = True
        await rig.other.write("Bulk", confirmation.SerializeToString())
        assert await next_batch(rig) == published[2:]


async def test_lost_stream_drops_its_publications_and_the_next_one_carries_new_ones():
    async with Rig(**PATIENT) as rig:
        await rig.up()
        queue = rig.peer.publications
        queue.offer(publication(1))
        assert await next_batch(rig) == [publication(1)]
        queue.offer(publication(2))
        rig.other.lose("Bulk")
        await rig.events.next(PeerDown)
        await rig.up()
        queue.offer(publication(3))
        assert await next_batch(rig) == [publication(3)]


async def test_batch_is_confirmed_once_delivered_and_an_early_one_ends_the_stream():
    async with Site() as site:
        arrived = asyncio.Queue()
        site.peers._on_publications = lambda *arguments: arrived.put_nowait(arguments)
        talk, batch = await linked(site, "Bulk"), frame()
        batch.publications.add(keyspace="k", channel=b"c", message=b"m")
        await talk.send(batch)
        publications, confirm = await arrived.get()
        assert publications == [Publication("k", b"c", b"m", is_sharded=False)]
        confirm()
        assert (await next_response(talk)).publications_delivered
        await talk.send(batch)
        await arrived.get()
        await talk.send(batch)
        assert (await talk.end())[0] == grpc.StatusCode.INVALID_ARGUMENT


def test_frame_may_hold_a_full_batch_of_empty_messages_and_no_more():
    most = BATCH_BYTES // Publication("", b"", b"", is_sharded=False).size
    full = peer_pb2.PeerFrame(publications=[peer_pb2.Publication()] * most)
    assert len(decode_publications(full)) == most
    full.publications.add()
    with pytest.raises(BadFrame):
        decode_publications(full)
