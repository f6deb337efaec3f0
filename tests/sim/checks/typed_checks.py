"""Checks the replies of reads of hashes, sets, sorted sets and HyperLogLogs.

The checker knows only the commands, their replies, and when they began and ended. It does not look
at timestamps or watermarks. One command *precedes* another if it ended before the other began.

- 14-was-written: a read shows no member or increment whose write was refused or never sent, and
  nothing twice. Only a key that has been given another type answers WRONGTYPE.
- 14-deleted-stays-deleted: a read shows no member or increment that precedes an acknowledged
  removal, overwrite, DEL or SET, or an expiry that has passed.
- 14-member-stays: a read shows every acknowledged member and increment, unless every command that
  can remove it precedes it. An expiry cannot remove a write that has renewed it.
- 14-string-stays: a GET returns the value of a SET that all other writes precede.

A plan writes each hash value and each score once. Each increment of a field adds another power of
four, so a number shows which increments it includes. A PFCOUNT of so few elements is exact.
"""

from __future__ import annotations

from collections.abc import Iterator
from fractions import Fraction
from typing import Any, NamedTuple

from tests.sim.checks.excuses import Excuse, Finding, Granted
from tests.sim.checks.history import OK
from tests.sim.checks.typed_history import Command, TypedHistory
from tests.sim.world.cluster import BIRTH_MS

COUNTING_FIELD = "n"
"""The field of a hash that gets increments by integers."""
FLOAT_FIELD, FLOAT_UNIT = "sum", 4**-4
"""The field that gets increments by floats, and the smallest of those."""
READS = {"hash": "HGETALL", "set": "SMEMBERS", "zset": "ZRANGE", "list": "LRANGE", "hll": "PFCOUNT"}
"""The command that returns the whole of a key, by its type."""
ADDS = {"HSET": "hash", "HSETNX": "hash", "HINCRBY": "hash", "SADD": "set", "ZADD": "zset",
        "PFADD": "hll", "RPUSH": "list", "LPUSH": "list", "HINCRBYFLOAT": "hash"}  # fmt: skip
"""The commands that can create a typed key, with its type."""
REMOVALS = {"hash": "HDEL", "set": "SREM", "zset": "ZREM"}
"""The command that removes the members that it names, by the key's type."""
POPS = ("LPOP", "RPOP", "BLPOP", "LMOVE")
"""The commands that take an item from a list."""
_TYPE_READ_BY = {command: label for label, command in READS.items()}
_REPEAT_US = 1_000_000
"""An increment need not survive a removal if another has come this shortly before it."""
_SETS_EXPIRY = ("PEXPIREAT", "PERSIST")


class Added(NamedTuple):
    """One member, increment or element that a command has written."""

    command: Command
    member: str
    value: str = ""

    @property
    def is_merged(self) -> bool:
        """Whether it is merged into a counter or a sketch that may have begun earlier."""
        return self.is_increment or self.command.name == "PFADD"

    @property
    def is_increment(self) -> bool:
        """Whether it is an increment of a hash's field."""
        return self.command.name in ("HINCRBY", "HINCRBYFLOAT")


def added_by(command: Command) -> list[Added]:
    """Return what a command in `ADDS` writes."""
    rest = command.words[2:]
    if command.name == "HSETNX" and command.reply == 0:
        return []
    if command.name == "ZADD":
        return [Added(command, *pair) for pair in zip(rest[1::2], rest[::2], strict=True)]
    if ADDS[command.name] == "hash":
        return [Added(command, *pair) for pair in zip(rest[::2], rest[1::2], strict=True)]
    return [Added(command, member) for member in rest]


