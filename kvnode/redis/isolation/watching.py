"""WATCH, and the EXEC that follows it.

Invariants:
- The queued commands run only if the watched keys, and the client's reads of them, are unchanged.
- That check and the commands form one run: atomic on one string key, and under locks otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from kvnode.redis.execution.dispatch import find_command, run_alone
from kvnode.redis.isolation.buffer import Load, NeedsLocks, fits, run_atomically
from kvnode.redis.isolation.contention import note_conflict, take_turn
from kvnode.redis.isolation.key_states import state_of
from kvnode.redis.isolation.locks import Locks, run_locked
from kvnode.redis.procedures.steps import Steps, together
from kvnode.redis.protocol.replies import NULL_ARRAY, CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.state.watch import WATCH_BYTES_MAX, WATCHED_KEYS_MAX, KeyState, Watch, digest_of
from kvnode.redis.values.access import distinct
from kvnode.redis.values.headers import PROBES_AT_ONCE
from kvnode.redis.values.leases import Name

RunQueued = Callable[[Session, Locks | None], Steps[Reply]]
"""Runs a transaction's commands, and returns the reply of EXEC."""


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
        for name, state in zip(names, (yield from _states(session, names, {})), strict=True):
            watch.add(*name, state)
    except CommandError:
        watch.has_changed = True  # A client that pipelines has already sent its EXEC.
        raise


def run_watched(
    session: Session,
    watch: Watch,
    commands: Sequence[list[bytes]],
    written: list[Name],
    run_queued: RunQueued,
) -> Steps[Reply]:
    """Run a transaction unless a watched key has changed, and return the reply of EXEC.

    Raises:
        CommandError: The transaction did not run, or the code is UNCERTAIN.
    """
    if watch.is_full:
        why = f"the reads since WATCH, which EXEC repeats, exceed {WATCH_BYTES_MAX:,} bytes"
        raise CommandError(f"Transaction discarded because of: {why}", "EXECABORT")
    if watch.has_changed:
        return NULL_ARRAY

    def run(inner: Session, locks: Locks | None = None) -> Steps[Reply]:
        if not (yield from records_are_unchanged(inner, watch)):
            note_conflict(session, watch)
            return NULL_ARRAY
        if not (yield from reads_are_unchanged(inner, watch)):
            return NULL_ARRAY
        return (yield from run_queued(inner, locks))

    def buffered(inner: Session, load: Load) -> Steps[Reply]:
        yield from load()
        return (yield from run(inner))

    watched = [Name(*each) for each in watch.states]
    if _is_on_one_key(session, watched, [*commands, *(list(each) for _, each in watch.reads)]):
        with suppress(NeedsLocks):  # The attempt has had no effect, and locks follow.
            return (yield from run_atomically(session, watched[0].key, buffered))
    return (yield from run_locked(session, watched + written, partial(run, session)))


def records_are_unchanged(session: Session, watch: Watch) -> Steps[bool]:
    """Return whether each watched key has the state that it had at WATCH."""
    states = yield from _states(session, [Name(*each) for each in watch.states], watch.states)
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


def _is_on_one_key(session: Session, watched: list[Name], commands: list[list[bytes]]) -> bool:
    if len(watched) != 1 or watched[0].keyspace != session.keyspace:
        return False
    found = ((find_command(each), each) for each in commands)
    return all(fits(watched[0].key, command, command.keys.of(each)) for command, each in found)


def _in(session: Session, keyspace: str) -> Session:
    return session if keyspace == session.keyspace else replace(session, keyspace=keyspace)


def _states(
    session: Session, names: list[Name], earlier: Mapping[tuple[str, bytes], KeyState]
) -> Steps[list[KeyState]]:
    states: list[KeyState] = []
    for start in range(0, len(names), PROBES_AT_ONCE):
        some = names[start : start + PROBES_AT_ONCE]
        states += yield from together(
            [state_of(_in(session, each.keyspace), each.key, earlier.get(each)) for each in some]
        )
    return states
