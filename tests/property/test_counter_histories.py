"""Tests over random histories that no increment is lost or counted twice.

One key has three replicas and two fallbacks. Frames are lost, delayed and duplicated, clients retry
on other nodes, the network is partitioned, and a disk is lost. Other clients put and delete the
key, also with contexts from other nodes. Each increment adds a different power of four, so the
digits of the result show how often each one was counted.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, NamedTuple

import pytest

from kvnode.core.messages.events import ClientWrite, Instant
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN, Dot, Record, check
from kvnode.core.versions.merge import accept, merge_hint, prune, sync
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.table import type_of, visible
from kvnode.core.writes import increment
from kvnode.core.writes import put as puts
from kvnode.core.writes.operation import Operation, RemoteRecord, Site
from tests.support.tiers import long_except
from tests.unit.core.builders import DEFAULT, KEY, WALL_MS

pytestmark = pytest.mark.slow

OWNERS, NODES = (0, 1, 2), range(5)
W = R = 2
WRITER = (WALL_MS // 60_000) << 37
HISTORIES = 400


@dataclass
class Increment:
    by: int
    begun: int
    done: int = 0
    """When the increment was acknowledged, or 0 if it never was."""
    is_strict: bool = False
    """Whether replicas alone acknowledged it."""


@dataclass
class Put:
    begun: int
    over: int = 0
    """When the put's last attempt ended."""
    is_strict: bool = False


class Answer(NamedTuple):
    is_done: bool
    is_strict: bool = False
    """Whether a quorum of replicas took part, without fallbacks."""
    missed_counter: bool = False
    """Whether this was a put whose coordinator did not know of the counter."""


