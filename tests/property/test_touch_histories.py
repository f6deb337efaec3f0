"""Tests over random histories that a touch changes only when a value expires.

Each history runs twice on three replicas: once with touches, and once with only the reads that the
touches would do. Frames are delayed, duplicated or lost, and clients put and delete with old
contexts. After every step, both runs must store the same writes and return the same one to readers.
So a touch neither loses a value nor brings one back.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from random import Random

import pytest

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ClientWrite, ReplicaWrite, WriteKind
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN, Context, Record, check
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import decode, encode
from kvnode.core.versions.resolve import decide
from kvnode.core.writes.operation import RemoteRecord
from kvnode.core.writes.put import Delete
from kvnode.core.writes.touch import Touch
from tests.support.tiers import long_except
from tests.unit.core.builders import KEY, NOW, SECOND_US, WALL_MS, at, put, topology, version

pytestmark = pytest.mark.slow

OWNERS = (1, 2, 3)
HISTORIES = 120
SOON_MS = WALL_MS + 1_000_000
NONE = version("a1", ms=-9)


@dataclass
class World:
    """Three replicas, with or without touches."""

    touches: bool
    owners: dict[int, Replica] = field(default_factory=dict)
    stored: dict[int, bytes | None] = field(default_factory=dict)
    frames: dict[tuple[int, int], ReplicaWrite] = field(default_factory=dict)
    """The frames sent, by step and receiver."""
    seen: dict[int, Context] = field(default_factory=dict)
    """The context that a client read at each step."""
    latest: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    """For each touched write, the timestamp and expiry of its latest touch."""

    def __post_init__(self) -> None:
        for number in OWNERS:
            clock = HybridClock(max_skew_ms=60_000)
            self.owners[number] = Replica(number, number, topology(), clock, NodeClock())
            self.stored[number] = None

    def held(self, owner: int) -> Record:
        data = self.stored[owner]
        return decode(KEY, data) if data else EMPTY

    def begin(self, owner: int) -> Replica:
        key: StorageKey = KEY
        replica = self.owners[owner]
        replica.begin({key: self.stored[owner]}, frozenset(), WALL_MS, tombstones={key: None})
        return replica

    def end(self, owner: int) -> None:
        replica = self.owners[owner]
        self.stored[owner] = replica.held(KEY)
        replica.end()

    def write(self, step: int, owner: int, request: ClientWrite) -> bool:
        local = self.begin(owner).coordinate(request, NOW)
        self.end(owner)
        if local is not None:
            self.send(step, owner, *local[:3])
        return local is not None

    def send(self, step: int, owner: int, record: bytes, kind: WriteKind, index: int = 0) -> None:
        for other in OWNERS:
            if other != owner and record:
                self.frames[step, other] = ReplicaWrite(
                    3,
                    KEY,
                    record,
                    at(SECOND_US),
                    kind,
                    index,  # type: ignore[arg-type]
                )

    def deliver(self, frame: ReplicaWrite, owner: int) -> bytes:
        reply = self.begin(owner).on_write(frame, NOW)
        self.end(owner)
        return reply.record

    def touch(self, step: int, owner: int, others: list[int], request: ClientWrite) -> None:
        found = EMPTY
        for each in others:
            held = self.held(each)
            found = drop_duplicates(sync(found, held), found, held)
        if not any(not each.is_absence(WALL_MS) for each in found.versions):
            return
        if self.touches:
            if not self.write(step, owner, request._replace(remote=RemoteRecord(found, True))):
                return  # This replica has a newer state.
            for each in self.held(owner).versions:
                if each.expires_ms == request.operation.expires_ms:
                    mine = request.timestamp, request.operation.expires_ms
                    self.latest[each.write_id] = max(mine, self.latest.get(each.write_id, (0, 0)))
            return
        repair = ReplicaWrite(3, KEY, encode(KEY, found), at(SECOND_US), WriteKind.REPAIR, 0)
        self.deliver(repair, owner)
        self.send(step, owner, self.stored[owner] or b"", WriteKind.REPAIR)

    def exchange(self, one: int, other: int) -> None:
        for here, there in ((one, other), (other, one)):
            if data := self.stored[here]:
                frame = ReplicaWrite(3, KEY, data, at(SECOND_US), WriteKind.REPAIR, 0)  # type: ignore[arg-type]
                self.deliver(frame, there)

    def results(self) -> list[tuple[set[bytes], bytes | None]]:
        """Return each replica's write ids, and the winner of a read of that replica alone."""
        return [self.result_of(owner) for owner in OWNERS]

    def result_of(self, owner: int) -> tuple[set[bytes], bytes | None]:
        held = self.held(owner)
        check(held)
        winner = decide(
            held, owners=OWNERS, unanswered=2, now_ms=WALL_MS, resolve=Resolve.MAJORITY
        ).winner
        return {each.write_id for each in held.versions}, winner.write_id if winner else None


