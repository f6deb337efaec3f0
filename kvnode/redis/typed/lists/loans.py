"""Lets a command work on a list at its own node.

A transaction or a script does so because its writes must wait in its buffer. LREM, LTRIM, LSET and
LINSERT do so because they could not be repeated if the home failed while it was running them.

The list's home cannot see a buffer. A command that has the list to itself therefore *borrows* a
copy of the home's memory, and runs the list's procedures with that copy. After its commit it
returns the copy, which replaces the home's memory.

Invariants:

- A home that serves another command before the copy has returned counts the list again. So does a
  home that gets a copy which it has not lent.
- A pass at the home uses no page while the memory is lent.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar

from kvnode.redis.procedures.steps import Steps, Unbuffered, as_node, sleep
from kvnode.redis.protocol.replies import CommandError, Reply, WrongType
from kvnode.redis.state.list_memory import ListMemory, Loan
from kvnode.redis.state.session import Session
from kvnode.redis.typed.homes import PROCEDURES, Procedure, StillCounting, call_home, home_procedure
from kvnode.redis.typed.lists.claims import resolve_claims
from kvnode.redis.typed.lists.home import HomeList
from kvnode.redis.values.buffer import WriteBuffer, buffer_of
from kvnode.redis.values.latching import end_of_wait_us, may_wait, without_latches
from kvnode.runtime.clock import now_us

T = TypeVar("T")

_COUNT_POLL_S = 0.1
_NUMBERS = ("generation", "watermark", "judged_ms", "created", "retired", "newest", "length")
"""The fields of a memory that travel as digits. Nodes rely on their order."""


@dataclass(slots=True)
class Borrowed:
    """A list that a command has borrowed."""

    number: bytes
    """Identifies the loan."""
    memory: ListMemory


def may_borrow(session: Session) -> bool:
    """Return whether the running command works on lists at its own node."""
    buffer = buffer_of(session)
    return buffer is not None and buffer.decides(session.keyspace)


def call_list(
    session: Session, key: bytes, procedure: Procedure, arguments: list[bytes]
) -> Steps[Reply]:
    """Run a list's procedure at its home, or with a borrowed memory if the buffer must see it.

    Raises:
        CommandError: The procedure raised it, or no home has answered.
    """
    buffer, name = buffer_of(session), (session.keyspace, key)
    is_changed = buffer is not None and (name in buffer.loans or buffer.has_changed(*name))
    if may_borrow(session) and (is_changed or not PROCEDURES[procedure.__name__].reads):
        yield from borrow(session, key)
        return (yield from as_node(procedure(session, key, arguments)))
    call = partial(call_home, session, key, procedure, arguments)
    return (yield from _once_counted(session, call))


def _once_counted(session: Session, call: Callable[[], Steps[T]]) -> Steps[T]:
    """Repeat a call until the home has counted the list. Pushes and pops go on meanwhile.

    A command that cannot release its latches holds those up, and so gives up sooner.
    """
    latches, until_us = session.latches, 0
    while True:
        try:
            return (yield from call())
        except StillCounting:
            may_release = session.may_block and latches.is_alone and len(latches.names) == 1
            soon_us = math.inf if may_release else now_us() + 500 * session.host.limits.timeout_ms
            until_us = until_us or int(min(end_of_wait_us(session), soon_us))
            if not may_wait(session, until_us):
                raise
        pause = sleep(_COUNT_POLL_S)
        yield from without_latches(session, pause) if may_release else pause


def memory_of(session: Session, key: bytes) -> AbstractContextManager[ListMemory]:
    """Return the memory with which a procedure works."""
    buffer = buffer_of(session)
    if buffer is not None and (borrowed := buffer.loans.get((session.keyspace, key))):
        return nullcontext(borrowed.memory)
    return session.host.lists.use(session.keyspace, key)


def borrow_if_alone(session: Session, key: bytes, longer_than: int = -1) -> Steps[bool]:
    """Borrow a list for a single command with an exclusive latch, if that excludes all others.

    Return False if the home has found that the list is too short for the command to change it.

    Raises:
        CommandError: No home has answered, or the home is still counting the list.
    """
    if (buffer := buffer_of(session)) is None or buffer.is_exclusive:
        return True
    buffer.is_exclusive = buffer.uses_reads = True
    if not may_borrow(session):
        return True
    request = partial(_request_loan, session, key, buffer, [b"%d" % longer_than])
    yield from _once_counted(session, request)
    return (session.keyspace, key) in buffer.loans


def borrow(session: Session, key: bytes) -> Steps[None]:
    """Borrow a list, unless the command has done so. It must be one that `may_borrow`.

    Raises:
        CommandError: No home has answered.
    """
    buffer = buffer_of(session)
    assert buffer is not None
    if (session.keyspace, key) not in buffer.loans:
        yield from _request_loan(session, key, buffer, [])


def _request_loan(
    session: Session, key: bytes, buffer: WriteBuffer, arguments: list[bytes]
) -> Steps[None]:
    caller = replace(session, whole=None)
    if reply := (yield Unbuffered(call_home(caller, key, list_lend, arguments))):
        number, *state = reply
        borrowed = Borrowed(number, ListMemory(changes=Counter()))
        buffer.loans[session.keyspace, key] = borrowed
        _unpack(borrowed.memory, state)
        buffer.on_end.append(partial(_give_back, caller, key, borrowed, buffer))


def _give_back(
    session: Session, key: bytes, borrowed: Borrowed, buffer: WriteBuffer, is_committed: bool
) -> Steps[None]:
    memory = borrowed.memory
    if is_committed:
        changes = {name: change for name, change in (memory.changes or {}).items() if change}
        signs = bytes([change > 0 for change in changes.values()])
        arguments = [borrowed.number, signs, *changes, *_pack(memory)]
    else:  # The home's memory holds, unless some of the writes may have been stored.
        arguments = [b"" if buffer.has_stored else borrowed.number]
    with suppress(CommandError):  # The home then counts the list again.
        yield from call_home(session, key, list_return, arguments)


# ---- at the home -----------------------------------------------------------------------------


@home_procedure(reads=True)
def list_lend(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Return the number of a new loan, followed by the list's memory.

    With an argument, the list must be counted, and the reply is None unless it is longer than that.
    """
    with session.host.lists.use(session.keyspace, key) as memory:
        home = HomeList(session, key, memory, writes=True, needs_count=bool(arguments))
        try:
            yield from home.open()
            yield from resolve_claims(home)
            if arguments:
                home.require_counted()
                if home.memory.length <= int(arguments[0]):
                    return None
        except WrongType:  # The borrower may have deleted the key.
            memory.invalidate()
        if memory.in_flight:  # An item is being requeued, which takes no latch.
            return [b"", *_pack(memory)]
        memory.end_loan()
        memory.loan = Loan(session.host.random.randbytes(8), asyncio.Event())
        return [memory.loan.number, *_pack(memory)]


