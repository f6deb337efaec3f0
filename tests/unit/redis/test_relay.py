"""How publishers wait for peers, and how a node delivers the batches of its peers."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from kvnode.redis.cluster.broker import MESSAGE_BYTES_MAX
from kvnode.redis.cluster.relay import DELIVERIES_PER_PASS
from kvnode.runtime.peers.publications import (
    QUEUE_BYTES_MAX,
    STALL_US,
    Publication,
    PublicationQueue,
    decode_publications,
)
from kvproto import peer_pb2
from tests.support.clients.resp import packed
from tests.unit.runtime.builders import turns

LARGEST = bytes(MESSAGE_BYTES_MAX)
TOO_MANY = QUEUE_BYTES_MAX // MESSAGE_BYTES_MAX + 2


class FakePeer:
    """A peer that takes a batch only when the test says so. Its clock stands still."""

    def __init__(self, site) -> None:
        self.now_us = 0
        self.queue = PublicationQueue(SimpleNamespace(now_us=lambda: self.now_us), lambda: None)
        self.channels: list[bytes] = []
        site.redis.host.relay.queues = lambda: [self.queue]

    async def take_until(self, is_done) -> None:
        while not is_done():
            await turns()
            self.queue.fill(frame := peer_pb2.PeerFrame())
            self.queue.on_delivered()
            self.channels += [each.channel for each in decode_publications(frame)]


@pytest.mark.slow
@pytest.mark.parametrize("connections", [1, TOO_MANY])
async def test_publishers_wait_for_a_slow_peer_and_lose_nothing(site, connections):
    peer, publishers = FakePeer(site), [site.connect() for _ in range(connections)]
    for number in range(TOO_MANY):
        publishers[number % connections].send(packed("PUBLISH", number, LARGEST))
    await turns()
    assert site.redis.host.relay.published == 1
    assert not site.redis.is_idle
    await peer.take_until(lambda: len(peer.channels) == TOO_MANY)
    assert sorted(map(int, peer.channels)) == [*range(TOO_MANY)]
    assert site.redis.host.relay.dropped == 0


async def test_flooding_publisher_does_not_starve_another(site):
    peer = FakePeer(site)
    site.connect().send(packed("PUBLISH", "flood", LARGEST) * 10)
    site.connect().send(packed("PUBLISH polite m"))
    await peer.take_until(lambda: b"polite" in peer.channels)
    assert len(peer.channels) < 6


async def test_publishers_do_not_wait_for_a_stalled_peer_whose_queue_stays_bounded(site):
    peer, publisher, relay = FakePeer(site), site.connect(), site.redis.host.relay
    await publisher("PUBLISH first m")
    peer.now_us += STALL_US
    assert await publisher.pipeline(*[("PUBLISH", "a", LARGEST)] * TOO_MANY) == [0] * TOO_MANY
    assert peer.queue.size <= QUEUE_BYTES_MAX
    assert relay.dropped == TOO_MANY + 1 - len(peer.queue.waiting) > 0
    assert site.redis.is_idle


async def test_waiting_publisher_continues_when_the_link_is_lost(site):
    peer, publisher = FakePeer(site), site.connect()
    await publisher("PUBLISH", "a", LARGEST)
    publisher.send(packed("PUBLISH b m"))
    await turns()
    peer.queue.clear(is_stream_lost=True)
    assert await publisher.receive() == 0


async def test_long_pipeline_of_publishes_lets_the_event_loop_run(site):
    publisher, count = site.connect(), 2 * DELIVERIES_PER_PASS
    publisher.send(packed("PUBLISH a m") * count)
    assert site.redis.host.relay.published <= DELIVERIES_PER_PASS
    assert [await publisher.receive() for _ in range(count)] == [0] * count


async def test_batches_of_peers_are_delivered_in_slices_and_in_order(site):
    subscriber, relay, confirmed = site.connect(), site.redis.host.relay, asyncio.Queue()
    await subscriber("SUBSCRIBE a")
    messages = [b"%d" % number for number in range(DELIVERIES_PER_PASS)]
    batch = [Publication("default", b"a", each, is_sharded=False) for each in messages]
    relay.receive(batch[:-1], lambda: confirmed.put_nowait(1))
    relay.receive(batch[-1:], lambda: confirmed.put_nowait(2))
    assert confirmed.empty()
    assert [(await subscriber.receive())[2] for _ in messages] == messages
    assert [await confirmed.get(), await confirmed.get()] == [1, 2]
