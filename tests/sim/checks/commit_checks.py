"""Checks the replies of transactions, and what they leave in a healed cluster.

- 14-all-or-nothing: a reader sees all writes of an acknowledged transaction or none, and none of a
  transaction that has failed. A counter never lacks the TTL that was set with its increment. A
  transaction without a reply can surface record by record, but in a healed cluster it is complete
  or absent on the keys that have the same replicas. The last two rules do not hold for a
  transaction that may have stored its buffer early (tests/sim/checks/commit_batches.py).
- 14-drain-loses-nothing: an acknowledged member stays in its set until a drain has read it.
- 14-no-lost-update: a score includes each acknowledged increment once, and no failed one.

The rules for drains and scores hold without an excuse while only one node is paused or dead, except
for a member whose own SADD has lost its latch. tests/sim/workloads/commit_workloads.py describes
the transactions.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kvnode.core.messages.events import NodeNumber
from tests.sim.checks.excuses import Excuse, Finding, Granted
from tests.sim.checks.history import NOT_APPLIED, OK, UNCERTAIN
from tests.sim.checks.typed_history import Command, TypedHistory


@dataclass(slots=True, eq=False)
class Transaction:
    """A transaction, or a single command that competes with transactions."""

    tag: str
    command: Command
    """Its EXEC. The outcome is uncertain if one of the queued commands has failed."""
    amount: int = 0
    """The power of four that it adds to the score."""
    read: set[str] = field(default_factory=set)
    """For a drain, the members that its node has read from the set while it was running."""


class CommitRules:
    """The rules for the transactions on some keys, under one set of excuses."""

    def __init__(self, histories: Sequence[TypedHistory], granted: Granted) -> None:
        self._histories, self._granted = histories, granted
        self._world = histories[0].world
        self._watch = self._world.watch

    def check_read(
        self, read: Command, shown: Mapping[str, Collection[str]], writes: Sequence[Transaction]
    ) -> Finding | None:
        """Check the tags that one transaction has read, given by key."""
        for each in writes:
            write, having = each.command, [key for key, tags in shown.items() if each.tag in tags]
            if write.outcome == NOT_APPLIED and having:
                return Finding("14-all-or-nothing", f"{read} shows {write} in {having}")
            if write.outcome != OK or len(having) == len(shown):
                continue
            is_due = having or write.ended_us <= read.began_us
            if is_due and not self._may_miss(write, read) and not self._may_overlap(write, read):
                return Finding("14-all-or-nothing", f"{read} shows {write} only in {having}")
        return None

    def check_healed(self, sent: Transaction, present: Mapping[str, bool]) -> Finding | None:
        """Check which of its keys show a transaction in a healed cluster."""
        write = sent.command
        if write.outcome == UNCERTAIN and self._watch.commits.may_be_partial(sent.tag):
            return None
        groups: dict[frozenset[NodeNumber], set[bool]] = {}
        for history in self._histories:
            replicas = frozenset(self._world.owners(history.name))
            groups.setdefault(replicas, set()).add(present[history.key])
        allowed = {OK: [{True}], NOT_APPLIED: [{False}]}.get(write.outcome, [{True}, {False}])
        if all(each in allowed for each in groups.values()):
            return None
        if write.outcome == OK and self._may_be_lost(write):
            return None
        # The only copy of the remaining records may be gone, or the keys had other replicas then.
        if write.outcome == UNCERTAIN and self._watch.contact.may_be_misplaced(write.began_us):
            return None
        return Finding("14-all-or-nothing", f"{write} has left {present}")

    def check_drains(
        self, adds: Sequence[Transaction], drains: Sequence[Transaction], left: Collection[str]
    ) -> Finding | None:
        """Check the members that the drains have returned, and those that are left."""
        found = {*left}
        for drain in drains:
            if drain.command.outcome == OK:
                found.update(drain.command.reply[0])
            elif drain.command.outcome == UNCERTAIN:
                found |= drain.read
        for each in adds:
            add = each.command
            if add.outcome != OK or each.tag in found or self._may_be_lost(add):
                continue
            if not any(self._may_erase(drain.command, add) for drain in drains):
                return Finding("14-drain-loses-nothing", f"no drain has read the member of {add}")
        return None

    def check_score(self, increments: Sequence[Transaction], score: Any) -> Finding | None:
        """Check the score that all increments have left."""
        total = int(float(score or 0))
        for each in increments:
            write, times = each.command, total // each.amount % 4
            if times > (write.outcome != NOT_APPLIED):
                return Finding("14-no-lost-update", f"{total} includes {write} {times} times")
            if times or write.outcome != OK or self._may_be_lost(write):
                continue
            rivals = [other.command for other in increments if other is not each]
            if not any(self._may_erase(rival, write) for rival in rivals):
                return Finding("14-no-lost-update", f"{total} lacks the {each.amount} of {write}")
        return None

    def _may_erase(self, run: Command, write: Command) -> bool:
        """Return whether a run may have replaced a write that it has not read."""
        history, granted = self._histories[0], self._granted
        if not run.may_apply or history.precedes(run, write, granted):
            return False
        if history.slack_us(granted) > history.slack_us(frozenset()):
            return True
        was_away = self._watch.contact.was_away(write.node, write.began_us, write.ended_us)
        is_late_add = write.name == "SADD" and was_away
        if is_late_add and Excuse.LOST_LATCH in granted and run.began_us <= write.ended_us:
            return True  # Its timestamp is older than the drain's, but it arrives later.
        if not self._has_several_faults(run, write):
            return self._has_small_quorums()
        return self._may_miss(write, run) or self._may_overlap(write, run)

    def _may_miss(self, write: Command, read: Command) -> bool:
        """Return whether a read may miss a write even after its acknowledgement."""
        stale = (each.may_be_stale(write, self._granted) for each in self._histories)
        return self._may_be_lost(write) or any(stale)

    def _may_overlap(self, first: Command, second: Command) -> bool:
        """Return whether the latches may have let two commands run at the same time."""
        if first.ended_us < second.began_us or second.ended_us < first.began_us:
            return False
        if not self._world.keyspace_of(self._histories[0].name).isolate_commands:
            return True
        return Excuse.LOST_LATCH in self._granted and self._has_several_faults(first, second)

    def _has_several_faults(self, *commands: Command) -> bool:
        began_us = min(each.began_us for each in commands)
        ended_us = max(each.ended_us for each in commands)
        return not self._watch.contact.lacks_at_most_one_node(began_us, ended_us)

    def _has_small_quorums(self) -> bool:
        numbers = self._world.numbers_of(self._histories[0].name)
        return Excuse.SMALL_QUORUMS in self._granted and any(r + w <= n for n, r, w, _ in numbers)

    def _may_be_lost(self, write: Command) -> bool:
        watch, granted = self._watch, self._granted
        if Excuse.UNDETECTED_ROLLBACK in granted and watch.contact.risky_restore_us >= 0:
            return True
        skew_ms = watch.ahead_ms + watch.lag_ms
        if Excuse.TYPED_CLOCK_SKEW in granted and skew_ms > self._world.limits.max_skew_ms:
            return True
        names = (each.name for each in self._histories)
        return any(watch.may_be_lost_since(name, write.began_us, granted) for name in names)
