"""Tests that a write acknowledged during rebalancing is on w replicas of each preference list.

Six nodes run the core's real coordinators, replicas and fallbacks. There is one partition, and each
write has its own key. Transfers start, are cancelled and restart at random, responses are delayed
or lost, and links fail and recover. Each frame carries its sender's epoch, and the receiver
installs that topology first. Anti-entropy for older writes and disk failures are not modelled.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from random import Random

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Failure,
    Instant,
    Outbox,
    Outcome,
    PeerMessage,
    PutResult,
    ReplicaRead,
    ReplicaWrite,
    ReplicaWriteReply,
    SessionId,
    Status,
)
from kvnode.core.replica.fallback import Fallback
from kvnode.core.replica.hints import Hints, hint_key
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum import routes
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.requests.quorum.operations import Operations
from kvnode.core.requests.quorum.replication import Replication
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.ring.quorums import Quorum
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Topology, Transfer, TransferStage
from kvnode.core.settings import Limits
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded
from tests.support.tiers import long_except
from tests.unit.core.builders import CLUSTER_KEY, WALL_MS, at, coordinator_of, put, topology

pytestmark = pytest.mark.slow

NODES = range(1, 7)
SESSION = SessionId(3)
SPACES = (Keyspace(name="default"), Keyspace(name="default", sloppy=False))
STEP_US = 500


def first_epoch() -> Topology:
    born = topology(len(NODES), keyspaces=SPACES[:1])
    return replace(born, partitions=1, owner_numbers=born.owner_numbers[:1])


def following(now: Topology, rng: Random) -> Topology:
    """Return the next topology, which starts, advances or cancels a transfer."""
    epoch, [row] = now.epoch + 1, now.owner_numbers
    transfer = now.transfer(0)
    if transfer is None:
        fresh = rng.sample([n for n in NODES if n not in row], rng.choice((1, 1, 2, 3)))
        new = tuple(rng.sample([*rng.sample(row, 3 - len(fresh)), *fresh], 3))
        moves = [Transfer(0, new, TransferStage.FILLING, epoch)]
    elif transfer.stage is TransferStage.HANDING_OVER or rng.random() < 0.3:
        moves = []
    else:
        row, moves = transfer.owners, [Transfer(0, row, TransferStage.HANDING_OVER, epoch)]
    held = [n for n in NODES if n in row or any(n in each.owners for each in moves)]
    was = now.holders(0, 3)
    terms = [OwnerTerm(0, n, now.term(0, n) if n in was else epoch) for n in held]
    terms = [each for each in terms if each.epoch > 1]
    return replace(
        now, epoch=epoch, owner_numbers=(row,), transfers=tuple(moves), terms=tuple(terms)
    )


@dataclass
class Frame:
    source: int
    target: int
    epoch: int
    messages: list[PeerMessage]


@dataclass
class ModelNode:
    """One node: a coordinator, a replica and its hints, with an in-memory store."""

    number: int
    topology: Topology
    store: dict[bytes, bytes] = field(default_factory=dict)
    given_up: list[tuple[int, frozenset[bytes]]] = field(default_factory=list)
    """Each epoch in which the node dropped the partition, with the keys that it had until then."""
    held: list[tuple[int, dict[int, list[PeerMessage]]]] = field(default_factory=list)
    own: list[PeerMessage] = field(default_factory=list)
    forwards: dict[tuple[int, int], ClientWrite] = field(default_factory=dict)
    """The writes forwarded to this node, by sender and request id."""

    def __post_init__(self) -> None:
        clock = HybridClock(max_skew_ms=60_000)
        self.replica = Replica(self.number, self.number, self.topology, clock, NodeClock())
        self.hints = Hints(bytes_max=1 << 24)
        self.fallback = Fallback(self.replica, self.hints)
        self.desk = coordinator_of(
            self.replica,
            self.fallback,
            Limits(),
            cluster_key=CLUSTER_KEY,
            first_id=1_000_000 * self.number,
        )

    def follow(self, topology: Topology) -> None:
        """Apply a topology. Drop the data if this node's term as a replica has ended."""
        before, self.topology = self.topology, topology
        was, is_now = (self.number in each.holders(0, 3) for each in (before, topology))
        if was and not (is_now and before.term(0, self.number) == topology.term(0, self.number)):
            self.given_up.append((topology.epoch, frozenset(self.store)))
            self.store = {name: value for name, value in self.store.items() if name[:4] == _HINT}
            self.replica.node_clock.drop(0)

    def turn(
        self,
        now: Instant,
        messages: Iterable[PeerMessage],
        sender: int,
        puts: Iterable[ClientWrite],
    ) -> Outbox:
        out, messages, puts = Outbox(), [*messages], [*puts]
        keys = [each.key for each in [*messages, *puts] if hasattr(each, "key")]
        records = {key: self.store.get(key) for key in keys if self.desk.owns(key, 3)}
        records |= {m.key: self.store.get(m.key) for m in messages if isinstance(m, ReplicaWrite)}
        names = [hint_key(owner, key) for key in keys for owner in NODES]
        kept = {name: self.store.get(_HINT + name) for name in names}
        self.replica.begin(records, frozenset(), WALL_MS)
        self.hints.begin(kept, frozenset(), self.replica.batch, WALL_MS)
        self.desk.begin(out, now, WALL_MS)
        if self.replica.topology is not self.topology:
            self.replica.follow(self.topology)
            self.desk.follow()
        for message in messages:
            self._take(message, sender, now, out)
        for each in puts:
            self.desk.on_writes(SESSION, [each])
        self.desk.end()
        for family, name, value in self.replica.end().changes:
            name = _HINT + name if family is Family.HINTS else name
            if family in (Family.RECORDS, Family.HINTS) and value is not None:
                self.store[name] = value
        return out

    def _take(self, message: PeerMessage, sender: int, now: Instant, out: Outbox) -> None:
        if isinstance(message, ReplicaWrite):
            taker = self.fallback if message.fallback_for else self.replica
            out.send(sender, taker.on_write(message, now), durable=True)
        elif isinstance(message, ClientWrite):
            self.forwards[sender, message.id] = message
            self.desk.on_writes(-sender, [message])
        elif isinstance(message, ReplicaWriteReply):
            self.desk.on_write_reply(sender, message)
        elif isinstance(message, PutResult | Failure):
            self.desk.on_forward_reply(sender, message)

    def holds(self, key: StorageKey, slot: int, epoch: int) -> bool:
        """Return whether this node has the write for replica `slot`, or had it in `epoch`."""
        name = key if slot == self.number else _HINT + hint_key(slot, key)
        return name in self.store or any(at > epoch and name in had for at, had in self.given_up)


