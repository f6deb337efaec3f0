"""Leases, which make conditional commands take turns at a key that Paxos cannot decide.

With another *purpose*, the same key has another lease. The locks of scripts are such leases.

A lease is a hidden key with a TTL, which is taken and released by conditional writes. It lies in
the partition of the key that it guards, so it needs the same majority of replicas. Once released or
expired, it is a tombstone like any other.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Sequence
from functools import lru_cache
from itertools import count
from typing import NamedTuple

from kvnode.core.base.moment import Moment
from kvnode.core.messages.events import Failure, Outcome
from kvnode.redis.procedures.steps import REQUESTS_PER_STEP, AsNode, Steps, error_of
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.runtime.clients.requests import ConditionalCall, Decision
from kvnode.runtime.clock import now_us
from kvproto.formats.conditional import Action, Condition, ConditionalRequest, Verdict
from kvproto.formats.reserved import LEASE_KEY_BYTES, LEASE_KEY_MARK
from kvproto.formats.token import partition_of, token

log = logging.getLogger(__name__)

LEASE_MS = 10_000
"""The lifetime of a lease, unless twice the node's request timeout is longer."""
_SALT_BYTES = 8
MOMENT = Moment(0, is_admitted=True)
"""A lease must end while a command waits for it, and commands that free space need leases too."""


class Name(NamedTuple):
    """A key in a keyspace."""

    keyspace: str
    key: bytes


class Lease(NamedTuple):
    """A lease that this node has taken."""

    keyspace: str
    key: bytes
    version: int
    """A timestamp that exceeds those of all earlier leases of the key."""
    ends_us: int
    """The lease lasts at least until this time on the monotonic clock."""


def lease_ms(session: Session) -> int:
    """Return the lifetime of a lease."""
    return max(LEASE_MS, 2 * session.host.limits.timeout_ms)


def acquire(session: Session, key: bytes) -> Steps[Lease | None]:
    """Take the lease of a key, or return None if another command holds it.

    Raises:
        CommandError: It is unknown whether the lease is free. The key itself has not changed.
    """
    (result,) = yield from acquire_all(session, [Name(session.keyspace, key)])
    if isinstance(result, CommandError):
        raise result
    return result if isinstance(result, Lease) else None


def acquire_all(
    session: Session, names: Sequence[Name], purpose: bytes = b""
) -> Steps[list[Lease | int | CommandError]]:
    """Try to take leases. Return for each the lease, the version of its holder, or an error."""
    bits, ttl_ms = session.host.node.topology.partition_bits, lease_ms(session)
    keys = [Name(keyspace, lease_key(keyspace, key, bits, purpose)) for keyspace, key in names]
    ends_us = now_us() + 1_000 * ttl_ms
    request = ConditionalRequest(Action.PUT, Condition.ABSENT, ttl_ms=ttl_ms, is_exclusive=True)
    results = yield from _call([ConditionalCall(*key, request, moment=MOMENT) for key in keys])
    session.latches.matches.clear()  # The previous holder may have written without the latch.
    return [_taken(key, result, ends_us) for key, result in zip(keys, results, strict=True)]


def renew_all(session: Session, held: Sequence[Lease]) -> Steps[list[Lease | None]]:
    """Give leases their full lifetime again. Return for each the new lease, or None."""
    ttl_ms = lease_ms(session)
    ends_us = now_us() + 1_000 * ttl_ms
    results = yield from _call([_if_held(lease, Action.PUT, ttl_ms) for lease in held])
    return [
        lease._replace(version=result.version, ends_us=ends_us)
        if isinstance(result, Decision) and result.verdict is Verdict.WON
        else None
        for lease, result in zip(held, results, strict=True)
    ]


def release(lease: Lease) -> Steps[bool]:
    """Release a lease, and return whether this node has held it until now."""
    return (yield from release_all([lease]))[0]


def release_all(held: Sequence[Lease]) -> Steps[list[bool]]:
    """Release leases, and return for each whether this node has held it until now."""
    began_us, were_held = now_us(), []
    results = yield from _call([_if_held(lease, Action.DELETE) for lease in held])
    for lease, result in zip(held, results, strict=True):
        if isinstance(result, Decision):
            were_held.append(result.verdict is Verdict.WON)
        else:
            log.debug("lease_left_to_expire why=%s", result.message)
            were_held.append(began_us < lease.ends_us)
    return were_held


def hidden_key(keyspace: str, key: bytes, partition_bits: int, purpose: bytes = b"") -> bytes:
    """Return a key's hidden key for a purpose. All nodes must agree on it, so it must never change.

    It consists of the mark, a hash of the key, and the lowest number that puts it into the key's
    partition. The search takes one hash for each partition of the ring, on average.
    """
    size = LEASE_KEY_BYTES - len(LEASE_KEY_MARK) - _SALT_BYTES
    head = LEASE_KEY_MARK + hashlib.blake2b(key, digest_size=size, person=purpose).digest()
    wanted = partition_of(token(keyspace, key), partition_bits)
    names = (head + salt.to_bytes(_SALT_BYTES) for salt in count())
    return next(
        one for one in names if partition_of(token(keyspace, one), partition_bits) == wanted
    )


lease_key = lru_cache(maxsize=1_024)(hidden_key)


def _taken(name: Name, result: Decision | Failure, ends_us: int) -> Lease | int | CommandError:
    if isinstance(result, Decision):
        has_won = result.verdict is Verdict.WON
        return Lease(*name, result.version, ends_us) if has_won else result.version
    if result.outcome is Outcome.UNCERTAIN:
        return CommandError("the key's replicas did not confirm its lease in time", "TRYAGAIN")
    return error_of(result)


def _if_held(lease: Lease, action: Action, ttl_ms: int = 0) -> ConditionalCall:
    request = ConditionalRequest(
        action, Condition.VERSION, version=lease.version, ttl_ms=ttl_ms, is_exclusive=True
    )
    return ConditionalCall(lease.keyspace, lease.key, request, moment=MOMENT)


def _call(calls: Sequence[ConditionalCall]) -> Steps[list[Decision | Failure]]:
    results: list[Decision | Failure] = []
    for start in range(0, len(calls), REQUESTS_PER_STEP):
        results += yield AsNode([*calls[start : start + REQUESTS_PER_STEP]])
    return results
