"""A touch stores and returns the same on the fast path as on the general one."""

from __future__ import annotations

import random

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.base.moment import Moment
from kvnode.core.constants import CONTEXT_ENTRIES_MAX
from kvnode.core.messages.events import ReplicaWrite, WriteKind
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import ReapedRecord
from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.dvvset import EMPTY, Context
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.merge import sync
from kvnode.core.versions.paxos_note import PaxosNote, encode_paxos_note, make_ballot
from kvnode.core.versions.record import decode, encode
from kvnode.core.versions.touch_note import TouchNote, with_note
from kvnode.core.versions.types import counter
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.operation import InvalidWrite, RemoteRecord, WriteOutcome
from kvnode.core.writes.touch import Touch
from kvnode.core.writes.writer_context import writer_context
from tests.support.core.fast_writes import General
from tests.support.core.increments import increment
from tests.unit.core.builders import (
    KEY,
    NOW,
    WALL_MS,
    at,
    context,
    put,
    record,
    replica_write,
    stamp,
    topology,
    version,
)

NODES = (1, 2, 3)
STEPS = 20
_RECORD = Family.RECORDS, KEY
_PROPOSAL = encode_paxos_note(PaxosNote(make_ballot(1, 1, 9), 0, b""))
_HEADER = counter.CounterState(header=Header().create(KeyType.HASH, stamp(), WALL_MS))
_FULL = Context(dict.fromkeys(range(4, 4 + CONTEXT_ENTRIES_MAX), 1))
FIRST_RECORDS = {
    "plain": record(version("f1"), votes=((2, "f1"), (7, "f1"))),
    "expiring": record(version("f1", expires_ms=WALL_MS + 5, is_explicit=True)),
    "siblings": record(version("f1", is_explicit=True), version("g1", is_explicit=True)),
    "retried": record(version("f1", write_id=bytes(16)), version("g1", write_id=bytes(16))),
    "conditional": record(version("f1", is_explicit=True, extension=_PROPOSAL)),
    "typed": record(
        version("f1", counter.encode(_HEADER), type_tag=counter.COUNTER.tag, is_explicit=True)
    ),
    "unknown extension": record(version("f1", extension=b"\x09" * 200)),
    "single dot": record(version("f1"), seen=context("f1", single=("g3",))),
    "full context": record(version("f1"), seen=_FULL),
}


class History:
    """Three replicas whose writes and reads are delayed, repeated and lost at random."""

    def __init__(self, kind: type[Replica], seed: int) -> None:
        self.rng, self.now_ms = random.Random(seed), 0
        self.replicas = {
            node: kind(node, node, topology(), HybridClock(max_skew_ms=1), NodeClock())
            for node in NODES
        }
        self.stores = {node: {} for node in NODES}
        self.states = [EMPTY]
        """Every record that a replica has stored, for delayed reads and repairs."""
        self.messages: list[ReplicaWrite] = []
        self.log: list[object] = []

    def play(self, first) -> History:
        self.send(ReplicaWrite(1, KEY, encode(KEY, first), at(9), WriteKind.REPAIR, 0), NODES)
        actions = (self.touch, self.write, self.resend, self.repair, self.lose_clock)
        for action in self.rng.choices(actions, (12, 3, 3, 2, 0.3), k=STEPS):
            self.now_ms += 1
            action(self.rng.choice(NODES))
        return self

    def turn(self, node, act):
        """Run one turn, and log the replica's store and state after it."""
        replica, store = self.replicas[node], self.stores[node]
        trace = ReapedRecord(stamp(STEPS), 0).encode() if self.rng.random() < 0.1 else None
        records, wall_ms = {KEY: store.get(_RECORD)}, WALL_MS + self.now_ms
        replica.begin(records, frozenset(), wall_ms, tombstones={KEY: trace})
        try:
            result = act(replica)
        except InvalidWrite:  # An increment has met a value that is no number.
            result = None
        changes = {(family, key): value for family, key, value in replica.end().changes}
        if data := changes.get(_RECORD):
            self.states.append(decode(KEY, data))
        store |= changes
        entries = {name: value for name, value in store.items() if value is not None}
        self.log.append((entries, replica.site(KEY), replica.clock.read(wall_ms)))
        return result

    def held(self, node):
        data = self.stores[node].get(_RECORD)
        return decode(KEY, data) if data else EMPTY

    def touch(self, node) -> None:
        rng = self.rng
        own, other = self.held(node), self.held(rng.choice(NODES))
        read = rng.choice((own, other, sync(own, other), rng.choice(self.states[-6:])))
        touch = Touch(rng.choice((0, WALL_MS + self.now_ms + rng.choice((2, 50, 50)))))
        write = put(
            ms=self.now_ms - rng.choice((0, 0, 0, 1, 4)),
            operation=touch,
            seen=rng.choice((*[read.context] * 8, context(), context("z1"))),
            remote=RemoteRecord(read, True),
        )
        self.coordinate(node, write)

    def write(self, node) -> None:
        rng, ms = self.rng, self.now_ms - self.rng.randrange(3)
        write = put(
            value=rng.randbytes(rng.randrange(3)),
            ms=ms,
            write_id=b"client-%d" % rng.randrange(3) + (ms + 2).to_bytes(8),
            expires_ms=rng.choice((0, WALL_MS + self.now_ms + 4)),
            is_explicit=rng.random() < 0.3,
            is_delete=rng.random() < 0.2,
            seen=rng.choice((context(), self.held(node).context)),
        )
        if rng.random() < 0.2:
            write = increment(self.now_ms, self.now_ms, ms=ms)
        # A put or an increment takes the fast path only if it has not read first.
        read = rng.choice((None, RemoteRecord(self.held(node), True)))
        self.coordinate(node, write._replace(remote=read))
        if rng.random() < 0.2:  # The client retries at another replica.
            self.coordinate(node % 3 + 1, write._replace(remote=RemoteRecord(EMPTY, True)))

    def coordinate(self, node, write) -> None:
        applied = self.turn(node, lambda replica: replica.coordinate(write, NOW))
        if applied is None:
            self.log.append(None)
            return
        change = applied.decoded(KEY)
        self.log.append((change, *applied[:3]))
        if applied.change is None and type(write.operation) is Touch:
            # The coordinator assumes this result for a write that it has not decoded.
            assert write.operation.outcome(write, change, [change.record], 0) == WriteOutcome()
            assert writer_context(write.seen, change, [change.record]) == change.record.context
        others = [each for each in NODES if each != node and self.rng.random() < 0.8]
        self.send(ReplicaWrite(1, KEY, applied.encoded, at(9), *applied[1:3]), others)

    def send(self, message, nodes) -> None:
        self.messages.append(message)
        for node in nodes:
            self.log.append(self.turn(node, lambda replica: replica.on_write(message, NOW)))

    def resend(self, node) -> None:
        self.send(self.rng.choice(self.messages), [node])

    def repair(self, node) -> None:
        data = encode(KEY, self.rng.choice(self.states[1:] or self.states))
        self.send(ReplicaWrite(1, KEY, data, at(9), WriteKind.REPAIR, 0), [node])

    def lose_clock(self, node) -> None:
        self.turn(node, lambda replica: replica.note_lost(KEY))


