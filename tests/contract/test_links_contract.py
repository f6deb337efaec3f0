"""The contract of the links between nodes, checked against the real ones and the simulator's.

The core hands messages for a peer to `Post.to_peer`, and the peer's core receives them as events.
The real side of this suite runs two whole nodes in this process, over loopback sockets. Messages
of the tests are intercepted before they reach the receiving core.

The simulator reorders frames by default, which is harsher than TCP, so ordering is tested with that
turned off. It does not model a send queue, and so has no counterpart of `outbox_bytes`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from kvnode.core.constants import FRAME_OPERATIONS_MAX, RECORD_BYTES_MAX
from kvnode.core.keys import Partition
from kvnode.core.messages.background import (
    BackgroundRequests,
    BackgroundResponses,
    KeysRequest,
    KeysResponse,
)
from kvnode.core.messages.events import (
    Event,
    Instant,
    PeerDown,
    PeerMessage,
    PeerReplies,
    PeerRequests,
    PeerUp,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    Status,
    WriteKind,
)
from kvnode.core.ring.topology import PLANNED_EPOCH
from kvnode.core.settings import Limits
from kvnode.core.versions.record import Encoded
from kvnode.lifecycle import server
from kvnode.runtime.clock import now_us
from kvnode.runtime.peers.codec import BadFrame
from kvproto.transport.messages import MESSAGE_BYTES_MAX
from tests.sim.world import cluster as simulator
from tests.support.core.peer_frames import check_sendable
from tests.support.processes.nodes import NO_SUSPICION
from tests.unit.core.builders import KEY
from tests.unit.lifecycle.builders import Cluster

FIRST_ID, LAST_ID = 1 << 30, (1 << 30) + (1 << 20)
"""The ids of the tests' messages. The nodes' own messages use none of them."""
SENDER, RECEIVER, ABSENT, UNKNOWN = 1, 2, 3, 99
"""`ABSENT` is a member that is not running. `UNKNOWN` is not a member."""


class Network:
    """Two linked nodes of a cluster of three, and what the tests' messages did at each."""

    def __init__(self) -> None:
        self.received: dict[int, list[Any]] = {SENDER: [], RECEIVER: []}
        self.senders: set[int] = set()
        self.frame_sizes: list[int] = []
        self.changes: list[type] = []
        """The `PeerUp` and `PeerDown` events about the receiver, at the sender."""

    def send(self, source: int, target: int, messages: list[PeerMessage]) -> None:
        raise NotImplementedError

    def wait(self, condition: Callable[[], object]) -> None:
        raise NotImplementedError

    def now_us(self) -> int:
        raise NotImplementedError

    def break_link(self) -> None:
        """Reset the connection from the sender to the receiver."""
        raise NotImplementedError

    def deliver(self, messages: list[PeerMessage]) -> list[Any]:
        """Send messages to the receiver, and return them as they arrived."""
        self.send(SENDER, RECEIVER, messages)
        self.wait(lambda: len(self.received[RECEIVER]) >= len(messages))
        arrived, self.received[RECEIVER] = self.received[RECEIVER], []
        return arrived

    def intercept(self, node: int, submit: Callable[[Event], None]) -> Callable[[Event], None]:
        """Wrap `submit`, to record the tests' messages and pass on all others."""

        def record(event: Any) -> None:
            if type(event) in (PeerUp, PeerDown) and (node, event.node) == (SENDER, RECEIVER):
                self.changes.append(type(event))
            ours = [one for one in _messages_in(event) if FIRST_ID <= one.id < LAST_ID]
            if not ours:
                submit(event)
                return
            self.received[node] += ours
            self.senders.add(event.sender)
            self.frame_sizes.append(len(ours))

        return record


def _messages_in(event: Event) -> list[Any]:
    match event:
        case PeerRequests() | PeerReplies():
            return [*event.writes, *event.reads]
        case BackgroundRequests():
            return [*event.requests]
        case BackgroundResponses():
            return [*event.responses]
    return []


async def _until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110 (no event signals these conditions)
            await asyncio.sleep(0.002)


