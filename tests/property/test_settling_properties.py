"""Compares ways of removing the losing siblings of a conflict ("settling") in a model.

The histories are random writes of one key on three replicas, as in test_vote_rules.py. Two
independent settlers query, log and prune in small steps between the other events. Their frames are
delayed, reordered or lost. Replicas restart, and one may return with an older state of its store.
The model counts these outcomes:

- lost: an acknowledged value is neither live, nor superseded, nor in any conflict log.
- changed: a full read differs from the previous one, with no write since the settler's first query.
- overtaken: a full read differs, but a client has written since that query. The write may have
  replaced only the winner, and have been behind the loser.
- stale: a full read differs because a replica pruned a different record from the one it reported.

Three ways are compared: kvnode's, pruning without waiting for the logs, and pruning without the
fence on record, incarnation and epoch. See docs/internals/conflicts.md.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field

import pytest

from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.dvvset import Dot, Record, covers, find
from kvnode.core.versions.merge import prune
from kvnode.core.versions.resolve import SettlementDecision, settle
from tests.support.core.version_histories import OWNERS, LossyWrites
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

HISTORIES = scaled(500, soak=100_000)
W, CLIENTS, SETTLERS = 2, 2, 2


@dataclass(frozen=True)
class Safeguards:
    """The safeguards that apply when losers are pruned."""

    logs_first: bool = True
    is_fenced: bool = True


@dataclass(slots=True)
class Attempt:
    """One settler's attempt to settle the conflict."""

    reports: dict[int, tuple[Record, int]] = field(default_factory=dict)
    """The record that each replica reported, with its incarnation."""
    verdict: SettlementDecision | None = None
    logged: set[int] = field(default_factory=set)
    has_pruned: bool = False
    writes: int = 0
    """The number of writes when the attempt began."""


class History:
    """One random history under one way of settling."""

    def __init__(self, seed: int, safeguards: Safeguards, *, restores: bool) -> None:
        self._rng = random.Random(seed)
        self._safeguards = safeguards
        self._restores = restores
        self._lossy = LossyWrites(self._rng, clients=CLIENTS, reads=0.4, in_time=0.6, late=0.28)
        self._owners = self._lossy.owners
        self._incarnations = [0] * OWNERS
        self._logs: list[set[Dot]] = [set() for _ in range(OWNERS)]
        self._frames: list[tuple[str, int, Attempt]] = []
        self._attempts = [Attempt() for _ in range(SETTLERS)]
        self._before = self._owners.records[:]
        self.found: Counter[str] = Counter()
        self._cause, self._is_stale = "changed", False

    def play(self) -> None:
        """Run the history until repair and settling are complete."""
        for _ in range(self._rng.randint(3, 8)):
            self._lossy.write()
            if self._rng.random() < 0.3:
                self._before = self._owners.records[:]
            self._quiet(self._rng.randint(0, 40))
        self._quiet(40)
        while not self._lossy.has_converged:
            self._quiet(5)

    def is_lost(self) -> bool:
        """Return whether an acknowledged value has disappeared without being logged."""
        joined = self._owners.joined(self._owners.numbers)
        for sent, _, acked in self._lossy.written:
            dot = sent.version.dot
            superseded = any(covers(seen, dot) for _, seen, _ in self._lossy.written)
            logged = any(dot in log for log in self._logs)
            if acked >= W and find(joined, dot) is None and not superseded and not logged:
                return True
        return False

    def _quiet(self, steps: int) -> None:
        """Run steps other than writes, none of which should change the result of a read."""
        acts = (self._lossy.repair, self._settle, self._deliver, self._restart)
        previous, held = self._lossy.winner(), self._owners.records[:]
        self._cause, self._is_stale = "changed", False
        for act in self._rng.choices(acts, (6, 8, 4, 0.3), k=steps):
            act()
            if held != self._owners.records:
                now, held = self._lossy.winner(), self._owners.records[:]
                if previous != now:
                    self.found["stale" if self._is_stale else self._cause] = 1
                previous = now

    def _restart(self) -> None:
        """Restart a replica, sometimes with an older state that the others then repair."""
        owner = self._rng.randrange(OWNERS)
        self._incarnations[owner] += 1
        if self._restores and self._rng.random() < 0.5:
            self._restores = False
            others = [each for each in range(OWNERS) if each != owner]
            for each in others:  # It could otherwise lose an unfinished write that only it had.
                self._owners.merge(each, self._owners.records[owner])
            self._owners.records[owner] = self._before[owner]
            self._logs[owner].clear()
            for each in others:
                self._owners.merge(owner, self._owners.records[each])

    # ---- settlers ------------------------------------------------------------------------

    def _settle(self) -> None:
        """Have a settler query one more replica, or act on the reports of all."""
        at = self._rng.randrange(SETTLERS)
        attempt = self._attempts[at]
        attempt.writes = attempt.writes or len(self._lossy.written)
        missing = [owner for owner in range(OWNERS) if owner not in attempt.reports]
        if missing:
            owner = self._rng.choice(missing)
            attempt.reports[owner] = (self._owners.records[owner], self._incarnations[owner])
            return
        if attempt.verdict is None:
            attempt.verdict = self._verdict_of(attempt)
            if attempt.verdict is None:
                self._attempts[at] = Attempt()
                return
            self._frames += [("log", owner, attempt) for owner in range(OWNERS)]
        is_ready = len(attempt.logged) >= W or not self._safeguards.logs_first
        if is_ready and not attempt.has_pruned:
            attempt.has_pruned = True
            self._frames += [("prune", owner, attempt) for owner in range(OWNERS)]
        if attempt.has_pruned or self._rng.random() < 0.02:
            self._attempts[at] = Attempt()

    def _verdict_of(self, attempt: Attempt) -> SettlementDecision | None:
        states = [state for state, _ in attempt.reports.values()]
        if any(state != states[0] for state in states):
            return None
        numbers = self._owners.numbers
        return settle(states[0], owners=numbers, now_ms=0, resolve=Resolve.MAJORITY)

    def _deliver(self) -> None:
        """Deliver or lose one frame of a settler."""
        if not self._frames:
            return
        what, owner, attempt = self._frames.pop(self._rng.randrange(len(self._frames)))
        assert attempt.verdict is not None
        losers = attempt.verdict.losers
        held = self._owners.records[owner]
        is_same = attempt.reports[owner] == (held, self._incarnations[owner])
        if self._rng.random() < 0.2 or (self._safeguards.is_fenced and not is_same):
            return
        if what == "log":
            self._logs[owner].update(losers)
            attempt.logged.add(owner)
        elif find(held, attempt.verdict.winner.dot) or not self._safeguards.is_fenced:
            left = [one for one in held.versions if one.dot not in losers]
            if left and len(left) < len(held.versions):
                self._owners.records[owner] = prune(held, losers)
                self._is_stale |= not is_same
                if attempt.writes != len(self._lossy.written):
                    self._cause = "overtaken"
                self.found["pruned"] = 1