@pytest.mark.parametrize("first", FIRST_RECORDS.values(), ids=FIRST_RECORDS)
def test_fast_path_of_a_touch_matches_the_general_path(first, rng) -> None:
    for seed in rng.sample(range(1 << 30), 20):
        assert History(Replica, seed).play(first).log == History(General, seed).play(first).log


def test_repeated_touch_takes_the_fast_path_at_every_replica(monkeypatch) -> None:
    history = History(Replica, 0)
    history.now_ms = 9
    monkeypatch.setattr(history.rng, "random", lambda: 0.5)  # No trace, and no lost message.
    history.coordinate(1, put())
    monkeypatch.setattr(Replica, "store", None)
    for ms, node in enumerate((1, 2, 3, 3), 1):
        read = RemoteRecord(history.held(node), True)
        history.coordinate(node, put(ms=ms, operation=Touch(WALL_MS + 50), remote=read))
    assert history.held(1) == history.held(2) == history.held(3)
    assert [vote.owner for vote in history.held(1).votes] == [1, 2, 3]


OLD = version("f1", expires_ms=WALL_MS + 5)
RENEWED = version("f2", b"f1", write_id=OLD.write_id, extension=with_note(b"", TouchNote(6, 1, 9)))
RETRIED = version("f2", b"f1", write_id=OLD.write_id)
LATE_TOUCH = put(
    ms=1, operation=Touch(0), remote=RemoteRecord(record(OLD), True), moment=Moment(WALL_MS + 1)
)


@pytest.mark.parametrize(
    ("chance", "act"),
    [
        (0.0, lambda history: history.send(replica_write(record(RENEWED)), [1])),
        (0.0, lambda history: history.turn(1, lambda it: it.coordinate(LATE_TOUCH, NOW) is None)),
        (0.5, lambda history: history.send(replica_write(record(RETRIED)), [1])),
    ],
    ids=["trace at a replica", "trace at the coordinator", "another attempt of the write"],
)
def test_rare_cases_match_the_general_path(monkeypatch, chance, act) -> None:
    histories = History(Replica, 0), History(General, 0)
    for history in histories:
        history.send(replica_write(record(OLD), "f1"), [1])
        history.now_ms = 10
        monkeypatch.setattr(history.rng, "random", lambda: chance)  # With 0, there is a trace.
        act(history)
    assert histories[0].log == histories[1].log