_HINT = b"hint"


class World:
    def __init__(self, seed: int, *, is_rough: bool) -> None:
        self.rng, self.is_rough, self.now = Random(seed), is_rough, at(0)
        self.epochs = [first_epoch()]
        self.members = {number: ModelNode(number, self.epochs[0]) for number in NODES}
        self.frames: list[Frame] = []
        self.puts: dict[int, ClientWrite] = {}
        self.found: Counter[str] = Counter()
        self.checked: set[bytes] = set()
        self.is_calm = False
        for one in self.members.values():
            for other in NODES:
                if other != one.number:
                    one.desk.on_peer_up(other)

    def turn(
        self,
        member: ModelNode,
        messages: Iterable[PeerMessage] = (),
        sender: int = 0,
        puts: Iterable[ClientWrite] = (),
    ) -> None:
        out = member.turn(self.now, messages, sender, puts)
        if out.held_peers:
            member.held.append((member.replica.turn, out.held_peers))
        self.dispatch(member, out)

    def dispatch(self, member: ModelNode, out: Outbox) -> None:
        self.send(member, out.peers)
        for target, messages in out.peers.items():
            for each in messages:
                if isinstance(each, PutResult):
                    self.check_result(member, member.forwards[target, each.id], each)
        for result in out.clients.get(SESSION, []):
            assert isinstance(result, PutResult | Failure)
            self.found[result.outcome.name if isinstance(result, Failure) else "ok"] += 1
            assert self.is_rough or isinstance(result, PutResult), result
            if isinstance(result, PutResult):
                self.check_result(member, self.puts[result.id], result)

    def send(self, member: ModelNode, boxes: dict[int, list[PeerMessage]]) -> None:
        for target, messages in boxes.items():
            if target == member.number:
                member.own += messages
            else:
                self.frames.append(Frame(member.number, target, member.topology.epoch, messages))

    def install(self, member: ModelNode, epoch: int) -> None:
        if epoch > member.topology.epoch:
            member.follow(self.epochs[epoch - 1])
            self.turn(member)

    def deliver(self, frame: Frame) -> None:
        member = self.members[frame.target]
        self.install(member, frame.epoch)
        requests = [
            m for m in frame.messages if isinstance(m, ReplicaWrite | ReplicaRead | ClientWrite)
        ]
        if frame.epoch < member.topology.epoch and requests:
            self.send(member, {frame.source: [refusal(each) for each in requests]})
            frame.messages = [each for each in frame.messages if each not in requests]
        self.turn(member, frame.messages, frame.source)

    def begin(self) -> None:
        number = len(self.puts) + 1
        key, member = encode_key("default", b"%d" % number), self.members[self.rng.choice(NODES)]
        space, w = self.rng.choice(SPACES), self.rng.choice((1, 2, 2, 2, 3))
        self.puts[number] = request = put(
            f"w{number}", id=number, key=key, keyspace=space, w=w, deadline_us=at(60_000_000)
        )
        self.turn(member, puts=[request])

    def check_result(self, member: ModelNode, request: ClientWrite, result: PutResult) -> None:
        """Check a result as it leaves its coordinator, whose topology is the newest involved."""
        if request.write_id in self.checked:
            return
        self.checked.add(request.write_id)
        now = member.topology
        self.found["ok while it moves"] += bool(now.transfers)
        for row in (now.current_replicas(0, 3), *(each.owners for each in now.transfers)):
            filled = [
                slot
                for slot in row
                if any(each.holds(request.key, slot, now.epoch) for each in self.members.values())
            ]
            assert len(filled) >= request.w, (result, row, filled, now)

    def step(self) -> None:
        self.now = Instant(self.now + STEP_US)
        kind, member = self.rng.random(), self.members[self.rng.choice(NODES)]
        if kind < 0.5 and self.frames:
            frame = self.frames.pop(self.rng.randrange(len(self.frames)))
            if not (self.is_rough and self.rng.random() < 0.03):
                self.deliver(frame)
        elif kind < 0.65 and member.own:
            messages, member.own = member.own, []
            self.turn(member, messages, member.number)
        elif kind < 0.88 and member.held:
            number, boxes = member.held.pop(0)
            member.replica.on_synced(number)
            self.send(member, boxes)
        elif self.is_calm:
            return
        elif kind < 0.91:
            self.begin()
        elif kind < 0.94:
            if len(self.epochs) == member.topology.epoch:
                self.epochs.append(following(member.topology, self.rng))
            self.install(member, len(self.epochs))
        elif kind < 0.98 and self.is_rough:
            self.shake(member)

    def shake(self, member: ModelNode) -> None:
        """Take a link down or up, or make a node suspect."""
        desk, other = member.desk, self.rng.choice([n for n in NODES if n != member.number])
        desk.begin(out := Outbox(), self.now, WALL_MS)
        ups = [desk.on_peer_up] * 4
        self.rng.choice((desk.on_peer_down, desk.on_peer_suspect, *ups))(other)
        self.dispatch(member, out)

    def play(self, steps: int) -> None:
        for _ in range(steps):
            self.step()
        self.is_calm = True
        while self.frames or any(member.own or member.held for member in self.members.values()):
            self.step()