def outcomes(
    rng: random.Random, safeguards: Safeguards, *, restores: bool, enough: str | None = None
) -> Counter[str]:
    """Return the number of histories with each outcome. Stop once `enough` occurs, if given."""
    found: Counter[str] = Counter()
    for _ in range(HISTORIES):
        history = History(rng.getrandbits(64), safeguards, restores=restores)
        history.play()
        found["lost"] += history.is_lost()
        found += history.found
        if enough and found[enough]:
            break
    print(
        safeguards,
        {what: f"{100 * count / HISTORIES:.2f} %" for what, count in sorted(found.items())},
    )
    return found


def test_settling_loses_no_value_and_changes_no_answer(rng: random.Random) -> None:
    found = outcomes(rng, Safeguards(), restores=False)
    assert (found["lost"], found["changed"], found["stale"]) == (0, 0, 0), found
    assert found["pruned"] > HISTORIES // 10, found


def test_settling_loses_no_value_if_a_replica_returns_with_an_older_state(
    rng: random.Random,
) -> None:
    found = outcomes(rng, Safeguards(), restores=True)
    assert found["lost"] == 0, found
    assert found["pruned"] > HISTORIES // 10, found


def test_pruning_without_waiting_for_the_logs_loses_values(rng: random.Random) -> None:
    assert outcomes(rng, Safeguards(logs_first=False), restores=False, enough="lost")["lost"]


def test_pruning_without_the_fence_changes_answers(rng: random.Random) -> None:
    assert outcomes(rng, Safeguards(is_fenced=False), restores=True, enough="stale")["stale"]


def test_pruning_with_neither_logs_nor_fence_loses_values(rng: random.Random) -> None:
    neither = Safeguards(logs_first=False, is_fenced=False)
    assert outcomes(rng, neither, restores=True, enough="lost")["lost"]
