"""Defines how operations behave on a single copy of a key.

A history does not reveal everything: an uncertain write has no known version, and `next_number`
returns none. A `State` therefore holds either the exact version or the lowest possible one, and
the first operation that sees the version makes it exact.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple, TypeAlias

from kvclient.testing.history import Op

_INTEGER = re.compile(r"-?[0-9]{1,19}")


class Placeholder(Enum):
    """A value whose text is irrelevant or unknown."""

    UNSEEN = auto()
    """A value that no operation returns or compares with."""
    ANY = auto()
    """The unknown value at the start of an excerpt from a history. It matches every value."""


Value: TypeAlias = str | Placeholder | None


class State(NamedTuple):
    """The state of a key."""

    value: Value
    """The value, or None if the key is absent."""
    version: int
    """The version of the last write, or its lower bound."""
    is_exact: bool
    """Whether `version` is exact. It is false for an absent key, whose version nobody can see."""


EMPTY = State(None, 0, False)


@dataclass(frozen=True, slots=True, eq=False)
class Call:
    """An operation as the search sees it.

    Attributes:
        op: The recorded operation.
        is_write: Whether it changes the key. A write whose condition failed does not.
        is_optional: Whether it is a write that takes effect at any time after its start, or never.
        value: The value that a write stores; None for a delete, or for an unknown number.
    """

    op: Op
    is_write: bool
    is_optional: bool
    value: Value


def calls_of(ops: Iterable[Op]) -> list[Call]:
    """Return the operations that have a result or may have an effect, in the order of their
    starts.
    """
    calls = []
    for op in sorted(ops, key=lambda op: op.invoked):
        if op.is_answered:
            is_write = op.is_write and op.end == "ok"
            value = op.values[0] if is_write and op.f == "next_number" else op.value
            calls.append(Call(op, is_write, False, value))
        elif op.is_write and op.end != "not_applied":
            calls.append(Call(op, True, True, op.value))
    return calls


def number_of(value: Value) -> int | None:
    """Return the number that a value represents: 0 if it is absent, None if it is no integer."""
    if value is None:
        return 0
    return int(value) if isinstance(value, str) and _INTEGER.fullmatch(value) else None


def after(state: State, call: Call) -> State | None:
    """Return the state after a call, or None if the call cannot have its result in `state`."""
    return _after_write(state, call) if call.is_write else _after_read(state, call.op)


def _after_write(state: State, call: Call) -> State | None:
    op, value = call.op, call.value
    if not _may_hold(op, state):
        return None
    if op.f == "next_number":
        if state.value is Placeholder.ANY:
            value = Placeholder.ANY if value is None else value
        elif (number := number_of(state.value)) is None or value not in (None, str(number + 1)):
            return None
        else:
            value = str(number + 1)
    previous = op.expected if isinstance(op.expected, int) else state.version
    if op.version is None:
        return State(value, previous + 1, False)
    return State(value, op.version, value is not None) if op.version > previous else None


def _may_hold(op: Op, state: State) -> bool:
    """Return whether the operation's condition can be true in `state`."""
    if op.condition is None:
        return True
    if state.value is None or op.condition == "absent":
        return state.value is None and op.condition == "absent"
    if op.condition == "equals":
        return state.value in (op.expected, Placeholder.ANY)
    return not isinstance(op.expected, int) or _may_have_version(state, op.expected)


def _may_have_version(state: State, version: int) -> bool:
    return version == state.version if state.is_exact else version >= state.version


def _after_read(state: State, op: Op) -> State | None:
    """Return the state after a read or a failed condition, which can only reveal the version."""
    if (state.value is not None) != bool(op.values or op.version):
        return None
    if state.value is not None:
        if op.values and state.value not in (op.values[0], Placeholder.ANY):
            return None
        if op.version is not None:
            if not _may_have_version(state, op.version):
                return None
            if not state.is_exact:
                state = State(state.value, op.version, True)
    return state if not op.is_write or _may_fail(op, state) else None


def _may_fail(op: Op, state: State) -> bool:
    """Return whether the operation's condition can be false in `state`."""
    if state.value is Placeholder.ANY and (op.f == "next_number" or op.condition == "equals"):
        return True
    if op.f == "next_number":
        return number_of(state.value) is None
    return not _may_hold(op, state)
