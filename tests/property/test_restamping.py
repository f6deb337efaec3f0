"""Tests that a plain put never loses to a write acknowledged before it began, if 2w > n.

The histories are random plain puts by three clients whose clocks lag by up to 30 s, with lost and
late messages, abandoned attempts and repair. After every step, every set of r or more replicas is
read. A *loss* is a read that returns a value which was acknowledged before another acknowledged put
began. Three variants are compared:

- Replicas only apply their rule for accepting a write.
- The put is also repeated with a higher timestamp if it meets a newer sibling
  (docs/decisions/0004-put-repeated-with-higher-timestamp.md).
- The state that acknowledgements return is also sent to the w replicas before the put succeeds.
"""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, field

import pytest

from kvnode.core.versions.dvvset import NOTHING_SEEN, Context, Record, join
from kvnode.core.versions.merge import newest_rival
from tests.sim.owners import Owners, Sent
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

STEPS = 50
PUTS_MAX = 5
LAG_MAX = 30


@dataclass(slots=True, eq=False)
class Plain:
    """One plain put of a client."""

    number: int
    stamp: int
    write_id: bytes
    began: int
    sent: Sent | None = None
    """The put's latest attempt."""
    states: dict[int, Record] = field(default_factory=dict)
    """The records of the coordinator and of the replicas that acknowledged."""
    seen: Context = NOTHING_SEEN
    acked: int | None = None
    is_redone: bool = False

    @property
    def value(self) -> bytes:
        return b"v%d" % self.number


@dataclass(frozen=True, slots=True, eq=False)
class Message:
    """A write in flight to a replica or, if it has a state, the acknowledgement of that write."""

    put: Plain
    sent: Sent
    owner: int
    state: Record | None = None


class Lagging:
    """One random history of clients with lagging clocks."""

    def __init__(self, seed: int, *, n: int, restamps: bool, spreads: bool) -> None:
        self._rng = random.Random(seed)
        self._n, self._w = n, n // 2 + 1
        self._restamps, self._spreads = restamps, spreads
        self._owners = Owners(n)
        self._lags = [self._rng.randrange(LAG_MAX) for _ in range(3)]
        self._puts: list[Plain] = []
        self._in_flight: list[Message] = []
        self._ids = itertools.count()
        self._now = 0

    def first_loss(self, *, min_responses: int) -> str | None:
        """Run the history, and describe the first loss that a read of enough replicas sees."""
        for self._now in range(1, STEPS):
            self._step()
            if found := self._loss(min_responses):
                return found
        return None

    def _step(self) -> None:
        rng = self._rng.random()
        if rng < 0.15 and len(self._puts) < PUTS_MAX:
            stamp = 100 + self._now - self._rng.choice(self._lags)
            put = Plain(len(self._puts), stamp, self._new_id(), self._now)
            self._puts.append(put)
            self._attempt(put)
        elif rng < 0.25:
            at, source = self._rng.sample(range(self._n), 2)
            self._owners.merge(at, self._owners.records[source])
        elif self._in_flight:
            message = self._in_flight.pop(self._rng.randrange(len(self._in_flight)))
            if self._rng.random() < 0.75:
                self._arrive(message)

    def _attempt(self, put: Plain) -> None:
        at = self._rng.randrange(self._n)
        put.sent = self._owners.write(
            at, value=put.value, stamp=put.stamp, write_id=put.write_id, seen=put.seen
        )
        put.states = {at: put.sent.record}
        others = (owner for owner in range(self._n) if owner != at)
        self._in_flight += [Message(put, put.sent, owner) for owner in others]

    def _arrive(self, message: Message) -> None:
        put, sent = message.put, message.sent
        if message.state is None:
            state = self._owners.deliver(sent, message.owner)
            self._in_flight.append(Message(put, sent, message.owner, state))
            return
        self._owners.merge(sent.coordinator, message.state)
        if put.acked is None and sent is put.sent:
            put.states[message.owner] = message.state
            if len(put.states) >= self._w:
                self._on_quorum(put, sent)

    def _on_quorum(self, put: Plain, sent: Sent) -> None:
        newer = max(newest_rival(state, sent.version) for state in put.states.values())
        if newer and self._restamps and not put.is_redone:
            put.is_redone = True
            put.seen = join(put.seen, Context({}, frozenset((sent.version.dot,))))
            put.stamp, put.write_id = newer + 1, self._new_id()
            self._attempt(put)
            return
        if self._spreads:
            for owner in put.states:
                self._owners.merge(owner, self._owners.records[sent.coordinator])
        put.acked = self._now

    def _loss(self, min_responses: int) -> str | None:
        acked = [put for put in self._puts if put.acked is not None]
        lost = {q.value: p for q in acked for p in acked if q.acked < p.began}  # type: ignore[operator]
        if not lost:
            return None
        for count in range(min_responses, self._n + 1):
            for responders in itertools.combinations(range(self._n), count):
                winner = self._owners.answer(responders).winner
                if winner is not None and winner.value in lost:
                    return f"{lost[winner.value].value!r} lost to {winner.value!r} at {responders}"
        return None

    def _new_id(self) -> bytes:
        return b"%016d" % next(self._ids)


def losses(
    rng: random.Random, *, n: int, restamps: bool, min_responses: int, spreads: bool, count: int
) -> dict[int, str]:
    """Return the seeds of histories with a loss, and what was lost."""
    seeds = [rng.getrandbits(64) for _ in range(count)]
    found = {
        seed: Lagging(seed, n=n, restamps=restamps, spreads=spreads).first_loss(
            min_responses=min_responses
        )
        for seed in seeds
    }
    return {seed: loss for seed, loss in found.items() if loss is not None}


def test_put_from_a_lagging_clock_can_be_lost_without_restamping(rng: random.Random) -> None:
    lost = losses(rng, n=3, restamps=False, min_responses=2, spreads=False, count=100)
    assert len(lost) > 5


def test_with_restamping_no_put_loses_to_a_write_acknowledged_before_it_began(
    rng: random.Random,
) -> None:
    assert (
        losses(
            rng, n=3, restamps=True, min_responses=2, spreads=False, count=scaled(700, soak=20_000)
        )
        == {}
    )


def test_with_five_replicas_restamping_suffices_for_reads_of_all_five(rng: random.Random) -> None:
    assert (
        losses(
            rng, n=5, restamps=True, min_responses=5, spreads=False, count=scaled(300, soak=10_000)
        )
        == {}
    )


def test_with_five_replicas_reads_of_three_are_safe_if_contexts_spread_before_success(
    rng: random.Random,
) -> None:
    assert (
        losses(
            rng, n=5, restamps=True, min_responses=3, spreads=True, count=scaled(200, soak=10_000)
        )
        == {}
    )


def test_read_of_three_of_five_replicas_may_miss_what_only_the_coordinator_learned() -> None:
    owners = Owners(5)
    old = owners.write(0, value=b"old", stamp=88, write_id=b"o" * 16)
    owners.deliver(old, 2)
    owners.deliver(old, 3)
    new = owners.write(1, value=b"new", stamp=103, write_id=b"n" * 16)
    owners.deliver(new, 4)
    owners.merge(1, owners.deliver(new, 0))
    partial, full = owners.answer((2, 3, 4)), owners.answer((0, 1, 2, 3, 4))
    assert (partial.winner, partial.confidence.name) == (old.version, "PROVISIONAL")
    assert full.winner == new.version
