"""Checks the results of typed calls that the client has retried, while one node fails.

A call is one method of a handle, with all its attempts. The checker knows only its result, and when
it began and ended. Each key has one of six roles, which keeps the rules exact.

- 17-calls-succeed: every call succeeds within its timeout.
- 17-returned-is-final: a key with a single caller behaves as a local dict or set does, up to the
  end of the run. No call therefore changes anything after it has returned.
- 17-counted-once: the result of an increment of a shared field includes that increment and all that
  returned before it began, and none twice. Each adds another power of four.
- 17-popped-once, 17-job-stays: every pushed job goes to exactly one pop. That still holds when
  `pop_in_doubt_ms` has passed. A queue is a list, a set or a sorted set.
- 17-pushed-in-order: a list that is only pushed to has each item once, those of one push together,
  and those of one client in the order of its calls.
- 17-moved-once: in the end, the destination of moves has exactly the jobs that they have returned.
- 17-units-stay: what the pops of a shared field return, and what is left, add up to its increments.
- 17-removal-stays: a member that was added once, and that another caller has then seen and removed,
  does not come back.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Any

from kvclient.errors import KVError
from tests.sim.checks.excuses import Finding

MISSING = "missing"
"""The result of a call that has raised KeyError or IndexError."""
MOVES = ("move", "await_move")
POPS = ("pop", "popleft", "await", "pop_min", "await_min", *MOVES)
_PUSHES = ("append", "add", "put")


@dataclass(slots=True, eq=False)
class Call:
    """One call, as its caller knows it."""

    words: list[str]
    client: int
    began_us: int
    ended_us: float = inf
    result: Any = None

    @property
    def name(self) -> str:
        """The name of the call in the plan."""
        return self.words[0]

    @property
    def outcome(self) -> str:
        """The name of the error, or else "ok" or "unfinished"."""
        if isinstance(self.result, KVError):
            return type(self.result).__name__
        return "unfinished" if self.ended_us == inf else "ok"

    def __str__(self) -> str:
        times = f"{self.began_us / 1e6:.3f}-{self.ended_us / 1e6:.3f} s"
        return f"{' '.join(self.words)} (client {self.client}, {times}: {self.result!r:.400})"


@dataclass(slots=True)
class KeyRules:
    """The calls on one key, and the rules of its role."""

    calls: list[Call] = field(default_factory=list)

    def check(self, call: Call) -> Finding | None:
        """Check a call that has just ended."""
        if call.outcome == "ok":
            return self._check_result(call)
        return Finding("17-calls-succeed", f"{call} has failed")

    def _check_result(self, call: Call) -> Finding | None:
        raise NotImplementedError

    def _named(self, *names: str) -> Iterator[Call]:
        return (each for each in self.calls if each.name in names)


@dataclass(slots=True)
class OwnedRules(KeyRules):
    """A hash, a set or a sorted set whose calls follow one another."""

    members: dict[str, int] = field(default_factory=dict)
    """The value of each member. Those of a set have the value 1."""
    expires: bool = False

    def _check_result(self, call: Call) -> Finding | None:
        expected = self._apply(*call.words)
        self.expires &= bool(self.members)
        if expected is None or call.result == expected:
            return None
        return Finding("17-returned-is-final", f"{call} should have returned {expected!r}")

    def _apply(self, name: str, member: str = "", number: str = "1") -> Any:
        """Apply a call to the model, and return its result, or None if that is not checked."""
        members, value = self.members, int(number)
        match name:
            case "put" | "add":
                members[member] = value
            case "discard":
                members.pop(member, None)
            case "clear":
                members.clear()
            case "expire" | "persist":
                self.expires = name == "expire"
            case "take":
                return members.pop(member, MISSING)
            case "setdefault":
                return members.setdefault(member, value)
            case "incr":
                members[member] = members.get(member, 0) + value
                return members[member]
            case "expires":
                return self.expires
            case "exists":
                return bool(members)
            case _:
                return members
        return None


class CounterRules(KeyRules):
    """A hash with one field, which several callers increment at once."""

    def _check_result(self, call: Call) -> Finding | None:
        total = number = call.result if call.name == "incr" else call.result.get("n", 0)
        for each in self._named("incr"):
            amount = int(each.words[2])
            count = total // amount % 4
            number -= count * amount
            if count > 1 or (not count and (each is call or each.ended_us < call.began_us)):
                return Finding("17-counted-once", f"{call} counts {each} {count} times")
        return Finding("17-counted-once", f"{call} has {number} too much") if number else None


class QueueRules(KeyRules):
    """A key with several producers and consumers."""

    def _check_result(self, call: Call) -> Finding | None:
        if call.name not in POPS or call.result == MISSING:
            return None
        if all(each.words[1] != call.result for each in self._named(*_PUSHES)):
            return Finding("17-popped-once", f"{call} returns a job that nobody has pushed")
        for each in self._named(*POPS):
            if each is not call and each.result == call.result:
                return Finding("17-popped-once", f"{call} returns the job of {each}")
        return None

    def find_lost_job(self) -> Finding | None:
        """Check a key that has been drained."""
        popped = [each.result for each in self._named(*POPS)]
        for each in self._named(*_PUSHES):
            if each.outcome == "ok" and each.words[1] not in popped:
                return Finding("17-job-stays", f"no pop has returned the job of {each}")
        return None

    def check_destination(self, jobs: list[str]) -> Finding | None:
        """Check the jobs in the list to which the moves go."""
        moved = [each.result for each in self._named(*MOVES) if each.result != MISSING]
        if sorted(jobs) == sorted(moved):
            return None
        return Finding("17-moved-once", f"the moves have returned {moved}, but delivered {jobs}")


class LogRules(KeyRules):
    """A list to which several callers push at both ends."""

    def _check_result(self, call: Call) -> Finding | None:
        if call.name != "range":  # Only the last call is a read.
            return None
        pushes = [*self._named("extend", "extendleft")]
        if sorted(call.result) != sorted(job for each in pushes for job in each.words[1:]):
            return Finding("17-pushed-in-order", f"{call} does not have each job once")
        for push in pushes:
            jobs = call.result if push.name == "extend" else call.result[::-1]
            at = jobs.index(push.words[1])
            if jobs[at : at + len(push.words) - 1] != push.words[1:]:
                return Finding("17-pushed-in-order", f"{call} has divided {push}")
            for each in pushes:
                is_earlier = each.client == push.client and each.ended_us <= push.began_us
                if is_earlier and each.words[1] in jobs[at:]:
                    return Finding("17-pushed-in-order", f"{call} has {each} beyond {push}")
        return None


class TillRules(KeyRules):
    """A key with one member, which some callers increment while others pop it."""

    def _check_result(self, call: Call) -> Finding | None:
        if call.name != "read":  # Only the last call is a read.
            return None
        added = sum(int(each.words[2]) for each in self._named("incr"))
        taken = sum(each.result for each in self._named("take") if each.result != MISSING)
        if taken + call.result.get("n", 0) == added:
            return None
        return Finding("17-units-stay", f"{added} were added and {taken} taken before {call}")


class RivalRules(KeyRules):
    """A key whose members are each added once, and removed by another caller that has seen them."""

    def _check_result(self, call: Call) -> Finding | None:
        if call.name != "read":
            return None
        removals = {each.words[1]: each for each in self._named("discard")}
        for member, removal in removals.items():
            if member in call.result and removal.ended_us < call.began_us:
                return Finding("17-removal-stays", f"{call} shows {member} after {removal}")
        for each in self._named("put", "add"):
            is_due = each.ended_us < call.began_us and each.words[1] not in removals
            if is_due and each.words[1] not in call.result:
                return Finding("17-returned-is-final", f"{call} lacks the member of {each}")
        return None
