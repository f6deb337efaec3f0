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

from kvnode.core.batch import Family
from kvnode.core.handoff.fallback import Fallback
from kvnode.core.handoff.hints import Hints, hint_key
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages import (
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
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.quorum.operations import Operations
from kvnode.core.quorum.replication import Replication
from kvnode.core.quorum.write_op import WriteOp
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Topology, Transfer, TransferStage
from kvnode.core.settings import Limits
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded
from tests.unit.core.builders import CLUSTER_KEY, WALL_MS, at, put, topology

NODES = range(1, 7)
SESSION = SessionId(3)
SPACES = (Keyspace(name="default"), Keyspace(name="default", sloppy=False))
STEP_US = 500


def first_epoch() -> Topology:
    born = topology(len(NODES), keyspaces=SPACES[:1])
    return replace(born, partitions=1, owner_numbers=born.owner_numbers[:1])


def following(now: Topology, chance: Random) -> Topology:
    """Return the next topology, which starts, advances or cancels a transfer."""
    epoch, [row] = now.epoch + 1, now.owner_numbers
    transfer = now.transfer(0)
    if transfer is None:
        fresh = chance.sample([n for n in NODES if n not in row], chance.choice((1, 1, 2, 3)))
        new = tuple(chance.sample([*chance.sample(row, 3 - len(fresh)), *fresh], 3))
        moves = [Transfer(0, new, TransferStage.FILLING, epoch)]
    elif transfer.stage is TransferStage.HANDING_OVER or chance.random() < 0.3:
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
class Life:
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
        self.stand_in = Fallback(self.replica, self.hints)
        self.desk = Coordinator(
            self.replica,
            self.stand_in,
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
            self.replica.floors.drop(0)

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
            taker = self.stand_in if message.stand_in_for else self.replica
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
        self.chance, self.is_rough, self.now = Random(seed), is_rough, at(0)
        self.epochs = [first_epoch()]
        self.lives = {number: Life(number, self.epochs[0]) for number in NODES}
        self.frames: list[Frame] = []
        self.puts: dict[int, ClientWrite] = {}
        self.found: Counter[str] = Counter()
        self.judged: set[bytes] = set()
        self.is_calm = False
        for one in self.lives.values():
            for other in NODES:
                if other != one.number:
                    one.desk.on_peer_up(other)

    def turn(
        self,
        life: Life,
        messages: Iterable[PeerMessage] = (),
        sender: int = 0,
        puts: Iterable[ClientWrite] = (),
    ) -> None:
        out = life.turn(self.now, messages, sender, puts)
        if out.held_peers:
            life.held.append((life.replica.turn, out.held_peers))
        self.carry_out(life, out)

    def carry_out(self, life: Life, out: Outbox) -> None:
        self.send(life, out.peers)
        for target, messages in out.peers.items():
            for each in messages:
                if isinstance(each, PutResult):
                    self.judge(life, life.forwards[target, each.id], each)
        for result in out.clients.get(SESSION, []):
            assert isinstance(result, PutResult | Failure)
            self.found[result.outcome.name if isinstance(result, Failure) else "ok"] += 1
            assert self.is_rough or isinstance(result, PutResult), result
            if isinstance(result, PutResult):
                self.judge(life, self.puts[result.id], result)

    def send(self, life: Life, boxes: dict[int, list[PeerMessage]]) -> None:
        for target, messages in boxes.items():
            if target == life.number:
                life.own += messages
            else:
                self.frames.append(Frame(life.number, target, life.topology.epoch, messages))

    def install(self, life: Life, epoch: int) -> None:
        if epoch > life.topology.epoch:
            life.follow(self.epochs[epoch - 1])
            self.turn(life)

    def deliver(self, frame: Frame) -> None:
        life = self.lives[frame.target]
        self.install(life, frame.epoch)
        asks = [
            m for m in frame.messages if isinstance(m, ReplicaWrite | ReplicaRead | ClientWrite)
        ]
        if frame.epoch < life.topology.epoch and asks:
            self.send(life, {frame.source: [refusal(each) for each in asks]})
            frame.messages = [each for each in frame.messages if each not in asks]
        self.turn(life, frame.messages, frame.source)

    def begin(self) -> None:
        number = len(self.puts) + 1
        key, life = encode_key("default", b"%d" % number), self.lives[self.chance.choice(NODES)]
        space, w = self.chance.choice(SPACES), self.chance.choice((1, 2, 2, 2, 3))
        self.puts[number] = request = put(
            f"w{number}", id=number, key=key, keyspace=space, w=w, deadline_us=at(60_000_000)
        )
        self.turn(life, puts=[request])

    def judge(self, life: Life, request: ClientWrite, result: PutResult) -> None:
        """Check a result as it leaves its coordinator, whose topology is the newest involved."""
        if request.write_id in self.judged:
            return
        self.judged.add(request.write_id)
        now = life.topology
        self.found["ok while it moves"] += bool(now.transfers)
        for row in (now.current_replicas(0, 3), *(each.owners for each in now.transfers)):
            filled = [
                slot
                for slot in row
                if any(each.holds(request.key, slot, now.epoch) for each in self.lives.values())
            ]
            assert len(filled) >= request.w, (result, row, filled, now)

    def step(self) -> None:
        self.now = Instant(self.now + STEP_US)
        kind, life = self.chance.random(), self.lives[self.chance.choice(NODES)]
        if kind < 0.5 and self.frames:
            frame = self.frames.pop(self.chance.randrange(len(self.frames)))
            if not (self.is_rough and self.chance.random() < 0.03):
                self.deliver(frame)
        elif kind < 0.65 and life.own:
            messages, life.own = life.own, []
            self.turn(life, messages, life.number)
        elif kind < 0.88 and life.held:
            number, boxes = life.held.pop(0)
            life.replica.on_synced(number)
            self.send(life, boxes)
        elif self.is_calm:
            return
        elif kind < 0.91:
            self.begin()
        elif kind < 0.94:
            if len(self.epochs) == life.topology.epoch:
                self.epochs.append(following(life.topology, self.chance))
            self.install(life, len(self.epochs))
        elif kind < 0.98 and self.is_rough:
            self.shake(life)

    def shake(self, life: Life) -> None:
        """Take a link down or up, or make a node suspect."""
        desk, other = life.desk, self.chance.choice([n for n in NODES if n != life.number])
        desk.begin(out := Outbox(), self.now, WALL_MS)
        ups = [desk.on_peer_up] * 4
        self.chance.choice((desk.on_peer_down, desk.on_peer_silent, *ups))(other)
        self.carry_out(life, out)

    def play(self, steps: int) -> None:
        for _ in range(steps):
            self.step()
        self.is_calm = True
        while self.frames or any(life.own or life.held for life in self.lives.values()):
            self.step()


def refusal(ask: ReplicaWrite | ReplicaRead | ClientWrite) -> PeerMessage:
    """Return the refusal that a node with a newer epoch sends."""
    if isinstance(ask, ClientWrite):
        return Failure(ask.id, ErrorCode.STALE_EPOCH, Outcome.NOT_APPLIED, "older", 0, ())
    return ReplicaWriteReply(ask.id, Status.REFUSED_EPOCH, Encoded(b""))


@pytest.mark.slow
@pytest.mark.parametrize("part", range(8))
def test_acknowledged_write_is_on_w_replicas_of_each_preference_list(seed: int, part: int) -> None:
    world = World(seed + part, is_rough=True)
    world.play(3_000)
    assert world.found["ok while it moves"]


@pytest.mark.slow
@pytest.mark.parametrize("part", range(4))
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


FOLLOW = Replication.follow
BUGS = {
    "w of all who hold the key are enough": (Operations, "_joint_quorum", lambda *_: ()),
    "an acknowledgement outlives its term": (
        Operations,
        "lasting_holders",
        lambda self, op: self.holders(op.request.key, 3),
    ),
    "late answers count": (Replication, "follow", _keep_number),
    "rows are those of the question": (Coordinator, "follow", lambda self: None),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_breaking_any_part_of_the_joint_quorum_rule_is_detected(
    seed: int, bug: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(*BUGS[bug])
    with pytest.raises(AssertionError, match="PutResult"):
        for part in range(20):
            World(seed + part, is_rough=True).play(3_000)