class RealNetwork(Network):
    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._runner = asyncio.Runner()
        self._stack = AsyncExitStack()
        # The event loop stops between a test's steps, which the nodes would take for a pause.
        self._servers = self._runner.run(self._start(Cluster(directory, 3, NO_SUSPICION)))
        for number, node in self._servers.items():
            node._pump.submit = self.intercept(number, node._pump.submit)
        self.wait(self._is_linked)

    async def _start(self, cluster: Cluster) -> dict[int, server.Server]:
        starts = (self._stack.enter_async_context(cluster.node(n)) for n in (SENDER, RECEIVER))
        async with AsyncExitStack() as founder:  # All three bootstrap the cluster, then one stops.
            third = founder.enter_async_context(cluster.node(ABSENT))
            sender, receiver, _ = await asyncio.gather(*starts, third)
            cores = sender.server.node, receiver.server.node
            await _until(lambda: all(core.topology.epoch != PLANNED_EPOCH for core in cores))
        return {SENDER: sender.server, RECEIVER: receiver.server}

    def _is_linked(self) -> bool:
        pairs = ((SENDER, RECEIVER), (RECEIVER, SENDER))
        peers = [self._servers[here]._links.peers[there] for here, there in pairs]
        return all(peer.is_up and peer.link.is_open and peer.bulk.is_open for peer in peers)

    def send(self, source: int, target: int, messages: list[PeerMessage]) -> None:
        async def send() -> None:
            self._servers[source].to_peer(target, messages)

        self._runner.run(send())

    def wait(self, condition: Callable[[], object]) -> None:
        self._runner.run(_until(lambda: condition() and self._is_linked()))

    def now_us(self) -> int:
        return now_us()

    def break_link(self) -> None:
        async def end() -> None:
            self._servers[SENDER]._links.peers[RECEIVER].end("reset by a test")

        self._runner.run(end())

    def write_frame(self, message: PeerMessage) -> None:
        """Encode a frame and write it as a link's task does, where an error would end the node."""
        link = self._servers[SENDER]._links.peers[RECEIVER].bulk
        self._runner.run(link.stream.write(link.encode([message])))

    def close(self) -> None:
        with self._runner:
            self._runner.run(self._stack.aclose())


class SimulatedNetwork(Network):
    def __init__(self) -> None:
        super().__init__()
        world = self._world = simulator.Cluster(0, nodes=3)
        # The checker would judge the tests' messages as those of a node.
        world.note_messages = lambda *_: None
        for link in world.network.links.values():
            link.reorders = 0.0
        world.hosts[ABSENT].kill()
        for number in (SENDER, RECEIVER):
            pump = world.hosts[number].pump
            pump.submit = self.intercept(number, pump.submit)
        self.wait(lambda: True)

    def send(self, source: int, target: int, messages: list[PeerMessage]) -> None:
        self._world.hosts[source].links.send(target, messages)

    def wait(self, condition: Callable[[], object]) -> None:
        world = self._world
        assert world.run(60_000_000, lambda: condition() and world.is_linked(SENDER, RECEIVER))

    def now_us(self) -> int:
        return self._world.now_us

    def break_link(self) -> None:
        self._world.hosts[SENDER].transport.reset(RECEIVER)


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealNetwork]:
    made = RealNetwork(tmp_path_factory.mktemp("links"))
    yield made
    made.close()


@pytest.fixture(params=["real", "simulator"])
def network(request: pytest.FixtureRequest) -> Network:
    made = request.getfixturevalue("real") if request.param == "real" else SimulatedNetwork()
    made.wait(lambda: True)
    for records in (*made.received.values(), made.senders, made.frame_sizes, made.changes):
        records.clear()
    return made


def read(number: int, deadline_us: int = 0) -> ReplicaRead:
    return ReplicaRead(FIRST_ID + number, KEY, Instant(deadline_us), b"")


def write(number: int, size: int) -> ReplicaWrite:
    return ReplicaWrite(
        FIRST_ID + number, KEY, Encoded(bytes(size)), Instant(0), WriteKind.WRITE, 0
    )


def read_reply(number: int, size: int = 1) -> ReplicaReadReply:
    return ReplicaReadReply(FIRST_ID + number, Status.DONE, Encoded(bytes(size)), covers=True)


def ask_keys(limit: int) -> KeysRequest:
    return KeysRequest(FIRST_ID, Partition(1), KEY, b"", limit)


def ids(messages: list[Any]) -> list[int]:
    return [one.id for one in messages]


