"""The anomalies that the checker accepts, by name, and how often each one was needed.

Each excuse is one exception in docs/guarantees.md, under the same name, and
tests/sim/checks/test_guarantees.py keeps the two lists equal. Their exact conditions are in
docs/internals/exceptions.md, and the docstrings here add further details. A rule is first checked
with no excuse at all. An excuse is counted only if the rule fails without it and holds with it.

A rule takes the set of granted excuses and applies each one only under its own conditions.
Granting more excuses must never produce a violation that fewer excuses did not.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import NamedTuple


class Excuse(StrEnum):
    """A documented exception. If either of two would explain an anomaly, the earlier one counts."""

    SMALL_QUORUMS = "small-quorums"
    SLOPPY_STALE_READ = "sloppy-stale-read"
    """The nodes are out of contact during the read (tests/sim/checks/contact.py).

    In contact, a read can miss a hinted write only if a disk has failed or a partition has moved
    since. The result of an increment, and the change feed, can miss it until the hint is delivered.
    """
    SLOW_CLIENT_CLOCK = "slow-client-clock"
    REPLACED_ON_FALLBACKS = "replaced-on-fallbacks"
    """A session reads a value that it has itself overwritten only under all of these conditions.

    1. The session wrote the value with a context, and either had another operation on that key in
       flight at the time, or has used more than `session_keys` other keys since. If the session was
       then resumed from an exported token, a plain put can be affected too.
    2. The session then replaced the value with a plain put, and a fallback node helped to
       acknowledge one of the two writes.
    3. A put with a context overwrote the plain put before any node had received both the plain put
       and the original value.
    """
    LATE_DUPLICATE = "late-duplicate"
    """Two coordinators have applied one write, and it has dropped out of the key's history.

    Overwriting one copy normally overwrites both, because each version remembers the writes that it
    replaced: the last four puts with a context, and the plain puts of the last four clients. The
    copy on a node that was unreachable for longer returns as a sibling. With `resolve = "siblings"`
    reads return it, and with "newest" it loses to every newer version.
    """
    PERIODIC_DURABILITY = "periodic-durability"
    EMPTY_REPLICA_ACK = "empty-replica-ack"
    """A replica has lost an earlier write, and the nodes are out of contact during a later one."""
    ALL_COPIES_LOST = "all-copies-lost"
    FORGOTTEN_DELETE = "forgotten-delete"
    """After a tombstone is reaped, only the replicas' node clocks remember the delete.

    A replica discards its node clock when it may have lost data. If all replicas do so at about the
    same time, a copy of a data directory from before the delete brings the value back. A single
    replica also discards it when it finds a damaged record, and gets it back within seconds. That
    matters only if the old copy starts in this interval, and can reach only that replica.
    """
    MIXED_REPLICATION = "mixed-replication"
    """A replica does not adopt the node clock of a replica that stores fewer keyspaces.

    A replica that is new, or has lost its own node clock, may therefore never learn of a reaped
    delete.
    """
    SESSION_OVERFLOW = "session-overflow"
    """Beyond its `session_keys` most recent keys, a session keeps one watermark per partition.

    A watermark has an entry for each actor, and a restarted node is a new actor. The session drops
    the oldest entries beyond `session_partition_pairs` in one partition, or `session_pairs` in all.
    """
    SESSION_RESET = "session-reset"
    EXPIRY_CLOCK_SKEW = "expiry-clock-skew"
    TOUCH_MISSES_SIBLING = "touch-misses-sibling"
    MIXED_WRITES = "mixed-writes"
    """A key, or one member of a typed key, has received both plain and conditional writes.

    A conditional call still sees every plain write that w of the key's own replicas acknowledged
    before the call began, and an overlapping plain write is normally ordered after the call. A
    plain write erases the outcomes that the key remembers, so a retry can end as uncertain. The
    retry is applied twice only if the plain write came from a client whose clock is behind.

    A read returns a replaced value only during or after a failure of a node or a link, and only if
    a plain write to the same key did one of the following.

    - It overlapped a conditional call, or followed one that ended without a result.
    - It was retried, was stored as a hint, or has an uncertain outcome.
    - It was written while a replica was catching up, or a replica lost data afterwards.

    Such a write can be lost, a value can outlive such a delete, and the exceptions for plain writes
    apply to the conditional calls too. A push is a plain write, so a pop that fails can in
    principle remove an item that has reached only a minority of its replicas. A conditional command
    that overlaps the key's DEL, such as ZINCRBY, can leave its member in place.
    """
    UNDETECTED_ROLLBACK = "undetected-rollback"
    """A node serves from an old copy, because it reaches no peer that knows of its later writes.

    Conditional calls on a key are affected from the first one in which the node takes part. A plain
    get of the key can miss a conditional write even before that call. Counters and typed keys are
    excused only if another node or a link fails before the node has caught up, or if the run has
    a second disk fault.
    """
    LOST_DOT = "lost-dot"
    """The node clocks have a gap below one of a key's writes, so its tombstones are never reaped.

    A gap remains if all of these conditions hold.

    1. A write that a node coordinates, or a failed proposal, reaches no other replica.
    2. A later write of the same process in the same partition does reach another replica.
    3. Before anti-entropy has closed the gap, the node loses its data or the partition, or loses
       the first write in a power failure.

    Keys that only other nodes, or the restarted node, have written are not affected. Each affected
    key keeps one tombstone on each replica, whose size is in docs/internals/anti-entropy.md. No
    command removes it, because the missing write could be an older value of the key, which a hint
    or an old disk could still bring back.
    """
    COUNTER_CLOCK_SKEW = "counter-clock-skew"
    """A client's last increment reaches no replica or fallback node within the grace period.

    A clock that is behind causes this only until its node has noticed the error. The client's
    earlier increments come back only if the counter was removed in the meantime.
    """
    COUNT_RACES_DELETE = "count-races-delete"
    """An incremented field, or one node's part of a HyperLogLog, stays or goes as a whole.

    A field stays if its latest increment follows the removal, and a part if its first add does. An
    increment can also stay if it has not reached all replicas when the removal runs.
    """
    TYPED_CLOCK_SKEW = "typed-clock-skew"
    LOST_LATCH = "lost-latch"
    """A replica has dropped the latches of a command that is still running.

    It does so shortly after the node's connection breaks, or after twice `silence_ms` without a
    message. After a replica's restart or disconnection, commands overlap only if a waiting command
    reaches the next replica first.
    """
    POP_IN_DOUBT = "pop-in-doubt"
    """A pop writes a pop claim, replies, and removes the pop claim, but failed before the last
    step.

    An LMOVE that is completed after such a failure puts its item into the destination a second time
    only if the first copy has been popped and its tombstone reaped.
    """


Granted = frozenset[Excuse]
NONE: Granted = frozenset()
ALL: Granted = frozenset(Excuse)
WITH_ONE_FAULT: Granted = ALL - {
    Excuse.SLOPPY_STALE_READ, Excuse.REPLACED_ON_FALLBACKS,
    Excuse.EMPTY_REPLICA_ACK, Excuse.FORGOTTEN_DELETE, Excuse.UNDETECTED_ROLLBACK,
    Excuse.ALL_COPIES_LOST, Excuse.SESSION_RESET,
    Excuse.SMALL_QUORUMS, Excuse.PERIODIC_DURABILITY, Excuse.MIXED_REPLICATION,
}  # fmt: skip
"""The excuses that remain with the default settings, if only one node fails at a time."""


class Finding(NamedTuple):
    """A violation of one invariant."""

    invariant: str
    message: str


Rule = Callable[[Granted], Finding | None]


class Excuses:
    """Grants excuses during one run, and counts those that changed a verdict."""

    def __init__(self) -> None:
        self.used: Counter[Excuse] = Counter()
        self.allowed = ALL

    def judge(self, rule: Rule) -> Finding | None:
        """Return the violation of a rule that no excuse explains, or None.

        If the rule holds only with excuses, a smallest sufficient set of them is counted.
        """
        if rule(NONE) is None:
            return None
        if (finding := rule(self.allowed)) is not None:
            return finding
        needed = self.allowed
        for excuse in reversed(Excuse):
            if rule(needed - {excuse}) is None:
                needed -= {excuse}
        self.used.update(needed)
        return None


def format_counts(used: Mapping[str, int]) -> str:
    """Return one line with the count of every excuse, including those that were never needed."""
    counts = ", ".join(f"{used.get(excuse, 0):,} {excuse}" for excuse in Excuse)
    return f"{sum(used.values()):,} excuses: {counts}"
