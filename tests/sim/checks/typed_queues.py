"""Checks pops, moves and watched transactions, the commands that choose one winner.

- 14-taken-once: no item goes to two takers, and no list shows an item that was taken from it.
- 14-item-stays: in a healed cluster, every acknowledged item is in a list or went to a taker,
  unless a DEL, a SET or an expiry may have removed it.
- 14-push-follows: the taker of an item sees the writes that were pipelined before its push.
- 14-runs-isolated: two watched transactions never both replace the same value, and none sees a
  write of another in between its own commands.

A plan pushes each item once. It moves items only from a key K to the key `K + MOVED`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations
from typing import NamedTuple

from tests.sim.checks.excuses import Excuse, Finding, Granted
from tests.sim.checks.history import NOT_APPLIED, OK
from tests.sim.checks.typed_checks import POPS, MemberRules
from tests.sim.checks.typed_history import Command, TypedHistory

MOVED = "m"


def item_of(take: Command) -> str | None:
    """Return the item that a pop or a move has returned, if any."""
    if take.outcome != OK or take.reply is None:
        return None
    return take.reply[1] if take.name == "BLPOP" else take.reply


def _as_read(command: Command) -> Command:
    return replace(command, words=["LRANGE", *command.words[1:]])


class QueueRules:
    """The rules for one list, under one set of excuses. `source` got the pushes."""

    def __init__(self, history: TypedHistory, source: TypedHistory, granted: Granted) -> None:
        self._history, self._source, self._granted = history, source, granted

    def check_reply(self, command: Command) -> Finding | None:
        """Check the items that a pop, a move or an LRANGE has returned."""
        if command.outcome != OK:
            return None
        items = command.reply if command.name == "LRANGE" else [*filter(None, [item_of(command)])]
        rules, granted = self._rules(command), self._granted
        pushes = rules.added + MemberRules(self._history, _as_read(command), granted).added
        for item in items:
            if (push := next((one for one in pushes if one.member == item), None)) is None:
                return Finding("14-was-written", f"{command} returns {item}")
            if rules.may_return():
                continue
            if items.count(item) > 1 and not self._may_be_requeued(push.command, command):
                return Finding("14-taken-once", f"{command} shows {item} twice")
            for take in self._history.named(*POPS):
                is_rival = take is not command and item_of(take) == item
                is_known = command.name in POPS or self._history.must_see(take, command, granted)
                if is_rival and is_known and not self._may_be_requeued(take, command):
                    return Finding("14-taken-once", f"{command} returns the item of {take}")
            removal = rules.why_gone(push) if self._history is self._source else None
            if removal is not None:
                return Finding("14-deleted-stays-deleted", f"{command} has {item} after {removal}")
        return None

    def check_kept(self, reads: Sequence[Command]) -> Finding | None:
        """Check the last reads of the source, and of the list to which it moves items, if any."""
        rules = self._rules(reads[0])
        shown = {item for read in reads for item in read.reply}
        for history in (self._source, self._history):
            shown |= {item_of(each) for each in history.named(*POPS) if each.name != "LMOVE"}
        for push in rules.added:
            if push.member not in shown and rules.must_show(push):
                return Finding("14-item-stays", f"nobody has the item of {push.command}")
        return None

    def _rules(self, command: Command) -> MemberRules:
        return MemberRules(self._source, _as_read(command), self._granted)

    def _may_be_requeued(self, first: Command, later: Command) -> bool:
        """Return whether a claim that either command has made can be in doubt by now."""
        world, granted = self._history.world, self._granted
        if Excuse.POP_IN_DOUBT not in granted or not world.watch.conditional.has_faults:
            return False
        moves = [] if self._source is self._history else self._source.named("LMOVE")
        began_us = min(each.began_us for each in (first, later, *moves))
        doubt_us = 1_000 * world.limits.pop_in_doubt_ms - self._history.slack_us(granted)
        return world.now_us >= began_us + doubt_us


def check_order(
    history: TypedHistory, write: Command, read: Command, granted: Granted
) -> Finding | None:
    """Check a read that began after the pop of an item, which was pushed after `write`."""
    is_missing = write.outcome == read.outcome == OK and write.words[2] not in read.reply
    if is_missing and not history.may_be_stale(write, granted):
        return Finding("14-push-follows", f"{read} lacks {write}, whose item was popped before")
    return None


class Run(NamedTuple):
    """A transaction that writes its name to a watched and a shared field, and reads the latter."""

    name: str
    read: Command
    """The read of the watched field."""
    exec: Command
    """The EXEC, whose key is the shared one."""

    @property
    def has_run(self) -> bool:
        """Whether all its commands have succeeded."""
        replies = self.exec.reply if self.exec.outcome == OK else None
        return replies is not None and not any(isinstance(each, Exception) for each in replies)

    @property
    def is_in_doubt(self) -> bool:
        """Whether some of its writes may take effect outside its locks."""
        is_refused = self.exec.outcome == NOT_APPLIED
        return not (
            self.has_run or is_refused or (self.exec.outcome, self.exec.reply) == (OK, None)
        )


def check_runs(
    runs: Sequence[Run], histories: dict[str, TypedHistory], granted: Granted
) -> Finding | None:
    """Check all watched transactions of a run."""

    def is_excused(run: Run, command: Command) -> bool:
        history = histories[command.key]
        has_skew = history.slack_us(granted) > history.slack_us(frozenset())
        may_return = MemberRules(history, command, granted).may_return()
        return has_skew or may_return or history.may_be_stale(run.exec, granted)

    complete, in_doubt = [it for it in runs if it.has_run], [it for it in runs if it.is_in_doubt]
    for first, second in combinations(complete, 2):
        is_same = (first.read.key, first.read.reply) == (second.read.key, second.read.reply)
        if is_same and not is_excused(first, first.read):
            return Finding(
                "14-runs-isolated", f"{first.exec} and {second.exec} follow {first.read}"
            )
    for run in complete:
        is_foreign = run.exec.reply[-1] not in (run.name, *(each.name for each in in_doubt))
        if is_foreign and not is_excused(run, run.exec):
            return Finding("14-runs-isolated", f"{run.exec} does not read its own {run.name}")
    return None
