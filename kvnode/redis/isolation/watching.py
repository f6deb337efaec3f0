"""WATCH, and the checks with which EXEC begins.

Invariants:
- The queued commands run only if the watched keys, and the client's reads of them, are unchanged.
- That check covers every member, and is made under the latches with which the commands commit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from kvnode.redis.execution.dispatch import find_command, run_alone
from kvnode.redis.execution.table import Order
from kvnode.redis.isolation.contention import note_conflict, take_turn
from kvnode.redis.isolation.key_states import state_of
from kvnode.redis.isolation.string_runs import (
    NotOneString,
    StringBuffer,
    fits,
    require_several_keys_allowed,
    run_on_string,
)
from kvnode.redis.procedures.steps import Steps, together
from kvnode.redis.protocol.replies import NULL_ARRAY, CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.state.watch import WATCHED_KEYS_MAX, KeyState, Watch, digest_of
from kvnode.redis.values.access import distinct, is_usable
from kvnode.redis.values.headers import PROBES_AT_ONCE
from kvnode.redis.values.leases import Name


def watch_keys(session: Session, keys: Sequence[bytes]) -> Steps[None]:
    """Remember the state of the keys that the connection does not watch yet.

    Raises:
        CommandError: There are too many keys, or one could not be read. The next EXEC then fails.
    """
    watch = session.watch = session.watch or Watch()
    try:
        names = [Name(session.keyspace, key) for key in distinct(keys)]
        names = [name for name in names if name not in watch.states]
        if len(watch.states) + len(names) > WATCHED_KEYS_MAX:
            raise CommandError(f"a connection can watch at most {WATCHED_KEYS_MAX:,} keys")
        if not watch.states:
            yield from take_turn(session, watch, names)
        for name, state in zip(names, (yield from _states(session, names)), strict=True):
            watch.add(*name, state)
    except CommandError:
        watch.has_changed = True  # A client that pipelines has already sent its EXEC.
        raise


def run_transaction(
    session: Session,
    watch: Watch | None,
    commands: Sequence[list[bytes]],
    run_queued: Callable[[], Steps[Reply]],
) -> Steps[Reply]:
    """Make one attempt of a transaction unless a watched key has changed, and return its reply.

    Raises:
        CommandError: The transaction has failed as a whole.
    """

    def run() -> Steps[Reply]:
        if watch is not None and not (yield from records_are_unchanged(session, watch)):
            note_conflict(session, watch)
            return NULL_ARRAY
        if watch is not None and not (yield from reads_are_unchanged(session, watch)):
            return NULL_ARRAY
        return (yield from run_queued())

    def on_string(string: StringBuffer) -> Steps[Reply]:
        if not (yield from string.load()):
            raise NotOneString
        return (yield from string.run(run()))

    if (key := _only_string(session, watch, commands)) is not None:
        with suppress(NotOneString):
            return (yield from run_on_string(session, key, on_string))
    if watch is not None:
        require_several_keys_allowed(session)
    return (yield from run())


def records_are_unchanged(session: Session, watch: Watch) -> Steps[bool]:
    """Return whether each watched key has the state that it had at WATCH."""
    states = yield from _states(session, [Name(*each) for each in watch.states])
    return states == list(watch.states.values())


def reads_are_unchanged(session: Session, watch: Watch) -> Steps[bool]:
    """Repeat the client's reads of the watched keys, and return whether the replies are equal."""
    reads, digests = list(watch.reads), list(watch.reads.values())
    for start in range(0, len(reads), PROBES_AT_ONCE):
        end = start + PROBES_AT_ONCE
        again = [run_alone(_in(session, name), list(each)) for name, each in reads[start:end]]
        for reply, digest in zip((yield from together(again)), digests[start:end], strict=True):
            if isinstance(reply, CommandError) and reply.code != "WRONGTYPE":
                raise reply
            if digest_of(reply) != digest:
                return False
    return True


def _only_string(
    session: Session, watch: Watch | None, commands: Sequence[list[bytes]]
) -> bytes | None:
    """Return the key of a transaction that is conditional, and may be on one string key."""
    names, is_conditional = {*(watch.states if watch else ())}, watch is not None
    for arguments in (*commands, *([*each] for _, each in (watch.reads if watch else ()))):
        command = find_command(arguments)
        keys = command.keys.of(arguments)
        names.update((session.keyspace, key) for key in keys)
        if len(names) > 1 or not fits(keys[0] if keys else None, command, keys):
            return None
        order = command.order(arguments) if callable(command.order) else command.order
        is_conditional |= bool(keys) and order is Order.ALONE
    keyspace, key = min(names, default=("", b""))
    return key if is_conditional and keyspace == session.keyspace and is_usable(key) else None


def _in(session: Session, keyspace: str) -> Session:
    return session if keyspace == session.keyspace else replace(session, keyspace=keyspace)


def _states(session: Session, names: list[Name]) -> Steps[list[KeyState]]:
    states: list[KeyState] = []
    for start in range(0, len(names), PROBES_AT_ONCE):
        some = names[start : start + PROBES_AT_ONCE]
        states += yield from together(
            [state_of(_in(session, each.keyspace), each.key) for each in some]
        )
    return states
