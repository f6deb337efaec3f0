"""The handshake of outgoing links: hellos, rejections and address changes."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from unittest.mock import Mock

import pytest

from kvnode.core.messages.events import (
    PeerDown,
    PeerUp,
)
from kvnode.core.settings import Limits
from kvnode.runtime.grpc_wire import Stream
from kvnode.runtime.peers import link, transport
from kvnode.runtime.peers.handshakes import new_hello
from kvnode.runtime.settings.toml import ServeError
from kvnode.runtime.topology_codec import encode_topology
from kvproto.transport.status import Code, StreamEnded
from tests.support.headers import new_frame
from tests.support.processes.nodes import free_base
from tests.unit.runtime.builders import run
from tests.unit.runtime.peers.builders import PEER_INCARNATION
from tests.unit.runtime.peers.link_rig import OtherNode, Rig, pair, read


def test_backoff_is_cut_short_once_the_node_has_joined(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transport, "_OUTSIDE_S", 3_600.0)
    peer = Mock(
        limits=Limits(), local=Mock(installer=Mock(is_outside=True)), is_dropped=False, dials=0
    )
    peer.addresses = lambda: ["n2:7001"]
    main = link.Link(peer, link.LINK)

    async def dial(*_: object, **__: object) -> None:
        peer.dials += 1
        peer.is_dropped, peer.local.installer.is_outside = peer.dials == 2, peer.dials < 2
        asyncio.get_running_loop().call_soon(main.redial)  # it has joined
        raise StreamEnded(Code.UNAVAILABLE, "nobody")

    monkeypatch.setattr(transport, "dial", dial)
    run(transport.Dialler(peer, main, None, (), asyncio.Semaphore()).run)
    assert peer.dials == 2


async def test_link_reconnects_after_a_handshake_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "_HELLO_S", 0.1)
    async with Rig() as rig:
        mute = iter(range(4))  # the first attempts of both streams
        greeted = rig.other.greet

        async def greet(kind: str, stream: Stream) -> None:
            if next(mute, None) is not None:
                await asyncio.Event().wait()
            await greeted(kind, stream)

        rig.other.greet = greet  # type: ignore[method-assign]
        await rig.up()
        assert next(mute, None) is None


@pytest.mark.parametrize(("grace_us", "levels"), [(10**9, ["WARNING"]), (0, ["WARNING", "ERROR"])])
def test_rejection_is_an_error_only_if_it_lasts_and_the_link_keeps_retrying(
    caplog, monkeypatch, grace_us, levels
) -> None:
    monkeypatch.setattr(link, "_REJECTION_GRACE_US", grace_us)

    async def test() -> None:
        async with Rig() as rig:
            rig.other.hello = new_hello(node="n2", refused=True, reason="n1 is alive")
            for _ in range(4):
                await rig.other.dialled.get()
            assert not rig.peer.is_up
            known = rig.other.header.epoch
            assert rig.peer.epoch == known, "who was removed while it was down ends once most know"
            rig.other.hello = new_hello(node="n2", incarnation=PEER_INCARNATION, start_number=1)
            await rig.events.next(PeerUp)

    with caplog.at_level(logging.WARNING, "kvnode"):
        run(test)
    ours = [record for record in caplog.records if record.message.startswith("peer_refused")]
    assert [record.levelname for record in ours] == levels
    assert {record.message for record in ours} == {"peer_refused peer=n2 why=n1 is alive"}


def test_refusal_by_a_node_that_has_not_joined_yet_is_only_a_warning(caplog):
    async def test():
        async with Rig() as rig:
            rig.other.header = rig.other.header._replace(epoch=0)
            rig.other.hello = new_hello(node="n2", refused=True, reason="n2 is not a member")
            for _ in range(4):
                await rig.other.dialled.get()

    with caplog.at_level(logging.WARNING, "kvnode"):
        run(test)
    ours = [record for record in caplog.records if record.name.startswith("kvnode")]
    assert [(record.levelname, record.message) for record in ours] == [
        ("WARNING", "peer_refused peer=n2 why=n2 is not a member")
    ]


async def test_next_hello_carries_the_topology_to_a_peer_whose_own_is_older() -> None:
    async with Rig() as rig:
        rig.other.header = rig.other.header._replace(epoch=0)
        rig.other.hello = new_hello(node="n2", refused=True, reason="n1 is not a member")
        for _ in range(4):
            await rig.other.dialled.get()
        hellos = [rig.other.greeted.get_nowait() for _ in range(4)]
        reported = [each.HasField("topology") for each in hellos]
        assert (reported[0], any(reported)) == (False, True)


async def test_permanent_rejection_stops_the_node_with_its_reason() -> None:
    async with Rig() as rig:
        no = new_hello(node="n2", refused=True, final=True, reason="n1 lives elsewhere")
        rig.other.hello = no
        with pytest.raises(ServeError, match="n1 lives elsewhere"):
            await rig.driven.pump.failed


async def test_a_copy_that_answers_at_a_peers_address_is_not_linked_with() -> None:
    async with Rig(starts=False) as rig:
        known = new_hello(node="n2", incarnation=9, start_number=5, place="a" * 32)
        rig.local.handshaker.on_hello(known)
        rig.other.hello.place = "b" * 32
        await rig.other.server.start()
        for _ in range(3):
            await rig.other.dialled.get()
        assert not rig.peer.is_up
        assert rig.local.peers.newest("n2")[:2] == (5, 9)


async def test_another_node_at_the_address_is_not_linked_with() -> None:
    async with Rig() as rig:
        rig.other.hello.node = "n3"
        for _ in range(3):
            await rig.other.dialled.get()
        assert not rig.peer.is_up
        assert rig.events.of(PeerUp) == []


async def test_a_newer_topology_in_a_hello_is_followed_and_who_left_is_dialled_no_more() -> None:
    async with Rig() as rig:
        await rig.up()
        alone = rig.cluster.with_members([rig.cluster.members[0]])
        frame = new_frame(rig.other.header)
        frame.topology.CopyFrom(encode_topology(alone))
        await rig.other.write("Link", frame.SerializeToString())
        await rig.events.next(PeerDown)
        assert rig.links.peers == {}
        rig.links.send(2, [read(1)])  # dropped, because n2 has left


async def test_a_topology_that_arrives_after_the_stop_opens_no_link() -> None:
    """The node waits for the tasks of its links before it exits."""
    async with Rig() as rig:
        await rig.up()
        rig.links.stop()
        rig.local.installer.install(encode_topology(replace(rig.cluster, epoch=9)))
        assert rig.links.peers == {}


async def test_a_member_with_a_new_address_is_dialled_there() -> None:
    async with Rig() as rig:
        await rig.up()
        first, second = rig.cluster.members
        port = free_base(1)
        moved = pair(port).with_members([first, pair(port).members[1]])
        there = OtherNode(port, moved)
        await there.server.start()
        rig.links.follow(moved)
        assert await there.dialled.get() in ("Link", "Bulk")
        assert rig.peer.address != second.address
        rig.links.stop()
        await there.server.stop(None)