@home_procedure(reads=True)
def list_return(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """End a loan. After a commit, the added and removed names and the memory follow its number."""
    yield from ()
    with session.host.lists.use(session.keyspace, key) as memory:
        is_lent = memory.loan is not None and memory.loan.number == arguments[0]
        memory.end_loan()
        if not is_lent:
            memory.invalidate()
        elif len(arguments) > 1:
            _, signs, *rest = arguments
            for is_added, name in zip(signs, rest, strict=False):
                memory.note_change(name, 1 if is_added else -1)
            before = memory.generation, memory.watermark
            _unpack(memory, rest[len(signs) :])
            memory.invalidations += before != (memory.generation, memory.watermark)
    return None


def _pack(memory: ListMemory) -> list[bytes]:
    numbers = [b"%d" % getattr(memory, name) for name in _NUMBERS]
    pushed = [memory.last_pushed.get(is_right, b"") for is_right in (False, True)]
    bounds = [bound for stretch in memory.stretches.ranges for bound in stretch]
    return [*numbers, b"1" * memory.is_counted, b"1" * memory.is_covered, *pushed, *bounds]


def _unpack(memory: ListMemory, state: list[Any]) -> None:
    for name, number in zip(_NUMBERS, state, strict=False):
        setattr(memory, name, int(number))
    is_counted, is_covered, left, right, *bounds = state[len(_NUMBERS) :]
    memory.is_counted = memory.has_length = bool(is_counted)
    memory.is_covered = bool(is_covered)
    memory.last_pushed = {end: name for end, name in ((False, left), (True, right)) if name}
    memory.stretches.ranges = [*zip(bounds[::2], bounds[1::2], strict=True)]
