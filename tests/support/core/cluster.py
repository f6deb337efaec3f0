"""An in-memory cluster of real node cores, in which the test decides what happens next.

    cluster = Cluster(4)
    cluster.stop(cluster.replicas(KEY)[2])
    cluster.put(KEY, b"v")      # A fallback node stores a hint.
    cluster.restart(cluster.replicas(KEY)[2])
    cluster.advance(5)          # The hint is handed off.

Nothing happens by itself:
- Messages, including those of a node to itself, wait in `network` until `step` or `deliver`. They
  arrive in order, unless `hold` delays them or `drops` loses them. The messages of a commit from
  one node to another share the fate of the first.
- Time passes, and timers fire, only in `advance`.
- A node syncs its writes after every turn, unless `hold_sync` has made it wait for `sync`.

There is no failure detector and no handshake: peers learn at once that a node has stopped or
started. Random faults, clock skew and the real client are left to tests/sim.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from itertools import count
from typing import Any, NamedTuple

from kvnode.core.base.commits import commit_of
from kvnode.core.keys import StorageKey, keyspace_of, partition_of_key
from kvnode.core.messages.background import (
    EXCHANGE_REQUESTS,
    EXCHANGE_RESPONSES,
    BackgroundRequests,
    BackgroundResponses,
)
from kvnode.core.messages.events import (
    ClientGet,
    ClientOps,
    ClientWrite,
    Event,
    Instant,
    Outbox,
    PeerClock,
    PeerDown,
    PeerMessage,
    PeerUp,
    Resume,
    SyncedUpTo,
    TopologyChanged,
)
from kvnode.core.node import Turn
from kvnode.core.ring.features import CURRENT_LEVEL
from kvnode.core.ring.topology import Topology
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobFailure, JobName
from kvnode.core.versions.dvvset import NOTHING_SEEN
from kvnode.core.versions.hlc import timestamp
from kvnode.core.writes.put import Put
from kvnode.runtime.events import as_events
from kvnode.runtime.topology_codec import decode_topology
from kvproto import kv_pb2
from tests.support.core.host import LIMITS, Host
from tests.support.core.peer_frames import check_sendable
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.unit.core import builders
from tests.unit.core.builders import KEY, NOW, SECOND_US, WALL_MS

SESSION = 4
"""The session of the one client."""

_TIMEOUT_US = 5 * SECOND_US
_PAUSED = JobFailure(1, Instant(1 << 62), "paused by the test")

Selector = Callable[[int, int, PeerMessage], bool]
"""Selects messages by their sender, receiver and content."""


def nothing(sender: int, receiver: int, message: PeerMessage) -> bool:
    """Select no message."""
    return False


class Envelope(NamedTuple):
    """A message between two nodes."""

    sender: int
    receiver: int
    message: PeerMessage


class Cluster:
    """The nodes of a topology, and the messages between them. `cluster[2]` is node 2's `Host`."""

    def __init__(
        self,
        members: int | Topology = 3,
        limits: Limits = LIMITS,
        *,
        jobs: Collection[JobName] = tuple(JobName),
        is_connected: bool = True,
    ) -> None:
        """Start the nodes on empty stores.

        Args:
            members: The topology, or the number of nodes in `builders.topology`.
            limits: The settings of every node.
            jobs: The background jobs that run. The others stay paused.
            is_connected: Whether all nodes start with links to each other.
        """
        self.topology = builders.topology(members) if isinstance(members, int) else members
        """The newest topology that any node has."""
        self.now = NOW
        paused = {job: _PAUSED for job in JobName if job not in jobs}
        self.hosts = {
            number: Host(number, self.topology, limits, actor=100 + number, job_failures=paused)
            for number in (member.number for member in self.topology.members)
        }
        self.stopped: set[int] = set()
        self.network: deque[Envelope] = deque()
        """The messages in flight, oldest first."""
        self.held: list[Envelope] = []
        """The messages that `hold` has delayed."""
        self.sent: list[Envelope] = []
        """Every message that has left a node since the cluster was set up."""
        self.drops: Selector = nothing
        """Selects the messages that are lost."""
        self.on_turn: Callable[[int, Turn], None] = lambda number, turn: None
        """Called after each turn of a node."""
        self.results: dict[int, Any] = {}
        """The responses that the client has received, by request id."""
        self.pages: list[Any] = []
        """The responses to the client's scans, oldest first."""
        self.changes: list[Any] = []
        """The responses to calls of the change feed, oldest first."""
        self.resumes: deque[tuple[int, Resume]] = deque()
        """The events with which the nodes' tasks continue."""
        self.holds_tasks = False
        """Whether those tasks continue only in `step_tasks`."""
        self.decided: dict[int, Topology] = {}
        """The topologies that the nodes have agreed on, by epoch."""
        self._holds: Selector = nothing
        self._links: set[frozenset[int]] = set()
        self._unsynced: dict[int, list[Outbox]] = {}
        self._ids = count(1)
        if is_connected:
            for number in self.hosts:
                self.connect(number)
            self.deliver()
            self.sent.clear()

    def __getitem__(self, number: int) -> Host:
        return self.hosts[number]

    @property
    def running(self) -> list[int]:
        """The numbers of the nodes that are not stopped."""
        return [number for number in self.hosts if number not in self.stopped]

    @property
    def wall_ms(self) -> int:
        """The wall-clock time, on which all nodes agree."""
        return WALL_MS + (self.now - NOW) // 1_000

    def replicas(self, key: StorageKey = KEY, region: str = "") -> tuple[int, ...]:
        """Return the preference list of a key, or only its part in one region."""
        partition = partition_of_key(key, self.topology.partition_bits)
        nodes = self.topology.current_replicas(partition, self._keyspace(key).n)
        return tuple(each for each in nodes if region in ("", self.topology.region_of[each]))

    def nodes_in(self, region: str) -> list[int]:
        """Return the numbers of a region's nodes."""
        return [each.number for each in self.topology.members if each.region == region]

    # ---- the client ----------------------------------------------------------------------

    def put(self, key: StorageKey, value: bytes, *, to: int | None = None, **fields: Any) -> Any:
        """Run a put. `fields` override those of the `ClientWrite`, such as `w` and `seen`."""
        return self.run(self.write_request(Put(value, 0, False), key, **fields), to=to)

    def get(self, key: StorageKey, *, to: int | None = None, **fields: Any) -> Any:
        """Run a get. `fields` override those of the `ClientGet`, such as `r`."""
        return self.run(self.get_request(key, **fields), to=to)

    def write_request(self, operation: Any, key: StorageKey = KEY, **fields: Any) -> ClientWrite:
        """Return a write with a new id, and a later timestamp than all writes before it."""
        number, keyspace = next(self._ids), self._keyspace(key)
        return ClientWrite(
            id=number,
            key=key,
            keyspace=keyspace,
            w=keyspace.w,
            deadline_us=Instant(self.now + _TIMEOUT_US),
            seen=NOTHING_SEEN,
            write_id=b"client-1" + number.to_bytes(8),
            timestamp=timestamp(self.wall_ms, number),
            operation=operation,
        )._replace(**fields)

    def get_request(self, key: StorageKey = KEY, **fields: Any) -> ClientGet:
        """Return a get with a new id."""
        keyspace, deadline = self._keyspace(key), Instant(self.now + _TIMEOUT_US)
        return builders.get(
            id=next(self._ids), key=key, keyspace=keyspace, r=keyspace.r, deadline_us=deadline
        )._replace(**fields)

    def send(self, *requests: ClientGet | ClientWrite, to: int | None = None) -> None:
        """Hand requests to a coordinator, by default the first running replica of the first key.

        If the first request has a scope, that is the first replica in its region.
        """
        if not to:
            key, scope = requests[0].key, requests[0].scope
            replicas = self.replicas(key, scope.region if scope else "")
            to = next(each for each in replicas if each in self.running)
        gets = [each for each in requests if isinstance(each, ClientGet)]
        writes = [each for each in requests if isinstance(each, ClientWrite)]
        self.turn(to, ClientOps(SESSION, gets, writes))

    def run(self, request: ClientGet | ClientWrite, *, to: int | None = None) -> Any:
        """Send a request and deliver all messages. Return the response, if there is one yet."""
        self.send(request, to=to)
        self.deliver()
        return self.results.get(request.id)

    # ---- the network ---------------------------------------------------------------------

    def deliver(self) -> None:
        """Deliver the messages in flight, and those that they cause, without letting time pass."""
        while self.network or (self.resumes and not self.holds_tasks):
            self.step()

    def step_tasks(self) -> None:
        """Let each task that waits for its next turn continue once, also with `holds_tasks`."""
        for _ in range(len(self.resumes)):
            self.turn(*self.resumes.popleft())

    def step(self) -> None:
        """Let the oldest waiting task continue or, if there is none, deliver the oldest message."""
        if self.resumes and not self.holds_tasks:
            # As on a real node, a node's messages to itself arrive before its tasks continue.
            number = self.resumes[0][0]
            own = (each for each in self.network if each.sender == each.receiver == number)
            if (envelope := next(own, None)) is None:
                self.turn(*self.resumes.popleft())
                return
            self.network.remove(envelope)
        else:
            envelope = self.network.popleft()
        others = self._take_rest_of_commit(envelope)
        if self._holds(*envelope):
            self.held += [envelope, *others]
        elif self._is_linked(envelope.sender, envelope.receiver) and not self.drops(*envelope):
            self.share_topology(envelope.sender, envelope.receiver)
            self.receive(*envelope, *(each.message for each in others))
            self.share_topology(envelope.receiver, envelope.sender)

    def receive(self, sender: int, receiver: int, message: PeerMessage, *more: PeerMessage) -> None:
        """Hand a message, or a commit, to its receiver now, whatever the state of the network."""
        if isinstance(message, EXCHANGE_REQUESTS):
            self.turn(receiver, BackgroundRequests(sender, [message]))
        elif isinstance(message, EXCHANGE_RESPONSES):
            self.turn(receiver, BackgroundResponses(sender, [message]))
        else:
            self.turn(receiver, *as_events(sender, [message, *more]))

    def messages(self, kind: Any) -> list[Any]:
        """Return the messages of one type that have been sent."""
        return [each.message for each in self.sent if isinstance(each.message, kind)]

    def hold(self, selector: Selector) -> None:
        """Delay the selected messages until `release`."""
        self._holds = selector

    def release(self) -> None:
        """Stop delaying messages, and deliver the delayed ones before all others."""
        self.network.extendleft(reversed(self.held))
        self._holds, self.held = nothing, []
        self.deliver()

    def connect(self, number: int, *peers: int) -> None:
        """Link a node with these peers, by default with all running nodes."""
        for peer in peers or self.running:
            if not self._is_linked(number, peer):
                self._links.add(frozenset((number, peer)))
                for here, there in ((number, peer), (peer, number)):
                    self[here].node.peer_levels.record(there, CURRENT_LEVEL)
                    self[here].node.proposer.on_handshake(there)
                    self.turn(here, PeerClock(there, self.wall_ms, self.now), PeerUp(there))

    def disconnect(self, number: int, *peers: int) -> None:
        """Break a node's links with these peers, by default with all. Their messages are lost."""
        lost = [peer for peer in peers or self.hosts if frozenset((number, peer)) in self._links]
        broken = {frozenset((number, peer)) for peer in lost}
        self._links -= broken
        self._lose(lambda sender, receiver, _: frozenset((sender, receiver)) in broken)
        self.turn(number, *map(PeerDown, lost))
        for peer in lost:
            self.turn(peer, PeerDown(number))

    def crosses_regions(self, sender: int, receiver: int, message: PeerMessage) -> bool:
        """Select the messages between regions, for `hold` and `drops`."""
        return self.topology.is_remote(sender, receiver)

    def cut(self, region: str) -> None:
        """Break all links between a region and the others."""
        inside = self.nodes_in(region)
        for number in inside:
            self.disconnect(number, *(each for each in self.hosts if each not in inside))

    def heal(self) -> None:
        """Link all running nodes."""
        for number in self.running:
            self.connect(number)

    # ---- time and disks ------------------------------------------------------------------

    def advance(self, seconds: float) -> None:
        """Let time pass. Every timer fires when it is due, and messages take no time."""
        end = self.now + round(seconds * SECOND_US)
        self.deliver()
        while (due := min(map(self._next_wake, self.running), default=end + 1)) <= end:
            self.now = Instant(max(self.now + 1, due))
            for number in self.running:
                if self._next_wake(number) <= self.now:
                    self.turn(number)
            self.deliver()
        self.now = Instant(max(self.now, end))

    def hold_sync(self, number: int) -> None:
        """Stall a node's disk: its writes are not durable, and not acknowledged, until `sync`."""
        self._unsynced.setdefault(number, [])

    def sync(self, number: int) -> None:
        """End `hold_sync`: make the writes durable, and send the messages that waited for that."""
        self._sync(number, self._unsynced.pop(number, []))

    # ---- the nodes -----------------------------------------------------------------------

    def turn(self, number: int, *events: Event) -> None:
        """Run one turn of a node, unless it is stopped, and carry out what the node decides."""
        if number in self.stopped:
            return
        host = self[number]
        turn = host.turn(*events, now=self.now, wall_ms=self.wall_ms)
        self._post(number, turn.out.peers, turn.out.clients)
        self.pages += [page for _, page in turn.out.pages]
        self.changes += [page for _, page in turn.out.changes]
        self.resumes += [(number, event) for event in turn.out.resumes]
        self.on_turn(number, turn)
        if number in self._unsynced:
            self._unsynced[number].append(turn.out)
        elif turn.batch or turn.out.is_holding:
            self._sync(number, [turn.out])
        if (data := host.node.proposer.take_decided()) is not None:
            decided = decode_topology(kv_pb2.Topology.FromString(data))
            first = self.decided.setdefault(decided.epoch, decided)
            assert first == decided, f"epoch {decided.epoch} has two topologies"
            if decided.epoch > host.node.topology.epoch:
                self.install(decided, number)

    def stop(self, *numbers: int) -> None:
        """Kill nodes. They lose their unsynced writes and their messages in flight."""
        self.stopped.update(numbers)
        self._lose(lambda sender, receiver, _: sender in numbers or receiver in numbers)
        self.resumes = deque(each for each in self.resumes if each[0] not in numbers)
        for number in numbers:
            self._unsynced.pop(number, None)
            self[number].engine.crash()
            self.disconnect(number)

    def restart(self, number: int, *, is_wiped: bool = False, is_connected: bool = True) -> None:
        """Start a new process of a node, after killing the old one if it still runs.

        Args:
            number: The node.
            is_wiped: Whether the node has lost its store. It then knows so, as after a handshake.
            is_connected: Whether the node is linked with the running nodes at once.
        """
        self.stop(number)
        host = self[number]
        if is_wiped:
            host.engine = FaultyEngine()
        host.start(host.node.topology, host.replica.actor + 100)
        if is_wiped:
            with host.editing(wall_ms=self.wall_ms) as replica:
                replica.mark_unproven(replica.proofs.owned())
                host.node.reset_store_id(replica.actor, replica.batch)
        self.stopped.remove(number)
        if is_connected:
            self.connect(number)

    def install(self, topology: Topology, *numbers: int) -> None:
        """Give a topology to these nodes, by default to all, without a Paxos round."""
        if topology.epoch >= self.topology.epoch:
            self.topology = topology
        for number in numbers or self.hosts:
            self[number].save_topology(topology)
            self[number].replica.follow(topology)
            self.turn(number, TopologyChanged(topology))

    def share_topology(self, source: int, target: int) -> None:
        """Pass on a newer topology that Paxos has decided, as any contact between nodes does."""
        topology = self[source].node.topology
        if topology.epoch in self.decided and topology.epoch > self[target].node.topology.epoch:
            self.install(topology, target)

    def _take_rest_of_commit(self, first):
        if not (commit := commit_of(first.message)):
            return []
        rest, left = [], deque()
        for each in self.network:
            is_same = each[:2] == first[:2] and commit_of(each.message) == commit
            (rest if is_same else left).append(each)
        self.network = left
        return rest

    def _sync(self, number, outboxes):
        self[number].engine.flush()
        for out in outboxes:
            self._post(number, out.held_peers, out.held_clients)
        self.turn(number, SyncedUpTo(self[number].replica.turn))

    def _post(self, sender, to_peers, to_clients):
        for receiver, messages in to_peers.items():
            if receiver != sender:
                check_sendable(messages)
            envelopes = [Envelope(sender, receiver, message) for message in messages]
            self.network += envelopes
            self.sent += envelopes
        for results in to_clients.values():
            for result in results:
                assert result.id not in self.results, "a request got two responses"
                self.results[result.id] = result

    def _lose(self, selector):
        self.network = deque(each for each in self.network if not selector(*each))
        self.held = [each for each in self.held if not selector(*each)]

    def _is_linked(self, one, other):
        return one == other or frozenset((one, other)) in self._links

    def _next_wake(self, number):
        return self[number].node.next_wake()

    def _keyspace(self, key):
        return self.topology.stored(keyspace_of(key))
