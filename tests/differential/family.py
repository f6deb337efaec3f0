"""Describes a family of commands, such as those on hashes, to the differential test.

tests/differential/families/sets.py is an example that uses every part of the description.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from random import Random
from typing import Any, NamedTuple

from kvnode.redis.execution import table
from tests.differential.wire import Command, Reply


def row_of(command: Command) -> table.Command:
    """Return a command's row in kvnode's table, even if its number of arguments is wrong."""
    name = command[0].upper()
    return table.COMMANDS.get(name) or table.SUBCOMMANDS[name][command[1].upper()]


class Case(NamedTuple):
    """One command with its replies.

    Attributes:
        batch: all commands of its pipeline, each with kvnode's reply.
        redis: None before the command has been sent to Redis.
        before: the value of Redis's reply to the command's probe (`Family.probes`).
        history: the commands since the databases were flushed.
    """

    command: Command
    kvnode: Reply
    batch: Sequence[tuple[Command, Reply]] = ()
    redis: Reply | None = None
    before: Any = None
    history: Sequence[Case] = ()

    @property
    def name(self) -> bytes:
        return self.command[0].upper()

    def fails_with(self, text: bytes) -> bool:
        return self.kvnode.is_error and self.kvnode.value.startswith(text)


class Effect(Enum):
    """What a difference means for the rest of the run."""

    REFUSED = auto()
    """kvnode refuses the command. Redis does not get it, so later replies show any effect."""
    REPLY = auto()
    """Only the reply differs."""
    DATA = auto()
    """The data differs from here on, so the rest of the batch is ignored and both are flushed."""


class Difference(NamedTuple):
    """A documented difference from Redis.

    `subject` names its row on the compatibility page: a command, or a general subject such as
    "Sizes".
    """

    subject: str
    effect: Effect
    applies: Callable[[Case], bool]


class Family(NamedTuple):
    """The commands on one type. The mappings are by the command's name, unless they say otherwise.

    Attributes:
        templates: the weight and the arguments of each command. A word in capitals, or a symbol,
            stands for itself. Another word is drawn by the function in `words`, or else by the
            method of `Generator`. Brackets hold alternatives, one of which is added half of the
            time, or rarely if `?` follows.
        keys: the keys that these commands mostly use. They also use those of other families.
        words: by word, the function that draws one argument, or a tuple of arguments.
        contents: the templates of the commands that show all of a key at the end of a sequence.
        comparators: decide whether two replies agree. They get only replies that differ, and of
            which neither is an error or a status.
        probes: a command that Redis gets first, with the same key. `Case.before` has its reply.
        mirrors: return the command that Redis gets instead, so that it repeats a random choice of
            kvnode. They get only commands that have succeeded, and also need a comparator.
        before: a command that both servers get just before this one.
        after: a command that they get just after it.
        differences: the documented differences of these commands.
        undamaged: the commands that are never damaged, because they could then wait without end,
            or name another subcommand.
    """

    templates: Mapping[str, tuple[float, str]]
    keys: Sequence[bytes] = ()
    words: Mapping[str, Callable[[Random], bytes | Command]] = {}
    contents: Sequence[str] = ()
    comparators: Mapping[str, Callable[[Case], bool]] = {}
    probes: Mapping[str, str] = {}
    mirrors: Mapping[str, Callable[[Case], Command]] = {}
    before: Mapping[str, Command] = {}
    after: Mapping[str, Command] = {}
    differences: Sequence[Difference] = ()
    undamaged: Sequence[str] = ()


def one_of(*choices: bytes) -> Callable[[Random], bytes]:
    """Return a function for `Family.words` that draws one of some arguments."""
    return lambda rng: rng.choice(choices)


def flat(reply: Reply) -> list[bytes]:
    """Return the strings and numbers in a reply, at any depth."""
    if type(reply.value) is tuple:
        return [value for each in reply.value for value in flat(each)]
    return [] if reply.value is None or reply.kind == "_" else [reply.value]


def grouped(values: Sequence[Any], width: int) -> list[tuple[Any, ...]]:
    """Divide a flat list into tuples, such as the pairs of a field and its value."""
    return [tuple(values[at : at + width]) for at in range(0, len(values), width)]


def in_any_order(width: int = 1) -> Callable[[Case], bool]:
    """Return the comparator for arrays whose items, of `width` elements each, have no order."""

    def is_same(case: Case) -> bool:
        ours, theirs = (
            (reply.kind, sorted(grouped(reply.value or (), width)))
            for reply in (case.kvnode, case.redis)
        )
        return ours == theirs

    return is_same


def as_scans(width: int = 1) -> Callable[[Case], bool]:
    """Return the comparator for pages of a scan, which agree if both have all items."""

    def is_same(case: Case) -> bool:
        (our_cursor, ours), (their_cursor, theirs) = case.kvnode.value, case.redis.value
        start = case.command[1 if case.name == b"SCAN" else 2]
        if int(start) == 0 and our_cursor.value == their_cursor.value == b"0":
            return in_any_order(width)(case._replace(kvnode=ours, redis=theirs))
        return (our_cursor.kind, ours.kind) == (their_cursor.kind, theirs.kind)

    return is_same


def as_samples(width: int = 1) -> Callable[[Case], bool]:
    """Return the comparator for commands such as HRANDFIELD.

    The command's probe must return all items, of `width` elements each.
    """

    def is_same(case: Case) -> bool:
        shown = width if len(case.command) > 3 else 1
        known = {item[:shown] for item in grouped(flat(Reply("*", case.before)), width)}
        chosen = grouped(flat(case.kvnode), shown)
        may_repeat = len(case.command) > 2 and int(case.command[2]) < 0
        is_distinct = may_repeat or len({*chosen}) == len(chosen)
        return _shape(case.kvnode) == _shape(case.redis) and is_distinct and {*chosen} <= known

    return is_same


def _shape(reply: Reply) -> Any:
    is_nested = type(reply.value) is tuple
    return reply.kind, [*map(_shape, reply.value)] if is_nested else reply.value is None
