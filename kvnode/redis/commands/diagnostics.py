"""MEMORY USAGE, SLOWLOG and LATENCY, with which tools find large keys and slow commands."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from kvnode.core.ring.rights import Role
from kvnode.core.typed_keys import KeyType, type_in
from kvnode.redis.commands.key_copies import run_handler
from kvnode.redis.execution.rights import Denied
from kvnode.redis.execution.table import READS, Availability, Keys, Order, command
from kvnode.redis.monitoring.slow_log import ENTRIES_MAX, SLOW_US
from kvnode.redis.procedures.steps import Steps, execute, without_use
from kvnode.redis.protocol.arguments import integer, integer_or_none, syntax_error
from kvnode.redis.protocol.replies import OK, CommandError, Reply, WrongArity
from kvnode.redis.state.session import Session
from kvnode.redis.typed import sketches
from kvnode.redis.typed.keys import Span, TypedKey
from kvnode.redis.values.access import checked
from kvnode.redis.values.headers import header_read
from kvnode.redis.values.stored import decode, length_of

SAMPLES_MAX = 16
"""The most members from whose sizes that of a typed key is estimated."""
_LENGTHS: Final = {
    KeyType.HASH: b"HLEN",
    KeyType.LIST: b"LLEN",
    KeyType.SET: b"SCARD",
    KeyType.SORTED_SET: b"ZCARD",
    KeyType.STREAM: b"XLEN",
}
_OWN_LOG = "Each node has its own log. With users, it needs the admin right."


@command(
    "MEMORY USAGE", -3, keys=Keys(2, 2, 1), roles=READS, order=Order.READ,
    availability=Availability.READ, is_metadata=True,
    differences="It estimates the bytes of names and values on one replica's disk, without "
    f"versions, indexes or compression. It samples at most {SAMPLES_MAX} members.",
)  # fmt: skip
def memory_usage(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Estimate the size of a key."""
    inspector = replace(session, uses_lists=False)
    return without_use(_estimate_size(inspector, checked(arguments[2]), _samples(arguments[3:])))


def _estimate_size(session: Session, key: bytes, samples: int) -> Steps[Reply]:
    if (stored := (yield from execute(header_read(session, key))).value) is None:
        return None
    if (key_type := type_in(stored)) is None:
        return len(key) + length_of((yield from decode(session, key, stored)))
    if key_type is KeyType.HYPERLOGLOG:
        sketch = yield from sketches.export(session, key)
        return None if sketch is None else len(key) + len(sketch)
    length: int = yield from run_handler(session, _LENGTHS[key_type], key)
    if not length:  # Only a stream can exist without members.
        return len(key) if (yield from run_handler(session, b"EXISTS", key)) else None
    typed = TypedKey(session, key, key_type)
    span = Span(key_type.letter, start=key_type.letter + b"\0")  # This skips a stream's marker.
    members = yield from typed.take(
        span, samples, first=(yield from typed.open_page(span, samples))
    )
    size = sum(len(key) + len(each.name) + len(each.value) for each in members)
    return len(key) + size * length // max(1, min(length, len(members)))


def _samples(options: list[bytes]) -> int:
    count = 0
    for at in range(0, len(options), 2):
        is_option = options[at].upper() == b"SAMPLES" and at + 1 < len(options)
        if not is_option or (count := integer(options[at + 1])) < 0:
            raise syntax_error()
    return min(count or SAMPLES_MAX, SAMPLES_MAX)


def _require_admin(session: Session, _: list[bytes]) -> None:
    if not (user := session.user()).may(Role.ADMIN):
        raise Denied(user, "administer the cluster")


@command(
    "SLOWLOG GET", -2, check=_require_admin,
    differences=f"{_OWN_LOG} It has the last {ENTRIES_MAX} commands that took {SLOW_US // 1_000} "
    "ms or more, including the wait for replicas. The only argument shown is the first key.",
)  # fmt: skip
def slowlog_get(session: Session, arguments: list[bytes]) -> Reply:
    """Return the latest slow commands."""
    if len(arguments) > 3:
        raise WrongArity("SLOWLOG GET")
    count = integer_or_none(arguments[2]) if arguments[2:] else 10
    if count is None or count < -1:
        raise CommandError("count should be greater than or equal to -1")
    return list(session.host.slow_log.replies())[: None if count == -1 else count]


@command("SLOWLOG LEN", 2, check=_require_admin, differences=_OWN_LOG)
def slowlog_len(session: Session, _: list[bytes]) -> Reply:
    """Return the number of entries in the slow log."""
    return len(session.host.slow_log.entries)


@command("SLOWLOG RESET", 2, check=_require_admin, differences=_OWN_LOG)
def slowlog_reset(session: Session, _: list[bytes]) -> Reply:
    """Empty the slow log."""
    session.host.slow_log.entries.clear()
    return OK


@command(
    "LATENCY LATEST", 2, check=_require_admin,
    differences="The reply is always empty, as in Redis while its latency monitor is off. With "
    "users, it needs the admin right.",
)  # fmt: skip
def latency_latest(_: Session, __: list[bytes]) -> Reply:
    """Return the latest latency spikes."""
    # redis_exporter sends this with every scrape, so a refusal would show as a steady error rate.
    return []