@dataclass
class World:
    rng: Random
    records: list[Record] = field(default_factory=lambda: [EMPTY] * len(NODES))
    sides: list[int] = field(default_factory=lambda: [0] * len(NODES))
    actors: list[int] = field(default_factory=lambda: [n + 1 for n in NODES])
    counters: list[int] = field(default_factory=lambda: [0] * len(NODES))
    late: list[Any] = field(default_factory=list)
    """Messages that were sent and may be delivered again."""
    time: int = 0
    lost: int | None = None
    """The replica that has lost its disk and is not yet repaired."""
    writers: dict[int, list[int]] = field(default_factory=dict)
    increments: list[Increment] = field(default_factory=list)
    puts: dict[bytes, Put] = field(default_factory=dict)

    # ---- node behaviour --------------------------------------------------------------------------

    def reaches(self, here: int, there: int) -> bool:
        return self.sides[here] == self.sides[there]

    def coordinate(self, node: int, request: ClientWrite) -> Answer:
        mine, had_quorum = self.records[node], True
        if request.operation.should_read(request, mine, WALL_MS):
            near = [owner for owner in OWNERS if self.reaches(node, owner) and owner != self.lost]
            had_quorum = len(near) >= R
            responses = [
                self.records[owner] for owner in self.rng.sample(near, R if had_quorum else 0)
            ]
            known = EMPTY
            for record in responses:
                known = sync(known, record)
            request = request._replace(remote=RemoteRecord(known, had_quorum))
        record, version = self.write(node, mine, request)
        self.records[node] = record
        acked, meets = {node} if node in OWNERS else set(), type_of(record) is COUNTER
        for other in OWNERS:
            if other == node:
                continue
            self.late.append((other, record, version))
            if self.reaches(node, other) and self.rng.random() < 0.8:
                meets |= self.take(other, record, version)
                acked.add(other)
        is_strict = len(acked) >= W
        if not is_strict:  # Fallbacks complete the quorum.
            for other in (3, 4):
                if self.reaches(node, other) and (other == node or self.rng.random() < 0.8):
                    self.take(other, record, version)
                    acked.add(other)
        if meets and version.type_tag != COUNTER.tag:
            for other in OWNERS:  # The coordinator now learns of the counter.
                if other in acked:
                    self.records[node] = sync(self.records[node], self.records[other])
            return Answer(len(acked) >= W, is_strict=False, missed_counter=True)
        return Answer(len(acked) >= W, is_strict and had_quorum)

    def write(self, node: int, mine: Record, request: ClientWrite) -> tuple[Record, Any]:
        self.counters[node] += 1
        dot = Dot(self.actors[node], self.counters[node])
        site = Site(dot, WALL_MS, 1 << 64, holds_all=node in OWNERS)
        return request.operation.apply(request, mine, site)[:2]

    def take(self, node: int, record: Record, version: Any) -> bool:
        """Apply a replicated write, and return whether the node's record is a counter."""
        self.records[node] = accept(self.records[node], record, version.dot)
        return type_of(self.records[node]) is COUNTER

    # ---- events ----------------------------------------------------------------------------------

    def attempt(self, request: ClientWrite) -> Answer:
        """Try a write on one node after another until it is acknowledged."""
        side, is_strict = self.rng.choice(self.sides), True
        for tries in range(self.rng.randint(1, 3)):
            node = self.rng.choice([n for n in NODES if self.sides[n] == side])
            self.late.append(request)
            answer = self.coordinate(node, request)
            is_strict &= answer.is_strict
            if answer.is_done and self.rng.random() < 0.8:  # Otherwise the response is lost.
                return answer._replace(
                    is_strict=is_strict, missed_counter=answer.missed_counter and not tries
                )
        return Answer(is_done=False)

    def increment(self) -> None:
        writer = WRITER + self.rng.randint(1, 3)
        state = self.writers.setdefault(writer, [0, 0])
        one = Increment(4 ** (2 + len(self.increments)), self.time)
        self.increments.append(one)
        state[0], state[1] = state[0] + 1, state[1] + one.by
        name = writer.to_bytes(8) + state[0].to_bytes(8)
        request = self.request(name, increment.Increment(b"%d" % state[1]))
        answer = self.attempt(request)
        self.time += 1
        one.done, one.is_strict = self.time if answer.is_done else 0, answer.is_strict

    def put(self) -> None:
        name = b"p%015d" % len(self.puts)
        mine = self.puts[name] = Put(self.time)
        request = self.request(name, puts.Put(b"%d" % self.rng.randint(0, 15)))
        if self.rng.random() < 0.3:
            request = request._replace(operation=puts.Delete())
        if self.rng.random() < 0.3:
            seen = self.records[self.rng.choice(NODES)].context
            request = request._replace(
                operation=replace(request.operation, is_explicit=True), seen=seen
            )
        answer = self.attempt(request)
        # Retry with a timestamp above the counter's.
        if answer.missed_counter and not request.operation.is_explicit:
            self.puts[again := b"r" + name[1:]] = mine
            timestamp = self.request(again, request.operation).timestamp
            answer = self.attempt(request._replace(write_id=again, timestamp=timestamp))
        self.time += 1
        mine.over, mine.is_strict = self.time if answer.is_done else 10**9, answer.is_strict

    def request(self, name: bytes, operation: Operation) -> ClientWrite:
        self.time += 1
        timestamp = (WALL_MS << 16) + self.time
        return ClientWrite(1, KEY, DEFAULT, W, Instant(0), NOTHING_SEEN, name, timestamp, operation)

    def deliver_late(self) -> None:
        if not self.late:
            return
        what = self.rng.choice(self.late)
        if isinstance(what, ClientWrite):
            self.coordinate(self.rng.choice(NODES), what)
        else:
            self.take(*what)

    def exchange(self) -> None:
        one, other = self.rng.sample(OWNERS, 2)
        if self.reaches(one, other):
            self.records[one] = self.records[other] = sync(self.records[one], self.records[other])

    def hand_over(self) -> None:
        node, owner = self.rng.choice((3, 4)), self.rng.choice(OWNERS)
        if self.reaches(node, owner):
            self.records[owner] = merge_hint(self.records[owner], self.records[node])

    def lose_disk(self) -> None:
        if self.lost is None:
            self.hand_all_over()
            self.lost = self.rng.choice(OWNERS)
            self.records[self.lost] = EMPTY
            self.actors[self.lost] += 10
            self.counters[self.lost] = 0

    def settle(self) -> None:
        node = self.rng.choice(OWNERS)
        record = self.records[node]
        if len(record.versions) > 1:
            self.records[node] = prune(record, {self.rng.choice(record.versions).dot})

    def cut(self) -> None:
        self.sides = [self.rng.randint(0, 1) for _ in NODES]

    def heal(self) -> None:
        self.sides = [0] * len(NODES)
        self.hand_all_over()

    def hand_all_over(self) -> None:
        """Merge all replicas and deliver all hints."""
        joined = EMPTY
        for owner in OWNERS:
            joined = sync(joined, self.records[owner])
        for node in (3, 4):
            joined = merge_hint(joined, self.records[node])
        for owner in OWNERS:
            self.records[owner] = joined
        self.records[3] = self.records[4] = EMPTY
        self.lost = None

    # ---- invariants ------------------------------------------------------------------------------

    def check_invariants(self) -> None:
        self.heal()
        record = self.records[0]
        check(record)
        if type_of(record) is not COUNTER:
            return
        count = COUNTER.state_of(record.versions)
        text = visible(record, WALL_MS)[0].value or b"0"
        base = self.puts.get(count.base.write_id) if count.base else None
        number = int(text) - int((count.base and count.base.value) or 0)
        for one in self.increments:
            times = number // one.by % 4
            assert times in (0, 1), f"{one} counts {times} times"
            if one.done and not times:
                assert base is not None and one.begun < base.over, f"{one} is lost: {base}"
            if times and base is not None and one.is_strict and base.is_strict:
                assert one.done > base.begun, f"{one} was there before {base} and stayed"
        assert number % 16 == 0


STEPS = [World.increment] * 6 + [World.put] * 2 + [World.deliver_late] * 4 + [
    World.exchange, World.exchange, World.hand_over, World.lose_disk, World.settle, World.cut,
    World.heal,
]  # fmt: skip


def play(seed: int) -> None:
    world = World(Random(seed))
    for _ in range(world.rng.randint(5, 60)):
        if len(world.increments) < 28:
            world.rng.choice(STEPS)(world)
    world.check_invariants()


@pytest.mark.parametrize("first", long_except(range(0, HISTORIES, 100), 0, 100))
def test_each_increment_counts_once_whatever_happens(first: int) -> None:
    for seed in range(first, first + 100):
        try:
            play(seed)
        except AssertionError as exc:
            raise AssertionError(f"seed {seed}") from exc
