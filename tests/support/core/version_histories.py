"""Generates random histories of one key on three replicas."""

from __future__ import annotations

from random import Random

from hypothesis import strategies as st

from kvnode.core.versions.dvvset import (
    NOTHING_SEEN,
    Context,
    join,
)
from tests.sim.owners import Owners, Sent

OWNERS = 3
Move = tuple[str, int, int, int, bool]
moves = st.lists(
    st.tuples(
        st.sampled_from(["write", "write", "deliver", "deliver", "merge", "retry"]),
        st.integers(0, OWNERS - 1),
        st.integers(0, 5),
        st.integers(1, 9),
        st.booleans(),
    ),
    max_size=14,
)


def play(history: list[Move]) -> Owners:
    """Return the replicas after a history of writes, deliveries, merges and retries."""
    owners = Owners(OWNERS)
    sent: list[Sent] = []
    for what, at, pick, timestamp, is_explicit in history:
        if what == "write":
            seen = owners.records[pick % OWNERS].context if pick < OWNERS else NOTHING_SEEN
            sent.append(
                owners.write(
                    at,
                    value=b"v%d" % len(sent),
                    stamp=timestamp,
                    write_id=b"%016d" % len(sent),
                    seen=seen,
                    is_explicit=is_explicit,
                )
            )
        elif what == "merge":
            owners.merge(at, owners.records[pick % OWNERS])
        elif sent and what == "deliver":
            owners.deliver(sent[pick % len(sent)], at)
        elif sent:
            old = sent[pick % len(sent)].version
            sent.append(
                owners.write(at, value=old.value, stamp=old.timestamp, write_id=old.write_id)
            )
    return owners


histories = moves.map(play)


class LossyWrites:
    """Clients' writes that reach each replica in time, late or never, and the repair afterwards."""

    def __init__(
        self, rng: Random, *, clients: int, reads: float, in_time: float, late: float
    ) -> None:
        """Set the chances that a client reads first, and that a message is in time or late."""
        self.owners = Owners(OWNERS, fallbacks=1)
        self.written: list[tuple[Sent, Context, int]] = []
        """Each write, with its client's context and the number of nodes that acknowledged it."""
        self._rng = rng
        self._reads, self._in_time, self._late = reads, in_time, late
        self._seen = [NOTHING_SEEN] * clients
        self._delayed: list[tuple[int, Sent]] = []

    @property
    def has_converged(self) -> bool:
        first, *others = self.owners.records[:OWNERS]
        return not self._delayed and all(record == first for record in others)

    def winner(self) -> bytes | None:
        """Return the value that a read of all replicas finds."""
        winner = self.owners.answer(self.owners.numbers).winner
        return None if winner is None else winner.value

    def write(self, *, at_fallback: bool = False) -> None:
        """Let a random client write. A late message or a hint casts no vote."""
        rng, owners, number = self._rng, self.owners, len(self.written) + 1
        client = rng.randrange(len(self._seen))
        seen = self._seen[client]
        if rng.random() < self._reads:
            seen = join(seen, owners.records[rng.randrange(OWNERS)].context)
        sent = owners.write(
            OWNERS if at_fallback else rng.randrange(OWNERS),
            value=b"v%d" % number,
            stamp=100 + number + rng.randint(-3, 3),
            write_id=b"%016d" % number,
            seen=seen,
            is_explicit=True,
        )
        acked = 1
        for owner in (each for each in owners.numbers if each != sent.coordinator):
            draw = rng.random()
            if draw < self._in_time:
                owners.deliver(sent, owner)
                acked += 1
            elif draw < self._in_time + self._late or at_fallback:
                self._delayed.append((owner, sent))
        self.written.append((sent, seen, acked))
        self._seen[client] = join(seen, Context({}, frozenset((sent.version.dot,))))

    def repair(self) -> None:
        """Deliver one late message, or merge one replica's record into another's."""
        rng, owners = self._rng, self.owners
        if self._delayed and rng.random() < 0.5:
            owner, sent = self._delayed.pop(rng.randrange(len(self._delayed)))
            owners.merge(owner, sent.record)
        else:
            one, other = rng.sample(range(OWNERS), 2)
            owners.merge(one, owners.records[other])
