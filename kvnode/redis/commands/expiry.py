"""The commands that read and change the TTLs of keys. A change is a touch."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from kvnode.core.writes.put import Delete
from kvnode.core.writes.touch import NO_SUCH_KEY, TYPED_KEY, Touch
from kvnode.redis.execution.table import (
    ONE_KEY,
    READS,
    WRITES,
    Availability,
    Handler,
    Order,
    command,
)
from kvnode.redis.procedures.steps import Steps, execute
from kvnode.redis.protocol.arguments import INT64_MAX, INT64_MIN
from kvnode.redis.protocol.replies import QUOTED, CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.values import times
from kvnode.redis.values.access import checked, for_writer
from kvnode.redis.values.headers import find_keys, header_in, header_read, retire_if_empty
from kvnode.runtime.clients.requests import Write
from kvproto.formats.expiry import NEVER, stored_expiry
from kvproto.text.formatting import printable


def _sets_ttl(name: str) -> Callable[[Handler], Handler]:
    return command(
        name, -3, keys=ONE_KEY, roles=WRITES, order=Order.WRITE,
        availability=Availability.READ_AND_WRITE,
    )  # fmt: skip


def _reads_ttl(name: str) -> Callable[[Handler], Handler]:
    return command(
        name, 2, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ
    )


@_sets_ttl("EXPIRE")
def expire(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set a key's TTL in seconds."""
    return _set_expiry(session, arguments, times.SECONDS)


@_sets_ttl("PEXPIRE")
def pexpire(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set a key's TTL in milliseconds."""
    return _set_expiry(session, arguments, times.MILLISECONDS)


@_sets_ttl("EXPIREAT")
def expireat(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set a key's expiry as a Unix time in seconds."""
    return _set_expiry(session, arguments, times.UNIX_SECONDS)


@_sets_ttl("PEXPIREAT")
def pexpireat(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set a key's expiry as a Unix time in milliseconds."""
    return _set_expiry(session, arguments, times.UNIX_MILLISECONDS)


@command(
    "PERSIST", 2, keys=ONE_KEY, roles=WRITES, order=Order.WRITE,
    availability=Availability.READ_AND_WRITE,
)  # fmt: skip
def persist(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove a key's TTL."""
    key = checked(arguments[1])
    found = (yield from find_keys(session, [key], is_use=True)).get(key)
    if found is None or not stored_expiry(found.expires_ms):
        return 0
    return (yield from _touch(session, key, NEVER))


@_reads_ttl("TTL")
def ttl(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a key's remaining TTL in seconds."""
    return _get_expiry(session, arguments[1], times.SECONDS)


@_reads_ttl("PTTL")
def pttl(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a key's remaining TTL in milliseconds."""
    return _get_expiry(session, arguments[1], times.MILLISECONDS)


@_reads_ttl("EXPIRETIME")
def expiretime(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a key's expiry as a Unix time in seconds."""
    return _get_expiry(session, arguments[1], times.UNIX_SECONDS)


@_reads_ttl("PEXPIRETIME")
def pexpiretime(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a key's expiry as a Unix time in milliseconds."""
    return _get_expiry(session, arguments[1], times.UNIX_MILLISECONDS)


def _get_expiry(session: Session, key: bytes, unit: times.Unit) -> Steps[Reply]:
    if (found := (yield from find_keys(session, [checked(key)])).get(key)) is None:
        return -2
    if not (expires_ms := min(stored_expiry(found.expires_ms), INT64_MAX)):
        return -1
    ms = max(0, expires_ms - session.now_ms()) if unit.is_relative else expires_ms
    return (ms + unit.ms // 2) // unit.ms


def _set_expiry(session: Session, arguments: list[bytes], unit: times.Unit) -> Steps[Reply]:
    key, options = checked(arguments[1]), _parse_options(arguments[3:])
    now_ms = session.now_ms()
    expires_ms = times.expiry(arguments[0], arguments[2], unit, now_ms, least=INT64_MIN)
    if options or expires_ms <= now_ms:
        old = (yield from find_keys(session, [key], is_use=True)).get(key)
        if old is None and expires_ms <= now_ms and set(options) <= {b"LT"}:
            # The command would delete any value, so it leaves a tombstone as DEL does.
            yield from execute(Write(session.keyspace, key, Delete()))
        if old is None or not _allows(options, stored_expiry(old.expires_ms), expires_ms):
            return 0
    if expires_ms > now_ms:
        return (yield from _touch(session, key, expires_ms))
    yield from execute(Write(session.keyspace, key, Delete()))
    return 1


def _touch(session: Session, key: bytes, expires_ms: int) -> Steps[int]:
    if (attempt := session.terms.identified) is not None and attempt.looks_back:
        read = execute(header_read(session, key, is_use=False))
        header = header_in((yield from for_writer(session, [key], read)))
        if max(header.touched, header.cleared) > attempt.began:
            # A change during the call stays. Writing it again hides the earlier attempts.
            expires_ms = header.expiry or NEVER
    # The key is judged at a time before its new expiry, which may pass while the command runs.
    now_ms = min(session.now_ms(), expires_ms - 1) if expires_ms else 0
    result = yield from execute(Write(session.keyspace, key, Touch(expires_ms)))
    # The expiry is stored by now, so a failure of this check must not be reported as a refusal.
    with suppress(CommandError):
        if result.number == TYPED_KEY and (yield from retire_if_empty(session, key, now_ms)):
            return 0
    return int(result.number != NO_SUCH_KEY.number)


def _parse_options(arguments: list[bytes]) -> list[bytes]:
    options = [each.upper() for each in arguments]
    for option, argument in zip(options, arguments, strict=True):
        if option not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"Unsupported option {printable(argument, QUOTED)}")
    if b"NX" in options and options.count(b"NX") < len(options):
        raise CommandError("NX and XX, GT or LT options at the same time are not compatible")
    if b"GT" in options and b"LT" in options:
        raise CommandError("GT and LT options at the same time are not compatible")
    return options


def _allows(options: list[bytes], old_ms: int, new_ms: int) -> bool:
    """Return whether the options allow a new expiry. An `old_ms` of 0 counts as infinity."""
    holds = {
        b"NX": not old_ms,
        b"XX": old_ms > 0,
        b"GT": 0 < old_ms < new_ms,
        b"LT": not old_ms or new_ms < old_ms,
    }
    return all(holds[option] for option in options)