def named(client: int, step: int) -> bytes:
    return b"client%02d" % client + step.to_bytes(8)


def play(seed: int, *, retries: bool) -> tuple[World, World]:
    rng = Random(seed)
    worlds = World(touches=True), World(touches=False)
    requests: list[tuple[ClientWrite, int]] = []
    for step in range(1, rng.randint(4, 40)):
        kind = rng.choice(KINDS)
        owner, other = rng.sample(OWNERS, 2)
        late, client = rng.choice((0, 0, 0, 3, 9)), rng.randrange(3)
        request = put(
            write_id=named(client, step), ms=10 * step - late, value=b"%d" % step,
            expires_ms=SOON_MS + step,
        )  # fmt: skip
        before = rng.randrange(step)
        if kind in ("delete", "erase"):
            request = request._replace(operation=Delete())
        if kind == "retry" and requests and retries:
            request, _ = rng.choice(requests)
        elif kind == "retry":
            kind = "put"
        if kind in ("put", "delete", "edit", "erase"):
            requests.append((request, before))
        frames = sorted(worlds[0].frames.keys() & worlds[1].frames.keys())
        place = frames[before * 7 % len(frames)] if frames else (0, 0)
        for world in worlds:
            if kind == "deliver" and frames:
                back = world.deliver(world.frames[place], place[1])
                if back and late:
                    world.send(step, place[1], back, WriteKind.REPAIR)
            elif kind == "deliver":
                pass
            elif kind == "exchange":
                world.exchange(owner, other)
            elif kind == "touch":
                touch = request._replace(operation=Touch(request.operation.expires_ms))
                world.touch(step, owner, [owner, other], touch)
            else:
                if kind in ("edit", "erase"):
                    seen = world.seen.get(before, NOTHING_SEEN)
                    explicit = replace(request.operation, is_explicit=True)
                    request = request._replace(operation=explicit, seen=seen)
                world.write(step, owner, request)
            world.seen[step] = world.held(owner).context
        if not retries:
            assert worlds[0].results() == worlds[1].results(), (
                f"seed {seed}, after step {step}: {kind}"
            )
    for world in worlds:
        for _ in range(2):
            for pair in ((1, 2), (2, 3), (1, 3)):
                world.exchange(*pair)
    return worlds


KINDS = ["put", "put", "delete", "edit", "edit", "erase", "retry", "exchange"]
KINDS += ["touch", "deliver"] * 4


@pytest.mark.parametrize("first", long_except(range(0, HISTORIES, 40), 0))
def test_a_touch_changes_an_expiry_and_nothing_else(first: int) -> None:
    for seed in range(first, first + 40):
        touched, plain = play(seed, retries=False)
        held = [touched.held(owner) for owner in OWNERS]
        assert held[0][:2] == held[1][:2] == held[2][:2], f"seed {seed}: owners differ"
        assert touched.results() == plain.results(), f"seed {seed}"
        for each in held[0].versions:
            own = SOON_MS + int(each.value) if each.value else 0
            _, expiry = touched.latest.get(each.write_id, (0, own))
            assert each.expires_ms == expiry, f"seed {seed}: the latest touch does not count"


@pytest.mark.parametrize("first", long_except(range(0, HISTORIES, 40), 0))
def test_with_retried_writes_replicas_converge_and_keep_the_newest_write(
    first: int,
) -> None:
    """Superseded attempts of older writes may remain, with or without touches."""
    for seed in range(first, first + 40):
        newest = []
        for world in play(seed, retries=True):
            held = [world.held(owner) for owner in OWNERS]
            assert held[0][:2] == held[1][:2] == held[2][:2], f"seed {seed}: owners differ"
            newest.append(
                max((each.timestamp, each.write_id) for each in (*held[0].versions, NONE))
            )
        assert newest[0] == newest[1], f"seed {seed}"