class MemberRules:
    """The rules for one read of one key, under one set of excuses."""

    def __init__(self, history: TypedHistory, read: Command, granted: Granted) -> None:
        self._history, self._read, self._granted = history, read, granted
        self._type = _TYPE_READ_BY.get(read.name, "")
        adds = [each for each in history.named(*ADDS) if ADDS[each.name] == self._type]
        self.added = [one for each in adds for one in added_by(each)]

    def check(self) -> Finding | None:
        """Return the first rule that the read's reply breaks, or None."""
        read = self._read
        if read.outcome != OK:
            return self._check_error()
        if read.name == "GET":
            return self._check_string()
        if read.name == "PFCOUNT":
            return self._check_count()
        if read.name == "LRANGE":
            return None  # See tests/sim/checks/typed_queues.py.
        shown = [*_members_in(read.name, read.reply)]
        for pair in shown:
            writes = [one for one in self.added if one[1:] == pair]
            if not writes or shown.count(pair) > 1:
                return Finding("14-was-written", f"{read} shows {pair}")
            if all(reasons := [self.why_gone(one) for one in writes]):
                text = f"{read} shows {pair} after {reasons[-1]}"
                return Finding("14-deleted-stays-deleted", text)
        members = {member for member, _ in shown}
        for one in self.added:
            is_shown = one[1:] in shown if one.is_merged else one.member in members
            if not is_shown and self.must_show(one):
                return Finding("14-member-stays", f"{read} lacks {one.member} of {one.command}")
        return None

    def _check_error(self) -> Finding | None:
        if not str(self._read.reply).startswith("WRONGTYPE"):
            return None
        for each in self._history.commands:
            label = "" if each.name in ("SET", "INCR") else ADDS.get(each.name, self._type)
            if label != self._type:
                return None
        return Finding("14-was-written", f"{self._read} on a key that never had another type")

    def _check_string(self) -> Finding | None:
        history, read, granted = self._history, self._read, self._granted
        writes = [
            each
            for each in history.commands
            if each.name in (*ADDS, "SET", "DEL", "INCR", "PEXPIREAT")
        ]
        for put in history.named("SET"):
            others = [each for each in writes if each is not put]
            if (
                read.reply != put.words[2]
                and history.must_see(put, read, granted)
                and all(history.precedes(each, put, granted) for each in others)
                and not history.named(
                    "INCR"
                )  # An increment that the SET has missed is added to it.
                and not self.may_return()
            ):
                return Finding("14-string-stays", f"{read} does not reflect {put}")
        return None

    def _check_count(self) -> Finding | None:
        least = {one.member for one in self.added if self.must_show(one)}
        most = {one.member for one in self.added if not self.why_gone(one)}
        if self._read.reply < len(least):
            return Finding("14-member-stays", f"{self._read} lacks one of {sorted(least)}")
        if self._read.reply > len(most):
            return Finding("14-deleted-stays-deleted", f"{self._read} exceeds {sorted(most)}")
        return None

    # ---- what must be gone ---------------------------------------------------------------------

    def why_gone(self, one: Added) -> Command | None:
        """Return a command after which the read must not show a write, or None."""
        history, granted = self._history, self._granted
        if self.may_return():
            return None
        for later in self._removals(one) + self._overwrites(one):
            is_later = self._is_in_order(one, one.command, later)
            is_kept = later.name != "HDEL" and self._may_be_kept(one, later, later.began_us)
            if is_later and not is_kept and history.must_see(later, self._read, granted):
                return later
        return next((it for it in history.named("PEXPIREAT") if self._has_expired(one, it)), None)

    def _may_be_kept(self, one: Added, removal: Command, at_us: int) -> bool:
        """Return whether a later increment of a write's field may have missed the key's removal."""
        history, granted = self._history, self._granted
        return (one.is_increment and self._can_race(one)) and any(
            other.member == one.member
            and other.command.ended_us + history.slack_us(granted) >= at_us
            and not (
                history.precedes(removal, other.command, granted)
                and history.is_settled(removal, other.command, granted)
            )
            for other in self.added
        )

    def _is_in_order(self, one: Added, first: Command, second: Command) -> bool:
        """Return whether a write and a removal, in either order, cannot have swapped places."""
        history, granted = self._history, self._granted
        if self._can_race(one) and not history.is_settled(first, second, granted):
            return False
        return history.precedes(first, second, granted)

    def _can_race(self, one: Added) -> bool:
        return one.is_merged and Excuse.COUNT_RACES_DELETE in self._granted

    def _has_expired(self, one: Added, expiry: Command) -> bool:
        """Return whether an expiry has passed, and nothing can have cancelled it."""
        history, granted = self._history, self._granted
        slack_us, ends_us = history.slack_us(granted), _ends_us(expiry)
        # An empty key loses its expiry, so the member must have been there all the time.
        rivals = history.named(*_SETS_EXPIRY, "DEL", "SET", "INCR", *POPS)
        rivals += [
            each for each in history.commands if ADDS.get(each.name, self._type) != self._type
        ]
        return (
            expiry.reply == 1
            and ends_us + slack_us < self._read.began_us
            and one.command.ended_us + slack_us < ends_us
            and history.must_see(expiry, self._read, granted)
            and history.is_settled(one.command, expiry, granted)
            and not self._may_be_kept(one, expiry, ends_us)
            and all(history.precedes(each, one.command, granted) for each in self._removals(one))
            and not any(self._may_expire(one, it, expiry) for it in history.named("PEXPIREAT"))
            and all(each is expiry or history.precedes(each, expiry, granted) for each in rivals)
        )

    def may_return(self) -> bool:
        """Return whether a state from before the key's cleanup may have come back."""
        world, granted = self._history.world, self._granted
        skew_ms = world.watch.ahead_ms + world.watch.lag_ms
        if Excuse.TYPED_CLOCK_SKEW in granted and skew_ms > world.limits.max_skew_ms:
            return True
        return Excuse.UNDETECTED_ROLLBACK in granted and world.watch.contact.risky_restore_us >= 0

    # ---- what must be there --------------------------------------------------------------------

    def must_show(self, one: Added) -> bool:
        """Return whether the read must show a write, or a later write of the same member."""
        history, read, granted = self._history, self._read, self._granted
        if not history.must_see(one.command, read, granted) or self.may_return():
            return False
        # A scan of the index can miss a member whose score is changing.
        if self._type == "zset" and not all(
            history.must_see(each, read, granted) or history.precedes(each, one.command, granted)
            for each in self._overwrites(one)
        ):
            return False
        # An INCR can replace a key that has no members on the replicas that it reads.
        removals = self._removals(one) + history.named("INCR")
        return all(self._outlasts(one, each) for each in removals) and not any(
            self._may_expire(one, each, read) for each in history.named("PEXPIREAT")
        )

    def _outlasts(self, one: Added, removal: Command) -> bool:
        """Return whether a removal came before a write, and cannot have covered it."""
        if self._must_survive(one, removal):
            return self._history.precedes(removal, one.command, self._granted)
        return self._is_in_order(one, removal, one.command)

    def _must_survive(self, one: Added, removal: Command) -> bool:
        """Return whether a write is an increment that outlasts a removal which it has missed.

        It need not if another removal of the key has come within the second before it.
        """
        history, command = self._history, one.command
        others = [each for each in history.named("DEL", "SET", "PEXPIREAT") if each is not removal]
        recent_us = command.began_us - _REPEAT_US - history.slack_us(self._granted)
        return (
            one.is_increment
            and removal.outcome == OK
            and not any(
                each.began_us < command.ended_us and recent_us < _removes_by_us(each)
                for each in others
            )
        )

    def _may_expire(self, one: Added, expiry: Command, by: Command) -> bool:
        """Return whether an expiry may have removed a write by the end of the command `by`."""
        history, granted = self._history, self._granted
        slack_us, ends_us = history.slack_us(granted), _ends_us(expiry)
        if by.ended_us + slack_us < ends_us or expiry is by:
            return False
        can_race = self._can_race(one) and not self._must_survive(one, expiry)
        if can_race and (one.command.agreed_us < ends_us or expiry.outcome != OK):
            return True
        # An expiry that is set too late is a delete.
        is_before = one.command.began_us <= max(ends_us, expiry.ended_us) + slack_us
        return is_before and not self._has_renewed(one.command, expiry)

    def _has_renewed(self, write: Command, expiry: Command) -> bool:
        """Return whether a write has replaced an expiry, and no node can have missed that."""
        history, granted = self._history, self._granted
        return (
            write.renews
            and history.precedes(expiry, write, granted)
            and history.must_see(expiry, write, granted)
            and history.slack_us(granted) == history.slack_us(frozenset())
            and not history.may_be_stale(write, granted)
        )

    def _removals(self, one: Added) -> list[Command]:
        """Return the commands that remove a write if they come after it."""
        named = self._history.named(REMOVALS.get(self._type, ""))
        own = [each for each in named if one.member in each.words[2:]]
        return own + self._history.named("DEL", "SET")

    def _overwrites(self, one: Added) -> list[Command]:
        """Return the other commands that give the same member a value."""
        if one.is_merged or not one.value:
            return []
        return [it.command for it in self.added if it.member == one.member and it != one]


def _ends_us(expiry: Command) -> int:
    return 1_000 * (int(expiry.words[2]) - BIRTH_MS)


def _removes_by_us(removal: Command) -> float:
    return max(removal.ended_us, _ends_us(removal) if removal.name == "PEXPIREAT" else 0)


def _members_in(name: str, reply: Any) -> Iterator[tuple[str, str]]:
    """Yield the members in a reply with their values, and each increment of a number."""
    if name == "SMEMBERS":
        yield from ((member, "") for member in reply)
        return
    for member, value in zip(reply[::2], reply[1::2], strict=True):
        unit = {COUNTING_FIELD: 1, FLOAT_FIELD: FLOAT_UNIT}.get(member)
        if unit is None or (units := Fraction(value) / Fraction(unit)) < 0 or units % 1:
            yield member, value
            continue
        for place in range(int(units).bit_length()):
            yield from [(member, str(unit * 4**place))] * (units // 4**place % 4)
