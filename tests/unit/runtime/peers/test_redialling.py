"""The pace at which a node dials quiet peers that it cannot reach, and pings on idle streams."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from kvnode.core.settings import Limits
from kvnode.runtime.peers import link, transport
from kvproto.transport.status import Code, StreamEnded
from kvproto.transport.stream import ServerEnd


class Unreachable:
    """The diallers of quiet peers, whose attempts fail once `fails` is set."""

    def __init__(self, monkeypatch, count):
        self.dialled, self.fails = asyncio.Queue(), asyncio.Event()
        local, turns = (
            Mock(installer=Mock(is_outside=False)),
            asyncio.Semaphore(transport._QUIET_DIALS),
        )
        peers = [
            Mock(limits=Limits(), local=local, is_constant=False, is_dropped=False, address=n)
            for n in range(count)
        ]
        self.links = [link.Link(peer, link.LINK) for peer in peers]
        for peer, its in zip(peers, self.links, strict=True):
            peer.link = its
            peer.addresses.return_value = [peer.address]
        monkeypatch.setattr(transport, "dial", self._dial)
        self.tasks = [
            asyncio.create_task(transport.Dialler(peer, peer.link, None, peers, turns).run())
            for peer in peers
        ]

    async def _dial(self, address, *_, **__):
        self.dialled.put_nowait(address)
        await self.fails.wait()
        raise StreamEnded(Code.UNAVAILABLE, "nobody")

    async def next(self, count):
        return [await self.dialled.get() for _ in range(count)]

    async def close(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)


async def test_few_quiet_peers_are_dialled_at_a_time(monkeypatch):
    monkeypatch.setattr(transport, "_HOLD_S", 3_600.0)
    peers = Unreachable(monkeypatch, 6)
    assert await peers.next(2) == [0, 1]
    await asyncio.sleep(0.01)
    assert peers.dialled.empty()
    peers.fails.set()
    assert await peers.next(4) == [2, 3, 4, 5]
    await peers.close()


async def test_attempts_that_hang_do_not_keep_other_peers_from_being_dialled(monkeypatch):
    monkeypatch.setattr(transport, "_HOLD_S", 0.01)
    peers = Unreachable(monkeypatch, 6)
    assert await peers.next(6) == [*range(6)]
    await peers.close()


async def test_quiet_peer_is_dialled_ever_less_often_until_it_is_wanted(monkeypatch):
    monkeypatch.setattr(transport, "_BACKOFF", 1e6)
    monkeypatch.setattr(transport, "_QUIET_REDIAL_S", 3_600.0)
    peers = Unreachable(monkeypatch, 1)
    peers.fails.set()
    await peers.next(2)
    await asyncio.sleep(0.25)
    assert peers.dialled.empty()
    peers.links[0].redial()
    await peers.next(1)
    await peers.close()


async def test_stream_pings_only_while_it_expects_data():
    stream, socket = ServerEnd(quiet_s=0.01), Mock()
    socket.is_closing.return_value = False
    stream.connection_made(socket)
    stream.ping_on_demand()
    written = socket.write.call_count
    await asyncio.sleep(0.05)
    assert socket.write.call_count == written
    socket.get_extra_info.return_value.fileno.side_effect = OSError
    stream.expect_data()
    with pytest.raises(StreamEnded, match="pings"):
        await stream.read()
