"""WATCH, and the EXEC that follows it.

Invariants:
- The queued commands run only if the watched keys, and the client's reads of them, are unchanged.
- That check and the commands form one run: atomic on one string key, and under locks otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from kvnode.core.typed_keys import KeyType, type_in
from kvnode.redis.execution.dispatch import find_command, run_alone
from kvnode.redis.isolation.buffer import NeedsLocks, fits, run_atomically
from kvnode.redis.isolation.locks import Locks, run_locked
from kvnode.redis.procedures.steps import Steps, execute, together
from kvnode.redis.protocol.replies import NULL_ARRAY, CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.state.watch import WATCH_BYTES_MAX, WATCHED_KEYS_MAX, KeyState, Watch, digest_of
from kvnode.redis.values.access import distinct
from kvnode.redis.values.headers import PROBES_AT_ONCE, header_in, header_read, member_scan
from kvnode.redis.values.leases import Name
from kvnode.redis.values.rewrites import Target, read_latest

COMPARED_MEMBERS = 256
"""The number of members at each end of a typed key that WATCH remembers."""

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
        for name, state in zip(names, (yield from _states(session, names)), strict=True):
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
            return NULL_ARRAY
        if not (yield from reads_are_unchanged(inner, watch)):
            return NULL_ARRAY
        return (yield from run_queued(inner, locks))

    watched = [Name(*each) for each in watch.states]
    if _is_on_one_key(session, watched, [*commands, *(list(each) for _, each in watch.reads)]):
        with suppress(NeedsLocks):  # The attempt has had no effect, and locks follow.
            return (yield from run_atomically(session, watched[0].key, run))
    return (yield from run_locked(session, watched + written, partial(run, session)))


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


def _is_on_one_key(session: Session, watched: list[Name], commands: list[list[bytes]]) -> bool:
    if len(watched) != 1 or watched[0].keyspace != session.keyspace:
        return False
    found = ((find_command(each), each) for each in commands)
    return all(fits(watched[0].key, command, command.keys.of(each)) for command, each in found)


def _in(session: Session, keyspace: str) -> Session:
    return session if keyspace == session.keyspace else replace(session, keyspace=keyspace)


def _states(session: Session, names: list[Name]) -> Steps[list[KeyState]]:
    states: list[KeyState] = []
    for start in range(0, len(names), PROBES_AT_ONCE):
        states += yield from together(
            [
                _state(_in(session, keyspace), key)
                for keyspace, key in names[start : start + PROBES_AT_ONCE]
            ]
        )
    return states


def _state(session: Session, key: bytes) -> Steps[KeyState]:
    seen = yield from read_latest(session, Target(key))
    if seen.value is None:
        return KeyState()
    if (key_type := type_in(seen.value)) is None:
        return KeyState(digest_of([seen.value, seen.version, seen.expires_ms]))
    record = digest_of([seen.value, seen.expires_ms])
    return KeyState(record, (yield from _ends(session, key, key_type)))


def _ends(session: Session, key: bytes, key_type: KeyType) -> Steps[bytes]:
    """Return a hash of the first and the last `COMPARED_MEMBERS` members of a typed key."""
    now_ms, digests = session.now_ms(), []
    watermark = header_in((yield from execute(header_read(session, key)))).watermark(now_ms)
    for is_reverse in (False, True):
        scan = member_scan(session, key, key_type.letter)._replace(is_reverse=is_reverse)
        found: list[bytes] = []
        while len(found) < COMPARED_MEMBERS:
            page = yield from execute(scan._replace(limit=COMPARED_MEMBERS))
            rows = zip(page.keys, page.rows, strict=True)
            found += [
                digest_of([bytes(name), row.value])
                for name, row in rows
                if row.timestamp > watermark
            ]
            if not page.cursor:
                break
            scan = scan._replace(cursor=page.cursor)
        digests += found[:COMPARED_MEMBERS]
        if len(found) < COMPARED_MEMBERS:
            break
    return digest_of(digests)