def test_requests_and_replies_arrive_unchanged_and_name_their_sender(network: Network) -> None:
    listing = KeysResponse(FIRST_ID + 1, True, (KEY,), (2**64 - 1,), is_last=False, covered=KEY)
    messages = [ask_keys(2**32 - 1), listing, read_reply(2)]
    assert sorted(network.deliver(messages), key=lambda one: one.id) == messages
    assert network.senders == {SENDER}


@pytest.mark.slow
@pytest.mark.parametrize("make", [read, read_reply])
def test_small_messages_of_one_kind_keep_their_order_across_frames(
    network: Network, make: Callable[[int], PeerMessage]
) -> None:
    messages = [make(number) for number in range(FRAME_OPERATIONS_MAX + 1)]
    assert ids(network.deliver(messages)) == ids(messages)
    assert max(network.frame_sizes) == Limits().frame_operations


@pytest.mark.slow
@pytest.mark.parametrize("make", [write, read_reply])
def test_the_largest_record_arrives_whole(
    network: Network, make: Callable[[int, int], Any]
) -> None:
    messages = [make(0, RECORD_BYTES_MAX), make(1, Limits().bulk_bytes + 1), make(2, 0)]
    arrived = {one.id: len(one.record) for one in network.deliver(messages)}
    assert arrived == {one.id: len(one.record) for one in messages}


def test_a_deadline_travels_as_the_time_that_is_left(network: Network) -> None:
    before = network.now_us()
    hour_us = 3_600_000_000
    future, past = network.deliver([read(0, before + hour_us), read(1, before - hour_us)])
    after = network.now_us()
    assert before + hour_us - 1_000 <= future.deadline_us <= after + hour_us  # whole milliseconds
    assert before <= past.deadline_us <= after


@pytest.mark.parametrize("target", [ABSENT, UNKNOWN, SENDER])
def test_messages_for_a_node_without_a_link_are_dropped(network: Network, target: int) -> None:
    """A node has no link to itself: the pump delivers its own messages."""
    network.send(SENDER, target, [read(0), read_reply(1)])
    assert ids(network.deliver([read(2)])) == [FIRST_ID + 2]
    assert network.received[SENDER] == []


def test_sending_no_messages_does_nothing(network: Network) -> None:
    network.send(SENDER, RECEIVER, [])
    assert ids(network.deliver([read(0)])) == [FIRST_ID]
    assert network.changes == []


@pytest.mark.slow
def test_a_broken_link_is_reported_and_reconnects_without_resending(network: Network) -> None:
    network.break_link()
    network.send(SENDER, RECEIVER, [read(0)])
    network.wait(lambda: network.changes[-1:] == [PeerUp])
    assert network.changes[0] is PeerDown
    assert ids(network.deliver([read(1)])) == [FIRST_ID + 1]


# ---- messages that are bugs ---------------------------------------------------------------------

INVALID: dict[str, tuple[Callable[[], PeerMessage], type[Exception]]] = {
    "negative limit": (lambda: ask_keys(-1), ValueError),
    "limit above 32 bits": (lambda: ask_keys(2**32), ValueError),
    "deadline beyond 32 bits of milliseconds": (lambda: read(0, 2**62), ValueError),
    "frame above the size limit": (lambda: write(0, MESSAGE_BYTES_MAX), AssertionError),
    "malformed key": (lambda: read(0)._replace(key=b"no storage key"), BadFrame),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", INVALID)
def test_the_fakes_raise_for_a_message_that_a_real_link_cannot_carry(name: str) -> None:
    make, error = INVALID[name]
    with pytest.raises(error):
        check_sendable([make()])
    with pytest.raises(error):
        SimulatedNetwork().deliver([make()])


@pytest.mark.slow
def test_a_real_receiver_drops_the_link_for_a_malformed_frame(real: RealNetwork) -> None:
    real.changes.clear()
    real.send(SENDER, RECEIVER, [INVALID["malformed key"][0]()])
    real.wait(lambda: real.changes[-1:] == [PeerUp])
    assert real.changes[0] is PeerDown
    assert ids(real.deliver([read(1)])) == [FIRST_ID + 1]


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in INVALID if INVALID[name][1] is not BadFrame])
def test_a_real_sender_raises_for_a_message_that_it_cannot_carry(
    name: str, real: RealNetwork
) -> None:
    make, error = INVALID[name]
    with pytest.raises(error):
        real.write_frame(make())
