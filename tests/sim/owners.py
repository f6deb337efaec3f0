"""A model of one key on its n replicas, without nodes, network or disks, for property tests.

It calls `put`, `accept`, `sync` and `with_vote` where a node would, so that a hundred thousand
histories take seconds. The caller decides which messages are lost, late or repaired, and the
invariants of kvnode.core.versions.dvvset apply. Deadlines, logs and signed contexts need the full
simulator (tests/sim/world/cluster.py).

Used by tests/property/test_vote_rules.py, test_restamping.py and test_stuck_attempt.py.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from kvnode.core.keys import encode_key
from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.dvvset import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    Version,
    Vote,
    check,
    find_write,
    with_vote,
)
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.merge import accept, put, sync
from kvnode.core.versions.record import make_version
from kvnode.core.versions.resolve import Decision, decide

KEY = encode_key("default", b"k")


@dataclass(frozen=True, slots=True)
class Sent:
    """What a coordinator sends for one write."""

    coordinator: int
    version: Version
    record: Record


class Owners:
    """The records of one key on replicas 0 to n - 1, followed by the fallback nodes."""

    def __init__(self, n: int, *, fallbacks: int = 0) -> None:
        self.records: list[Record] = [EMPTY] * (n + fallbacks)
        self.numbers = tuple(range(n))
        self._counters = [0] * (n + fallbacks)

    def write(
        self,
        coordinator: int,
        *,
        value: bytes,
        stamp: int,
        write_id: bytes,
        seen: Context = NOTHING_SEEN,
        is_explicit: bool = False,
    ) -> Sent:
        """Apply a client's write at its coordinator, as kvnode.core.replica.replica does."""
        mine = self.records[coordinator]
        version = find_write(mine, write_id)
        if version is None:
            self._counters[coordinator] += 1
            version = make_version(
                KEY,
                dot=Dot(coordinator + 1, self._counters[coordinator]),
                timestamp=Timestamp(stamp),
                write_id=write_id,
                value=value,
                is_explicit=is_explicit,
            )
            mine = put(mine, version, seen=seen)
        self._hold(coordinator, with_vote(mine, Vote(coordinator, version.dot)))
        return Sent(coordinator, version, self.records[coordinator])

    def deliver(self, sent: Sent, owner: int) -> Record:
        """Make a replica accept a write and vote for it, and return its new record."""
        state = accept(self.records[owner], sent.record, sent.version.dot)
        self._hold(owner, with_vote(state, Vote(owner, sent.version.dot)))
        return self.records[owner]

    def merge(self, owner: int, state: Record) -> None:
        """Merge a record into a replica, as repair, handoff and an acknowledgement do."""
        self._hold(owner, sync(self.records[owner], state))

    def joined(self, owners: Iterable[int]) -> Record:
        """Return the merge of these replicas' records."""
        merged = EMPTY
        for owner in owners:
            merged = sync(merged, self.records[owner])
        return merged

    def answer(self, owners: tuple[int, ...], resolve: Resolve = Resolve.MAJORITY) -> Decision:
        """Return the result of a read from these replicas."""
        unheard = len(self.numbers) - len(owners)
        merged = self.joined(owners)
        return decide(merged, owners=self.numbers, unanswered=unheard, now_ms=0, resolve=resolve)

    def _hold(self, owner: int, record: Record) -> None:
        check(record)
        self.records[owner] = record
