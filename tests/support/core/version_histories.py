"""Generates random histories of one key on three replicas."""

from __future__ import annotations

from hypothesis import strategies as st

from kvnode.core.versions.dvvset import (
    NOTHING_SEEN,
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
