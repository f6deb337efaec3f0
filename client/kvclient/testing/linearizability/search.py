"""Searches for a valid order of the calls on one key.

The search passes through the history once, and keeps every *branch*: a state that the key can be
in, with the calls in flight that have already taken effect. When a call ends, each branch that has
not applied the call is extended until it has. The history is linearizable if a branch survives to
the end. This is the just-in-time linearization of Gavin Lowe's "Testing for linearizability".

These rules keep the number of branches small. None of them loses a valid order:

- A read that matches the state is applied at once, since it changes nothing.
- Versions only grow, so a branch is dropped once it has passed a version that a call in flight
  still needs. The same holds for the numbers of a key that only `next_number` writes.
- Optional writes that differ only in values that nobody saw are interchangeable, so only the first
  unused one is tried.
- A branch is dropped if another is equal, except that it has used fewer optional writes or has a
  lower bound on the version.

Branches that differ only in which optional writes they have used can still pile up in a long
history. A *greedy* search keeps just one of them. An order that it finds is valid, but its failure
proves nothing.

The problem is NP-complete in general, so all work is charged to a `Budget`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from kvclient.testing.linearizability.model import (
    EMPTY,
    Call,
    Placeholder,
    State,
    Value,
    after,
    number_of,
)

BRANCHES_MAX = 100_000
"""The number of distinct branches at which the search gives up, to limit its memory."""


class OutOfSteps(Exception):
    """The search has used up its budget, or has too many branches."""


@dataclass(slots=True)
class Budget:
    """The number of steps that searches may still take."""

    steps: int

    def spend(self, steps: int) -> None:
        """Charge steps to the budget.

        Raises:
            OutOfSteps: The budget is used up.
        """
        self.steps -= steps
        if self.steps < 0:
            raise OutOfSteps


class _Branch(NamedTuple):
    state: State
    applied: int
    """The bit set of the calls in flight that have taken effect."""
    used: int
    """The bit set of the optional writes that have taken effect."""


class _Branches:
    """A set of branches that keeps only those that no other branch makes redundant."""

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._groups: dict[tuple[Value, int | None, int], list[_Branch]] = {}

    def add(self, new: _Branch) -> bool:
        """Add a branch. Return False if it is redundant."""
        value, version, is_exact = new.state
        group = self._groups.setdefault((value, version if is_exact else None, new.applied), [])
        self._budget.spend(1 + len(group))
        if len(self._groups) > BRANCHES_MAX:
            raise OutOfSteps
        if group:
            if any(_is_as_good(old, new) for old in group):
                return False
            group[:] = [old for old in group if not _is_as_good(new, old)]
        group.append(new)
        return True

    def to_list(self) -> list[_Branch]:
        return [branch for group in self._groups.values() for branch in group]

    def cheapest(self) -> list[_Branch]:
        """Of branches that are otherwise alike, return one that used the fewest optional writes."""
        return [min(group, key=lambda one: one.used.bit_count()) for group in self._groups.values()]


def _is_as_good(one: _Branch, other: _Branch) -> bool:
    return one.state.version <= other.state.version and not one.used & ~other.used


@dataclass(slots=True)
class _Group:
    """Optional writes that are interchangeable."""

    call: Call
    members: int = 0
    """One bit for each write. It stays 0 if the write's condition can hold only once, so that no
    branch has to remember that it used the write.
    """


class _OptionalWrites:
    """The optional writes that have started, indexed by their conditions."""

    def __init__(self, calls: Sequence[Call]) -> None:
        self._has_numbers = any(call.op.f == "next_number" for call in calls)
        self._seen = {call.op.expected for call in calls}
        self._seen.update(value for call in calls for value in call.op.values)
        self._writers = Counter(call.value for call in calls if call.is_write)
        self._index: dict[str | None, dict[object, dict[object, _Group]]] = {
            condition: {} for condition in (None, "absent", "present", "version", "equals")
        }
        """The groups by condition, then by expected version or value, then by effect."""
        self._next_bit = 1

    def add(self, call: Call) -> None:
        """Make a write available."""
        op = call.op
        is_number = self._has_numbers and number_of(call.value) is not None
        if call.value is not None and call.value not in self._seen and not is_number:
            call = replace(call, value=Placeholder.UNSEEN)
        groups = self._index[op.condition].setdefault(op.expected, {})
        group = groups.setdefault((op.f, call.value, op.version), _Group(call))
        if not self._can_apply_only_once(call):
            group.members |= self._next_bit
            self._next_bit <<= 1

    def _can_apply_only_once(self, call: Call) -> bool:
        op = call.op
        if op.condition == "equals" and isinstance(op.expected, str) and not self._has_numbers:
            return self._writers[op.expected] <= 1
        return op.condition == "version" or op.version is not None

    def candidates(self, branch: _Branch) -> Iterator[tuple[Call, int]]:
        """Yield one unused write, with its bit, of each group whose condition may hold."""
        for groups in self._matching(branch.state):
            for group in groups.values():
                unused = group.members & ~branch.used
                if unused or not group.members:
                    yield group.call, unused & -unused

    def _matching(self, state: State) -> Iterator[dict[object, _Group]]:
        index = self._index
        yield from index[None].values()
        if state.value is None:
            yield from index["absent"].values()
            return
        yield from index["present"].values()
        if not state.is_exact:
            yield from index["version"].values()
        elif state.version in index["version"]:
            yield index["version"][state.version]
        if state.value is Placeholder.ANY:
            yield from index["equals"].values()
        elif state.value in index["equals"]:
            yield index["equals"][state.value]

    def discard(self, used: int, below: int) -> None:
        """Forget the writes in the bit set `used`, and those that expect a version < `below`."""
        by_version = self._index["version"]
        for version in [each for each in by_version if isinstance(each, int) and each < below]:
            del by_version[version]
        if not used:
            return
        for by_expected in self._index.values():
            for groups in by_expected.values():
                for effect, group in list(groups.items()):
                    if group.members & used:
                        group.members &= ~used
                        if not group.members:
                            del groups[effect]


class _Search:
    """The state of one pass through a history."""

    def __init__(
        self, calls: Sequence[Call], budget: Budget, starts: Sequence[State], *, is_greedy: bool
    ) -> None:
        self._budget = budget
        self._is_greedy = is_greedy
        self._branches = [_Branch(state, 0, 0) for state in starts]
        self._optional = _OptionalWrites(calls)
        self._in_flight: dict[Call, int] = {}
        """The bit of each call that has started and not ended. Bits are reused."""
        self._taken_bits = 0
        self._is_sequence = all(call.op.f == "next_number" for call in calls if call.is_write)

    def start(self, call: Call) -> None:
        """Handle the start of a call."""
        if call.is_optional:
            self._optional.add(call)
            return
        bit = ~self._taken_bits & (self._taken_bits + 1)
        self._taken_bits |= bit
        self._in_flight[call] = bit
        if not call.is_write:
            self._budget.spend(len(self._branches))
            self._branches = [
                _Branch(state, applied | bit if after(state, call) is state else applied, used)
                for state, applied, used in self._branches
            ]

    def end(self, call: Call) -> bool:
        """Handle the end of a call. Return whether any branch explains its result."""
        bit = self._in_flight[call]
        survivors, visited = _Branches(self._budget), _Branches(self._budget)
        waiting = deque(self._branches)
        while waiting:
            branch = waiting.popleft()
            if branch.applied & bit:
                survivors.add(_Branch(branch.state, branch.applied ^ bit, branch.used))
            elif visited.add(branch):
                waiting.extend(self._successors(branch))
        del self._in_flight[call]
        self._taken_bits ^= bit
        self._branches = survivors.cheapest() if self._is_greedy else survivors.to_list()
        if self._branches:
            self._discard_optional_writes()
        return bool(self._branches)

    def _discard_optional_writes(self) -> None:
        """Forget the optional writes that no branch can use any more."""
        used_by_all = -1
        for branch in self._branches:
            used_by_all &= branch.used
        self._optional.discard(used_by_all, min(each.state.version for each in self._branches))
        if used_by_all:
            self._branches = [
                _Branch(state, applied, used ^ used_by_all)
                for state, applied, used in self._branches
            ]

    def _successors(self, branch: _Branch) -> Iterator[_Branch]:
        """Yield the branches that result from applying one more call."""
        remaining = [each for each in self._in_flight.items() if not branch.applied & each[1]]
        moves = [(call, bit, 0) for call, bit in remaining]
        moves += [(call, 0, bit) for call, bit in self._optional.candidates(branch)]
        self._budget.spend(len(self._in_flight) + len(moves))
        for call, applied_bit, used_bit in moves:
            if (state := after(branch.state, call)) is None:
                continue
            self._budget.spend(len(remaining))
            applied = branch.applied | applied_bit
            for other, bit in remaining:
                if other is call:
                    continue
                if self._is_too_late(other, state):
                    break
                if not other.is_write and after(state, other) is state:
                    applied |= bit
            else:
                yield _Branch(state, applied, branch.used | used_bit)

    def _is_too_late(self, call: Call, state: State) -> bool:
        """Return whether the key has passed the version or the number that a call needs."""
        op = call.op
        if op.version and op.version - call.is_write < state.version:
            return True
        if call.is_write and isinstance(op.expected, int) and op.expected < state.version:
            return True
        if not self._is_sequence or op.end != "ok":
            return False
        needed, current = number_of(op.values[0] if op.values else None), number_of(state.value)
        return needed is not None and current is not None and needed - call.is_write < current


def find_dead_end(
    calls: Sequence[Call],
    budget: Budget,
    starts: Sequence[State] = (EMPTY,),
    *,
    is_greedy: bool = False,
) -> Call | None:
    """Return the call at whose end no valid order remains, or None if the calls are linearizable.

    The wrong result may belong to another call that is in flight at that time.

    Args:
        calls: The calls on one key.
        budget: Limits the work.
        starts: The states that the key may have at first.
        is_greedy: Whether to search faster, at the risk of a dead end in a linearizable history.

    Raises:
        OutOfSteps: The budget did not suffice for an answer.
    """
    budget.spend(len(calls))
    events = [(call.op.invoked, False, call) for call in calls]
    events += [(call.op.ended, True, call) for call in calls if not call.is_optional]
    search = _Search(calls, budget, starts, is_greedy=is_greedy)
    for _, is_end, call in sorted(events, key=lambda event: event[:2]):
        if not is_end:
            search.start(call)
        elif not search.end(call):
            return call
    return None