def refusal(request: ReplicaWrite | ReplicaRead | ClientWrite) -> PeerMessage:
    """Return the refusal that a node with a newer epoch sends."""
    if isinstance(request, ClientWrite):
        return Failure(request.id, ErrorCode.STALE_EPOCH, Outcome.NOT_APPLIED, "older", 0, ())
    return ReplicaWriteReply(request.id, Status.REFUSED_EPOCH, Encoded(b""))


@pytest.mark.parametrize("part", long_except(range(8), 0, 1))
def test_acknowledged_write_is_on_w_replicas_of_each_preference_list(seed: int, part: int) -> None:
    # With a few seeds no write succeeds during a transfer. Another seed is then played as well.
    for extra in range(0, 80, 8):
        world = World(seed + part + extra, is_rough=True)
        world.play(3_000)
        if world.found["ok while it moves"]:
            return
    pytest.fail("no write was acknowledged during a transfer, so nothing was tested")


@pytest.mark.parametrize("part", long_except(range(4), 0))
def test_topology_changes_alone_never_fail_a_write(seed: int, part: int) -> None:
    world = World(seed + part, is_rough=False)
    world.play(3_000)
    assert world.found["ok"] == len(world.puts) > 50
    assert len(world.epochs) > 20


def _keep_number(self: Replication, op: WriteOp) -> None:
    """Act like `follow`, but keep the request id, so that late responses still count."""
    ops = self._ops
    ops._next_id, kept = op.id - 1, ops._next_id
    FOLLOW(self, op)
    ops._next_id = kept


def _any_w_holders(topology, partition, keyspace, scope):
    return (Quorum(topology.holders(partition, keyspace.copies), scope.needed),)


FOLLOW = Replication.follow
BUGS = {
    "w of all who hold the key are enough": (routes, "write_quorums", _any_w_holders),
    "an acknowledgement outlives its term": (
        Operations,
        "lasting_holders",
        lambda self, op: self.holders(op.request.key, 3),
    ),
    "late answers count": (Replication, "follow", _keep_number),
    "rows are those of the question": (Coordinator, "follow", lambda self: None),
}


@pytest.mark.parametrize("bug", BUGS)
def test_breaking_any_part_of_the_joint_quorum_rule_is_detected(
    seed: int, bug: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(*BUGS[bug])
    with pytest.raises(AssertionError, match="PutResult"):
        for part in range(60):  # The first violation ends the loop.
            World(seed + part, is_rough=True).play(3_000)
